//! Holds the state that all worker threads use.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::limits::{EXCESS_CONNECTIONS, Limits};
use crate::metrics::Metrics;
use crate::rates::Rates;
use crate::routing::Routing;
use crate::spool::Spool;

/// The longest drain. Longer times are clamped, so that the deadline cannot overflow.
const LONGEST_DRAIN: Duration = Duration::from_secs(365 * 24 * 3600);

pub(crate) struct Shared {
    pub routing: ArcSwap<Routing>,
    pub limits: Limits,
    pub metrics: Arc<Metrics>,
    pub accepted: AtomicU64,
    pub requests: AtomicUsize,
    /// The number of `requests` that are endless streams.
    pub streams: AtomicUsize,
    /// The number of requests that the current drain has closed.
    pub closed_by_drain: AtomicU64,
    /// The number of open connections of the proxy's other processes.
    pub sibling_connections: AtomicUsize,
    pub rates: Rates,
    pub spool: Arc<Spool>,
    /// The times in `rates` are measured from this instant.
    pub started: Instant,
    /// Limits the threads that compute password hashes.
    pub password_checks: Arc<Semaphore>,
    /// The number of open connections of each worker.
    connections: Vec<AtomicUsize>,
    /// Whether `drain` has a value. Requests check this flag to avoid the lock.
    draining: AtomicBool,
    drain: Mutex<Option<Drain>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Drain {
    pub since: Instant,
    deadline: Instant,
    /// The time since which the drain closes endless streams.
    closes_streams_since: Option<Instant>,
}

impl Drain {
    /// When to close a connection that has only endless streams, the last of which began at `since`. `turn` lies between
    /// 0 and 1, and spreads the closes so that the clients do not all reconnect at once.
    pub fn time_for_stream(&self, since: Instant, turn: f32, limits: &Limits) -> Option<Instant> {
        let spread = limits.stream_time.saturating_sub(limits.drain_grace).mul_f32(turn);
        Some(self.closes_streams_since?.max(since) + limits.drain_grace + spread)
    }

    /// When to close a connection. A connection accepted after the deadline gets the drain's full duration.
    pub fn deadline_for(&self, accepted: Instant) -> Instant {
        if accepted < self.deadline {
            self.deadline
        } else {
            accepted + (self.deadline - self.since)
        }
    }
}

impl Shared {
    pub fn new(workers: usize, limits: Limits, metrics: Arc<Metrics>, spool: Spool) -> Shared {
        Shared {
            routing: ArcSwap::default(),
            limits,
            metrics,
            accepted: AtomicU64::new(0),
            requests: AtomicUsize::new(0),
            streams: AtomicUsize::new(0),
            closed_by_drain: AtomicU64::new(0),
            sibling_connections: AtomicUsize::new(0),
            rates: Rates::default(),
            spool: Arc::new(spool),
            started: Instant::now(),
            password_checks: Arc::new(Semaphore::new((workers / 2).max(1))),
            connections: (0..workers).map(|_| AtomicUsize::new(0)).collect(),
            draining: AtomicBool::new(false),
            drain: Mutex::new(None),
        }
    }

    pub fn workers(&self) -> usize {
        self.connections.len()
    }

    pub fn connections(&self) -> usize {
        self.connections.iter().map(|count| count.load(Relaxed)).sum()
    }

    /// Assigns a new connection to the least loaded worker. Returns `None` if `max_connections` is already exceeded by
    /// `EXCESS_CONNECTIONS`.
    pub fn admit(self: &Arc<Shared>) -> Option<Slot> {
        let open = self.connections() + self.sibling_connections.load(Relaxed);
        if open >= self.limits.max_connections.saturating_add(EXCESS_CONNECTIONS) {
            return None;
        }
        let (worker, count) =
            self.connections.iter().enumerate().min_by_key(|(_, count)| count.load(Relaxed))?;
        count.fetch_add(1, Relaxed);
        Some(Slot { shared: self.clone(), worker, excess: open >= self.limits.max_connections })
    }

    pub fn drain(&self) -> Option<Drain> {
        if self.draining.load(Acquire) { *self.drain.lock() } else { None }
    }

    pub fn begin_drain(&self, time: Duration) {
        let now = Instant::now();
        let deadline = now + time.min(LONGEST_DRAIN);
        let mut drain = self.drain.lock();
        let drain = drain.get_or_insert(Drain { since: now, deadline, closes_streams_since: None });
        drain.deadline = drain.deadline.min(deadline);
        self.draining.store(true, Release);
    }

    pub fn close_streams(&self) {
        if let Some(drain) = &mut *self.drain.lock() {
            drain.closes_streams_since.get_or_insert_with(Instant::now);
        }
    }

    pub fn cancel_drain(&self) {
        self.closed_by_drain.store(0, Relaxed);
        let mut drain = self.drain.lock();
        *drain = None;
        self.draining.store(false, Release);
    }
}

/// Counts a connection as open.
pub(crate) struct Slot {
    shared: Arc<Shared>,
    pub worker: usize,
    /// Whether the connection exceeds `max_connections`.
    pub excess: bool,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.shared.connections[self.worker].fetch_sub(1, Relaxed);
    }
}
