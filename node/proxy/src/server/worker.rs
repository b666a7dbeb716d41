//! Runs a worker thread. A connection, its requests and their backend connections all stay on one thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::thread::JoinHandle;

use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::mpsc;

use super::{Shared, Slot, accept};
use crate::connection;
use crate::limits::BLOCKING_THREADS;
use crate::pool::Pool;

/// The queue of a worker's commands. The limit on connections bounds its length.
pub(super) type Mailbox = mpsc::UnboundedSender<Command>;

pub(super) enum Command {
    /// Accept connections for the workers with these mailboxes.
    Accept(std::net::TcpListener, Vec<Mailbox>),
    /// Close the listening socket, and then drop the sender.
    StopAccepting(std::sync::mpsc::Sender<()>),
    Serve(std::net::TcpStream, Slot),
    /// Make every connection check the state of the drain.
    WakeConnections,
    Stop,
}

/// The state of one thread.
pub(crate) struct Worker {
    pub index: usize,
    pub shared: Arc<Shared>,
    pub pool: Rc<Pool>,
    /// The reference count of this `Rc` tracks how many responses are being compressed. Each such response holds a
    /// clone.
    pub compressors: Rc<()>,
    connections: RefCell<BTreeMap<u64, Waker>>,
    next_connection: Cell<u64>,
}

impl Worker {
    /// Wakes a connection's task whenever a drain begins, changes or ends.
    pub fn subscribe(&self, waker: Waker) -> Subscription<'_> {
        let key = self.next_connection.replace(self.next_connection.get() + 1);
        self.connections.borrow_mut().insert(key, waker);
        Subscription { worker: self, key }
    }
}

pub(crate) struct Subscription<'a> {
    worker: &'a Worker,
    key: u64,
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        self.worker.connections.borrow_mut().remove(&self.key);
    }
}

/// Starts a thread and waits until it has its runtime.
pub(super) fn start(index: usize, shared: Arc<Shared>) -> io::Result<(Mailbox, JoinHandle<()>)> {
    let (mailbox, commands) = mpsc::unbounded_channel();
    let (report, started) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new().name(format!("worker-{index}")).spawn(move || {
        match Builder::new_current_thread()
            .max_blocking_threads(BLOCKING_THREADS)
            .enable_all()
            .build_local(LocalOptions::default())
        {
            Ok(runtime) => {
                let _ = report.send(Ok(()));
                runtime.block_on(run(index, shared, commands));
            }
            Err(error) => drop(report.send(Err(error))),
        }
    })?;
    started.recv().map_err(io::Error::other)??;
    Ok((mailbox, thread))
}

async fn run(index: usize, shared: Arc<Shared>, mut commands: mpsc::UnboundedReceiver<Command>) {
    let pool = Rc::new(Pool::new(shared.limits.max_idle_connections / shared.workers()));
    let worker = Rc::new(Worker {
        index,
        shared,
        pool,
        compressors: Rc::default(),
        connections: RefCell::default(),
        next_connection: Cell::new(0),
    });
    let mut acceptor = None;
    while let Some(command) = commands.recv().await {
        match command {
            Command::Accept(listener, mailboxes) => match TcpListener::from_std(listener) {
                Ok(listener) => {
                    let task = accept::run(listener, worker.clone(), mailboxes);
                    acceptor = Some(tokio::task::spawn_local(task));
                }
                Err(error) => tracing::error!("cannot use the listening socket: {error}"),
            },
            Command::StopAccepting(_done) => {
                if let Some(task) = acceptor.take() {
                    task.abort();
                    let _ = task.await;
                }
            }
            Command::Serve(stream, slot) => match TcpStream::from_std(stream) {
                Ok(stream) => connection::spawn(&worker, stream, slot),
                Err(error) => tracing::warn!("cannot serve a connection: {error}"),
            },
            Command::WakeConnections => {
                worker.connections.borrow().values().for_each(Waker::wake_by_ref);
            }
            Command::Stop => return,
        }
    }
}
