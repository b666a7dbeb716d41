//! Keeps one thread's connections to backends for reuse.

mod connect;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::Either;
use holdfast_schema::config::BackendProtocol;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use tokio::sync::OnceCell;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

pub(crate) use self::connect::connect_tcp;
use crate::limits::{IDLE_PER_BACKEND, POOL_TIME, STREAMS};
use crate::metrics::BackendFailure;
use crate::request::Upload;
use crate::routing::{Backend, Group};

/// The group's pool number and the backend's address.
type Key = (u64, SocketAddr);

#[derive(Default)]
pub(crate) struct Pool {
    /// The idle connections, with the most recently used last.
    http1: RefCell<BTreeMap<Key, Vec<(Http1, Instant)>>>,
    http2: RefCell<BTreeMap<Key, Vec<Rc<Http2>>>>,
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

/// An HTTP/2 connection. The pool holds one reference, and each stream holds another.
struct Http2 {
    /// The first request opens the connection, and concurrent requests wait for it.
    sender: OnceCell<http2::SendRequest<Upload>>,
    /// The backend's limit of concurrent streams.
    max_streams: Rc<Cell<usize>>,
    last_used: Cell<Instant>,
}

/// A connection or a stream, for the time of one request.
pub(crate) struct Link {
    key: Key,
    kind: Kind,
    /// Whether the connection was open before this request, so that the backend may have been closing it.
    pub reused: bool,
}

enum Kind {
    Http1(Http1),
    Http2(Rc<Http2>, http2::SendRequest<Upload>),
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
        matches!(self.kind, Kind::Http2(..))
    }

    pub fn send(
        &mut self,
        request: Request<Upload>,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<Upload>>>> + use<>
    {
        match &mut self.kind {
            Kind::Http1(connection) => Either::Left(connection.sender.try_send_request(request)),
            Kind::Http2(_, sender) => Either::Right(sender.try_send_request(request)),
        }
    }
}

impl Pool {
    /// Returns a link to a backend, or `None` if it cannot be reached. With `fresh`, no idle HTTP/1 connection is used.
    pub async fn link(self: &Rc<Pool>, to: Destination<'_>, fresh: bool) -> Option<Link> {
        let key = (to.group.pool, to.address);
        let (kind, reused) = match to.group.protocol {
            BackendProtocol::Http1 => match if fresh { None } else { self.take_idle(key) } {
                Some(connection) => (Kind::Http1(connection), true),
                // Boxed, so that the rare case does not enlarge the future of every request.
                None => {
                    (Kind::Http1(Box::pin(within_timeout(to, connect::http1(to))).await?), false)
                }
            },
            BackendProtocol::Http2 => {
                let connection = self.share(key);
                let reused = connection.sender.initialized();
                if !reused {
                    let open = connection
                        .sender
                        .get_or_try_init(|| connect::http2(to, &connection.max_streams));
                    Box::pin(within_timeout(to, open)).await?;
                }
                let sender = connection.sender.get()?.clone();
                (Kind::Http2(connection, sender), reused)
            }
        };
        Some(Link { key, kind, reused })
    }

    /// Takes back a link whose request and response are complete.
    pub fn release(self: &Rc<Pool>, link: Link, now: Instant) {
        match link.kind {
            Kind::Http1(connection) if !connection.sender.is_closed() => {
                let mut pools = self.http1.borrow_mut();
                let idle = pools.entry(link.key).or_default();
                if idle.len() >= IDLE_PER_BACKEND {
                    idle.remove(0);
                }
                idle.push((connection, now));
                self.start_sweeping();
            }
            Kind::Http1(_) => {}
            Kind::Http2(connection, _) => connection.last_used.set(now),
        }
    }

    /// Stops using the connection of a link that has failed. Its other streams continue.
    pub fn discard(&self, link: Link) {
        if let Kind::Http2(failed, _) = &link.kind
            && let Some(connections) = self.http2.borrow_mut().get_mut(&link.key)
        {
            connections.retain(|connection| !Rc::ptr_eq(connection, failed));
        }
    }

    fn take_idle(&self, key: Key) -> Option<Http1> {
        let mut pools = self.http1.borrow_mut();
        let idle = pools.get_mut(&key)?;
        while idle.pop_if(|(connection, _)| connection.sender.is_closed()).is_some() {}
        let position = idle.iter().rposition(|(connection, _)| connection.sender.is_ready())?;
        Some(idle.remove(position).0)
    }

    /// Returns an HTTP/2 connection with room for another stream. It may not be open yet.
    fn share(self: &Rc<Pool>, key: Key) -> Rc<Http2> {
        let mut pools = self.http2.borrow_mut();
        let connections = pools.entry(key).or_default();
        connections
            .retain(|connection| !connection.sender.get().is_some_and(|sender| sender.is_closed()));
        let has_room =
            |connection: &&Rc<Http2>| Rc::strong_count(connection) <= connection.max_streams.get();
        if let Some(connection) = connections.iter().find(has_room) {
            return connection.clone();
        }
        // Until the backend has sent its settings, it is assumed to have the same limit as on its other connections.
        let max_streams =
            connections.first().map_or(STREAMS as usize, |other| other.max_streams.get());
        let connection = Rc::new(Http2 {
            sender: OnceCell::new(),
            max_streams: Rc::new(Cell::new(max_streams)),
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
        self.sweeping.set(!http1.is_empty() || !http2.is_empty());
    }
}

/// Applies `connect-timeout`, and counts the outcome.
async fn within_timeout<T>(
    to: Destination<'_>,
    open: impl Future<Output = Result<T, BackendFailure>>,
) -> Option<T> {
    let result = timeout(to.timeout, open).await.unwrap_or(Err(BackendFailure::Connect));
    result.map_err(|failure| to.backend.metrics.failed(failure)).ok()
}
