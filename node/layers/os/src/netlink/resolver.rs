//! Decides which on-link backends and clients the kernel should resolve, and when. This module does no I/O.
//!
//! XDP traffic bypasses the kernel, so the kernel neither resolves the destinations of that traffic nor notices a stale
//! MAC address. The resolver therefore *tracks* neighbours: it has the kernel resolve them, and then periodically has
//! the kernel *probe* them, that is, verify their MAC addresses by unicast. Backends are always tracked. Clients are
//! tracked only on request and within [`Limits`], because their addresses can be forged. A client that has not answered
//! yet is *pending*. A client beyond the limit is a *guest*: it is verified when it has traffic, and otherwise left to the
//! kernel's cache.

use std::collections::{BTreeMap, BTreeSet};

use super::hops::{Neighbour, NeighbourKey};

/// The interval between two probes of a neighbour. All neighbours are probed at the same time, so that a single read of
/// the kernel's neighbour table returns all results.
const PROBE_INTERVAL_MS: u64 = 5_000;

/// How long a neighbour has to answer. By default the kernel sends three requests, one second apart.
const ANSWER_TIMEOUT_MS: u64 = 4_000;

/// The minimum interval between cleanups, which remove clients. A removal is expensive, because it interrupts the XDP
/// program's forwarding of established sessions until each session has been added to the program again.
const CLEANUP_INTERVAL_MS: u64 = 60_000;

/// How long a request waits until fewer clients are pending. After that, the client's next packet must repeat it.
const WAITING_MS: u64 = 1_000;

/// The maximum number of resolutions and probes that may be started at once. Each request uses up one unit of this
/// allowance, and one unit is restored per millisecond.
const MAX_BURST_REQUESTS: u64 = 256;

/// The limits on the number of tracked clients. They apply to each address family separately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The maximum number of clients, including those that have not answered yet.
    pub clients: usize,
    /// The maximum number of guests, and of requests that wait until fewer clients are pending.
    pub guests: usize,
    /// The maximum number of clients that have not answered yet.
    pub pending: usize,
}

impl Limits {
    /// Returns limits under which tracked clients use at most a quarter of a kernel neighbour table that has `entries` entries.
    pub fn for_table_size(entries: usize) -> Limits {
        let clients = (entries / 4).clamp(4, 4_096);
        Limits { clients, guests: entries, pending: (clients / 4).min(64) }
    }
}

/// A request to the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Find the MAC address by broadcast or multicast.
    Resolve,
    /// Verify the known MAC address by unicast.
    Probe,
    /// Remove the entry of a client that never answered.
    Remove,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    backend: bool,
    is_guest: bool,
    /// The last known MAC address. The address is kept here because the kernel may evict its own entry at any time.
    mac: Option<[u8; 6]>,
    added_ms: u64,
    /// The time at which the kernel's cache was first seen to lack this neighbour's MAC address. `None` while the cache
    /// has the address.
    missing_ms: Option<u64>,
    /// The time at which the next action is due.
    due_ms: u64,
}

impl Entry {
    fn new(backend: bool, now_ms: u64) -> Entry {
        Entry {
            backend,
            is_guest: false,
            mac: None,
            added_ms: now_ms,
            missing_ms: Some(now_ms),
            due_ms: now_ms,
        }
    }

    fn is_pending(&self) -> bool {
        !self.backend && self.mac.is_none()
    }

    fn is_unreachable(&self, now_ms: u64) -> bool {
        self.missing_ms.is_some_and(|since| now_ms >= since + ANSWER_TIMEOUT_MS)
    }
}

/// The number of tracked clients in one address family.
#[derive(Clone, Copy, Default, Debug)]
struct Usage {
    clients: usize,
    guests: usize,
    pending: usize,
    /// Whether a guest has answered since the last cleanup. Forged source addresses never do, so they evict no client.
    overflowed: bool,
}

/// The tracked neighbours.
#[derive(Debug)]
pub struct Resolver {
    limits: Limits,
    entries: BTreeMap<NeighbourKey, Entry>,
    /// The requests that wait until fewer clients are pending, with their times.
    waiting: BTreeMap<NeighbourKey, u64>,
    /// The usage for IPv4 at index 0, and for IPv6 at index 1.
    usage: [Usage; 2],
    allowance: u64,
    stepped_ms: u64,
    cleanup_ms: u64,
    /// The earliest `due_ms` of all entries.
    due_ms: u64,
}

fn family((_, ip): &NeighbourKey) -> usize {
    usize::from(ip.is_ipv6())
}

impl Resolver {
    /// Creates a resolver that tracks no neighbours yet.
    pub fn new(limits: Limits) -> Resolver {
        Resolver {
            limits,
            entries: BTreeMap::new(),
            waiting: BTreeMap::new(),
            usage: Default::default(),
            allowance: MAX_BURST_REQUESTS,
            stepped_ms: 0,
            cleanup_ms: 0,
            due_ms: u64::MAX,
        }
    }

    /// Sets the on-link backends. A former backend stays tracked as a client if there is room, because removing its
    /// next hop would invalidate the next hops that the XDP program uses.
    pub fn set_backends(&mut self, backends: &BTreeSet<NeighbourKey>, now_ms: u64) {
        self.entries.retain(|key, entry| {
            if !entry.backend || backends.contains(key) {
                return true;
            }
            let usage = &mut self.usage[family(key)];
            let stays = entry.mac.is_some() && usage.clients < self.limits.clients;
            usage.clients += usize::from(stays);
            entry.backend = false;
            stays
        });
        for key in backends {
            let entry = self.entries.entry(*key).or_insert(Entry::new(true, now_ms));
            (entry.backend, entry.is_guest) = (true, false);
        }
        self.recount();
    }

    /// Stops tracking the neighbours for which `on_link` returns false.
    pub fn retain(&mut self, on_link: impl Fn(NeighbourKey) -> bool) {
        self.entries.retain(|key, _| on_link(*key));
        self.recount();
    }

    /// Starts to track a client if there is room. If there is no room, the client's next packet repeats the request.
    pub fn request(&mut self, key: NeighbourKey, now_ms: u64) {
        let usage = &mut self.usage[family(&key)];
        let is_guest = usage.clients >= self.limits.clients;
        if self.entries.contains_key(&key) || is_guest && usage.guests >= self.limits.guests {
            return;
        }
        if usage.pending >= self.limits.pending {
            if self.waiting.len() < self.limits.guests {
                self.waiting.insert(key, now_ms);
            }
            return;
        }
        *(if is_guest { &mut usage.guests } else { &mut usage.clients }) += 1;
        usage.pending += 1;
        self.entries.insert(key, Entry { is_guest, ..Entry::new(false, now_ms) });
        self.due_ms = self.due_ms.min(now_ms);
    }

    /// The time at which [`Resolver::step`] is due, even if the kernel's cache has not changed.
    pub fn due_ms(&self) -> u64 {
        self.due_ms
    }

    /// Updates the tracked MAC addresses from the kernel's cache, and returns the actions that are due.
    pub fn step(
        &mut self,
        kernel: &BTreeMap<NeighbourKey, Neighbour>,
        now_ms: u64,
    ) -> Vec<(NeighbourKey, Action)> {
        let mut actions = self.observe(kernel, now_ms);
        if now_ms >= self.cleanup_ms {
            self.cleanup_ms = now_ms + CLEANUP_INTERVAL_MS;
            self.clean_up(now_ms);
        }
        self.recount();
        for (key, since_ms) in std::mem::take(&mut self.waiting) {
            if now_ms < since_ms + WAITING_MS {
                self.request(key, since_ms);
            }
        }
        self.allowance =
            MAX_BURST_REQUESTS.min(self.allowance + now_ms.saturating_sub(self.stepped_ms));
        self.stepped_ms = now_ms;
        let mut due: Vec<_> = self.entries.iter_mut().filter(|(_, e)| now_ms >= e.due_ms).collect();
        due.sort_by_key(|(_, entry)| (entry.due_ms, !entry.backend));
        for (key, entry) in due.into_iter().take(self.allowance as usize) {
            let (action, due_ms) = match entry.missing_ms {
                None => (Action::Probe, next_probe(now_ms)),
                Some(_) => (Action::Resolve, now_ms + ANSWER_TIMEOUT_MS),
            };
            entry.due_ms = due_ms;
            // Skip static entries, because resolving or probing would turn them into dynamic entries.
            if !kernel.get(key).is_some_and(|neighbour| neighbour.is_static) {
                self.allowance -= 1;
                actions.push((*key, action));
            }
        }
        self.recount();
        actions
    }

    /// The MAC address of each backend and each resolved client.
    pub fn tracked(&self) -> BTreeMap<NeighbourKey, Option<[u8; 6]>> {
        let known = self.entries.iter().filter(|(_, entry)| !entry.is_pending() && !entry.is_guest);
        known.map(|(key, entry)| (*key, entry.mac)).collect()
    }

    fn observe(
        &mut self,
        kernel: &BTreeMap<NeighbourKey, Neighbour>,
        now_ms: u64,
    ) -> Vec<(NeighbourKey, Action)> {
        let mut actions = Vec::new();
        self.entries.retain(|key, entry| {
            let cached = kernel.get(key);
            match (cached.and_then(|neighbour| neighbour.mac), entry.missing_ms) {
                // A guest is forgotten after its one verification.
                _ if entry.is_guest
                    && entry.mac.is_some()
                    && now_ms >= entry.due_ms.max(entry.added_ms + ANSWER_TIMEOUT_MS) =>
                {
                    self.usage[family(key)].overflowed = true;
                    return false;
                }
                (Some(mac), _) => (entry.mac, entry.missing_ms) = (Some(mac), None),
                // A probe failed, or the kernel evicted the entry.
                (None, None) => (entry.missing_ms, entry.due_ms) = (Some(now_ms), now_ms),
                (None, Some(_)) if !entry.is_unreachable(now_ms) => {}
                // Forget the backend's MAC address. It then has no next hop, so new sessions go to other backends.
                (None, Some(_)) if entry.backend => entry.mac = None,
                (None, Some(_)) if entry.is_pending() => {
                    let dynamic = cached.filter(|neighbour| !neighbour.is_static);
                    actions.extend(dynamic.map(|_| (*key, Action::Remove)));
                    return false;
                }
                (None, Some(_)) => {}
            }
            true
        });
        actions
    }

    /// Removes the clients that stopped answering. If an address family ran out of room, also removes the oldest eighth
    /// of its clients. A removed client that is still active is tracked again after its next packet.
    fn clean_up(&mut self, now_ms: u64) {
        self.entries.retain(|_, entry| entry.backend || !entry.is_unreachable(now_ms));
        for (index, usage) in self.usage.iter_mut().enumerate() {
            if !std::mem::take(&mut usage.overflowed) {
                continue;
            }
            let clients = self
                .entries
                .iter()
                .filter(|(key, e)| family(key) == index && !e.backend && !e.is_guest);
            let mut clients: Vec<(u64, NeighbourKey)> =
                clients.map(|(key, e)| (e.added_ms, *key)).collect();
            clients.sort();
            let kept = self.limits.clients - self.limits.clients.div_ceil(8);
            for (_, key) in &clients[..clients.len().saturating_sub(kept)] {
                self.entries.remove(key);
            }
        }
    }

    fn recount(&mut self) {
        self.usage = self.usage.map(|usage| Usage { clients: 0, guests: 0, pending: 0, ..usage });
        for (key, entry) in self.entries.iter().filter(|(_, entry)| !entry.backend) {
            let usage = &mut self.usage[family(key)];
            *(if entry.is_guest { &mut usage.guests } else { &mut usage.clients }) += 1;
            usage.pending += usize::from(entry.is_pending());
        }
        self.due_ms = self.entries.values().map(|entry| entry.due_ms).min().unwrap_or(u64::MAX);
    }
}

fn next_probe(now_ms: u64) -> u64 {
    (now_ms / PROBE_INTERVAL_MS + 1) * PROBE_INTERVAL_MS
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    const LIMITS: Limits = Limits { clients: 16, guests: 64, pending: 4 };
    const TICK_MS: u64 = 20;

    fn key(host: u64) -> NeighbourKey {
        (7, Ipv6Addr::from(0xfd00 << 112 | u128::from(host)).into())
    }

    /// A resolver with a model of the kernel's cache and of the machines on the link.
    struct Link {
        resolver: Resolver,
        kernel: BTreeMap<NeighbourKey, Neighbour>,
        machines: BTreeMap<NeighbourKey, [u8; 6]>,
        now_ms: u64,
        sent: usize,
    }

    impl Link {
        fn with(hosts: impl IntoIterator<Item = u64>) -> Link {
            let machines = hosts.into_iter().map(|host| (key(host), [host as u8; 6])).collect();
            let resolver = Resolver::new(LIMITS);
            Link { resolver, kernel: BTreeMap::new(), machines, now_ms: 1, sent: 0 }
        }

        /// Simulates `ms` milliseconds. The function `traffic` is called before each tick.
        fn run(&mut self, ms: u64, mut traffic: impl FnMut(&mut Link)) {
            for _ in 0..ms / TICK_MS {
                self.now_ms += TICK_MS;
                traffic(self);
                for (key, action) in self.resolver.step(&self.kernel, self.now_ms) {
                    let actual = self.machines.get(&key).copied();
                    let mac = match action {
                        Action::Resolve => actual,
                        Action::Probe => actual.filter(|_| self.kernel[&key].mac == actual),
                        Action::Remove => {
                            self.kernel.remove(&key);
                            continue;
                        }
                    };
                    self.sent += 1;
                    self.kernel.insert(key, Neighbour { mac, confirmed: true, is_static: false });
                }
            }
        }

        fn request(&mut self, host: u64) {
            self.resolver.request(key(host), self.now_ms);
        }

        fn mac(&self, host: u64) -> Option<[u8; 6]> {
            self.resolver.tracked().get(&key(host)).copied().flatten()
        }
    }

    #[test]
    fn changed_mac_is_updated_without_losing_next_hop() {
        let mut link = Link::with([1, 2]);
        link.resolver.set_backends(&[key(1)].into(), 0);
        link.run(100, |link| link.request(2));
        assert_eq!([link.mac(1), link.mac(2)], [Some([1; 6]), Some([2; 6])]);
        link.machines = [(key(1), [11; 6]), (key(2), [12; 6])].into();
        link.run(PROBE_INTERVAL_MS + 100, |link| assert!(link.mac(1).and(link.mac(2)).is_some()));
        assert_eq!([link.mac(1), link.mac(2)], [Some([11; 6]), Some([12; 6])]);
    }

    #[test]
    fn unresponsive_backend_is_retried_but_unresponsive_client_is_removed() {
        let mut link = Link::with([1, 2]);
        link.resolver.set_backends(&[key(1)].into(), 0);
        link.run(100, |link| link.request(2));
        let machines = std::mem::take(&mut link.machines);
        link.run(CLEANUP_INTERVAL_MS + PROBE_INTERVAL_MS, |_| ());
        assert_eq!(link.resolver.tracked(), [(key(1), None)].into());
        link.machines = machines;
        link.run(ANSWER_TIMEOUT_MS + 100, |_| ());
        assert_eq!(link.resolver.tracked(), [(key(1), Some([1; 6]))].into());
    }

    /// Invariant: Forged on-link sources evict no backend or gateway, and cannot fill the kernel's neighbour table.
    /// Also checked by `forged_sources_leave_neighbours_and_kernel_table_intact`.
    #[test]
    fn forged_sources_evict_nothing_and_stay_bounded() {
        let mut link = Link::with(1..=15);
        link.resolver.set_backends(&[key(1)].into(), 0);
        link.run(500, |link| (2..=15).for_each(|host| link.request(host)));
        let (before, mut forged) = (link.resolver.tracked(), 1_000..);
        assert_eq!(before.len(), 15);
        link.sent = 0;
        link.run(3 * CLEANUP_INTERVAL_MS, |link| {
            forged.by_ref().take(20).for_each(|host| link.request(host));
            assert!(link.kernel.len() <= before.len() + LIMITS.pending, "{}", link.kernel.len());
            assert_eq!(link.resolver.tracked(), before);
        });
        let max_requests =
            (15 + LIMITS.pending) * (3 * CLEANUP_INTERVAL_MS / ANSWER_TIMEOUT_MS) as usize;
        assert!(link.sent <= max_requests, "{} requests", link.sent);
    }

    #[test]
    fn full_cache_makes_room_by_evicting_its_oldest_clients() {
        let mut link = Link::with(1..=18);
        link.resolver.set_backends(&[key(1)].into(), 0);
        link.run(500, |link| (2..=18).for_each(|host| link.request(host)));
        assert_eq!((link.resolver.tracked().len(), link.mac(18)), (1 + LIMITS.clients, None));
        // The waiting client is tracked once its verification as a guest has ended.
        link.run(CLEANUP_INTERVAL_MS + 2 * PROBE_INTERVAL_MS, |link| link.request(18));
        assert_eq!([1, 2, 17, 18].map(|host| link.mac(host).is_some()), [true, false, true, true]);
    }

    #[test]
    fn clients_beyond_the_limit_are_resolved_but_not_kept_alive() {
        let mut link = Link::with(1..=60);
        (1..=60).for_each(|host| link.request(host));
        link.run(WAITING_MS, |_| ());
        assert_eq!((link.kernel.len(), link.resolver.tracked().len()), (60, LIMITS.clients));
        link.run(2 * PROBE_INTERVAL_MS, |_| ());
        link.sent = 0;
        link.machines.insert(key(60), [99; 6]);
        link.run(PROBE_INTERVAL_MS, |link| link.request(60));
        assert_eq!(link.kernel[&key(60)].mac, Some([99; 6]));
        assert!(link.sent <= LIMITS.clients + 4, "{} requests", link.sent);
    }

    #[test]
    fn many_backends_are_resolved_at_a_bounded_rate() {
        let mut link = Link::with(0..2_000);
        link.resolver.set_backends(&(0..2_000).map(key).collect(), 0);
        link.run(1_000, |_| ());
        assert!(link.sent <= 1_000 + MAX_BURST_REQUESTS as usize, "{} requests", link.sent);
        link.run(1_000, |_| ());
        assert!(link.resolver.tracked().values().all(Option::is_some));
    }

    #[test]
    fn static_neighbour_entry_is_used_but_never_probed() {
        let mut link = Link::with([]);
        link.kernel
            .insert(key(1), Neighbour { mac: Some([9; 6]), confirmed: true, is_static: true });
        link.resolver.set_backends(&[key(1)].into(), 0);
        link.run(3 * PROBE_INTERVAL_MS, |_| ());
        assert_eq!((link.mac(1), link.sent), (Some([9; 6]), 0));
    }
}
