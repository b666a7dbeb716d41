//! Implements LAN mode, in which directors answer ARP and neighbour solicitations for the VIPs and LIPs instead of
//! announcing routes. The director that answers for an address is the address's *holder*.
//!
//! [`machine`] decides which addresses this director holds, with the help of [`peers`], [`assign`] and [`address`].
//! [`heartbeat`] and [`frames`] encode the frames. These modules do no I/O.
//!
//! [`responder`] is the thread that sends and receives the frames. [`service`] supplies it with [`Settings`], and
//! [`kernel`] maintains the kernel's state. [`report`] describes the resulting [`view`] to the operator.

pub mod address;
pub mod assign;
pub mod frames;
pub mod heartbeat;
pub mod kernel;
pub mod linked;
pub mod machine;
pub mod peers;
pub mod preference;
pub mod report;
pub mod responder;
pub mod second_link;
pub mod service;
pub mod view;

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
use holdfast_node_os::netlink::routes::METRIC_WORSE;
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

    /// Lowers the preference of the VIPs if all LIPs of one address family of this director are in conflict, because
    /// the director then cannot open full-NAT sessions.
    pub fn demote_without_lips(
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
        if conflicts.iter().any(lacks_family) {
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
