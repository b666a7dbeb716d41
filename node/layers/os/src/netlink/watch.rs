//! Watches the kernel's routes, neighbours and *data interfaces* (the interfaces on which the director forwards
//! traffic). Also makes the kernel keep the MAC addresses of gateways, backends and clients resolved.
//!
//! Neighbours with a static entry are not probed. The limits on clients follow the kernel's `gc_thresh3` at the
//! daemon's start, which is assumed to be 1,024 in a network namespace:
//!
//! - A quarter of it, and at most 4,096 clients of each family, are probed and use the fast lane.
//! - Workers forward up to `gc_thresh3` further clients. While there are any, the oldest eighth of the probed clients
//!   makes room once a minute. Backends and gateways are never evicted.
//! - At most 64 clients may be unanswered, or fewer if `gc_thresh3` is below 1,024. Each is removed from the kernel's
//!   table after 4 s.
//! - At most 1,000 resolutions and probes start each second.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;

use holdfast_director::tables::NeighbourRequests;
use tokio::net::UnixDatagram;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::events::{Event, Events};
use super::fib::{Edit, Fib};
use super::hops::{Condition, Inputs, Link, NeighbourKey};
use super::kernel_route::{LOCAL_TABLE, MAIN_TABLE};
use super::network::{Network, ResolutionRequests, RouterSessions, publish};
use super::policy::Policy;
use super::resolver::{Action, Limits, Resolver};
use super::{Netlink, NetlinkError};
use crate::clock::{mono_ms, until_next_tick};

/// The minimum interval at which the watcher reads the workers' requests to resolve neighbours. A worker wakes the
/// watcher with a system call for the first request after each read. The interval limits the rate of these calls.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// The kernel's default size of a neighbour table. This value is used outside the initial network namespace, where the
/// actual size cannot be read.
const DEFAULT_TABLE_SIZE: usize = 1_024;

/// The time for which changes are collected before the kernel's state is read, because changes come in bursts.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// The interval at which gateways are resolved again while they do not answer.
const GATEWAY_RETRY_MS: u64 = 2_000;

/// The interval at which everything is read again, because notifications and dumps can be incomplete.
const RECONCILE_MS: u64 = 60_000;

/// If an IPv6 route is deleted during a dump, Linux can skip other routes. A deletion that is reported this soon after a
/// dump may have happened during it, and the dump is then repeated after twice this time.
const DUMP_OVERLAP_MS: u64 = 1_000;

/// The pause after the kernel's state could not be read.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Wakes the watcher from a worker, which must not take the runtime's locks.
struct RequestSignal(std::os::unix::net::UnixDatagram);

impl Wake for RequestSignal {
    fn wake(self: Arc<Self>) {
        // Ignore the result. Sending fails only if the socket's buffer is full, and then the watcher wakes anyway.
        let _ = self.0.send(&[0]);
    }
}

/// Starts the watcher. `routing` is notified after the kernel's routes or rules have changed, and once a minute. The first `uplinks`
/// interfaces are treated as uplinks that can replace each other, even if one of them is down at the start.
pub async fn start(
    netlink: Netlink,
    (interfaces, uplinks): (Vec<String>, usize),
    (is_lan, translates_vips): (bool, bool),
    routing: Arc<Notify>,
) -> anyhow::Result<watch::Receiver<Arc<Network>>> {
    let (signal, workers) = UnixDatagram::pair()?;
    let waker = Arc::new(RequestSignal(workers.into_std()?)).into();
    let requests = Arc::new(NeighbourRequests::with_waker(waker));
    let demand = ResolutionRequests { requests, ..ResolutionRequests::default() };
    let (sender, receiver) = watch::channel(Arc::default());
    let links = interfaces.into_iter().map(|name| (name, Link::default())).collect();
    let mut watcher = Watcher {
        netlink,
        events: Events::subscribe()?,
        uplinks,
        fib: Fib::default(),
        policy: Policy::default(),
        inputs: Inputs { is_lan, translates_vips, ..Inputs::default() },
        dumped_ms: 0,
        reconcile_ms: u64::MAX,
        computed: None,
        stale: Stale { machine: true, table: true, ..Stale::default() },
        retry_ms: u64::MAX,
        resolver: Resolver::new(Limits::for_table_size(neighbour_table_size())),
        backends: demand.backends.subscribe(),
        sources: demand.sources.subscribe(),
        sessions: demand.sessions.subscribe(),
        network: Network { links, demand, ..Network::default() },
        sender,
        signal,
        routing,
    };
    watcher.update().await?;
    tokio::spawn(async move {
        while !watcher.sender.is_closed() {
            watcher.wait().await;
            while let Err(error) = watcher.update().await {
                tracing::warn!(%error, "cannot read the network's state");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    });
    Ok(receiver)
}

/// The size of the smaller of the kernel's two neighbour tables.
fn neighbour_table_size() -> usize {
    let size = |family: &str| {
        let path = format!("/proc/sys/net/{family}/neigh/default/gc_thresh3");
        std::fs::read_to_string(path).ok()?.trim().parse().ok()
    };
    ["ipv4", "ipv6"].into_iter().filter_map(size).min().unwrap_or(DEFAULT_TABLE_SIZE)
}

/// The parts of the watcher's state that are out of date.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Stale {
    /// Set if the neighbours or the BGP sessions are out of date.
    neighbours: bool,
    /// The list of the on-link backends.
    backends: bool,
    /// The routes that are derived from the copy of the main table.
    routes: bool,
    /// The interfaces, addresses and rules, and the tables that the rules select.
    machine: bool,
    /// The copy of the main table.
    table: bool,
}

struct Watcher {
    netlink: Netlink,
    events: Events,
    uplinks: usize,
    fib: Fib,
    policy: Policy,
    /// The times at which the main table was last read, and is read next.
    dumped_ms: u64,
    reconcile_ms: u64,
    inputs: Inputs,
    /// The inputs from which the next hops in `network` were last computed.
    computed: Option<Inputs>,
    stale: Stale,
    /// The time at which unconfirmed gateways are resolved again.
    retry_ms: u64,
    resolver: Resolver,
    backends: watch::Receiver<BTreeSet<IpAddr>>,
    sources: watch::Receiver<BTreeSet<IpAddr>>,
    sessions: watch::Receiver<RouterSessions>,
    network: Network,
    sender: watch::Sender<Arc<Network>>,
    /// The socket on which a worker wakes the watcher after requesting a neighbour's resolution.
    signal: UnixDatagram,
    routing: Arc<Notify>,
}

impl Watcher {
    fn due_ms(&self) -> u64 {
        self.resolver.due_ms().min(self.retry_ms).min(self.reconcile_ms)
    }

    /// Waits for notifications, requests or a deadline.
    async fn wait(&mut self) {
        let due =
            Duration::from_millis(self.due_ms().saturating_sub(mono_ms()).min(u32::MAX.into()));
        let mut until = Instant::now() + due.max(REQUEST_INTERVAL);
        while Instant::now() < until {
            let mut delay = BATCH_DELAY;
            tokio::select! {
                events = self.events.receive() => events.into_iter().for_each(|e| self.record(e)),
                Ok(()) = self.backends.changed() => self.stale.backends = true,
                Ok(()) = self.sources.changed() => self.stale.machine = true,
                Ok(()) = self.sessions.changed() => self.stale.neighbours = true,
                Ok(_) = self.signal.recv(&mut []) => delay = until_next_tick(REQUEST_INTERVAL),
                () = tokio::time::sleep_until(until) => break,
            }
            until = until.min(Instant::now() + delay);
        }
        for address in self.network.demand.requests.take() {
            if let Some(on) = self.inputs.locate(address.to_ip()) {
                self.resolver.request(on, mono_ms());
            }
        }
    }

    fn record(&mut self, event: Event) {
        let stale = &mut self.stale;
        match event {
            Event::Neighbour => stale.neighbours = true,
            // Reread the table if any route uses this link, because the kernel removes or disables the routes of a
            // failed link without sending notifications.
            Event::Link(index) => {
                (stale.machine, stale.table) = (true, stale.table || self.fib.uses(index))
            }
            Event::Route(edit, route) => {
                if edit == Edit::Delete
                    && route.prefix.address().is_ipv6()
                    && mono_ms() < self.dumped_ms + DUMP_OVERLAP_MS
                {
                    self.reconcile_ms = self.dumped_ms + 2 * DUMP_OVERLAP_MS;
                }
                stale.routes = true;
                stale.table |= !self.fib.apply(edit, route.prefix, route.entry);
            }
            Event::Machine => stale.machine = true,
            Event::OtherTable(table) if self.policy.tables.contains_key(&table) => {
                stale.machine = true
            }
            Event::OtherTable(_) => self.routing.notify_one(),
            Event::Unknown => (stale.machine, stale.table) = (true, true),
        }
    }

    /// Rereads from the kernel everything that is marked in `stale`, and publishes the result.
    async fn update(&mut self) -> Result<(), NetlinkError> {
        self.stale.table |= mono_ms() >= self.reconcile_ms;
        let stale = self.stale;
        if stale == Stale::default() && mono_ms() < self.due_ms() {
            return Ok(());
        }
        if stale.table {
            // Subscribe again to discard the queued notifications. They are older than the table that is read below,
            // and may be incomplete.
            self.events = Events::subscribe()?;
            self.netlink.settle().await;
        }
        if stale.machine || stale.table {
            self.routing.notify_one();
            self.read_machine().await?;
        }
        if stale.table {
            // Update the next hops first, so that flows leave a failed link without waiting for a large table to be
            // read.
            self.update_hops().await?;
            let mut fib = self.read_table(MAIN_TABLE).await?;
            if fib.lacks_ipv6_of(&self.fib) {
                // The dump may have skipped these routes, so they are removed only if a second dump lacks them too.
                fib.complete_with(self.read_table(MAIN_TABLE).await?);
            }
            (self.dumped_ms, self.reconcile_ms) = (mono_ms(), mono_ms() + RECONCILE_MS);
            fib.own_addresses = std::mem::take(&mut self.fib.own_addresses);
            self.fib = fib;
        }
        let has_new_routes = stale.machine || stale.table || stale.routes;
        if has_new_routes {
            let Inputs { links, routes, by_source, forwards, .. } = &mut self.inputs;
            let (main, is_data) =
                (self.fib.routes(), |index| links.iter().any(|link| link.index == index));
            let of_class = |class| Arc::new(self.policy.routes(&main, class, is_data));
            *routes = of_class(None);
            *by_source = self
                .policy
                .classes()
                .into_iter()
                .map(|class| (class, of_class(Some(class))))
                .collect();
            self.network.unfollowed = self.fib.warnings(is_data, *forwards);
        }
        if has_new_routes || stale.backends {
            let locate = |ip| self.inputs.locate(ip);
            let backends = self.backends.borrow().iter().copied().filter_map(locate).collect();
            self.resolver.retain(|on| locate(on.1) == Some(on));
            self.resolver.set_backends(&backends, mono_ms());
        }
        self.update_hops().await?;
        self.stale = Stale::default();
        Ok(())
    }

    async fn read_table(&self, table: u32) -> Result<Fib, NetlinkError> {
        let mut fib = Fib::default();
        self.netlink.visit_routes(table, |route| fib.insert(route.prefix, route.entry)).await?;
        Ok(fib)
    }

    async fn read_machine(&mut self) -> Result<(), NetlinkError> {
        for (name, link) in &mut self.network.links {
            *link = match self.netlink.link(name).await {
                Err(NetlinkError::NoInterface(_)) => Link::default(),
                link => link?,
            };
        }
        self.inputs.links = self.network.links.iter().map(|(_, link)| *link).collect();
        if let Some((name, _)) = self.network.links.get(usize::from(self.inputs.first_port())) {
            let is_on = |path| {
                std::fs::read(format!("/proc/sys/net/{path}/forwarding"))
                    .is_ok_and(|text| !text.starts_with(b"0"))
            };
            self.inputs.forwards = [format!("ipv4/conf/{name}"), "ipv6/conf/all".into()].map(is_on);
        }
        let local = self.netlink.routes(LOCAL_TABLE).await?;
        self.fib.own_addresses = local.iter().filter_map(|route| route.own_address()).collect();
        self.network.connected = self.netlink.connected(&[]).await?;
        self.network.rules = self.netlink.policy_rules().await;
        let mut policy = Policy::new(&self.network.rules, &self.sources.borrow());
        for (table, routes) in &mut policy.tables {
            *routes = self.read_table(*table).await?.routes();
        }
        self.policy = policy;
        Ok(())
    }

    /// The state of the BGP sessions with on-link routers.
    fn located_sessions(&self) -> BTreeMap<NeighbourKey, bool> {
        let locate = |(ip, interface): &(IpAddr, Option<String>)| match interface {
            Some(name) => Some((self.network.links.iter().find(|(n, _)| n == name)?.1.index, *ip)),
            None => self.inputs.locate(*ip),
        };
        self.sessions.borrow().iter().filter_map(|(peer, up)| Some((locate(peer)?, *up))).collect()
    }

    /// Reads the neighbours, publishes the next hops, and sends the kernel the neighbour requests that are due.
    async fn update_hops(&mut self) -> Result<(), NetlinkError> {
        let neighbours = self.netlink.neighbours(&self.inputs.links).await?;
        let due = self.resolver.step(&neighbours, mono_ms());
        self.inputs.tracked = self.resolver.tracked();
        self.inputs.cached =
            neighbours.iter().filter_map(|(key, n)| Some((*key, (n.mac?, n.is_static)))).collect();
        self.inputs.sessions = self.located_sessions();
        let (previous, mut actions) = (self.network.hops.clone(), Vec::new());
        if self.computed.replace(self.inputs.clone()).as_ref() != Some(&self.inputs) {
            self.network.hops = Arc::new(self.inputs.compute(&previous));
        }
        // If BIRD's peer has a loopback address, that peer is FRR on this machine. FRR then holds the BGP sessions with
        // the gateways, so treat every default gateway as a BGP peer.
        let has_frr = self.sessions.borrow().keys().any(|(router, _)| router.is_loopback());
        let Network { hops, links, uplinks, .. } = &mut self.network;
        for (key, gateway) in &hops.gateways {
            for (names, _) in uplinks
                .iter_mut()
                .zip(gateway.lengths)
                .filter(|(_, n)| *n == Some(0) && (has_frr || gateway.peer.is_some()))
            {
                let own = links.iter().filter(|(_, link)| link.index == key.0);
                names.extend(
                    own.chain(links.iter().take(self.uplinks)).map(|(name, _)| name.clone()),
                );
            }
            // Remove a gateway's neighbour entry when its BGP session goes down. Health checks follow the kernel's
            // routes, and the kernel keeps using an unresponsive gateway as long as its entry is valid.
            let has_failed = gateway.condition == Condition::SessionDown
                && previous
                    .gateways
                    .get(key)
                    .is_some_and(|old| old.condition == Condition::Working)
                && neighbours.get(key).is_some_and(|neighbour| !neighbour.is_static);
            actions.extend(has_failed.then_some((*key, Action::Remove)));
            if has_failed || !neighbours.get(key).is_some_and(|neighbour| neighbour.confirmed) {
                actions.push((*key, Action::Resolve));
            }
        }
        self.retry_ms = if actions.is_empty() { u64::MAX } else { mono_ms() + GATEWAY_RETRY_MS };
        publish(&self.sender, Arc::new(self.network.clone()));
        for ((interface, neighbour), action) in actions.into_iter().chain(due) {
            let done = match action {
                Action::Resolve => self.netlink.resolve(interface, neighbour).await,
                Action::Probe => self.netlink.probe(interface, neighbour).await,
                Action::Remove => self.netlink.remove_neighbour(interface, neighbour).await,
            };
            if let Err(error) = done {
                tracing::debug!(%error, "the kernel refused a neighbour request");
            }
        }
        Ok(())
    }
}
