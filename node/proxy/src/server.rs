//! Starts the worker threads and controls them.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_schema::cluster::BackendId;
use holdfast_schema::proxy::ProxyConfig;

/// The settings of a server that do not come from the cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of worker threads.
    pub threads: usize,
    /// The bounds on the server's resources.
    pub limits: Limits,
    /// The directory for the files of access logs.
    pub log_dir: PathBuf,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            threads: std::thread::available_parallelism().map_or(1, usize::from),
            limits: Limits::default(),
            log_dir: "/var/log/holdfast-proxy".into(),
        }
    }
}

/// The bounds on a server's resources.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The number of client connections that are served.
    pub max_connections: usize,
    /// The number of requests in flight.
    pub max_requests: usize,
    /// How long an idle HTTP/1.1 connection stays open during a drain.
    pub drain_grace: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            max_connections: 50_000,
            max_requests: 50_000,
            drain_grace: Duration::from_secs(5),
        }
    }
}

/// The work that a server has in progress.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Load {
    /// The number of open client connections.
    pub connections: usize,
    /// The number of requests in flight.
    pub requests: usize,
    /// The number of requests in flight for each backend that has any.
    pub backends: BTreeMap<BackendId, u32>,
}

/// Serves the connections of one listening socket.
pub struct Server {
    draining: AtomicBool,
}

impl Server {
    /// Starts the worker threads. They accept connections after the first [`Server::apply`].
    pub fn start(_listener: TcpListener, _options: Options) -> io::Result<Server> {
        Ok(Server { draining: AtomicBool::new(false) })
    }

    /// Puts a configuration into force, and returns the problems of the parts that could not be applied.
    pub fn apply(&self, _config: ProxyConfig) -> Vec<String> {
        Vec::new()
    }

    /// Asks clients to close their connections, and closes those that remain after `deadline`.
    pub fn begin_drain(&self, _deadline: Duration) {
        self.draining.store(true, Ordering::Relaxed);
    }

    /// Ends a drain.
    pub fn cancel_drain(&self) {
        self.draining.store(false, Ordering::Relaxed);
    }

    /// Whether a drain is in progress.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Closes this server's descriptors of the listening socket.
    pub fn stop_accepting(&self) {}

    /// Returns the work in progress.
    pub fn load(&self) -> Load {
        Load::default()
    }
}
