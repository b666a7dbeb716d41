//! Wraps the packet forwarder for the rest of the daemon, and creates the session table that the forwarder shares with
//! the store (the Raft groups that replicate sessions).
//!
//! The forwarder consists of the XDP program and the worker threads. The fast lane is the XDP program's forwarding of
//! established sessions without a worker thread.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use holdfast_director::core::{Count, Counters, QueryLimits};
use holdfast_director::director::{CounterSnapshot, Director, DirectorConfig, DirectorError};
use holdfast_director::session::SessionTable;
use holdfast_director::steering::AttachedMode;
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::admin::FastLaneStatus;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::config::NodeSpec;
use tokio::sync::watch;

/// The nice value of the workers, which lets them run before ordinary processes.
const WORKER_NICE: i32 = -10;

/// Gives the calling thread the workers' priority. The threads that register sessions with their witnesses need this
/// priority. Without it, a busy machine would register sessions long after the workers opened them, and those sessions
/// would be lost if the director died in the meantime.
pub fn use_worker_priority() {
    // Ignore a failure: without `CAP_SYS_NICE`, the workers do not get the higher priority either.
    let _ = crate::os::sys::nice_thread(WORKER_NICE);
}

/// Gives the calling thread a priority between the workers' and the normal one, which the threads that it starts do not
/// inherit. Busy workers would otherwise make queries time out, and Raft groups lose their leaders.
pub fn use_control_priority() {
    use crate::os::sys;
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
    /// The causes of drops before a packet reaches a packet core.
    pub enum KernelDrop {
        NoSocket "xdp_no_socket" "A packet for a VIP or LIP arrived on a queue without a socket.";
        Unsent "xdp_unsent"
            "The driver failed to send a packet that the fast lane had forwarded. Only failures that the driver \
             counts are included.";
        Malformed "xdp_malformed" "A frame was too short for its own headers.";
        Vlan "xdp_vlan" "A packet for a VIP or LIP had a VLAN tag.";
        Denied "xdp_client_denied" "The listener's `allow` and `deny` lists deny the client.";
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
        KernelDrop::Malformed => steer.dropped_malformed,
        KernelDrop::Vlan => steer.dropped_vlan,
        KernelDrop::Denied => steer.dropped_denied,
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
    opens_sessions: AtomicBool,
    /// Changes when a worker terminates or an interface disappears.
    failures: watch::Receiver<()>,
}

/// Creates the session table of a starting director. The store applies its changes to this table.
pub fn session_table(spec: &NodeSpec, me: DirectorId, incarnation: u64) -> Arc<SessionTable> {
    let half_open = (spec.max_sessions / 4).max(1);
    Arc::new(SessionTable::new(spec.max_sessions, half_open, me, incarnation))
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
        config.second_interface = spec.second_interface.clone();
        config.local_link = spec.is_lan();
        config.workers = spec.workers;
        config.mode = spec.xdp_mode;
        config.fast_lane = spec.fast_lane;
        config.worker_nice = Some(WORKER_NICE);
        config.heartbeats = heartbeats;
        config.previous_link = previous_link;
        config.sessions = Some(sessions);
        config.query_limits = query_limits(spec);
        let (discovery_version, tables_installed, opens_sessions) = Default::default();
        let director = Director::start(config, tables)?;
        let (sender, failures) = watch::channel(());
        director.on_failure().set(move || sender.send_replace(()));
        Ok(Forwarder { director, discovery_version, tables_installed, opens_sessions, failures })
    }

    /// Whether the workers have opened a session in the last seconds. A change is one of the node's changes.
    pub fn opens_sessions(&self) -> bool {
        self.opens_sessions.load(Ordering::Acquire)
    }

    /// Sets the result of [`Forwarder::opens_sessions`], and returns whether it has changed.
    pub fn set_opens_sessions(&self, opens: bool) -> bool {
        self.opens_sessions.swap(opens, Ordering::AcqRel) != opens
    }

    /// The traffic forwarded since the start.
    pub fn traffic_totals(&self) -> TrafficTotals {
        TrafficTotals::from_counters(&self.director.packets())
    }

    /// Like [`Director::link`], but only if the program runs in native (driver) mode.
    pub fn native_link(&self) -> Option<OwnedFd> {
        self.link().filter(|_| self.director.mode() == &AttachedMode::Native)
    }

    /// Returns the XDP mode, `native` or `skb`. For `skb`, the second value is the reason why native mode is not used.
    pub fn mode(&self) -> (&'static str, Option<String>) {
        match self.director.mode() {
            AttachedMode::Native => ("native", None),
            AttachedMode::Skb { reason } => ("skb", Some(reason.clone())),
        }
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
            // The sender lives as long as the director.
            let _ = failures.changed().await;
        }
    }

    /// The problems that prevent the forwarder from handling all traffic, if any.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.director.failure());
        match self.director.unserved_queues() {
            0 => {}
            n => problems.push(format!(
                "{n} receive queues have no worker: raise `workers` in the node file, or lower the \
                 queues with `ethtool -L`"
            )),
        }
        match self.director.workers_without_tx_queue() {
            0 => {}
            n => problems.push(format!(
                "{n} receive queues have no transmit queue: stop holdfastd, enable all queues of the network card \
                 (`ethtool -L`), and set `workers` in the node file to that number"
            )),
        }
        problems
    }
}
