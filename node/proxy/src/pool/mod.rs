//! Keeps connections to backends for reuse. Each thread has a pool that its clients share. A client whose connection
//! is authenticated has a *private* pool instead.
//!
//! NTLM, Negotiate and Kerberos authenticate a connection, not a request. Once a request or a challenge names one of
//! these schemes, the client's connection keeps its backend. Its private pool is closed together with that connection.
//!
//! A thread keeps up to 256 idle connections to each backend, for at most `backend-keep-alive`. If the backend sends
//! `Keep-Alive: timeout=N`, the limit is at most N - 1 seconds, or half of N if that is longer.

mod connect;
mod http2;
mod link;
mod probe;
mod watched;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use holdfast_schema::config::BackendProtocol;
use hyper::client::conn::http1;
use tokio::sync::OnceCell;
use tokio::task::AbortHandle;
use tokio::time::Instant;

pub(crate) use self::connect::{Destination, Unopened, connect_tcp};
use self::link::Kind;
pub(crate) use self::link::{Broken, Link, Loss};
pub(crate) use self::watched::Watched;
use crate::limits::{IDLE_PER_BACKEND, POOL_TIME, SAFE_POOL_TIME};
use crate::request::Upload;
use crate::routing::Group;

/// How long a per-client pool keeps an idle connection if the backend has announced no keep-alive timeout.
const PRIVATE_POOL_TIME: Duration = Duration::from_secs(24 * 3600);
/// An idle connection expires this long before the backend's announced timeout. The margin is capped at half of that
/// timeout.
const CLOSING_MARGIN: Duration = Duration::from_secs(1);

/// The group's pool number, the backend's address, and whether header names keep their case.
type Key = (u64, SocketAddr, bool);

#[derive(Default)]
pub(crate) struct Pool {
    /// The idle connections, with the preferred one last.
    http1: RefCell<BTreeMap<Key, Vec<Idle>>>,
    http2: RefCell<BTreeMap<Key, Vec<Rc<Http2>>>>,
    /// The number of free slots for idle connections, shared by all pools of the thread.
    places: Rc<Cell<usize>>,
    is_private: bool,
    sweeping: Cell<bool>,
}

/// Which idle HTTP/1 connections a request may use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reuse {
    /// Any idle connection. The request can be retried if the backend closes the connection at the same moment.
    Any,
    /// Only connections that the backend is not about to close.
    Safe,
    Never,
}

/// An HTTP/1 connection. Dropping it closes the socket, even if the backend has stopped reading.
struct Http1 {
    sender: http1::SendRequest<Upload>,
    task: AbortHandle,
    /// See [`Destination::host`].
    host: Option<Box<str>>,
    /// Whether a request has started or completed connection-based authentication on this connection.
    had_credentials: bool,
}

impl Drop for Http1 {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Idle {
    connection: Http1,
    /// The time until which [`Reuse::Safe`] may use the connection.
    safe_until: Instant,
    expires: Instant,
    _place: Place,
}

/// An HTTP/2 connection.
struct Http2 {
    /// The first request opens the connection, and concurrent requests wait for it.
    open: OnceCell<http2::Open>,
    /// See [`Destination::host`].
    host: Option<Box<str>>,
    /// Each open stream holds a clone of this `Rc`, so the reference count tracks the number of streams.
    streams: Rc<()>,
    /// The time at which the connection is closed if no request uses it.
    expires: Cell<Instant>,
    place: Option<Place>,
}

impl Http2 {
    fn is_usable(self: &Rc<Http2>, now: Instant) -> bool {
        (Rc::strong_count(self) > 1 || now < self.expires.get())
            && !self.open.get().is_some_and(http2::Open::is_closed)
    }

    /// Whether the connection has room for a stream, or is not open yet.
    fn has_room(&self) -> bool {
        self.open.get().is_none_or(|open| Rc::strong_count(&self.streams) <= open.max_streams())
    }
}

/// A slot in the thread's limit on idle connections. Dropping it frees the slot.
struct Place(Rc<Cell<usize>>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.set(self.0.get() + 1);
    }
}

impl Pool {
    pub fn new(max_idle: usize) -> Pool {
        Pool { places: Rc::new(Cell::new(max_idle)), ..Pool::default() }
    }

    /// Creates an empty pool for one client. Dropping it closes its connections.
    pub fn private(&self) -> Pool {
        Pool { places: self.places.clone(), is_private: true, ..Pool::default() }
    }

    pub async fn link(
        self: &Rc<Pool>,
        group: &Group,
        to: Destination<'_>,
        reuse: Reuse,
    ) -> Result<Link, Unopened> {
        let key = (group.pool, to.address, to.keeps_case);
        let (kind, reused) = match group.protocol {
            BackendProtocol::Http1 => match self.take_idle(key, to.host, reuse) {
                Some(connection) => (Kind::Http1(connection), true),
                // Boxed, so that the rare case does not enlarge the future of every request.
                None => {
                    (Kind::Http1(Box::pin(connect::attempt(to, connect::http1(to))).await?), false)
                }
            },
            // The loop repeats if other requests took all streams while this request waited for the connection.
            BackendProtocol::Http2 => loop {
                let connection = self.share(key, to.host);
                let reused = connection.open.initialized();
                if !reused {
                    let opening = async {
                        connection.open.get_or_try_init(|| Box::pin(http2::Open::connect(to))).await
                    };
                    Box::pin(connect::attempt(to, opening)).await?;
                }
                if connection.has_room() {
                    let _stream = connection.streams.clone();
                    break (Kind::Http2 { connection, upload: None, _stream }, reused);
                }
            },
        };
        Ok(Link { key, kind, keep_alive: group.keep_alive, reused, announced_timeout: None })
    }

    /// Returns a link's connection to the pool after its request and response are complete.
    pub fn release(self: &Rc<Pool>, link: Link, now: Instant) {
        let announced = link.announced_timeout.map(|time| time - CLOSING_MARGIN.min(time / 2));
        let configured = if self.is_private { Some(PRIVATE_POOL_TIME) } else { link.keep_alive };
        let time = configured.unwrap_or(POOL_TIME).min(announced.unwrap_or(Duration::MAX));
        let safe_time = if configured.or(announced).is_some() { time } else { SAFE_POOL_TIME };
        let connection = match link.kind {
            Kind::Http2 { connection, .. } => return connection.expires.set(now + time),
            Kind::Http1(connection) if time.is_zero() || connection.sender.is_closed() => return,
            Kind::Http1(connection) => connection,
        };
        let Some(_place) = self.take_place() else { return };
        let mut pools = self.http1.borrow_mut();
        let idle = pools.entry(link.key).or_default();
        if idle.len() >= IDLE_PER_BACKEND {
            idle.remove(0);
        }
        // In a private pool, prefer the authenticated connection to the extra connections that concurrent requests have
        // opened. Connections are taken from the end of the list, so put a connection without credentials at the front.
        let position = if self.is_private && !connection.had_credentials { 0 } else { idle.len() };
        idle.insert(
            position,
            Idle { connection, safe_until: now + safe_time, expires: now + time, _place },
        );
        self.start_sweeping();
    }

    /// Removes the connection of the failed `link` from the pool. Other HTTP/2 streams on that connection continue.
    /// `broken` is `None` if the failure was a timeout.
    pub fn discard(&self, link: Link, broken: Option<&Broken>) {
        if broken.is_some_and(|broken| broken.loss == Loss::Silent) {
            self.http1.borrow_mut().remove(&link.key);
        }
        if let Kind::Http2 { connection: failed, .. } = &link.kind
            && !broken.is_some_and(|broken| broken.was_reset)
            && let Some(connections) = self.http2.borrow_mut().get_mut(&link.key)
        {
            connections.retain(|connection| !Rc::ptr_eq(connection, failed));
        }
    }

    fn take_place(&self) -> Option<Place> {
        self.places.set(self.places.get().checked_sub(1)?);
        Some(Place(self.places.clone()))
    }

    fn take_idle(&self, key: Key, host: Option<&str>, reuse: Reuse) -> Option<Http1> {
        let mut pools = self.http1.borrow_mut();
        let pool = pools.get_mut(&key).filter(|_| reuse != Reuse::Never)?;
        while pool.pop_if(|idle| idle.connection.sender.is_closed()).is_some() {}
        let position = pool.iter().rposition(|Idle { connection, .. }| {
            connection.sender.is_ready() && connection.host.as_deref() == host
        })?;
        // Remove the connection even if it is too old for this request. It is then closed, and the request opens a
        // replacement.
        let idle = pool.remove(position);
        let end = if reuse == Reuse::Safe { idle.safe_until } else { idle.expires };
        (Instant::now() < end).then_some(idle.connection)
    }

    /// Returns an HTTP/2 connection with room for another stream. It may not be open yet.
    fn share(self: &Rc<Pool>, key: Key, host: Option<&str>) -> Rc<Http2> {
        let mut pools = self.http2.borrow_mut();
        let connections = pools.entry(key).or_default();
        let now = Instant::now();
        connections.retain(|connection| connection.is_usable(now));
        let fits =
            |connection: &&Rc<Http2>| connection.host.as_deref() == host && connection.has_room();
        if let Some(connection) = connections.iter().find(fits) {
            return connection.clone();
        }
        if connections.len() >= IDLE_PER_BACKEND
            && let Some(unused) = connections.iter().position(|c| Rc::strong_count(c) == 1)
        {
            connections.remove(unused);
        }
        let connection = Rc::new(Http2 {
            open: OnceCell::new(),
            host: host.map(Box::from),
            streams: Rc::default(),
            expires: Cell::new(now + POOL_TIME),
            place: self.take_place(),
        });
        if connection.place.is_some() {
            connections.push(connection.clone());
        }
        self.start_sweeping();
        connection
    }

    /// Closes expired connections periodically, until the pool is empty.
    fn start_sweeping(self: &Rc<Pool>) {
        if self.sweeping.replace(true) {
            return;
        }
        let pool = Rc::downgrade(self);
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(POOL_TIME / 10).await;
                if !pool.upgrade().is_some_and(|pool| pool.sweep()) {
                    return;
                }
            }
        });
    }

    /// Closes expired connections, and returns whether any connections remain.
    fn sweep(&self) -> bool {
        let (mut http1, mut http2) = (self.http1.borrow_mut(), self.http2.borrow_mut());
        let now = Instant::now();
        http1.retain(|_, pool| {
            pool.retain(|idle| !idle.connection.sender.is_closed() && now < idle.expires);
            !pool.is_empty()
        });
        http2.retain(|_, connections| {
            connections.retain(|connection| connection.is_usable(now));
            !connections.is_empty()
        });
        self.sweeping.set(!http1.is_empty() || !http2.is_empty());
        self.sweeping.get()
    }
}
