//! Defines the state that the daemon's components share.
//!
//! A planned change is a director's join, drain or undrain. To flush is to replicate all of a director's unreplicated
//! sessions immediately. The guard is the process that withdraws a director's routes when its daemon crashes or hangs.
//! A stall is a period in which the daemon did not run, for example because it was suspended. The *announcer* is the
//! task that decides which routes to announce.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_schema::admin::DrainStatus;
use holdfast_schema::cluster::{ClusterState, DirectorId, MemberState};
use holdfast_schema::config::NodeSpec;
use holdfast_state_store::{Store, StoreError};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::bird::BirdWatch;
use crate::clock::mono_ms;
use crate::fd_store::FdStorage;
use crate::format::FormatHold;
use crate::forward::Forwarder;
use crate::guard::child::Guard;
use crate::health::service::Health;
use crate::netlink::Netlink;
use crate::netlink::watch::Network;
use crate::outages::watch::Reports;
use crate::peers::{Request, Response, Summaries};
use crate::sessions::flushes::Flushes;

/// After a change of membership or announcements, a *denial* (another director's answer that a session does not exist)
/// is not trusted for this many milliseconds.
pub const NO_DENIAL_MS: u64 = 10_000;

/// The status that the announcer last published.
#[derive(Clone, Debug, Default)]
pub struct AnnouncerStatus {
    /// Whether this director is ready to attract traffic.
    pub ready: bool,
    /// The reasons why this director is not ready.
    pub not_ready: Vec<String>,
    /// Current problems on this machine. They do not cause a withdrawal of the routes once the director is serving.
    pub local_problems: Vec<String>,
    /// The name of the announcer's current stage.
    pub stage: String,
    /// How BIRD announces the VIPs: `announced`, `worse` (with lowered preference) or `withdrawn`. `None` if unknown.
    pub announcement: Option<String>,
    /// The name of the current drain step, and notes for the operator. `None` if no drain is in progress.
    pub drain: Option<(&'static str, Vec<String>)>,
    /// The number of milliseconds since the last packet from a client.
    pub quiet_ms: u64,
    /// The number of routes that are installed for BIRD to announce.
    pub routes: usize,
}

/// Counters maintained by the node itself.
#[derive(Debug, Default)]
pub struct NodeCounters {
    /// The number of stalls that the heartbeat thread has detected.
    pub stalls: AtomicU64,
    /// The number of queries about unknown sessions that were dropped because too many were in progress.
    pub misses_overflow: AtomicU64,
    /// The number of queries to other directors about unknown sessions that are in progress.
    pub misses_pending: AtomicU64,
    /// Session changes that the store refused for lack of capacity.
    pub proposals_refused: AtomicU64,
    /// Admin requests received.
    pub admin_requests: AtomicU64,
    /// Admin requests refused because too many were in progress.
    pub admin_busy: AtomicU64,
    /// Admin requests in progress.
    pub admin_in_progress: AtomicU64,
    /// Forwarding tables installed.
    pub tables_installed: AtomicU64,
    /// Changes of announced routes.
    pub route_changes: AtomicU64,
}

/// Everything that lives as long as the daemon.
pub struct Node {
    /// The contents of the node file, this director's local configuration.
    pub spec: NodeSpec,
    /// This director's handle to the replicated store.
    pub store: Store,
    /// Descriptors inherited from the previous process.
    pub fd_store: FdStorage,
    /// The packet forwarder. It is set once this director is a cluster member.
    pub forwarder: OnceLock<Forwarder>,
    /// The guard. `None` if this director is not configured to announce routes.
    pub guard: Option<Arc<Guard>>,
    /// The netlink connection to the kernel.
    pub netlink: Netlink,
    /// Next hops and gateways.
    pub network: watch::Receiver<Arc<Network>>,
    /// BIRD's latest state. `None` unless this director announces routes with BGP.
    pub bird: Option<BirdWatch>,
    /// The addresses on the LAN. `None` unless this director is in LAN mode.
    pub lan: Option<crate::lan::Lan>,
    /// Health of backends.
    pub health: Health,
    /// An operator's request to keep the cluster at its current data format.
    pub format_hold: FormatHold,
    /// The deadline of the change that awaits confirmation.
    pub confirmation: Mutex<crate::confirmation::timer::Timer>,
    /// The latest status messages from the other directors.
    pub summaries: Summaries,
    /// The version of the discovered backends in the installed forwarding tables.
    pub discovery_version: AtomicU64,
    /// The status that the announcer last published.
    pub announced: Mutex<Arc<AnnouncerStatus>>,
    /// The exchange of session counts with the other directors.
    pub load: Mutex<holdfast_director::load::LoadExchange>,
    /// The state of session persistence.
    pub persistence: crate::persistence::service::Persistence,
    /// The progress of this director's flush for each planned change.
    pub flushes: Mutex<Flushes>,
    /// Descriptions of the routing rules and blackhole routes that are missing.
    pub rule_problems: Mutex<Vec<String>>,
    /// The running packet capture.
    pub capture: crate::inspect::capture::CurrentCapture,
    /// The outage reports of all directors.
    pub outages: Reports,
    /// The reports of the proxies.
    pub proxies: crate::proxies::Registry,
    /// The daemon's own counters.
    pub counters: NodeCounters,
    /// The monotonic time, in milliseconds, of the last change to the membership, the planned changes or this
    /// director's announcements.
    pub changed_ms: AtomicU64,
    /// Set when the heartbeat thread detects a stall. The announcer must then repeat the steps of a join.
    pub stalled: AtomicBool,
    /// Set when the daemon is about to stop. All sessions are then replicated immediately.
    pub leaving: AtomicBool,
    /// Set when the daemon is shutting down. Its routes are then withdrawn.
    pub withdrawing: AtomicBool,
    /// Set when no more traffic arrives and the final replication is over. The threads that replicate sessions then
    /// exit.
    pub stopping: AtomicBool,
    /// The cluster state that the previous run saved. It is used while the store has no state yet.
    pub saved_cluster: Option<Arc<ClusterState>>,
}

impl Node {
    /// Returns the cluster state as last applied locally. If there is none yet, returns the state that the previous run
    /// saved.
    pub fn cluster(&self) -> Option<Arc<ClusterState>> {
        self.store.cluster().borrow().clone().or_else(|| self.saved_cluster.clone())
    }

    /// This director's ID.
    pub fn me(&self) -> Option<DirectorId> {
        self.store.me()
    }

    /// Returns the current term if this director leads the control group (the Raft group that stores membership and
    /// configuration), otherwise `None`.
    pub fn control_term(&self) -> Option<u64> {
        let control = self.store.groups().into_iter().next()?;
        (control.leader.is_some() && control.leader == self.me()).then_some(control.term)
    }

    /// Records a change that can move flows or session ownership between directors.
    pub fn record_change(&self) {
        self.changed_ms.store(mono_ms(), Ordering::Relaxed);
    }

    /// Returns the milliseconds since the last change that could move flows or session ownership. Returns 0 during a
    /// planned change.
    pub fn stable_for_ms(&self) -> u64 {
        let planned = self.cluster().is_some_and(|c| c.change_planned());
        let since = self.changed_ms.load(Ordering::Relaxed);
        if planned { 0 } else { mono_ms().saturating_sub(since) }
    }

    /// Whether a session can be assumed not to exist when all queried directors deny it. The result is false for ten
    /// seconds after any change that can move flows or session ownership.
    pub fn denial_is_authoritative(&self) -> bool {
        self.stable_for_ms() >= NO_DENIAL_MS
    }

    /// Whether this director has flushed for a planned change, and how many sessions are currently unreplicated.
    pub fn flush_status(&self, planned: u64) -> (bool, u64) {
        let Some(forwarder) = self.forwarder.get() else {
            // The forwarder has not started, so there are no unreplicated sessions.
            return (true, 0);
        };
        let done = self.flushes.lock().done(planned);
        (done, forwarder.sessions().unreplicated())
    }

    /// The progress of this director's drain.
    pub fn drain_status(&self) -> DrainStatus {
        let cluster = self.cluster();
        let me = self.me();
        let state = cluster
            .as_ref()
            .and_then(|c| c.members.get(&me?).map(|m| m.state))
            .unwrap_or(MemberState::Joining);
        let announced = self.announced.lock().clone();
        let stats = self.forwarder.get().map(|f| f.sessions().stats()).unwrap_or_default();
        let (step, notes) = match &announced.drain {
            Some((step, notes)) => ((*step).to_owned(), notes.clone()),
            None if state == MemberState::Drained => ("drained".to_owned(), Vec::new()),
            None if state == MemberState::Draining => ("waiting".to_owned(), Vec::new()),
            None => (announced.stage.clone(), Vec::new()),
        };
        DrainStatus {
            name: self.spec.id.clone(),
            state,
            step,
            unreplicated: stats.unreplicated,
            owned: stats.pass.owned_open,
            votes: self.votes(me),
            quiet_ms: announced.quiet_ms,
            notes,
        }
    }

    /// The number of Raft groups in which a director votes.
    pub fn votes(&self, director: Option<DirectorId>) -> u32 {
        let groups = self.store.groups();
        groups.iter().filter(|g| director.is_some_and(|d| g.voters.contains(&d))).count() as u32
    }

    /// Sends a request to another director's daemon and waits for the response.
    pub async fn request(
        &self,
        to: DirectorId,
        request: &Request,
        deadline: Duration,
    ) -> Result<Response, StoreError> {
        let peer_error = |cause: String| StoreError::Peer { peer: to.0, cause };
        let request = serde_json::to_vec(request).map_err(|e| peer_error(e.to_string()))?;
        let answer = self.store.call(to, request, deadline).await?;
        match serde_json::from_slice(&answer) {
            Ok(Response::Error(cause)) => Err(peer_error(cause)),
            Ok(response) => Ok(response),
            Err(error) => Err(peer_error(format!("cannot parse its response: {error}"))),
        }
    }

    /// The other members that are not down.
    pub fn live_others(&self) -> Vec<DirectorId> {
        let (cluster, me) = (self.cluster(), self.me());
        let members = cluster.iter().flat_map(|c| c.members.values());
        members.filter(|m| !m.down && Some(m.id) != me).map(|m| m.id).collect()
    }
}
