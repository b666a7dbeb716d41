//! Handles the admin API requests that add, list, drain and remove proxies, and the proxies' part of a director's drain.

use std::time::Duration;

use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use holdfast_admin::{
    ChangeResponse, DrainRequest, DrainStatus, ErrorCode, ForceRequest, NodeAddRequest, NodeAdded,
    ProxyCondition, ProxyList, ProxyStatus,
};
use holdfast_node_cluster::Node;
use holdfast_node_http::proxies::status;
use holdfast_node_os::clock::unix_ms;
use holdfast_node_traffic::sessions::gather;
use holdfast_node_traffic::sessions::messages::ResourceSet;
use holdfast_schema::cluster::{
    ClusterState, ControlCommand, JoinSlot, Member, MemberState, PROXY_GROUP, ProxyCommand,
    ProxyDrain,
};
use holdfast_schema::proxy::DrainOrder;
use holdfast_schema::proxy::{DirectorContact, ProxyToken, Secret};
use holdfast_state_store::control::proxies::{last_serving, unknown};
use holdfast_state_store::pki::{hex, sha256};
use holdfast_state_store::{StoreError, control};

use super::cluster::{COMMAND_TIMEOUT, MAX_TOKEN_LIFETIME_S, body};
use super::error::{ApiError, into_revision};
use super::quorum;
use crate::features::Api;

const TOKEN_DIRECTORS: usize = 4;
/// How long a response waits for this director to apply a committed change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

fn state(node: &Node) -> Result<std::sync::Arc<ClusterState>, ApiError> {
    Ok(node.cluster().ok_or(StoreError::NotMember)?)
}

/// Commits a command, and waits briefly until this director's state `shows` it.
async fn commit(
    node: &Node,
    command: ProxyCommand,
    shows: impl Fn(&ClusterState) -> bool,
) -> Result<u64, ApiError> {
    let command = ControlCommand::Proxy(command);
    // Check locally first: the leader may run a release that cannot decode this command.
    if let Some(refusal) = control::objection(&*state(node)?, &command) {
        return Err(refusal.into());
    }
    quorum::require(node).await?;
    let revision = into_revision(node.store.control(command, COMMAND_TIMEOUT).await?)?;
    let mut updates = node.store.cluster();
    let applied = updates.wait_for(|cluster| cluster.as_deref().is_some_and(&shows));
    drop(tokio::time::timeout(APPLY_TIMEOUT, applied).await);
    Ok(revision)
}

async fn set_drain(
    node: &Node,
    name: &str,
    drain: Option<ProxyDrain>,
    force: Option<String>,
) -> Result<u64, ApiError> {
    let command = ProxyCommand::SetDrain { name: name.to_owned(), drain, force };
    commit(node, command, |c| c.proxies.enrolled.get(name).is_none_or(|p| p.drain == drain)).await
}

/// `GET /v1/proxies`
pub async fn list(State(api): State<Api>) -> Result<Json<ProxyList>, ApiError> {
    Ok(Json(ProxyList { proxies: status::all(&api.proxies, &*state(&api.node)?) }))
}

fn status_of(api: &Api, name: &str) -> Result<ProxyStatus, ApiError> {
    let cluster = state(&api.node)?;
    let found = status::all(&api.proxies, &cluster).into_iter().find(|proxy| proxy.name == name);
    found.ok_or_else(|| unknown(&cluster, name).into())
}

/// `GET /v1/proxies/NAME`
pub async fn show(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<ProxyStatus>, ApiError> {
    status_of(&api, &name).map(Json)
}

/// `POST /v1/proxies`
pub async fn add(
    State(api): State<Api>,
    request: Result<Json<NodeAddRequest>, JsonRejection>,
) -> Result<Json<NodeAdded>, ApiError> {
    let NodeAddRequest { name, expires_in_s, .. } = body(request)?;
    if !(1..=MAX_TOKEN_LIFETIME_S).contains(&expires_in_s) {
        let message = format!("the lifetime of a token must be 1 to {MAX_TOKEN_LIFETIME_S} s");
        return Err(ApiError::new(ErrorCode::BadRequest, message, ""));
    }
    let (node, now_s) = (&api.node, unix_ms() / 1_000);
    let secret = Secret(hex(&rand::random::<[u8; 24]>()));
    let slot =
        JoinSlot { secret_hash: sha256(secret.0.as_bytes()), expires_at_s: now_s + expires_in_s };
    let command = ProxyCommand::IssueToken { name: name.clone(), slot: slot.clone(), now_s };
    commit(node, command, |cluster| cluster.proxies.tokens.get(&name) == Some(&slot)).await?;

    let cluster = state(node)?;
    let mut members: Vec<&Member> = cluster.members.values().collect();
    members.sort_by_key(|member| (Some(member.id) != node.me(), member.down));
    let contact =
        |m: &Member| DirectorContact { address: m.address, key_fingerprint: m.key_fingerprint };
    let directors = members.into_iter().take(TOKEN_DIRECTORS).map(contact).collect();
    let token = ProxyToken { name: name.clone(), secret, directors }.encode();
    let command = format!("echo {token} | holdfast-proxy enrol --token-file - --address ADDRESS");
    Ok(Json(NodeAdded { name, token, command, expires_in_s }))
}

/// Fails if no proxy would serve the listeners without the proxies in `leaving`.
fn require_others(api: &Api, cluster: &ClusterState, leaving: &[String]) -> Result<(), ApiError> {
    let all = status::all(&api.proxies, cluster);
    let serves = |name: &str| all.iter().any(|p| p.name == name && p.state.receives_connections());
    for name in leaving {
        let stays = |other: &str| other == name || !leaving.iter().any(|n| n == other);
        // The first condition is the state machine's, which does not know the proxies' health.
        let refusal = last_serving(cluster, name, stays)
            .or_else(|| last_serving(cluster, name, |other| stays(other) && serves(other)));
        if let Some(refusal) = refusal {
            return Err(refusal.into());
        }
    }
    Ok(())
}

/// `POST /v1/proxies/NAME/drain`
pub async fn drain(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Result<Json<DrainRequest>, JsonRejection>,
) -> Result<(StatusCode, Json<ProxyStatus>), ApiError> {
    let DrainRequest { force, deadline_ms } = body(request)?;
    let (node, cluster) = (&api.node, state(&api.node)?);
    if force.is_none() {
        require_others(&api, &cluster, std::slice::from_ref(&name))?;
    }
    // Repeating the request to watch a drain does not change its deadline.
    let running = cluster.proxies.enrolled.get(&name).and_then(|proxy| proxy.drain);
    let deadline_ms = deadline_ms.or(running.map(|drain| drain.timeout_ms));
    let timeout_ms = deadline_ms.unwrap_or(DrainOrder::NO_DEADLINE);
    let drain = Some(ProxyDrain { timeout_ms, with_director: false });
    if drain != running {
        set_drain(node, &name, drain, force).await?;
    }
    Ok((StatusCode::ACCEPTED, Json(status_of(&api, &name)?)))
}

/// `POST /v1/proxies/NAME/undrain`
pub async fn undrain(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let revision = set_drain(&api.node, &name, None, None).await?;
    let message = format!("proxy {name} receives new connections whenever it is healthy");
    Ok(Json(ChangeResponse { revision, message }))
}

/// `DELETE /v1/proxies/NAME`
pub async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Result<Json<ForceRequest>, JsonRejection>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let force = body(request)?.force;
    let (node, cluster) = (&api.node, state(&api.node)?);
    let backend = cluster.groups.get(PROXY_GROUP).and_then(|group| group.backends.get(&name));
    if let (Some(backend), None) = (backend, &force) {
        require_others(&api, &cluster, std::slice::from_ref(&name))?;
        let uses = ResourceSet { backends: [backend.id].into(), ..Default::default() };
        let live = gather::live(&api.sessions, uses).await;
        let cause = match (live.total, &live.missing[..]) {
            (0, []) => None,
            (0, missing) => {
                Some(format!("may have sessions on {}, which did not answer", missing.join(", ")))
            }
            (total, _) => Some(format!("has {total} live sessions")),
        };
        if let Some(cause) = cause {
            let hint = format!(
                "run `holdfast proxy drain {name}` first, or repeat with --force REASON, which breaks the sessions"
            );
            return Err(ApiError::new(
                ErrorCode::Precondition,
                format!("proxy {name} {cause}"),
                hint,
            ));
        }
    }
    let command = ProxyCommand::Remove { name: name.clone(), force };
    let is_gone = |c: &ClusterState| {
        !c.proxies.enrolled.contains_key(&name) && !c.proxies.tokens.contains_key(&name)
    };
    let revision = commit(node, command, is_gone).await?;
    let message = match backend {
        Some(_) => format!("proxy {name} is removed, and its key is revoked"),
        None => format!("the token for proxy {name} is withdrawn"),
    };
    Ok(Json(ChangeResponse { revision, message }))
}

/// Removes the selected proxies on a director's machine, and returns their names.
pub(super) async fn remove_with(
    api: &Api,
    director: &Member,
    reason: &str,
    is_selected: impl Fn(&str) -> bool,
) -> Result<Vec<String>, ApiError> {
    let mut names = on_machine(&*state(&api.node)?, director, |_| true);
    names.retain(|name| is_selected(name));
    for name in &names {
        let command = ProxyCommand::Remove { name: name.clone(), force: Some(reason.to_owned()) };
        commit(&api.node, command, |cluster| !cluster.proxies.enrolled.contains_key(name)).await?;
    }
    Ok(names)
}

/// The names of the proxies on a director's machine whose drain meets the condition.
fn on_machine(
    cluster: &ClusterState,
    director: &Member,
    condition: impl Fn(Option<ProxyDrain>) -> bool,
) -> Vec<String> {
    let proxies = cluster.proxies.enrolled.iter();
    let selected = proxies.filter(|(_, p)| p.shares_machine_with(director) && condition(p.drain));
    selected.map(|(name, _)| name.clone()).collect()
}

/// Fails if the listeners need the proxies on a director's machine.
pub(super) fn require_others_than(api: &Api, director: &Member) -> Result<(), ApiError> {
    let cluster = state(&api.node)?;
    let leaving = on_machine(&cluster, director, |drain| drain.is_none());
    require_others(api, &cluster, &leaving).map_err(|mut error| {
        error.0.message +=
            &format!("; the proxy runs on the machine of director {}", director.name);
        error
    })
}

/// Drains the proxies on a director's machine. A drain that has begun with the director's gets a new deadline.
pub(super) async fn drain_with(
    api: &Api,
    director: &Member,
    request: &DrainRequest,
) -> Result<(), ApiError> {
    let timeout_ms = request.deadline_ms.unwrap_or(DrainOrder::NO_DEADLINE);
    let drain = Some(ProxyDrain { timeout_ms, with_director: true });
    let is_due = |running: Option<ProxyDrain>| {
        running.is_none_or(|old| {
            old.with_director && request.deadline_ms.is_some() && running != drain
        })
    };
    for name in on_machine(&*state(&api.node)?, director, is_due) {
        set_drain(&api.node, &name, drain, request.force.clone()).await?;
    }
    Ok(())
}

/// The names of the proxies whose drain began with a director's drain.
pub(super) fn drained_with(api: &Api, director: &Member) -> Result<Vec<String>, ApiError> {
    Ok(on_machine(&*state(&api.node)?, director, |d| d.is_some_and(|d| d.with_director)))
}

/// Ends the drains that began with a director's drain. Returns the names of the proxies.
pub(super) async fn undrain_with(api: &Api, director: &Member) -> Result<Vec<String>, ApiError> {
    let names = drained_with(api, director)?;
    for name in &names {
        set_drain(&api.node, name, None, None).await?;
    }
    Ok(names)
}

/// Keeps a director's drain in progress until the proxies on its machine are drained too.
pub(super) fn include(mut drain: DrainStatus, proxies: &[ProxyStatus]) -> DrainStatus {
    if drain.state != MemberState::Drained {
        return drain;
    }
    for proxy in proxies.iter().filter(|proxy| proxy.director.as_ref() == Some(&drain.name)) {
        if proxy.state != ProxyCondition::Drained {
            drain.state = MemberState::Draining;
            drain.step = "proxy".to_owned();
        }
        match proxy.state {
            ProxyCondition::Drained if proxy.closed_by_drain == 0 => {}
            ProxyCondition::Drained | ProxyCondition::Draining => {
                drain.notes.push(proxy.drain_progress())
            }
            _ => drain.notes.push(format!("proxy {} is not being drained", proxy.name)),
        }
    }
    drain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn director_is_drained_only_with_its_proxy() {
        let drained = DrainStatus {
            name: "d1".to_owned(),
            state: MemberState::Drained,
            step: "drained".to_owned(),
            unreplicated: 0,
            owned: 0,
            votes: 0,
            quiet_ms: 0,
            notes: Vec::new(),
        };
        let with = |director: &str, state| {
            let (name, director) = ("p1".to_owned(), Some(director.to_owned()));
            let proxy =
                ProxyStatus { name, director, state, connections: Some(84), ..Default::default() };
            include(drained.clone(), &[proxy])
        };
        let waiting = with("d1", ProxyCondition::Draining);
        assert_eq!(waiting.state, MemberState::Draining);
        assert_eq!(
            waiting.notes,
            ["proxy p1 has 84 connections: waiting for 0 transfers, closing 0 streams, 0 closed"]
        );
        assert_eq!(with("d1", ProxyCondition::Serving).state, MemberState::Draining);
        assert_eq!(with("d1", ProxyCondition::Drained), drained);
        assert_eq!(with("d2", ProxyCondition::Serving), drained);
    }
}
