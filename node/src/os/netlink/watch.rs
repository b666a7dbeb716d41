//! Watches the kernel's routes, neighbours and *data interfaces* (the interfaces on which the director forwards
//! traffic). Also makes the kernel keep the MAC addresses of gateways, backends and clients resolved.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use holdfast_director::tables::NeighbourRequests;
use holdfast_director::xdp::local_link::WORKER_END;
use holdfast_schema::prefix::Prefix;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::NetlinkPayload;
use rtnetlink::packet_route::RouteNetlinkMessage;
use tokio::net::UnixDatagram;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::hops::{self, Hops, Link, NeighbourKey, RouteEntry, Routes};
use super::resolver::{Action, Limits, Resolver};
use super::{KernelRoute, Netlink, NetlinkError};
use crate::os::clock::{mono_ms, until_next_tick};

/// The minimum interval between two reads of the workers' requests to resolve neighbours. It limits the workers' system
/// calls, because the first request after each read wakes the watcher.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// The kernel's default size of a neighbour table. This value is used outside the initial network namespace, where the
/// actual size cannot be read.
const DEFAULT_TABLE_SIZE: usize = 1_024;

/// The time for which changes are collected before the kernel's state is read, because changes come in bursts.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// The interval at which the kernel's whole state is read even without a notification, because notifications can be
/// lost.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after the kernel's state could not be read.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The kernel's main routing table.
const MAIN_TABLE: u32 = 254;

/// The watcher's snapshot of the network.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Network {
    /// The data interfaces with their names.
    pub links: Vec<(String, Link)>,
    /// The next hops.
    pub hops: Hops,
    /// The subnets and addresses of this machine; see [`Netlink::connected`].
    pub connected: Vec<Prefix>,
    /// The handle for requesting neighbour resolution.
    pub demand: ResolutionRequests,
}

/// The addresses that the watcher resolves if they are on-link. Clones refer to the same watcher.
#[derive(Clone, Debug, Default)]
pub struct ResolutionRequests {
    /// Addresses that workers have sent packets to.
    pub requests: Arc<NeighbourRequests>,
    backends: watch::Sender<BTreeSet<IpAddr>>,
}

/// Wakes the watcher from a worker, which must not take the runtime's locks.
struct RequestSignal(std::os::unix::net::UnixDatagram);

impl Wake for RequestSignal {
    fn wake(self: Arc<Self>) {
        // The call fails only if the socket's buffer is full, in which case the watcher wakes anyway.
        let _ = self.0.send(&[0]);
    }
}

impl ResolutionRequests {
    /// Sets the backends' addresses. Backends are resolved even if no packets are sent to them.
    pub fn set_backends(&self, backends: BTreeSet<IpAddr>) {
        self.backends.send_if_modified(|current| {
            let changed = *current != backends;
            *current = backends;
            changed
        });
    }
}

impl PartialEq for ResolutionRequests {
    fn eq(&self, other: &ResolutionRequests) -> bool {
        Arc::ptr_eq(&self.requests, &other.requests)
    }
}

impl Eq for ResolutionRequests {}

/// Describes an interface that is down or missing.
pub fn link_problem(name: &str, link: &Link) -> Option<String> {
    (!link.up).then(|| match link.index {
        0 => format!("interface {name} does not exist"),
        _ => format!("interface {name} is down: run `ip link set {name} up`"),
    })
}

impl Network {
    /// Returns the problems that prevent packets from being sent. The clients of `vips` must be reachable, so a router
    /// is needed for each address family that occurs in `vips`. If `vips` is empty, a router of either family is
    /// enough. Only the first `required` interfaces must work.
    pub fn problems(&self, vips: &[IpAddr], required: usize) -> Vec<String> {
        let mut problems = self.link_problems(required);
        let [v4, v6] = [false, true].map(|v6| self.router_problem(v6, required));
        if vips.is_empty() {
            problems.extend(v4.filter(|_| v6.is_some()));
        } else {
            problems.extend(v4.filter(|_| vips.iter().any(IpAddr::is_ipv4)));
            problems.extend(v6.filter(|_| vips.iter().any(IpAddr::is_ipv6)));
        }
        problems
    }

    /// Describes those of the first `required` interfaces that are down or missing.
    pub fn link_problems(&self, required: usize) -> Vec<String> {
        self.links
            .iter()
            .take(required)
            .filter_map(|(name, link)| link_problem(name, link))
            .collect()
    }

    fn router_problem(&self, v6: bool, required: usize) -> Option<String> {
        let gateways = || self.hops.gateways.iter().filter(|((_, ip), _)| ip.is_ipv6() == v6);
        // Each interface needs a resolved gateway, unless its destinations are reachable through another interface.
        let answers = |on: u32| gateways().any(|((at, _), gateway)| *at == on && gateway.resolved);
        let silent =
            || gateways().filter(|((on, _), gateway)| gateway.blocks_route && !answers(*on));
        let is_extra = |on: u32| self.links.iter().skip(required).any(|(_, link)| link.index == on);
        if gateways().next().is_some() && silent().all(|((on, _), _)| is_extra(*on)) {
            return None;
        }
        let names: Vec<String> = silent().map(|((_, ip), _)| ip.to_string()).collect();
        let (route, protocol) =
            if v6 { ("IPv6 route", "neighbour solicitations") } else { ("route", "ARP") };
        Some(match names.is_empty() {
            true => {
                let interfaces: Vec<&str> = self.links.iter().map(|(name, _)| &name[..]).collect();
                let interfaces = interfaces.join(" or ");
                format!(
                    "no {route} leads through a gateway on {interfaces}: the director needs one to its router"
                )
            }
            false => format!("the router ({}) does not answer {protocol}", names.join(", ")),
        })
    }
}

/// Starts the watcher. `routing` is notified after the kernel's routes or
/// rules have changed.
pub async fn start(
    netlink: Netlink,
    interfaces: Vec<String>,
    has_local_link: bool,
    routing: Arc<Notify>,
) -> anyhow::Result<watch::Receiver<Arc<Network>>> {
    let (signal, workers) = UnixDatagram::pair()?;
    let waker = Arc::new(RequestSignal(workers.into_std()?)).into();
    let requests = Arc::new(NeighbourRequests::with_waker(waker));
    let demand = ResolutionRequests { requests, backends: watch::Sender::default() };
    let mut watcher = Watcher {
        netlink,
        interfaces,
        has_local_link,
        links: Vec::new(),
        routes: Routes::default(),
        connected: Vec::new(),
        refresh: Instant::now(),
        last_macs: BTreeMap::new(),
        resolver: Resolver::new(Limits::for_table_size(neighbour_table_size())),
        backends: demand.backends.subscribe(),
        demand,
        signal,
        routing,
    };
    let first = watcher.update(Change::Routes).await?;
    let (sender, receiver) = watch::channel(Arc::new(first));
    tokio::spawn(async move {
        loop {
            // Subscribe again whenever the subscription breaks. The periodic refresh picks up missed changes.
            let groups = [
                MulticastGroup::Link,
                MulticastGroup::Neigh,
                MulticastGroup::Ipv4Route,
                MulticastGroup::Ipv6Route,
                MulticastGroup::Ipv4Rule,
                MulticastGroup::Ipv6Rule,
            ];
            match rtnetlink::new_multicast_connection(&groups) {
                Ok((connection, _handle, events)) => {
                    let pump = tokio::spawn(connection);
                    watcher.routing.notify_one();
                    let mut changes =
                        events.map(|(message, _)| Change::from_event(&message.payload));
                    while watcher.follow(&sender, &mut changes).await {}
                    pump.abort();
                }
                Err(error) => tracing::warn!(%error, "cannot subscribe to network changes"),
            }
            if sender.is_closed() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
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

/// The part of the kernel's state that has to be read again. Each variant includes the variants before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Change {
    Nothing,
    Neighbours,
    Routes,
}

impl Change {
    fn from_event(event: &NetlinkPayload<RouteNetlinkMessage>) -> Change {
        use RouteNetlinkMessage::{DelNeighbour, NewNeighbour};
        match event {
            NetlinkPayload::InnerMessage(NewNeighbour(_) | DelNeighbour(_)) => Change::Neighbours,
            _ => Change::Routes,
        }
    }
}

struct Watcher {
    netlink: Netlink,
    interfaces: Vec<String>,
    has_local_link: bool,
    /// The state of each interface in `interfaces`. Empty until the interfaces have been read.
    links: Vec<Link>,
    routes: Routes,
    connected: Vec<Prefix>,
    /// The time of the next full read of the kernel's state.
    refresh: Instant,
    last_macs: BTreeMap<NeighbourKey, [u8; 6]>,
    resolver: Resolver,
    backends: watch::Receiver<BTreeSet<IpAddr>>,
    demand: ResolutionRequests,
    /// Receives a datagram after a worker has made a request.
    signal: UnixDatagram,
    routing: Arc<Notify>,
}

impl Watcher {
    /// Waits for a notification, a request or a deadline, reads the kernel's state if necessary, and publishes the result.
    /// Returns false if the subscription to notifications is broken.
    async fn follow(
        &mut self,
        sender: &watch::Sender<Arc<Network>>,
        changes: &mut (impl Stream<Item = Change> + Unpin),
    ) -> bool {
        let due = Duration::from_millis(self.resolver.due_ms().saturating_sub(mono_ms()));
        let due = due.min(self.refresh.saturating_duration_since(Instant::now()));
        let (mut change, mut until) = (Change::Nothing, Instant::now() + due.max(REQUEST_INTERVAL));
        while Instant::now() < until {
            let delay = tokio::select! {
                reported = changes.next() => {
                    let Some(reported) = reported else { return false };
                    change = change.max(reported);
                    BATCH_DELAY
                }
                Ok(()) = self.backends.changed() => {
                    change = Change::Routes;
                    BATCH_DELAY
                }
                Ok(_) = self.signal.recv(&mut []) => until_next_tick(REQUEST_INTERVAL),
                () = tokio::time::sleep_until(until) => break,
            };
            until = until.min(Instant::now() + delay);
        }
        if sender.is_closed() {
            return false;
        }
        let now_ms = mono_ms();
        for address in self.demand.requests.take() {
            if let Some(on) = self.routes.locate(&self.links, address.to_ip()) {
                self.resolver.request(on, now_ms);
            }
        }
        if change == Change::Routes {
            self.routing.notify_one();
        }
        if Instant::now() >= self.refresh {
            change = Change::Routes;
        }
        if change == Change::Nothing && now_ms < self.resolver.due_ms() {
            return true;
        }
        match self.update(change).await {
            Ok(network) => {
                sender.send_if_modified(|current| {
                    let changed = **current != network;
                    if changed {
                        *current = Arc::new(network);
                    }
                    changed
                });
            }
            Err(error) => {
                let interfaces = &self.interfaces;
                tracing::warn!(%error, ?interfaces, "cannot read the network's state");
                // The update will be retried, so pause to avoid flooding the log.
                tokio::time::sleep(RETRY_DELAY).await;
                self.refresh = Instant::now();
            }
        }
        true
    }

    /// Reads the kernel's state, computes the next hops, and sends the kernel the neighbour requests that are due.
    async fn update(&mut self, change: Change) -> Result<Network, NetlinkError> {
        if change == Change::Routes {
            self.read_routes().await?;
        }
        let neighbours = self.netlink.neighbours(&self.links).await?;
        let actions = self.resolver.step(&neighbours, mono_ms());
        let tracked = self.resolver.tracked();
        let hops =
            hops::compute(&self.links, &self.routes, &neighbours, &tracked, &mut self.last_macs);
        let unconfirmed = hops.gateways.iter().filter(|(_, gateway)| !gateway.confirmed);
        let gateways: Vec<_> = unconfirmed.map(|(on, _)| (*on, Action::Resolve)).collect();
        for ((interface, neighbour), action) in gateways.into_iter().chain(actions) {
            let done = match action {
                Action::Resolve => self.netlink.resolve(interface, neighbour).await,
                Action::Probe => self.netlink.probe(interface, neighbour).await,
                Action::Remove => self.netlink.remove_neighbour(interface, neighbour).await,
            };
            if let Err(error) = done {
                tracing::debug!(%error, "the kernel refused a neighbour request");
            }
        }
        let links = self.interfaces.iter().cloned().zip(self.links.iter().copied()).collect();
        Ok(Network { links, hops, connected: self.connected.clone(), demand: self.demand.clone() })
    }

    /// Reads interfaces and routes, and determines which backends are on-link.
    async fn read_routes(&mut self) -> Result<(), NetlinkError> {
        let mut links = Vec::new();
        for name in &self.interfaces {
            links.push(match self.netlink.link(name).await {
                Err(NetlinkError::NoInterface(_)) => {
                    Link { index: 0, mac: [0; 6], mtu: 0, up: false, carrier: false }
                }
                link => link?,
            });
        }
        let all = self.netlink.routes(None).await?;
        let own = all.iter().filter_map(KernelRoute::own_address).collect();
        let main = all.into_iter().filter(|route| route.table == MAIN_TABLE);
        let main: Vec<RouteEntry> = main.map(|route| route.entry).collect();
        let mut routes = Routes::new(&main, own);
        if self.has_local_link {
            routes.local_mtu = self.netlink.link(WORKER_END).await.ok().map(|link| link.mtu as u16);
        }
        // Each address has a route.
        if routes != self.routes {
            self.connected = self.netlink.connected(&[]).await?;
        }
        (self.links, self.routes) = (links, routes);
        self.refresh = Instant::now() + until_next_tick(REFRESH_INTERVAL);
        let locate = |ip| self.routes.locate(&self.links, ip);
        let backends =
            self.backends.borrow_and_update().iter().copied().filter_map(locate).collect();
        self.resolver.retain(|on| locate(on.1) == Some(on));
        self.resolver.set_backends(&backends, mono_ms());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::prefix::Prefix;

    use super::super::hops::{Neighbour, Via};
    use super::*;

    fn link(index: u32) -> Link {
        Link { index, mac: [2, 0, 0, 0, 0, index as u8], mtu: 1500, up: true, carrier: true }
    }

    /// Builds a network of two interfaces, each with its own router. `routes` gives each prefix with the interfaces
    /// that lead to it. `answering` lists the interfaces whose router responds.
    fn network(routes: &[(&str, &[u32])], answering: &[u32]) -> Network {
        let router = |on: u32| IpAddr::from([192, 0, on as u8, 1]);
        let entries: Vec<RouteEntry> = routes
            .iter()
            .map(|(prefix, over)| RouteEntry {
                prefix: prefix.parse::<Prefix>().unwrap(),
                unicast: true,
                metric: 0,
                mtu: None,
                via: over
                    .iter()
                    .map(|on| Via { ifindex: *on, gateway: Some(router(*on)) })
                    .collect(),
            })
            .collect();
        let neighbour_entry = |on: &u32| {
            ((*on, router(*on)), Neighbour { mac: Some([3; 6]), confirmed: true, is_static: false })
        };
        let neighbours = answering.iter().map(neighbour_entry).collect();
        let links = [link(1), link(2)];
        let (routes, tracked) = (Routes::new(&entries, BTreeSet::new()), BTreeMap::new());
        let hops = hops::compute(&links, &routes, &neighbours, &tracked, &mut BTreeMap::new());
        let links = vec![("eth0".into(), links[0]), ("eth1".into(), links[1])];
        Network { links, hops, connected: Vec::new(), demand: ResolutionRequests::default() }
    }

    #[test]
    fn unresponsive_router_is_reported_only_if_no_other_router_works() {
        let both: &[(&str, &[u32])] = &[("0.0.0.0/0", &[1, 2])];
        assert_eq!(network(both, &[1, 2]).problems(&[], 2), [""; 0]);
        assert_eq!(
            network(both, &[1]).problems(&[], 2),
            [""; 0],
            "the other router is an alternative"
        );
        assert!(network(both, &[]).problems(&[], 2)[0].contains("192.0.1.1, 192.0.2.1"));

        let apart: &[(&str, &[u32])] = &[("0.0.0.0/0", &[1]), ("10.0.0.0/8", &[2])];
        assert_eq!(network(apart, &[1, 2]).problems(&[], 2), [""; 0]);
        let problems = network(apart, &[1]).problems(&[], 2);
        assert_eq!(problems, ["the router (192.0.2.1) does not answer ARP"]);
    }

    #[test]
    fn missing_interface_is_not_reported_as_down() {
        let mut network = network(&[("0.0.0.0/0", &[1])], &[1]);
        network.links[1].1 = Link { index: 0, mac: [0; 6], mtu: 0, up: false, carrier: false };
        assert_eq!(network.problems(&[], 2), ["interface eth1 does not exist"]);
        assert_eq!(network.problems(&[], 1), [""; 0], "an extra interface may be missing");
    }
}
