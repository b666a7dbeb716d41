//! Selects the group and the backend for a request, from a rule's groups, the client's cookie and the scheduler.

use std::hash::Hasher;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::{BackendProtocol, Scheduler};
use siphasher::sip::SipHasher13;
use tokio::time::Instant;

use super::queue::Class;
use super::{Backend, Group, Lease, Listener, Presented, Unavailable};

/// 2^64 divided by the golden ratio. Its consecutive multiples are spread evenly over the 64-bit range, even in short
/// runs.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The groups that share a rule's requests, with their weights.
pub(crate) struct Target {
    shares: Vec<(Arc<Group>, u16)>,
    position: AtomicU64,
}

/// The choice of backends for one request.
pub(crate) struct Selection<'a> {
    pub group: &'a Arc<Group>,
    /// The backend that has authenticated the client's connection, or that the client's cookie identifies.
    named: Option<&'a Arc<Backend>>,
    scheduler: Scheduler,
    hash: u64,
    tried: Vec<BackendId>,
    /// When the request first had to wait. It keeps its place in the queue after a failed attempt.
    waits_since: Option<Instant>,
}

impl Target {
    pub(super) fn new(shares: Vec<(Arc<Group>, u16)>) -> Target {
        Target { shares, position: AtomicU64::new(rand::random()) }
    }

    pub(super) fn has_groups_of(&self, other: &Target) -> bool {
        let share = |(group, weight): &(Arc<Group>, u16)| (Arc::as_ptr(group), *weight);
        self.shares.iter().map(share).eq(other.shares.iter().map(share))
    }

    /// Whether a group's backends speak HTTP/1.
    pub fn has_http1(&self) -> bool {
        self.shares.iter().any(|(group, _)| group.protocol == BackendProtocol::Http1)
    }

    /// Whether all groups have `backend-tls`.
    pub fn has_only_tls(&self) -> bool {
        self.shares.iter().all(|(group, _)| group.tls.is_some())
    }

    /// Selects the group. Returns `None` if no group has a backend for the request.
    ///
    /// `bound` lists the backends that may have authenticated the client's connection.
    pub fn select(
        &self,
        listener: &Listener,
        client: SocketAddr,
        cookie: &Presented,
        bound: &[BackendId],
    ) -> Option<Selection<'_>> {
        let mut hasher = SipHasher13::new_with_key(&listener.hash_key);
        let mut scheduler = listener.scheduler;
        if let Some(session) = cookie.session() {
            // Schedule by hashing the cookie's session value. If the cookie identifies no usable backend, all requests
            // with that value still go to one backend.
            scheduler = Scheduler::SourceHash;
            hasher.write(session);
        } else {
            match client.ip() {
                IpAddr::V4(address) => hasher.write(&address.octets()),
                IpAddr::V6(address) => hasher.write(&address.octets()),
            }
            if scheduler == Scheduler::Maglev {
                hasher.write(&client.port().to_be_bytes());
            }
        }
        let hash = hasher.finish();
        let (group, named) =
            self.bound_to(bound).or_else(|| self.named_by(cookie)).or_else(|| {
                Some((self.by_weight((scheduler == Scheduler::SourceHash).then_some(hash))?, None))
            })?;
        Some(Selection { group, named, scheduler, hash, tried: Vec::new(), waits_since: None })
    }

    pub fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.shares.iter().flat_map(|(group, _)| &group.backends)
    }

    /// The backends that may receive a request. `hashed` is the client's address, or `None` if the address is unknown
    /// or the scheduler does not hash it.
    pub fn candidates(
        &self,
        listener: &Listener,
        hashed: Option<SocketAddr>,
        cookie: &Presented,
    ) -> Vec<Arc<Backend>> {
        let named = self.named_by(cookie);
        if let Some((_, Some(backend))) = named {
            return vec![backend.clone()];
        }
        if let Some(client) =
            hashed.filter(|_| self.shares.len() == 1 || listener.scheduler == Scheduler::SourceHash)
        {
            let lease = self
                .select(listener, client, cookie, &[])
                .and_then(|selection| selection.lease().ok());
            return lease.iter().map(|lease| Arc::clone(lease)).collect();
        }
        let shares = self.shares.iter();
        let groups = shares.filter(|(group, weight)| {
            named.map_or(*weight > 0, |(named, _)| Arc::ptr_eq(group, named))
        });
        groups
            .flat_map(|(group, _)| &group.backends)
            .filter(|backend| backend.spec.weight > 0)
            .cloned()
            .collect()
    }

    /// Finds the last usable backend in `bound`. A backend is usable if it belongs to one of this target's groups and
    /// still serves its existing clients.
    fn bound_to(&self, bound: &[BackendId]) -> Option<(&Arc<Group>, Option<&Arc<Backend>>)> {
        bound.iter().rev().find_map(|id| {
            self.shares.iter().find_map(|(group, _)| {
                let backend = group.backends.iter().find(|backend| backend.spec.id == *id)?;
                backend.spec.keeps_clients.then_some((group, Some(backend)))
            })
        })
    }

    /// Finds the group that the cookie identifies. Also returns the cookie's backend, if that backend still serves its
    /// existing clients.
    fn named_by(&self, cookie: &Presented) -> Option<(&Arc<Group>, Option<&Arc<Backend>>)> {
        cookie.entries().iter().find_map(|entry| {
            let (group, _) = self.shares.iter().find(|(group, _)| group.tag == entry.group())?;
            let named = (group.backends.iter())
                .find(|backend| backend.tag == entry.backend() && backend.spec.keeps_clients);
            (named.is_some() || group.is_available()).then_some((group, named))
        })
    }

    fn by_weight(&self, hash: Option<u64>) -> Option<&Arc<Group>> {
        if let [(group, _)] = self.shares.as_slice() {
            return Some(group);
        }
        let mut available = self.shares.iter().filter(|(group, _)| group.is_available());
        let total: u128 = available.clone().map(|(_, weight)| u128::from(*weight)).sum();
        let position = hash.unwrap_or_else(|| self.position.fetch_add(GOLDEN_STEP, Relaxed));
        let point = (u128::from(position) * total) >> 64;
        let mut end = 0;
        available.find_map(|(group, weight)| {
            end += u128::from(*weight);
            (point < end).then_some(group)
        })
    }
}

impl Selection<'_> {
    /// Selects the next backend to try, and increments that backend's count of requests in flight.
    pub fn lease(&self) -> Result<Lease, Unavailable> {
        match (self.group.queue_timeout, self.named) {
            (None, Some(backend)) => Ok(Lease::beyond_limit(backend)),
            (None, None) => self.group.schedule(self.scheduler, self.hash, &self.tried),
            // A new request must not overtake those that wait.
            _ if !self.group.queue.is_empty() => Err(Unavailable::Busy),
            _ => self.group.take(self.insists_on(), &self.tried, self.scheduler, self.hash),
        }
    }

    /// The backend for which the request waits even if others have room.
    fn insists_on(&self) -> Option<BackendId> {
        let by_source = || self.group.owner_of(self.hash, &self.tried);
        self.named
            .map(|backend| backend.spec.id)
            .or_else(|| (self.scheduler == Scheduler::SourceHash).then(by_source)?)
    }

    /// Like [`Selection::lease`], but waits in the group's queue, if it has one.
    pub async fn wait(&mut self) -> Result<Lease, Unavailable> {
        let Some(time) = self.group.queue_timeout else { return self.lease() };
        let since = *self.waits_since.get_or_insert_with(Instant::now);
        let class = Class { named: self.insists_on(), tried: self.tried.clone() };
        self.group
            .queue
            .wait(self.group, (class, self.scheduler, self.hash), (since, since + time))
            .await
    }

    /// Lets the request try the backends again that have failed.
    pub fn forget_failures(&mut self) {
        self.tried.clear();
    }

    /// Excludes a backend that has failed.
    pub fn exclude(&mut self, backend: &Backend) {
        self.named.take_if(|named| named.spec.id == backend.spec.id);
        self.tried.push(backend.spec.id);
    }
}
