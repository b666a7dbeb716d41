//! Finds the vanished backends that have no sessions on any director. A backend has *vanished* if its discovery source
//! no longer lists it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_node_cluster::Call;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_traffic::sessions::coverage;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{BackendId, ClusterState, discovered_name};
use holdfast_schema::session::{ForwardingMode, SessionFlags};
use serde::{Deserialize, Serialize};

use super::Discovery;

/// The maximum time to wait for another director's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to one director. Only clusters with discovery sources use it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Asks which of these backends have no open sessions.
    IdleBackends {
        /// The discovery version in which the backends drain.
        version: u64,
        /// The backends.
        backends: BTreeSet<BackendId>,
    },
}

/// The response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    /// The backends that have no open sessions.
    IdleBackends(BTreeSet<BackendId>),
    /// Like `IdleBackends`, but the answer does not cover the listed shards, because the sender does not store them.
    IdleExceptIn(BTreeSet<BackendId>, Vec<ShardId>),
}

impl Call for Request {
    type Response = Response;
}

/// The IDs of all vanished backends.
pub(super) fn vanished(cluster: &ClusterState) -> BTreeSet<BackendId> {
    let mut ids = BTreeSet::new();
    for (name, sources) in &cluster.discovery.groups {
        let Some(group) = cluster.groups.get(name) else { continue };
        for (source, state) in sources {
            for (address, _) in state.backends.iter().filter(|(_, backend)| backend.vanished) {
                ids.extend(
                    group
                        .backends
                        .get(&discovered_name(source, *address))
                        .map(|backend| backend.id),
                );
            }
        }
    }
    ids
}

/// Whether a session may still carry data. With direct server return, even a closing session counts unless it was
/// reset, because the backend may keep sending after the client's FIN. After the drain's deadline (`is_overdue`), a
/// session counts only if it is established and neither side has closed or reset it.
fn needs_backend(mode: ForwardingMode, flags: SessionFlags, is_overdue: bool) -> bool {
    if is_overdue {
        flags.established() && !flags.ending()
    } else {
        !flags.closing() || (mode.is_direct() && !flags.has(SessionFlags::RESET))
    }
}

/// Responds with those of `backends` that have no open session on this director and no request at a proxy. Tables that
/// are older than the discovery version `version` may still schedule sessions to these backends, so no backend is idle
/// then.
pub fn respond(discovery: &Discovery, request: Request) -> Response {
    let Request::IdleBackends { version, mut backends } = request;
    let (cluster, forwarder) = (discovery.node.cluster(), discovery.forwarder.get());
    if forwarder.is_some_and(|f| f.discovery_version.load(Ordering::Acquire) < version) {
        return Response::IdleBackends(BTreeSet::new());
    }
    let table = forwarder.map(|forwarder| &**forwarder.sessions());
    let lacking = coverage::lacking_during(cluster.as_deref(), table, |table| {
        backends = &backends - &discovery.proxies.busy_backends();
        let (candidates, tables, now_ms) =
            (backends.clone(), forwarder.map(|f| f.tables()), mono_ms());
        table.inspection().for_each_of(
            now_ms,
            |_, backend| candidates.contains(&backend),
            |record| {
                let is_overdue = tables
                    .as_ref()
                    .is_some_and(|t| t.ends_sessions(record.listener, record.backend, now_ms));
                if needs_backend(record.mode, record.flags, is_overdue) {
                    backends.remove(&record.backend);
                }
            },
        );
    });
    if lacking.is_empty() {
        Response::IdleBackends(backends)
    } else {
        Response::IdleExceptIn(backends, lacking)
    }
}

/// Returns those of `backends` that every live director reports as idle. A director that does not respond may have
/// unreplicated sessions, so no backend is idle then.
pub(super) async fn idle(
    discovery: &Arc<Discovery>,
    version: u64,
    backends: BTreeSet<BackendId>,
) -> BTreeSet<BackendId> {
    let request = Request::IdleBackends { version, backends: backends.clone() };
    let (node, own, own_request) = (&discovery.node, discovery.clone(), request.clone());
    let local = tokio::task::spawn_blocking(move || respond(&own, own_request));
    let requests: Vec<_> = node
        .live_others()
        .into_iter()
        .map(|id| node.request(id, &request, RESPONSE_TIMEOUT))
        .collect();
    let remote = futures_util::future::join_all(requests).await;
    let responses = remote.into_iter().map(Result::ok).chain([local.await.ok()]);
    idle_everywhere(node.cluster().as_deref(), backends, responses).unwrap_or_default()
}

/// Intersects the responses. Returns `None` if a response is missing, or if there is a shard that none of the
/// responding directors stores.
fn idle_everywhere(
    cluster: Option<&ClusterState>,
    mut backends: BTreeSet<BackendId>,
    responses: impl Iterator<Item = Option<Response>>,
) -> Option<BTreeSet<BackendId>> {
    let mut lacking = Vec::new();
    for response in responses {
        let (idle, shards) = match response? {
            Response::IdleBackends(idle) => (idle, Vec::new()),
            Response::IdleExceptIn(idle, shards) => (idle, shards),
        };
        backends.retain(|id| idle.contains(id));
        lacking.push(shards);
    }
    coverage::uncovered(cluster, &lacking).is_none().then_some(backends)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_is_idle_only_if_every_shard_was_searched() {
        let (cluster, backends) = (holdfast_node_fixture::placed(), BTreeSet::from([BackendId(1)]));
        let idle = |lacking: [u16; 2]| {
            let response =
                |shard| Some(Response::IdleExceptIn(backends.clone(), vec![ShardId(shard)]));
            idle_everywhere(Some(&cluster), backends.clone(), lacking.into_iter().map(response))
        };
        assert_eq!((idle([0, 1]), idle([1, 1])), (Some(backends.clone()), None));
    }

    #[test]
    fn half_closed_session_keeps_its_backend() {
        let closed = SessionFlags::CLIENT_FIN.with(SessionFlags::BACKEND_FIN);
        let needs = |mode| {
            [SessionFlags::CLIENT_FIN, closed, SessionFlags::RESET]
                .map(|flags| needs_backend(mode, flags, false))
        };
        assert_eq!(needs(ForwardingMode::FullNat), [true, false, false]);
        assert_eq!(needs(ForwardingMode::DsrL2), [true, true, false]);
        assert!(!needs_backend(
            ForwardingMode::DsrL2,
            closed.with(SessionFlags::ESTABLISHED),
            true
        ));
    }
}
