//! Defines the state that all features of the daemon share: this director's view of the cluster, change notifications
//! and shutdown progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_config::NodeSpec;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::netlink::network::Network;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_state_store::life::roster::Lists;
use holdfast_state_store::{Store, StoreError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::summary::Summaries;

/// After a change of membership or announcements, a denial (a "no such session" answer) is not trusted for this many
/// milliseconds.
pub const NO_DENIAL_MS: u64 = 10_000;

/// The steps of the daemon's shutdown, in order.
#[derive(Clone, Copy)]
pub enum Shutdown {
    /// All sessions are replicated immediately.
    Leaving = 1,
    /// The routes are announced with the lowest preference, until the routers use the routes of other directors.
    HandingOver,
    /// The routes are withdrawn.
    Withdrawing,
    /// No more traffic arrives and the final replication is over. The threads that replicate sessions exit.
    Stopping,
}

/// A type of request that one of the daemon's features sends to another director. Each request's JSON name must be
/// unique across all features.
pub trait Call: Serialize + DeserializeOwned {
    /// The responses to these requests.
    type Response: Serialize + DeserializeOwned;
}

/// The response to a failed request. All features use this type.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Failure {
    /// The cause.
    Error(String),
}

/// A subscription to [`Node::changes`].
pub struct Changes {
    cluster: watch::Receiver<Option<Arc<ClusterState>>>,
    store: watch::Receiver<()>,
    network: watch::Receiver<Arc<Network>>,
    features: watch::Receiver<()>,
}

impl Changes {
    /// Waits until something has changed since the previous call, or until `limit` has passed.
    pub async fn wait(&mut self, limit: Option<Duration>) {
        tokio::select! {
            Ok(()) = self.cluster.changed() => {}
            Ok(()) = self.store.changed() => {}
            Ok(()) = self.network.changed() => {}
            Ok(()) = self.features.changed() => {}
            () = async { tokio::time::sleep(limit.unwrap_or_default()).await }, if limit.is_some() => {}
            else => std::future::pending().await,
        }
        self.cluster.mark_unchanged();
        self.store.mark_unchanged();
        self.network.mark_unchanged();
        self.features.mark_unchanged();
    }
}

/// This director as a member of the cluster.
pub struct Node {
    /// The contents of the node file, this director's local configuration.
    pub spec: NodeSpec,
    /// This director's handle to the replicated store.
    pub store: Store,
    /// Next hops and gateways.
    pub network: watch::Receiver<Arc<Network>>,
    /// The latest status summary of each director.
    pub summaries: Summaries,
    /// The cluster state that the previous run saved. It is used while the store has no state yet.
    saved_cluster: Option<Arc<ClusterState>>,
    notifications: watch::Sender<()>,
    /// The time of the last event that could move flows between directors, such as a change of the membership or of
    /// this director's routes.
    changed_ms: AtomicU64,
    shutdown: AtomicU8,
}

impl Node {
    /// Creates the node of a starting daemon.
    pub fn new(
        spec: NodeSpec,
        store: Store,
        network: watch::Receiver<Arc<Network>>,
        saved_cluster: Option<Arc<ClusterState>>,
    ) -> Node {
        let (summaries, notifications, shutdown) = Default::default();
        let changed_ms = mono_ms().into();
        Node { spec, store, network, summaries, saved_cluster, notifications, changed_ms, shutdown }
    }

    /// Subscribes to changes of the cluster state, the Raft groups and the network, and to calls of [`Node::notify`].
    /// These changes are rare: none occur in an idle cluster, and ordinary traffic causes none. All tasks therefore
    /// share this one event, and check whether their own inputs have changed. Subscribe before reading the inputs.
    pub fn changes(&self) -> Changes {
        Changes {
            cluster: self.store.cluster(),
            store: self.store.changes(),
            network: self.network.clone(),
            features: self.notifications.subscribe(),
        }
    }

    /// Wakes the tasks that wait for [changes](Node::changes). Call this only after something has really changed,
    /// because the caller's own task is woken too.
    pub fn notify(&self) {
        self.notifications.send_replace(());
    }

    /// Waits until `condition` holds. Returns false if it still does not hold after `limit`.
    pub async fn wait_until(&self, limit: Duration, condition: impl Fn() -> bool) -> bool {
        let mut changes = self.changes();
        let holds = async {
            while !condition() {
                changes.wait(None).await;
            }
        };
        tokio::time::timeout(limit, holds).await.is_ok() || condition()
    }

    /// This director's list of peers, and those that the other directors have recently reported.
    pub fn lists(&self) -> Lists {
        let cluster = self.cluster();
        let members = cluster.iter().flat_map(|cluster| cluster.members.keys());
        let others = members.filter(|id| Some(**id) != self.me());
        let reported = others.filter_map(|id| self.summaries.get(*id)?.peer_list.clone());
        Lists(reported.chain(self.store.peer_list()).collect())
    }

    /// Begins a step of the shutdown.
    pub fn begin(&self, step: Shutdown) {
        self.shutdown.fetch_max(step as u8, Ordering::Release);
        self.notify();
    }

    /// Whether a step of the shutdown has begun.
    pub fn has_begun(&self, step: Shutdown) -> bool {
        self.shutdown.load(Ordering::Acquire) >= step as u8
    }

    /// Returns the cluster state as last applied locally. If there is none yet, returns the state that the previous run
    /// saved.
    pub fn cluster(&self) -> Option<Arc<ClusterState>> {
        self.store.cluster().borrow().clone().or_else(|| self.saved_cluster.clone())
    }

    /// This director's ID.
    pub fn me(&self) -> Option<DirectorId> {
        self.store.me()
    }

    /// Returns the current term if this director leads the control group, otherwise `None`.
    pub fn control_term(&self) -> Option<u64> {
        let control = self.store.groups().into_iter().next()?;
        (control.leader.is_some() && control.leader == self.me()).then_some(control.term)
    }

    /// Whether the control group and all shards have leaders. If each shard is stored on a subset of the directors,
    /// only the control group is checked. A shard can then lose its majority while the control leader keeps updating
    /// the configuration and the backends' health.
    pub fn has_leader(&self) -> bool {
        self.store.has_quorum()
            || self.cluster().is_some_and(|cluster| cluster.is_placed())
                && self.store.groups().first().is_some_and(|control| control.leader.is_some())
    }

    /// Whether this director reaches enough voters of the control group for an election.
    pub fn expects_leader(&self) -> bool {
        let peers = self.store.control_peers();
        let is_up = |id: &&DirectorId| {
            Some(**id) == self.me() || peers.iter().any(|p| p.id == **id && p.up)
        };
        let control = self.store.groups().into_iter().next();
        control.is_some_and(|c| 2 * c.voters.iter().filter(is_up).count() > c.voters.len())
    }

    /// Whether a planned change may still move traffic.
    pub fn is_change_under_way(&self, cluster: &ClusterState) -> bool {
        super::absence::is_change_under_way(
            cluster,
            || self.store.has_majority(),
            || self.store.peers(),
        )
    }

    /// Records a change that can move flows or session ownership between directors.
    pub fn record_change(&self) {
        self.changed_ms.store(mono_ms(), Ordering::Relaxed);
        self.notify();
    }

    /// Returns the milliseconds since the last change that could move flows or session ownership. Returns 0 during a
    /// planned change.
    pub fn stable_for_ms(&self) -> u64 {
        let planned = self.cluster().is_some_and(|c| self.is_change_under_way(&c));
        let since = self.changed_ms.load(Ordering::Relaxed);
        if planned { 0 } else { mono_ms().saturating_sub(since) }
    }

    /// Whether a session can be assumed not to exist when all queried directors deny it. The result is false for ten
    /// seconds after any change that can move flows or session ownership.
    pub fn denial_is_authoritative(&self) -> bool {
        self.stable_for_ms() >= NO_DENIAL_MS
    }

    /// The number of Raft groups in which a director votes.
    pub fn votes(&self, director: Option<DirectorId>) -> u32 {
        let groups = self.store.groups();
        groups.iter().filter(|g| director.is_some_and(|d| g.voters.contains(&d))).count() as u32
    }

    /// Sends a request to another director's daemon and waits for the response.
    pub async fn request<R: Call>(
        &self,
        to: DirectorId,
        request: &R,
        deadline: Duration,
    ) -> Result<R::Response, StoreError> {
        let peer_error = |cause: String| StoreError::Peer { peer: to.0, cause };
        let request = serde_json::to_vec(request).map_err(|e| peer_error(e.to_string()))?;
        parse_response(&self.store.call(to, request, deadline).await?).map_err(peer_error)
    }

    /// The other members that are not down.
    pub fn live_others(&self) -> Vec<DirectorId> {
        let (cluster, me) = (self.cluster(), self.me());
        let members = cluster.iter().flat_map(|c| c.members.values());
        members.filter(|m| !m.down && Some(m.id) != me).map(|m| m.id).collect()
    }
}

/// Parses another director's response. On failure, returns a message that states the cause.
pub fn parse_response<T: DeserializeOwned>(response: &[u8]) -> Result<T, String> {
    serde_json::from_slice(response).map_err(|error| match serde_json::from_slice(response) {
        Ok(Failure::Error(cause)) => cause,
        Err(_) => format!("cannot parse its response: {error}"),
    })
}
