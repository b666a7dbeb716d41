//! Requests leases on active backends from the other directors, and answers their lease requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_director::tables::Leases;
use holdfast_node_cluster::Node;
use holdfast_node_cluster::node::Call;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_traffic::forward::ForwarderCell;
use holdfast_schema::cluster::{Backend, BackendId, ClusterState, DirectorId, Group, GroupId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Claims, Knowledge, Participant};
use crate::health::service::Health;

/// The time limit for a response. Together with the interval between requests, it bounds the number of outstanding
/// requests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A request for leases. The response lists the groups for which a lease is granted.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// The leases that the sender requests.
    ActiveBackends(Claims),
}

impl Call for Request {
    type Response = BTreeSet<GroupId>;
}

/// This director's leases and grants.
pub struct SingleActive {
    node: Arc<Node>,
    health: Arc<Health>,
    state: Mutex<Participant>,
}

impl SingleActive {
    /// Creates the state without leases. Nothing is granted before [`SingleActive::run`] starts.
    pub fn new(node: Arc<Node>, health: Arc<Health>) -> SingleActive {
        SingleActive { node, health, state: Mutex::new(Participant::new(mono_ms())) }
    }

    /// Answers a director's request.
    pub fn respond(
        &self,
        from: DirectorId,
        Request::ActiveBackends(claims): Request,
    ) -> BTreeSet<GroupId> {
        self.health.claimed.lock().extend(&claims.backends);
        self.state.lock().respond(from, &claims, mono_ms())
    }

    /// Returns the leases and their version number.
    pub fn leases(&self) -> (u64, Leases) {
        self.state.lock().leases()
    }

    /// Records that the workers and the fast lane use tables with this version of the leases.
    pub fn set_installed(&self, version: u64) {
        self.state.lock().set_installed(version);
    }

    /// Returns the backend to which this director forwards the traffic of `group`.
    pub fn active(&self, group: GroupId) -> Option<BackendId> {
        self.leases()
            .1
            .get(&group)
            .filter(|lease| lease.is_valid(mono_ms()))
            .map(|lease| lease.backend)
    }

    /// The reason why a group with `single-active` takes no connections, although it has available backends.
    pub fn problem(
        &self,
        cluster: &ClusterState,
        group: &Group,
        healthy: &dyn Fn(BackendId) -> bool,
    ) -> Option<String> {
        let (name, is_split) = (&group.spec.name, self.health.is_split_pair(cluster));
        let backend = |id: BackendId| group.backends.values().find(|backend| backend.id == id);
        let active = self.active(group.id);
        let is_available = |backend: &Backend| backend.is_available(healthy);
        if active.and_then(backend).is_some_and(is_available)
            || !group.backends.values().any(is_available)
        {
            return None;
        }
        if is_split {
            return Some(format!(
                "group {name} cannot get another active backend without the second director; start it, or run `holdfast cluster take-over` if it is off"
            ));
        }
        let Participant { view, lessee, .. } = &*self.state.lock();
        let Some(selected) =
            view.selected.get(&group.id).and_then(|id| backend(*id)).filter(|_| active.is_none())
        else {
            return Some(format!("group {name} waits for a leader to select its active backend"));
        };
        let missing =
            cluster.control_members().filter(|m| !lessee.has_grant(group.id, m.id, mono_ms()));
        Some(format!(
            "{name}/{} becomes active once a majority of the directors confirms it; waiting for {}",
            selected.spec.name,
            Vec::from_iter(missing.map(|member| member.name.as_str())).join(", ")
        ))
    }

    /// Obtains and renews the leases. Call this only after the forwarder has replaced the previous run's XDP program.
    /// That program relies on the previous run's leases, which the first lease request releases.
    pub async fn run(self: Arc<Self>, forwarder: ForwarderCell) {
        let (node, mut changes) = (&self.node, self.node.changes());
        let mut responses = FuturesUnordered::new();
        loop {
            let (now_ms, mut pause) = (mono_ms(), None);
            let is_current = node.store.has_current_cluster();
            if let Some((cluster, me)) = node.cluster().zip(node.me()) {
                let active = &cluster.extensions.choices.active;
                let (incarnation, active) =
                    (node.store.incarnation(), is_current.then_some(active));
                let state = &mut *self.state.lock();
                let version = state.lessee.version;
                let requests =
                    state.step(&Knowledge { cluster: &cluster, me, incarnation, active }, now_ms);
                if let Some(fast_lane) = forwarder.get().and_then(|f| f.sessions().fast_lane()) {
                    fast_lane.set_limit(state.lessee.fast_lane_limit_ms());
                }
                if state.lessee.version != version {
                    log(&cluster, &state.lessee.leases());
                    node.notify();
                }
                responses
                    .extend(requests.into_iter().map(|(to, claims)| self.send(to, claims, now_ms)));
                pause = state.deadline_ms().map(|at_ms| Duration::from_millis(at_ms - now_ms));
            }
            tokio::select! {
                () = changes.wait(pause) => {}
                Some(()) = responses.next() => {}
            }
        }
    }

    async fn send(&self, to: DirectorId, claims: Claims, sent_ms: u64) {
        let request = Request::ActiveBackends(claims.clone());
        match self.node.request(to, &request, RESPONSE_TIMEOUT).await {
            Ok(granted) => self.state.lock().record(to, (&claims, sent_ms), &granted),
            Err(error) => tracing::debug!(%to, %error, "cannot claim the active backends"),
        }
    }
}

fn log(cluster: &ClusterState, leases: &Leases) {
    let name = |group: &Group| {
        let id = leases.get(&group.id)?.backend;
        let backend = group.backends.values().find(|backend| backend.id == id)?;
        Some(format!("{}/{}", group.spec.name, backend.spec.name))
    };
    let active: Vec<String> = cluster.groups.values().filter_map(name).collect();
    tracing::info!(?active, "the active backends have changed");
}
