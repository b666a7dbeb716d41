//! Keeps one thread's connections to backends for reuse.

mod connect;
mod http2;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::Either;
use holdfast_schema::config::BackendProtocol;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use tokio::sync::OnceCell;
use tokio::task::AbortHandle;
use tokio::time::Instant;

pub(crate) use self::connect::connect_tcp;
use self::connect::within_timeout;
pub(crate) use self::http2::{UploadTask, claim_next_task};
use crate::limits::{IDLE_PER_BACKEND, POOL_TIME};
use crate::request::Upload;
use crate::routing::{Backend, Group};

/// The group's pool number and the backend's address.
type Key = (u64, SocketAddr);

#[derive(Default)]
pub(crate) struct Pool {
    /// The idle connections, with the most recently used last.
    http1: RefCell<BTreeMap<Key, Vec<(Http1, Instant)>>>,
    http2: RefCell<BTreeMap<Key, Vec<Rc<Http2>>>>,
    /// The number of connections in `http1`, and its limit.
    idle: Cell<usize>,
    max_idle: usize,
    sweeping: Cell<bool>,
}

/// An HTTP/1 connection. Dropping it closes the socket, even if the backend has stopped reading.
struct Http1 {
    sender: http1::SendRequest<Upload>,
    task: AbortHandle,
}

impl Drop for Http1 {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// An HTTP/2 connection.
struct Http2 {
    /// The first request opens the connection, and concurrent requests wait for it.
    open: OnceCell<http2::Open>,
    /// Has a clone for each stream.
    streams: Rc<()>,
    last_used: Cell<Instant>,
}

impl Http2 {
    fn is_closed(&self) -> bool {
        self.open.get().is_some_and(|open| open.sender.is_closed())
    }

    /// Whether the connection has room for a stream, or is not open yet.
    fn has_room(&self) -> bool {
        self.open.get().is_none_or(|open| Rc::strong_count(&self.streams) <= open.max_streams())
    }
}

/// A connection or a stream, for the time of one request.
pub(crate) struct Link {
    key: Key,
    kind: Kind,
    /// Whether the connection was open before this request, so that the backend may have been closing it.
    pub reused: bool,
    /// Whether the request's stream was reset, which leaves its connection usable.
    pub was_reset: bool,
    /// The error that ended the request, unless it timed out.
    pub error: Option<hyper::Error>,
}

enum Kind {
    Http1(Http1),
    Http2 {
        connection: Rc<Http2>,
        sender: hyper::client::conn::http2::SendRequest<Upload>,
        _stream: Rc<()>,
    },
}

/// The backend to connect to.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    pub group: &'a Group,
    pub backend: &'a Backend,
    pub address: SocketAddr,
    pub timeout: Duration,
}

impl Link {
    pub fn is_http2(&self) -> bool {
        matches!(self.kind, Kind::Http2 { .. })
    }

    pub fn send(
        &mut self,
        request: Request<Upload>,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<Upload>>>> + use<>
    {
        match &mut self.kind {
            Kind::Http1(connection) => Either::Left(connection.sender.try_send_request(request)),
            Kind::Http2 { sender, .. } => Either::Right(sender.try_send_request(request)),
        }
    }
}

impl Pool {
    pub fn new(max_idle: usize) -> Pool {
        Pool { max_idle, ..Pool::default() }
    }

    /// Returns a link to a backend, or `None` if it cannot be reached. With `fresh`, no idle HTTP/1 connection is used.
    pub async fn link(self: &Rc<Pool>, to: Destination<'_>, fresh: bool) -> Option<Link> {
        let key = (to.group.pool, to.address);
        let (kind, reused) = match to.group.protocol {
            BackendProtocol::Http1 => match if fresh { None } else { self.take_idle(key) } {
                Some(connection) => (Kind::Http1(connection), true),
                // Boxed, so that the rare case does not enlarge the future of every request.
                None => (
                    Kind::Http1(
                        Box::pin(within_timeout(to.backend, to.timeout, connect::http1(to)))
                            .await?,
                    ),
                    false,
                ),
            },
            // The loop repeats if other requests have filled a connection that this request has waited for.
            BackendProtocol::Http2 => loop {
                let connection = self.share(key);
                let reused = connection.open.initialized();
                if !reused {
                    let opening = async {
                        connection.open.get_or_try_init(|| Box::pin(http2::Open::connect(to))).await
                    };
                    Box::pin(within_timeout(to.backend, to.timeout, opening)).await?;
                }
                if connection.has_room() {
                    let (sender, _stream) =
                        (connection.open.get()?.sender.clone(), connection.streams.clone());
                    break (Kind::Http2 { connection, sender, _stream }, reused);
                }
            },
        };
        Some(Link { key, kind, reused, was_reset: false, error: None })
    }

    /// Takes back a link whose request and response are complete.
    pub fn release(self: &Rc<Pool>, link: Link, now: Instant) {
        match link.kind {
            Kind::Http1(connection)
                if !connection.sender.is_closed() && self.idle.get() < self.max_idle =>
            {
                let mut pools = self.http1.borrow_mut();
                let idle = pools.entry(link.key).or_default();
                if idle.len() >= IDLE_PER_BACKEND {
                    idle.remove(0);
                } else {
                    self.idle.set(self.idle.get() + 1);
                }
                idle.push((connection, now));
                self.start_sweeping();
            }
            Kind::Http1(_) => {}
            Kind::Http2 { connection, .. } => connection.last_used.set(now),
        }
    }

    /// Stops using the connection of a link that has failed. Its other streams continue.
    pub fn discard(&self, link: Link) {
        if let Kind::Http2 { connection: failed, .. } = &link.kind
            && !link.was_reset
            && let Some(connections) = self.http2.borrow_mut().get_mut(&link.key)
        {
            connections.retain(|connection| !Rc::ptr_eq(connection, failed));
        }
    }

    fn take_idle(&self, key: Key) -> Option<Http1> {
        let mut pools = self.http1.borrow_mut();
        let idle = pools.get_mut(&key)?;
        while idle.pop_if(|(connection, _)| connection.sender.is_closed()).is_some() {
            self.idle.set(self.idle.get() - 1);
        }
        let position = idle.iter().rposition(|(connection, _)| connection.sender.is_ready())?;
        self.idle.set(self.idle.get() - 1);
        Some(idle.remove(position).0)
    }

    /// Returns an HTTP/2 connection with room for another stream. It may not be open yet.
    fn share(self: &Rc<Pool>, key: Key) -> Rc<Http2> {
        let mut pools = self.http2.borrow_mut();
        let connections = pools.entry(key).or_default();
        connections.retain(|connection| !connection.is_closed());
        if let Some(connection) = connections.iter().find(|connection| connection.has_room()) {
            return connection.clone();
        }
        let connection = Rc::new(Http2 {
            open: OnceCell::new(),
            streams: Rc::default(),
            last_used: Cell::new(Instant::now()),
        });
        connections.push(connection.clone());
        self.start_sweeping();
        connection
    }

    /// Closes unused connections periodically, until the pool is empty.
    fn start_sweeping(self: &Rc<Pool>) {
        if self.sweeping.replace(true) {
            return;
        }
        let pool = self.clone();
        tokio::task::spawn_local(async move {
            while pool.sweeping.get() {
                tokio::time::sleep(POOL_TIME / 10).await;
                pool.sweep();
            }
        });
    }

    fn sweep(&self) {
        let (mut http1, mut http2) = (self.http1.borrow_mut(), self.http2.borrow_mut());
        http1.retain(|_, idle| {
            idle.retain(|(connection, since)| {
                !connection.sender.is_closed() && since.elapsed() < POOL_TIME
            });
            !idle.is_empty()
        });
        http2.retain(|_, connections| {
            connections.retain(|connection| {
                Rc::strong_count(connection) > 1 || connection.last_used.get().elapsed() < POOL_TIME
            });
            !connections.is_empty()
        });
        self.idle.set(http1.values().map(Vec::len).sum());
        self.sweeping.set(!http1.is_empty() || !http2.is_empty());
    }
}
