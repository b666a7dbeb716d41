//! Defines the announcer's handles, and the state that it shares with the rest of the daemon.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use holdfast_admin::{Announcement, DrainStatus, Finding, Obstacle};
use holdfast_node_cluster::Node;
use holdfast_node_os::bird::BirdWatch;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::fd_store::FdStorage;
use holdfast_node_os::guard::child::Guard;
use holdfast_node_os::heartbeat;
use holdfast_node_traffic::forward::ForwarderCell;
use holdfast_node_traffic::lan::Lan;
use holdfast_schema::cluster::MemberState;

/// After this director has stalled, how long it waits for the other directors to report that they stalled too.
const PEERS_TIMEOUT_MS: u64 = 250;

/// Two directors count as having stalled together even if the other director's stall was shorter by this much. A
/// director cannot take over traffic in so short a time.
const STALL_TOLERANCE_MS: u64 = 150;

/// The status that the announcer last published.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct AnnouncerStatus {
    /// Whether this director is ready to attract traffic.
    pub ready: bool,
    /// The reasons why this director is not ready.
    pub not_ready: Vec<String>,
    /// Current problems on this machine. They do not cause a withdrawal of the routes once the director is serving.
    pub local_problems: Vec<String>,
    /// The local problems that do not end by themselves. They have no subject yet.
    pub faults: Vec<Finding>,
    /// The only obstacle to readiness, if waiting may not remove it.
    pub obstacle: Option<Obstacle>,
    /// The name of the announcer's current stage.
    pub stage: &'static str,
    /// How BIRD announces the VIPs. `None` if unknown.
    pub announcement: Option<Announcement>,
    /// The name of the current drain step, and notes for the operator. `None` if no drain is in progress.
    pub drain: Option<(&'static str, Vec<String>)>,
    /// The reason why this director cancelled its last drain.
    pub drain_failure: Option<String>,
    /// The number of milliseconds since the last packet from a client.
    pub quiet_ms: u64,
    /// The number of routes that are installed for BIRD to announce.
    pub routes: usize,
    /// The VIPs that are withdrawn by `no-backend = "withdraw"`.
    pub withdrawn_vips: BTreeSet<IpAddr>,
}

/// The announcer's handles and state.
pub struct Announcer {
    pub(super) node: Arc<Node>,
    pub(super) forwarder: ForwarderCell,
    pub(crate) lan: Option<Arc<Lan>>,
    /// Descriptors inherited from the previous process.
    pub fd_store: FdStorage,
    /// The guard. `None` if this director is not configured to announce routes.
    pub guard: Option<Arc<Guard>>,
    /// BIRD's latest state. `None` unless this director announces routes with BGP.
    pub bird: Option<BirdWatch>,
    /// The number of stalls that the heartbeat thread has detected.
    pub stalls: AtomicU64,
    /// The number of times that this director has lost its traffic, because of a stall or a failure of the guard.
    pub interruptions: AtomicU64,
    /// The number of changes of announced routes.
    pub route_changes: AtomicU64,
    /// The end time and the duration of the last stall.
    last_stall_ms: [AtomicU64; 2],
    /// Whether this director has stalled and does not yet know if the other directors stalled at the same time.
    pub(super) awaits_peers: AtomicBool,
    status: ArcSwap<AnnouncerStatus>,
}

impl Announcer {
    /// Records the stall, if there was one, and updates the heartbeats of sleeping workers. Returns whether
    /// [`Announcer::attend`] needs to be called. The heartbeat thread calls this method, so it must not block.
    pub fn supervise(&self, now_ns: u64, stall_ms: Option<u64>) -> bool {
        let (guard, forwarder) = (self.guard.as_deref(), self.forwarder.get());
        if let Some(gap_ms) = stall_ms {
            // Discard the packets that were queued during the stall, because other directors may have taken over their
            // connections.
            if let Some(forwarder) = forwarder.filter(|_| !guard.is_some_and(Guard::is_alone)) {
                forwarder.discard_rings();
            }
            self.stalls.fetch_add(1, Ordering::Relaxed);
            self.last_stall_ms[0].store(now_ns / 1_000_000, Ordering::Relaxed);
            self.last_stall_ms[1].store(gap_ms, Ordering::Relaxed);
            self.awaits_peers.store(true, Ordering::Release);
        }
        if let Some(forwarder) = forwarder {
            forwarder.supervise(now_ns);
        }
        stall_ms.is_some() || guard.is_some_and(|guard| guard.has_released() || guard.is_frozen())
    }

    /// Wakes the announcer, and reports a stall to the other tasks.
    pub fn attend(&self) {
        match self.recent_stall_ms() {
            Some(_) => self.node.record_change(),
            None => self.node.notify(),
        }
    }

    /// Creates the state of a starting director, and starts to poll BIRD.
    pub fn new(
        node: Arc<Node>,
        forwarder: ForwarderCell,
        lan: Option<Arc<Lan>>,
        fd_store: FdStorage,
        guard: Option<Arc<Guard>>,
    ) -> Announcer {
        let with_bgp = node.spec.announce.as_ref().filter(|_| lan.is_none());
        let bird = with_bgp.map(|announce| {
            BirdWatch::start(announce.bird_socket.clone(), node.network.borrow().demand.clone())
        });
        let not_ready = vec!["just started".to_owned()];
        let status = AnnouncerStatus { not_ready, stage: "down", ..AnnouncerStatus::default() };
        let (status, (stalls, route_changes)) = (ArcSwap::from_pointee(status), Default::default());
        Announcer {
            node,
            forwarder,
            lan,
            fd_store,
            guard,
            bird,
            stalls,
            interruptions: 0.into(),
            route_changes,
            last_stall_ms: Default::default(),
            awaits_peers: false.into(),
            status,
        }
    }

    /// The status that was last published.
    pub fn status(&self) -> Arc<AnnouncerStatus> {
        self.status.load_full()
    }

    /// Publishes the reason why the announcer cannot start yet.
    pub fn report_waiting(&self, reason: &str) {
        let not_ready = vec![reason.to_owned()];
        self.publish(AnnouncerStatus { not_ready, ..AnnouncerStatus::clone(&self.status()) });
    }

    /// Publishes a status, and returns whether it has changed.
    pub(super) fn publish(&self, status: AnnouncerStatus) -> bool {
        let previous = self.status.swap(Arc::new(status.clone()));
        let changed = *previous != AnnouncerStatus { quiet_ms: previous.quiet_ms, ..status };
        if changed {
            self.node.notify();
        }
        changed
    }

    /// The progress of this director's drain.
    pub fn drain_status(&self) -> DrainStatus {
        let cluster = self.node.cluster();
        let me = self.node.me();
        let state = cluster
            .as_ref()
            .and_then(|c| c.members.get(&me?).map(|m| m.state))
            .unwrap_or(MemberState::Joining);
        let announced = self.status();
        let stats = self.forwarder.get().map(|f| f.sessions().stats()).unwrap_or_default();
        let (step, notes) = match &announced.drain {
            Some((step, notes)) => ((*step).to_owned(), notes.clone()),
            None if state == MemberState::Drained => ("drained".to_owned(), Vec::new()),
            None if state == MemberState::Draining => ("waiting".to_owned(), Vec::new()),
            None => (announced.stage.to_owned(), Vec::from_iter(announced.drain_failure.clone())),
        };
        DrainStatus {
            name: self.node.spec.id.clone(),
            state,
            step,
            unreplicated: stats.unreplicated,
            owned: stats.pass.owned_open,
            votes: self.node.votes(me),
            quiet_ms: announced.quiet_ms,
            notes,
        }
    }

    /// If this director has just resumed after a stall, returns the length of that stall.
    pub fn recent_stall_ms(&self) -> Option<u64> {
        let [end_ms, gap_ms] = self.last_stall_ms.each_ref().map(|ms| ms.load(Ordering::Relaxed));
        (gap_ms > 0 && mono_ms() < end_ms + 2 * PEERS_TIMEOUT_MS).then_some(gap_ms)
    }

    /// Decides the outcome of a stall. Returns true if this director must rejoin, because other directors may have
    /// taken over its traffic.
    pub(super) fn conclude_stall(&self, now_ms: u64) -> bool {
        if !self.awaits_peers.swap(false, Ordering::AcqRel) {
            return false;
        }
        let [end_ms, gap_ms] = self.last_stall_ms.each_ref().map(|ms| ms.load(Ordering::Relaxed));
        let is_holding = self.guard.as_ref().is_none_or(|guard| guard.is_holding());
        let (start_ms, length_ms) =
            (end_ms.saturating_sub(gap_ms), gap_ms.saturating_sub(STALL_TOLERANCE_MS));
        if gap_ms <= heartbeat::deadline_ms(self.node.spec.guard_timeout_ms) {
            tracing::warn!(gap_ms, "this director was stalled for less than guard-timeout");
        } else if is_holding && self.node.summaries.all_stalled(start_ms, length_ms) {
            tracing::warn!(
                gap_ms,
                "this director was stalled; it keeps its routes because no other director took over"
            );
        } else if is_holding && now_ms < end_ms + PEERS_TIMEOUT_MS {
            self.awaits_peers.store(true, Ordering::Relaxed);
        } else {
            tracing::warn!(
                gap_ms,
                "this director was stalled; it is a last resort until it has rejoined"
            );
            return true;
        }
        false
    }
}
