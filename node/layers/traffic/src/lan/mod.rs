//! Implements LAN mode, in which directors answer ARP and neighbour solicitations for the VIPs and LIPs instead of
//! announcing routes. The director that answers for an address is the address's *holder*.
//!
//! [`machine`] decides which addresses this director holds, with the help of [`peers`], [`assign`] and [`address`].
//! [`heartbeat`] and [`frames`] encode the frames. These modules do no I/O.
//!
//! [`responder`] is the thread that sends and receives the frames. [`service`] supplies it with [`Settings`], and
//! [`multicast`] joins the groups. [`fallback`] repeats heartbeats by UDP. [`report`] describes the resulting [`view`] to the operator.

pub mod address;
pub mod assign;
pub mod fallback;
pub mod frames;
pub mod heartbeat;
pub mod linked;
pub mod machine;
pub mod multicast;
pub mod peers;
pub mod preference;
pub mod report;
pub mod responder;
pub mod second_link;
pub mod service;
pub mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use heartbeat::Key;
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::interface::Interface;
use holdfast_node_os::netlink::routes::DesiredRoutes;
use holdfast_node_os::netlink::routes::{METRIC_DRAINING, METRIC_WORSE};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use nix::sys::eventfd::{EfdFlags, EventFd};
use view::View;

/// The time after the return of the LAN in which this director's health checks may still show the outage.
const RECOVERY_MS: u64 = 5_000;

/// The inputs of the LAN thread, other than the offers.
#[derive(Clone, PartialEq, Debug)]
pub struct Settings {
    /// The configuration of the state machine.
    pub config: machine::Config,
    /// The key of the heartbeats.
    pub key: Key,
    /// The data interfaces, except for extra interfaces that are unusable. Heartbeats are sent on the first interface.
    pub interfaces: Vec<Interface>,
    /// For each interface, the hosts whose replies show that its link works.
    pub neighbours: Vec<Vec<IpAddr>>,
    /// The other directors.
    pub peers: BTreeMap<DirectorId, PeerMachine>,
}

/// The machine of another director.
#[derive(Clone, PartialEq, Debug)]
pub struct PeerMachine {
    /// Its addresses, beginning with its peer address.
    pub addresses: Vec<IpAddr>,
    /// The port of its [`fallback`] socket.
    pub port: u16,
}

impl PeerMachine {
    /// Its addresses in the subnets of an interface.
    pub fn addresses_on(&self, interface: &Interface) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied().filter(|ip| interface.source_for(*ip).is_some())
    }
}

impl Settings {
    /// The interface that answers for an address, which is the interface whose subnet contains it. A VIP with
    /// `outside-subnet` uses the first interface.
    pub fn interface_of(&self, address: IpAddr) -> Option<&Interface> {
        let on_link =
            self.interfaces.iter().find(|interface| interface.source_for(address).is_some());
        on_link.or(self.interfaces.first().filter(|_| self.config.addresses.contains_key(&address)))
    }
}

holdfast_schema::labels! {
    /// The events that the LAN thread counts.
    pub enum Event {
        HeartbeatSent "heartbeat_sent" "A heartbeat was sent.";
        HeartbeatReceived "heartbeat_received" "A heartbeat was accepted.";
        HeartbeatOtherCluster "heartbeat_other_cluster" "A heartbeat belonged to another cluster.";
        HeartbeatRejected "heartbeat_rejected" "A heartbeat was damaged, forged or replayed.";
        Answered "answered" "A request for an address was answered.";
        Announced "announced" "An address was announced.";
        Probed "probed" "An address was probed.";
        SendFailed "send_failed" "The kernel refused a frame.";
    }
}

/// The state that the LAN thread shares with the rest of the daemon. No access waits for a lock.
pub struct Lan {
    node: Arc<Node>,
    /// The number of addresses that this director has taken or released.
    pub address_changes: AtomicU64,
    settings: ArcSwapOption<Settings>,
    offers: ArcSwap<DesiredRoutes>,
    view: ArcSwap<View>,
    blocked: ArcSwap<BTreeSet<IpAddr>>,
    /// Wakes the thread after a change of the settings or the offers.
    wake: EventFd,
    events: [AtomicU64; Event::ALL.len()],
    /// The last time at which this director was without the LAN, or 0.
    detached_ms: AtomicU64,
    checked_link: AtomicUsize,
}

impl Lan {
    /// Creates the state of a director that holds nothing.
    pub fn new(node: Arc<Node>) -> io::Result<Lan> {
        Ok(Lan {
            node,
            address_changes: AtomicU64::new(0),
            settings: ArcSwapOption::empty(),
            offers: ArcSwap::default(),
            view: ArcSwap::default(),
            blocked: ArcSwap::default(),
            wake: EventFd::from_flags(EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC)?,
            events: Default::default(),
            detached_ms: AtomicU64::new(0),
            checked_link: AtomicUsize::new(1),
        })
    }

    /// Offers to hold the addresses of these routes.
    pub fn offer(&self, routes: DesiredRoutes) {
        if **self.offers.load() != routes {
            self.offers.store(Arc::new(routes));
            self.wake();
        }
    }

    /// Records the addresses at which the other directors' probes get no answer from this director.
    pub fn set_blocked(&self, blocked: BTreeSet<IpAddr>) {
        if **self.blocked.load() != blocked {
            self.blocked.store(Arc::new(blocked));
            self.node.notify();
        }
    }

    /// Whether this director cannot serve some address.
    pub fn is_blocked(&self) -> bool {
        !self.blocked.load().is_empty()
    }

    /// Makes this director the last resort for its blocked addresses. Also lowers the preference of the VIPs if one of its
    /// LIPs is blocked, or if all its LIPs of one address family are in conflict, because its full-NAT sessions then fail.
    pub fn demote_unusable(
        &self,
        routes: &mut DesiredRoutes,
        cluster: &ClusterState,
        me: DirectorId,
    ) {
        let conflicts = self.view().conflicting_lips();
        let lacks_family = |lip: &IpAddr| {
            let mut own = cluster.lips_of(me).filter(|own| own.is_ipv4() == lip.is_ipv4());
            cluster.lips_of(me).any(|own| own == *lip) && own.all(|own| conflicts.contains(&own))
        };
        let blocked = self.blocked.load();
        for ip in blocked.iter() {
            routes.entry(*ip).and_modify(|metric| *metric += METRIC_DRAINING);
        }
        if conflicts.iter().any(lacks_family)
            || cluster.lips_of(me).any(|lip| blocked.contains(&lip))
        {
            for (_, metric) in routes.iter_mut().filter(|(ip, _)| !cluster.lips.contains_key(ip)) {
                *metric = METRIC_WORSE.max(*metric);
            }
        }
    }

    /// The latest holders.
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// The latest settings. `None` until this director is a member.
    pub fn settings(&self) -> Option<Arc<Settings>> {
        self.settings.load_full()
    }

    /// Whether this director is without the LAN, or was until a moment ago. Its health checks then fail for all
    /// backends, and must not decide for the cluster.
    pub fn was_detached(&self) -> bool {
        let at_ms = self.detached_ms.load(Ordering::Relaxed);
        at_ms != 0 && mono_ms() < at_ms + RECOVERY_MS
    }

    /// The index of the *second link*: the interface that is currently checked besides the first. All interfaces but
    /// the first take turns, so that the rate of link checks does not grow with their number.
    pub fn checked_link(&self) -> usize {
        self.checked_link.load(Ordering::Relaxed)
    }

    /// The number of events of one kind.
    pub fn counted(&self, event: Event) -> u64 {
        self.events[event as usize].load(Ordering::Relaxed)
    }

    fn count(&self, event: Event) {
        self.events[event as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn wake(&self) {
        // The write fails only if the counter is full, in which case the thread wakes anyway.
        let _ = self.wake.write(1);
    }
}
