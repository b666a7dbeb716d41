//! Starts the worker threads and controls them.

mod accept;
mod handle;
mod shared;
mod worker;

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;

use holdfast_schema::cluster::BackendId;
use holdfast_schema::proxy::{ProxyConfig, Siblings};
use parking_lot::Mutex;

pub use self::handle::Handle;
pub(crate) use self::shared::{Shared, Slot};
pub(crate) use self::worker::Worker;
use self::worker::{Command, Mailbox};
use crate::access_log::AccessLogs;
use crate::files::Files;
use crate::limits::Limits;
use crate::metrics::Metrics;
use crate::routing::Compiler;
use crate::spool::Spool;

/// The settings of a server that do not come from the cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of worker threads.
    pub threads: usize,
    /// The bounds on the server's resources.
    pub limits: Limits,
    /// The directory for the files of access logs.
    pub log_dir: PathBuf,
    /// The maximum total size of the access log files, in bytes.
    pub log_limit: u64,
    /// The directory with password files and error pages.
    pub files_dir: PathBuf,
    /// The directory on whose disk long request bodies are buffered.
    pub buffer_dir: PathBuf,
    /// The maximum total size of those bodies, in bytes.
    pub buffer_limit: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            threads: std::thread::available_parallelism().map_or(1, usize::from),
            limits: Limits::default(),
            log_dir: "/var/log/holdfast-proxy".into(),
            log_limit: u64::MAX,
            files_dir: "/etc/holdfast-proxy".into(),
            buffer_dir: std::env::temp_dir(),
            buffer_limit: 10 << 30,
        }
    }
}

/// The work that a server has in progress.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Load {
    /// The number of open client connections.
    pub connections: usize,
    /// The number of connections that the server has accepted since its start.
    pub accepted: u64,
    /// The number of requests in flight.
    pub requests: usize,
    /// The number of those requests that are endless streams.
    pub streams: usize,
    /// The number of requests that the current drain has closed.
    pub closed_by_drain: u64,
    /// The number of requests in flight for each backend that has any.
    pub backends: BTreeMap<BackendId, u32>,
}

/// Serves the connections of one listening socket. Dropping the server closes them and flushes the access logs.
pub struct Server {
    shared: Arc<Shared>,
    compiler: Mutex<Compiler>,
    /// The listening socket, until the first configuration has arrived.
    unused_listener: Mutex<Option<TcpListener>>,
    mailboxes: Vec<Mailbox>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    /// Starts the worker threads. They accept connections after the first [`Server::apply`].
    pub fn start(listener: TcpListener, options: Options) -> io::Result<Server> {
        listener.set_nonblocking(true)?;
        let threads = options.threads.max(1);
        let metrics = Metrics::new();
        let logs = AccessLogs::start(options.log_dir, options.log_limit)?;
        let spool = Spool::new(options.buffer_dir, options.buffer_limit, metrics.clone());
        let mut server = Server {
            shared: Arc::new(Shared::new(threads, options.limits, metrics.clone(), spool)),
            compiler: Mutex::new(Compiler::new(
                metrics,
                logs,
                Files::new(options.files_dir),
                options.limits.probe_interval,
            )),
            unused_listener: Mutex::new(Some(listener)),
            mailboxes: Vec::new(),
            threads: Vec::new(),
        };
        for index in 0..threads {
            let (mailbox, thread) = worker::start(index, server.shared.clone())?;
            server.mailboxes.push(mailbox);
            server.threads.push(thread);
        }
        Ok(server)
    }

    /// Puts a configuration into force for the next request of every connection.
    ///
    /// Returns the problems, which are also logged. An unusable listener or certificate keeps its previous version.
    pub fn apply(&self, config: ProxyConfig) -> Vec<String> {
        let mut compiler = self.compiler.lock();
        let (routing, problems) = compiler.compile(&config);
        self.shared.routing.store(Arc::new(routing));
        self.shared.metrics.set_header_mac_required(config.header_key.is_some());
        self.shared.metrics.set_revision(config.revision);
        self.shared.metrics.set_config_problems(problems.len());
        if let Some(listener) = self.unused_listener.lock().take() {
            let _ = self.mailboxes[0].send(Command::Accept(listener, self.mailboxes.clone()));
        }
        problems
    }

    /// Reads the password files and error pages that have changed. Returns the problems of the configuration and files.
    pub fn reload_files(&self) -> Vec<String> {
        let problems = self.compiler.lock().reload_files();
        self.shared.metrics.set_config_problems(problems.len());
        problems
    }

    /// The names of the password files that failed to load or contain no users.
    pub fn failed_password_files(&self) -> Vec<String> {
        self.compiler.lock().files.failed_password_files()
    }

    /// Returns a handle for other tasks.
    pub fn handle(&self) -> Handle {
        Handle(self.shared.clone())
    }

    /// Asks clients to close their connections, and closes those that remain after `deadline`.
    ///
    /// The server still accepts connections. A further call can only bring the deadline forward.
    pub fn begin_drain(&self, deadline: Duration) {
        self.shared.begin_drain(deadline);
        self.broadcast(|| Command::WakeConnections);
    }

    /// Makes the current drain close the endless streams, spread over [`Limits::stream_time`].
    pub fn close_streams(&self) {
        self.shared.close_streams();
        self.broadcast(|| Command::WakeConnections);
    }

    /// Counts the load of the proxy's other processes against this server's limits.
    pub fn set_siblings(&self, siblings: &Siblings) {
        self.shared.sibling_connections.store(siblings.connections as usize, Relaxed);
        self.compiler.lock().set_sibling_requests(&siblings.requests);
    }

    /// Ends a drain.
    pub fn cancel_drain(&self) {
        self.shared.cancel_drain();
        self.broadcast(|| Command::WakeConnections);
    }

    /// Whether a drain is in progress.
    pub fn is_draining(&self) -> bool {
        self.shared.drain().is_some()
    }

    /// Closes this server's descriptor of the listening socket. Other processes can go on using the socket.
    ///
    /// On return, [`Server::load`] counts every connection that was accepted.
    pub fn stop_accepting(&self) {
        self.unused_listener.lock().take();
        let (done, wait) = std::sync::mpsc::channel();
        let _ = self.mailboxes[0].send(Command::StopAccepting(done));
        let _ = wait.recv();
    }

    /// Returns the work in progress.
    pub fn load(&self) -> Load {
        Load {
            connections: self.shared.connections(),
            accepted: self.shared.accepted.load(Relaxed),
            requests: self.shared.requests.load(Relaxed),
            streams: self.shared.streams.load(Relaxed),
            closed_by_drain: self.shared.closed_by_drain.load(Relaxed),
            backends: self.compiler.lock().requests_by_backend(),
        }
    }

    /// The backends that failed a request and also failed the proxy's follow-up probes. Each value is the cause.
    pub fn unusable_backends(&self) -> BTreeMap<BackendId, String> {
        self.compiler.lock().unusable_backends()
    }

    /// The server's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.shared.metrics
    }

    fn broadcast(&self, command: impl Fn() -> Command) {
        for mailbox in &self.mailboxes {
            let _ = mailbox.send(command());
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.broadcast(|| Command::Stop);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
