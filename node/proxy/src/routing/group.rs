//! Schedules requests to the backends of a group, and counts the requests in flight.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicI64, AtomicU32};
use std::time::{Duration, Instant};

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::{BackendProtocol, Scheduler};
use holdfast_schema::proxy::ProxyBackend;
use parking_lot::Mutex;

use super::queue::Queue;
use super::usability::Usability;
use crate::limits::BACKENDS_TRIED;
use crate::metrics::{BackendFailure, BackendMetrics};
use crate::tls::BackendTls;

/// The time between two warnings about one backend.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Group {
    /// Identifies the group in cookies.
    pub(super) tag: [u8; 6],
    pub protocol: BackendProtocol,
    pub tls: Option<Arc<BackendTls>>,
    /// Whether TLS handshakes with the backends send the request's host as the server name (SNI).
    pub sends_host: bool,
    pub keep_alive: Option<Duration>,
    /// Identifies the group's pooled connections. It changes with the protocol and the TLS settings.
    pub pool: u64,
    pub(super) backends: Vec<Arc<Backend>>,
    pub(super) queue: Arc<Queue>,
    pub queue_timeout: Option<Duration>,
    pub(super) max_queued: usize,
    /// Serializes the changes of the backends' credits.
    pub(super) turn: Mutex<()>,
}

pub(crate) struct Backend {
    pub spec: ProxyBackend,
    pub group: String,
    /// Identifies the backend in cookies and in hashes. It is pseudorandom and the same on every proxy.
    pub(super) tag: [u8; 8],
    pub(super) state: Arc<BackendState>,
    pub(super) queue: Arc<Queue>,
    pub usability: Arc<Usability>,
    pub metrics: Arc<BackendMetrics>,
}

/// The state of a backend that is kept across configuration changes.
#[derive(Default)]
pub(super) struct BackendState {
    pub requests: AtomicU32,
    /// The requests of the proxy's other processes.
    pub sibling_requests: AtomicU32,
    /// How far the backend is behind its share in the round robin.
    credit: AtomicI64,
    last_warning: Mutex<Option<Instant>>,
}

/// Counts a request as in flight at a backend.
pub(crate) struct Lease(Arc<Backend>);

/// The reasons why no backend can take a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unavailable {
    NoBackend,
    /// All backends have reached their limit of requests.
    Busy,
    QueueFull,
    QueueTimeout,
}

impl Lease {
    /// Counts a request to the backend even if that exceeds its request limit. This is for clients that are bound to
    /// the backend: without a queue, persistence overrides limits, as it does at layer 4.
    pub fn beyond_limit(backend: &Arc<Backend>) -> Lease {
        backend.state.requests.fetch_add(1, Relaxed);
        Lease(backend.clone())
    }

    /// Returns `None` if the backend has reached its limit.
    fn acquire(backend: &Arc<Backend>) -> Option<Lease> {
        let limit = backend.limit();
        let add = |count| (count < limit).then(|| count + 1);
        backend.state.requests.try_update(SeqCst, SeqCst, add).ok()?;
        Some(Lease(backend.clone()))
    }
}

impl std::ops::Deref for Lease {
    type Target = Arc<Backend>;

    fn deref(&self) -> &Arc<Backend> {
        &self.0
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.state.requests.fetch_sub(1, SeqCst);
        if !self.0.queue.is_empty() {
            self.0.queue.dispatch();
        }
    }
}

impl Backend {
    /// Counts a failure, and logs its cause at most once in [`WARNING_INTERVAL`].
    pub fn failed(&self, failure: BackendFailure, cause: &str) {
        self.metrics.failed(failure);
        let mut last = self.state.last_warning.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            drop(last);
            tracing::warn!(
                group = self.group,
                backend = self.spec.name,
                cause,
                "a backend has failed"
            );
        }
    }

    /// The position of the backend's tier in the order of attempts. The serving tier has rank 0.
    fn rank(&self) -> u32 {
        self.spec.reserve.map_or(0, |reserve| reserve.rank)
    }

    /// The backend's share within its tier.
    fn weight(&self) -> u32 {
        self.spec.reserve.map_or(self.spec.weight, |reserve| reserve.weight)
    }

    fn requests(&self) -> u32 {
        self.state.requests.load(SeqCst)
    }

    fn has_room(&self) -> bool {
        self.spec.max_requests.is_none() || self.requests() < self.limit()
    }

    /// The number of requests that this process may have in flight.
    fn limit(&self) -> u32 {
        let left = |limit: u32| limit.saturating_sub(self.state.sibling_requests.load(SeqCst));
        self.spec.max_requests.map_or(u32::MAX, left)
    }
}

impl Group {
    /// Whether a request without a cookie could be scheduled, ignoring the backends' request limits.
    pub(super) fn is_available(&self) -> bool {
        self.backends.iter().any(|backend| backend.spec.weight > 0)
    }

    /// Returns the rank of the tier of backends to try next. The serving tier gets [`BACKENDS_TRIED`] attempts, and the
    /// backup tiers share a separate budget of the same size. A large serving tier therefore cannot use up all
    /// attempts.
    fn next_rank(&self, tried: &[BackendId]) -> Option<u32> {
        if tried.is_empty() {
            return Some(0);
        }
        let was_tried = |backend: &Backend| tried.contains(&backend.spec.id);
        let reserves = self.backends.iter().filter(|b| b.rank() > 0 && was_tried(b)).count();
        let attempts = |rank| if rank == 0 { tried.len() - reserves } else { reserves };
        let untried = self.backends.iter().filter(|b| b.weight() > 0 && !was_tried(b));
        untried.map(|b| b.rank()).filter(|rank| attempts(*rank) < BACKENDS_TRIED).min()
    }

    /// The backends among which the scheduler chooses next.
    fn usable<'g>(
        &'g self,
        tried: &'g [BackendId],
    ) -> impl Iterator<Item = &'g Arc<Backend>> + Clone {
        let rank = self.next_rank(tried);
        self.backends.iter().filter(move |b| {
            Some(b.rank()) == rank && b.weight() > 0 && !tried.contains(&b.spec.id)
        })
    }

    /// The backend to which `hash` belongs, whether or not it has room.
    pub(super) fn owner_of(&self, hash: u64, tried: &[BackendId]) -> Option<BackendId> {
        by_hash(self.usable(tried), hash).map(|backend| backend.spec.id)
    }

    /// Like [`Group::schedule`], but insists on the backend `named` for as long as that keeps its clients.
    pub(super) fn take(
        &self,
        named: Option<BackendId>,
        tried: &[BackendId],
        scheduler: Scheduler,
        hash: u64,
    ) -> Result<Lease, Unavailable> {
        let find = |id| {
            self.backends.iter().find(|backend| backend.spec.id == id && backend.spec.keeps_clients)
        };
        match named.and_then(find) {
            Some(backend) => Lease::acquire(backend).ok_or(Unavailable::Busy),
            None => self.schedule(scheduler, hash, tried),
        }
    }

    /// Selects a backend that is not in `tried`. The hashing schedulers use `hash`.
    pub(super) fn schedule(
        &self,
        scheduler: Scheduler,
        hash: u64,
        tried: &[BackendId],
    ) -> Result<Lease, Unavailable> {
        let mut usable = self.usable(tried);
        // The loop repeats only if another thread has just filled the chosen backend to its limit.
        loop {
            let mut candidates = usable.clone().filter(|backend| backend.has_room());
            let chosen = match scheduler {
                _ if self.backends.len() == 1 => candidates.next(),
                Scheduler::First => candidates.next(),
                Scheduler::Maglev | Scheduler::SourceHash | Scheduler::QuicLb => {
                    by_hash(candidates, hash)
                }
                Scheduler::RoundRobin => self.in_turn(candidates),
                Scheduler::LeastConnections => self.least_loaded(candidates),
            };
            let Some(backend) = chosen else {
                return Err(usable.next().map_or(Unavailable::NoBackend, |_| Unavailable::Busy));
            };
            if let Some(lease) = Lease::acquire(backend) {
                return Ok(lease);
            }
        }
    }

    /// Rescales the round-robin credits from the total weight of `previous` to the new total. If the weights have
    /// shrunk, the old credits would give one backend many turns in a row.
    pub(super) fn rescale_credits(&self, previous: &Group) {
        let total = |group: &Group| -> i128 {
            group.backends.iter().map(|backend| i128::from(backend.spec.weight)).sum()
        };
        let (old, new) = (total(previous), total(self));
        let _turn = previous.turn.lock();
        for backend in self.backends.iter().filter(|_| old != new) {
            let credit = i128::from(backend.state.credit.load(Relaxed)) * new / old.max(1);
            backend.state.credit.store(credit.clamp(-new, new) as i64, Relaxed);
        }
    }

    /// Smooth weighted round robin, which interleaves the turns of heavy and light backends.
    fn in_turn<'a>(
        &self,
        candidates: impl Iterator<Item = &'a Arc<Backend>>,
    ) -> Option<&'a Arc<Backend>> {
        let _turn = self.turn.lock();
        let mut total = 0;
        let credited = candidates.map(|backend| {
            let weight = i64::from(backend.weight());
            total += weight;
            (backend.state.credit.fetch_add(weight, Relaxed) + weight, backend)
        });
        let (_, chosen) = credited.max_by_key(|(credit, _)| *credit)?;
        chosen.state.credit.fetch_sub(total, Relaxed);
        Some(chosen)
    }

    /// Weighted least connections. Ties are broken by round robin.
    fn least_loaded<'a>(
        &self,
        candidates: impl Iterator<Item = &'a Arc<Backend>> + Clone,
    ) -> Option<&'a Arc<Backend>> {
        let load =
            |backend: &Backend| (u64::from(backend.requests()) << 32) / u64::from(backend.weight());
        let loads = candidates.map(|backend| (load(backend), backend));
        let (least, first) = loads.clone().min_by_key(|(load, _)| *load)?;
        let tied = loads.filter(|(load, _)| *load <= least).map(|(_, backend)| backend);
        self.in_turn(tied).or(Some(first))
    }
}

/// Weighted rendezvous hashing. A change of one backend moves only the clients that it gains or loses, and there is no
/// table to rebuild at each step of a slow start.
fn by_hash<'a>(
    candidates: impl Iterator<Item = &'a Arc<Backend>>,
    hash: u64,
) -> Option<&'a Arc<Backend>> {
    let (mut best, mut best_score) = (None, f64::INFINITY);
    for backend in candidates {
        let draw =
            ((mix(hash ^ u64::from_be_bytes(backend.tag)) >> 11) + 1) as f64 / (1u64 << 53) as f64;
        let weight = f64::from(backend.weight());
        // `1 - draw` is a lower bound of `-ln(draw)`, and saves the logarithm for most backends.
        if 1.0 - draw < best_score * weight {
            let score = -draw.ln() / weight;
            if score < best_score {
                (best, best_score) = (Some(backend), score);
            }
        }
    }
    best
}

/// The finalizer of SplitMix64.
fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
