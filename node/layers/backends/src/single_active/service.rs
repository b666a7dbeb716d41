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
use holdfast_schema::format::Format;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::grantor::Grantor;
use super::lessee::Lessee;
use super::{Claims, View};
use crate::health::service::Health;

/// The interval between two requests while all leases are held.
const RENEW_MS: u64 = 500;

/// The interval between two lease requests while the leases are changing.
const RETRY_MS: u64 = 100;

/// The time limit for a response. Together with `RENEW_MS` and `RETRY_MS`, it bounds the number of outstanding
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

struct State {
    view: View,
    lessee: Lessee,
    grantor: Grantor,
}

/// This director's leases and grants.
pub struct SingleActive {
    node: Arc<Node>,
    health: Arc<Health>,
    state: Mutex<State>,
}

impl SingleActive {
    /// Creates the state without leases. Nothing is granted before [`SingleActive::run`] starts.
    pub fn new(node: Arc<Node>, health: Arc<Health>) -> SingleActive {
        let state = State {
            view: View::default(),
            lessee: Lessee::default(),
            grantor: Grantor::new(mono_ms()),
        };
        SingleActive { node, health, state: Mutex::new(state) }
    }

    /// Answers a director's request.
    pub fn respond(
        &self,
        from: DirectorId,
        Request::ActiveBackends(claims): Request,
    ) -> BTreeSet<GroupId> {
        self.health.claimed.lock().extend(&claims.backends);
        let State { view, grantor, .. } = &mut *self.state.lock();
        grantor.respond(view, from, &claims, mono_ms())
    }

    /// Returns the leases and their version number.
    pub fn leases(&self) -> (u64, Leases) {
        let lessee = &self.state.lock().lessee;
        (lessee.version, lessee.leases())
    }

    /// Records that the workers and the fast lane use tables with this version of the leases.
    pub fn set_installed(&self, version: u64) {
        self.state.lock().lessee.installed = version;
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
        let State { view, lessee, .. } = &*self.state.lock();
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
        let (mut responses, mut sent_ms) = (FuturesUnordered::new(), 0);
        loop {
            let (now_ms, mut pause) = (mono_ms(), None);
            let is_current = node.store.has_current_cluster();
            if let Some(cluster) = node.cluster() {
                let State { view, lessee, .. } = &mut *self.state.lock();
                let version = lessee.version;
                *view = self.next_view(&cluster, is_current, view);
                lessee.step(view, now_ms);
                if let Some(fast_lane) = forwarder.get().and_then(|f| f.sessions().fast_lane()) {
                    fast_lane.set_limit(lessee.fast_lane_limit_ms());
                }
                if lessee.version != version {
                    log(&cluster, &lessee.leases());
                    node.notify();
                }
                let interval_ms = if lessee.is_steady() { RENEW_MS } else { RETRY_MS };
                if lessee.has_claims() && now_ms >= sent_ms + interval_ms {
                    sent_ms = now_ms;
                    let claims = lessee.request(view, node.store.incarnation());
                    responses.extend(
                        view.members.iter().map(|to| self.send(*to, claims.clone(), now_ms)),
                    );
                }
                pause = lessee
                    .has_claims()
                    .then(|| Duration::from_millis(sent_ms + interval_ms - now_ms));
            }
            tokio::select! {
                () = changes.wait(pause) => {}
                Some(()) = responses.next() => {}
            }
        }
    }

    /// Builds the view from the cluster state. A group keeps its active backend until a new control leader has selected
    /// a backend for it. From format 10 on, the selections come from the cluster state. A restarted director uses them
    /// only after it has caught up (`is_current`), because its own disk may still name a former backend.
    fn next_view(&self, cluster: &ClusterState, is_current: bool, old: &View) -> View {
        let version = self.health.current();
        let active = match cluster.format >= Format::TENTH {
            _ if !is_current => &old.selected,
            true => &cluster.extensions.choices.active,
            false => &version.transitions.active,
        };
        let groups = cluster.groups.values().filter(|group| group.spec.single_active);
        let selected =
            groups.filter_map(|g| Some((g.id, *active.get(&g.id).or(old.selected.get(&g.id))?)));
        // Leave out stopped directors only after the cluster has recorded this director's start, which clears the list
        // of stopped directors. Until then the list may be stale, and `me` is `None`.
        let me = self
            .node
            .me()
            .and_then(|me| cluster.members.get(&me))
            .filter(|me| me.incarnation == self.node.store.incarnation());
        let members = cluster
            .control_members()
            .filter(|m| !cluster.has_stopped(m) || me.is_none_or(|me| me.id == m.id));
        // Leave out the tie-breaker if the cluster has only one director. That director needs no other grant, and a
        // failure of the tie-breaker would otherwise block its leases.
        let members =
            members.filter(|m| cluster.members.len() > 1 || cluster.members.contains_key(&m.id));
        View { members: members.map(|m| m.id).collect(), selected: selected.collect() }
    }

    async fn send(&self, to: DirectorId, claims: Claims, sent_ms: u64) {
        let request = Request::ActiveBackends(claims.clone());
        match self.node.request(to, &request, RESPONSE_TIMEOUT).await {
            Ok(granted) => self.state.lock().lessee.record(to, (&claims, sent_ms), &granted),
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
