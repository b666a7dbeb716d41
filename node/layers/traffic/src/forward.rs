//! Wraps the packet forwarder for the rest of the daemon, and creates the session table that the forwarder shares with
//! the store (the Raft groups that replicate sessions).
//!
//! The forwarder consists of the XDP program and the worker threads. The fast lane is the XDP program's forwarding of
//! established sessions without a worker thread.

use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use holdfast_admin::{FastLaneStatus, HookStatus};
use holdfast_config::NodeSpec;
use holdfast_director::core::{Count, Counters, QueryLimits};
use holdfast_director::director::{CounterSnapshot, Director, DirectorConfig, DirectorError};
use holdfast_director::session::SessionTable;
use holdfast_director::steering::AttachedMode;
use holdfast_director::tables::ForwardingTables;
use holdfast_director::worker::InterfaceState;
use holdfast_node_os::netlink::network::{Network, link_problem};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::config::XdpMode;
use tokio::sync::watch;

/// The nice value of the workers, which lets them run before ordinary processes.
const WORKER_NICE: i32 = -10;

/// Gives the calling thread the workers' priority. The threads that register sessions with their witnesses need this
/// priority. Without it, a busy machine would register sessions long after the workers opened them, and those sessions
/// would be lost if the director died in the meantime.
pub fn use_worker_priority() {
    // Ignore a failure: without `CAP_SYS_NICE`, the workers do not get the higher priority either.
    let _ = holdfast_node_os::sys::nice_thread(WORKER_NICE);
}

/// Gives the calling thread a priority above normal but below the workers'. Busy workers would otherwise make queries
/// time out and Raft groups lose their leaders. Child threads do not inherit the priority.
pub fn use_control_priority() {
    use holdfast_node_os::sys;
    let _ = sys::reset_priority_on_fork().and_then(|()| sys::nice_thread(WORKER_NICE / 2));
}

/// The total traffic that this director has forwarded so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TrafficTotals {
    /// The number of packets from clients.
    pub clients: u64,
    /// The number of packets in both directions.
    pub all: u64,
    /// The number of sessions opened.
    pub new: u64,
}

impl TrafficTotals {
    /// Extracts the totals from the packet forwarder's counters.
    pub fn from_counters(counters: &Counters) -> TrafficTotals {
        let opened = [Count::SessionsOpenedTcp, Count::SessionsOpenedUdp];
        let cookies = counters.count(Count::AnsweredCookie);
        TrafficTotals {
            clients: counters.count(Count::ToBackendPackets) + cookies,
            all: counters.forwarded_packets() + cookies,
            new: opened.into_iter().map(|counter| counters.count(counter)).sum(),
        }
    }
}

holdfast_schema::labels! {
    /// The reasons why a packet can be dropped before it reaches a worker's packet core.
    pub enum KernelDrop {
        NoSocket "xdp_no_socket" "A packet for a VIP or LIP arrived on a queue without a socket.";
        Unsent "xdp_unsent"
            "The outgoing interface is missing, or its driver failed to send a packet that native XDP had forwarded. \
             Only failures that the driver counts are included.";
        PairFull "pair_full" "The veth pair between the tc hook and the workers had no room for a packet.";
        RelayFull "relay_full" "A packet of the director's own machine was lost after it had passed other programs at tc egress.";
        Malformed "xdp_malformed" "A frame was too short for its own headers.";
        Vlan "xdp_vlan" "A packet for a VIP or LIP had a VLAN tag.";
        Denied "xdp_client_denied" "The listener's `allow` and `deny` lists deny the client.";
        Overload "xdp_overload" "A SYN was dropped because its worker's receive ring was a quarter full.";
        RingFull "xsk_rx_ring_full" "The receive ring was full: the worker is too slow.";
        NoMemory "xsk_fill_ring_empty" "No packet memory was free.";
        Other "xsk_rx_dropped" "The kernel dropped a packet for another reason, for example its length.";
    }
}

/// Returns the number of packets that the XDP program and the kernel have dropped, for each reason.
pub fn dropped_outside_the_core(counted: &CounterSnapshot) -> Vec<(&'static str, u64)> {
    let (steer, kernel) = (&counted.steer, || counted.queues.iter().map(|queue| &queue.kernel));
    let packets = |reason| match reason {
        KernelDrop::NoSocket => steer.dropped_no_socket,
        KernelDrop::Unsent => steer.unsent,
        KernelDrop::PairFull => steer.dropped_in_pair,
        KernelDrop::RelayFull => steer.lost_in_relays,
        KernelDrop::Malformed => steer.dropped_malformed,
        KernelDrop::Vlan => steer.dropped_vlan,
        KernelDrop::Denied => steer.dropped_denied,
        KernelDrop::Overload => steer.dropped_overload,
        KernelDrop::RingFull => kernel().map(|kernel| kernel.rx_ring_full).sum(),
        KernelDrop::NoMemory => kernel().map(|kernel| kernel.fill_ring_empty).sum(),
        KernelDrop::Other => kernel().map(|kernel| kernel.rx_dropped).sum(),
    };
    KernelDrop::ALL.iter().map(|reason| (reason.label(), packets(*reason))).collect()
}

/// Holds the forwarder, which starts once this director is a cluster member.
pub type ForwarderCell = Arc<OnceLock<Forwarder>>;

/// A running packet forwarder.
pub struct Forwarder {
    director: Director,
    /// The version of the discovered backends in the installed tables.
    pub discovery_version: AtomicU64,
    /// The number of forwarding tables that were installed.
    pub tables_installed: AtomicU64,
    /// Changes when a worker terminates.
    failures: watch::Receiver<()>,
}

/// Creates the session table of a starting director. The store applies its changes to this table.
pub fn session_table(spec: &NodeSpec, me: DirectorId, incarnation: u64) -> Arc<SessionTable> {
    let half_open = (spec.max_sessions / 4).max(1);
    let table = SessionTable::new(spec.max_sessions, half_open, me, incarnation);
    Arc::new(table.with_max_copies(spec.max_young_sessions))
}

/// Returns the rate limits for queries. A query asks other directors about a session that this director does not know.
pub fn query_limits(spec: &NodeSpec) -> QueryLimits {
    QueryLimits {
        per_second: spec.asks_per_second,
        prefix_per_second: spec.asks_per_second_and_prefix,
    }
}

impl std::ops::Deref for Forwarder {
    type Target = Director;

    fn deref(&self) -> &Director {
        &self.director
    }
}

impl Forwarder {
    /// Attaches the XDP program and starts the workers. This call blocks briefly.
    pub fn start(
        spec: &NodeSpec,
        (me, incarnation): (DirectorId, u64),
        sessions: Arc<SessionTable>,
        tables: Arc<ForwardingTables>,
        heartbeats: Vec<&'static AtomicU64>,
        previous_link: Option<OwnedFd>,
    ) -> Result<Forwarder, DirectorError> {
        let mut config = DirectorConfig::new(&spec.interface, me, incarnation)
            .with_max_sessions(spec.max_sessions);
        config.other_interfaces = spec.interfaces().skip(1).map(str::to_owned).collect();
        config.loops_back = spec.is_lan();
        config.translates_vips = spec.translates_vips;
        config.workers = spec.workers;
        config.mode = spec.xdp_mode;
        config.fast_lane = spec.fast_lane;
        config.worker_nice = Some(WORKER_NICE);
        config.heartbeats = heartbeats;
        config.previous_link = previous_link;
        config.sessions = Some(sessions);
        config.query_limits = query_limits(spec);
        let (discovery_version, tables_installed) = Default::default();
        let director = Director::start(config, tables)?;
        let (sender, failures) = watch::channel(());
        director.on_failure().set(move || sender.send_replace(()));
        Ok(Forwarder { director, discovery_version, tables_installed, failures })
    }

    /// The traffic forwarded since the start.
    pub fn traffic_totals(&self) -> TrafficTotals {
        TrafficTotals::from_counters(&self.director.packets())
    }

    /// Whether all data interfaces use native XDP.
    pub fn is_native(&self) -> bool {
        self.interfaces().iter().all(|interface| interface.mode == Some(AttachedMode::Native))
    }

    /// Returns the hook (native XDP or tc) that each data interface uses. `mode` is the setting from the node file.
    pub fn hooks(&self, mode: XdpMode) -> Vec<HookStatus> {
        let describe = |InterfaceState { name, mode: attached, fault }: &InterfaceState| {
            let (hook, reason) = match attached {
                Some(AttachedMode::Tc) if mode == XdpMode::Auto => {
                    ("tc", "this hook is the default")
                }
                Some(AttachedMode::Tc) => ("tc", "the node file selects this hook"),
                Some(AttachedMode::Native) => ("native", "the node file selects this hook"),
                None => ("none", fault.as_deref().unwrap_or_default()),
            };
            HookStatus { interface: name.clone(), hook: hook.to_owned(), reason: reason.to_owned() }
        };
        self.interfaces().iter().map(describe).collect()
    }

    /// Returns how much traffic the fast lane forwards. If the fast lane is not in use, the status gives the reason.
    pub fn fast_lane(&self) -> FastLaneStatus {
        let (counters, closed) = self.director.fast_lane();
        let packets = counters.to_backend_packets + counters.to_client_packets;
        FastLaneStatus {
            packets,
            of_packets: packets + self.director.packets().count(Count::EstablishedByWorker),
            closed: closed.map(str::to_owned),
        }
    }

    /// Waits until a worker terminates unexpectedly, and returns the reason.
    pub async fn failed(&self) -> String {
        let mut failures = self.failures.clone();
        loop {
            if let Some(reason) = self.director.failure() {
                return reason;
            }
            // This cannot fail, because the sender lives as long as `self.director`.
            let _ = failures.changed().await;
        }
    }

    /// Describes the data interfaces on which this director cannot forward. A lost link on the first interface is
    /// omitted, because the routers or the LAN's heartbeats detect it. With `has_bgp`, a lost link on a redundant
    /// uplink is omitted too.
    pub fn interface_faults(&self, network: &Network, has_bgp: bool) -> Vec<String> {
        let interfaces = self.interfaces();
        let faults = interfaces.iter().zip(&network.links).enumerate().map(
            |(port, (state, (name, link)))| {
                let down = link_problem(name, link).or_else(|| {
                    (!link.carrier).then(|| format!("interface {name} has no carrier"))
                });
                let is_needed = port > 0 && !(has_bgp && network.is_replaced(name, link));
                down.map_or_else(|| state.fault.clone(), |down| is_needed.then_some(down))
            },
        );
        faults.flatten().collect()
    }
}
