//! Handles the admin API requests that create and maintain a cluster, and that add, drain and remove directors.
//!
//! The format is the version of the data that directors store and exchange. An operator can set a *hold*, which keeps
//! the cluster at its current format.

use std::time::{Duration, SystemTime};

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, JsonRejection};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use holdfast_admin::{
    BackendCertificate, CertificateRequest, ChangeResponse, DrainRequest, DrainStatus, ErrorCode,
    ForceRequest, HoldRequest, InitRequest, NodeAddRequest, NodeAdded,
};
use holdfast_node_cluster::format::{self, holders};
use holdfast_node_cluster::placement;
use holdfast_node_routing::announce::others;
use holdfast_schema::cluster::{ControlCommand, Member, MemberState, name_list};
use holdfast_schema::config::list_existing;
use holdfast_schema::format::Format;
use holdfast_schema::join_token::ANY_NAME;
use holdfast_state_store::life::roster::Wish;
use holdfast_state_store::permissions::Role;
use holdfast_state_store::pki::backends::{self, Credentials};

use super::caller::Caller;
use super::config::latest;
use super::error::{ApiError, into_revision};
use super::omitted_keys::read_bytes;
use super::peers::{Request, Response};
use super::{audit, proxies, quorum};
use crate::features::Api;

/// The time limit for a command to the cluster.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The time limit for another director to report the progress of its drain.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest time for which a drain waits for protection. It outlasts the damping of a short isolation.
const PROTECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum lifetime of a join token, in seconds: one month.
pub const MAX_TOKEN_LIFETIME_S: u64 = 31 * 86_400;

/// Extracts the JSON body of a request, or returns a bad-request error.
pub fn body<T>(body: Result<Json<T>, JsonRejection>) -> Result<T, ApiError> {
    match body {
        Ok(Json(value)) => Ok(value),
        Err(rejection) => Err(ApiError::new(ErrorCode::BadRequest, rejection.body_text(), "")),
    }
}

/// `POST /v1/cluster/init`
pub async fn init(
    State(api): State<Api>,
    request: Result<Json<InitRequest>, JsonRejection>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let request = body(request)?;
    if !(1..=64).contains(&request.shards) {
        let message =
            format!("{} session groups requested: the number must be from 1 to 64", request.shards);
        return Err(ApiError::new(ErrorCode::BadRequest, message, "64 is recommended"));
    }
    if let Some(reason) = api.node.store.gathering_reason() {
        let message =
            format!("this machine forms its cluster with its list of peers, and waits: {reason}");
        return Err(ApiError::new(
            ErrorCode::Precondition,
            message,
            "start the peers, or correct the list",
        ));
    }
    api.node.store.init_cluster(request.shards).await?;
    let cluster = api.node.cluster();
    let id = cluster.as_ref().map_or_else(String::new, |c| c.cluster_id.clone());
    let message = format!("cluster {id} was created with director {}", api.node.spec.id);
    Ok(Json(ChangeResponse { revision: cluster.map_or(0, |c| c.revision), message }))
}

/// `PUT /v1/cluster/format`
pub async fn hold_format(
    State(api): State<Api>,
    request: Result<Json<HoldRequest>, JsonRejection>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let HoldRequest { hold } = body(request)?;
    let format_hold = api.format_hold.clone();
    let cluster = api.node.cluster().ok_or(holdfast_state_store::StoreError::NotMember)?;
    let was_gated = format::gate_problem(&api.node, &format_hold).is_some();
    let written = tokio::task::spawn_blocking(move || format_hold.set(hold)).await;
    api.node.notify();
    if let Err(error) = written.unwrap_or_else(|panic| Err(panic.into())) {
        let message = format!("cannot save the format hold in the data directory: {error}");
        return Err(ApiError::new(ErrorCode::Internal, message, "nothing was changed"));
    }
    // Releasing the hold means that the operator keeps the new release. At the gate, it only lets this director serve.
    if !hold
        && !was_gated
        && cluster.format < Format::NEWEST
        && let Ok(switched) = switch_format(State(api.clone())).await
    {
        return Ok(switched);
    }
    let message = if hold {
        format!(
            "the cluster stays at format {}, held by director {}",
            cluster.format, api.node.spec.id
        )
    } else {
        hold_released_message(
            &api.node.spec.id,
            cluster.format,
            &holders(&api.node, &api.format_hold, &cluster),
        )
    };
    Ok(Json(ChangeResponse { revision: cluster.revision, message }))
}

/// `POST /v1/cluster/format`
pub async fn switch_format(State(api): State<Api>) -> Result<Json<ChangeResponse>, ApiError> {
    format::require(&api.node, &api.format_hold, Format::NEWEST, "the switch").await?;
    let message =
        format!("the cluster uses format {}; older releases cannot open its data", Format::NEWEST);
    Ok(Json(ChangeResponse {
        revision: api.node.cluster().map_or(0, |cluster| cluster.revision),
        message,
    }))
}

/// Builds the response to lifting this director's format hold. The message names the other directors that still have a
/// hold.
fn hold_released_message(director: &str, format: Format, others: &[String]) -> String {
    let message = format!("director {director} no longer holds the cluster at format {format}");
    match others {
        [] => message,
        others => format!(
            "{message}, but it is still held by {}: release it there, too",
            others.join(", ")
        ),
    }
}

/// `POST /v1/cluster/authority`
pub async fn rotate_ca(
    State(api): State<Api>,
    request: Result<Bytes, BytesRejection>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let bytes = read_bytes(request)?;
    let request = if bytes.is_empty() {
        None
    } else {
        body::<Option<ForceRequest>>(Json::from_bytes(&bytes))?
    };
    quorum::require(&api.node).await?;
    if request.unwrap_or_default().force.is_none() {
        require_unused_authority(&api).await?;
    }
    Ok(Json(replace_authority(&api).await?))
}

/// Fails if clients trust the CA that cannot learn of a new one.
async fn require_unused_authority(api: &Api) -> Result<(), ApiError> {
    let cluster = latest(api).await?;
    let mut effects = Vec::new();
    if !cluster.access.is_empty() {
        let tokens = name_list(cluster.access.keys().map(String::as_str));
        effects.push(format!("end the access of these tokens of the admin API: {tokens}"));
    }
    if api.node.spec.backends_address.is_some() {
        effects.push("keep backends from fetching new facts at `backends-address`".to_owned());
    }
    if effects.is_empty() {
        return Ok(());
    }
    let message = format!("a new CA would {}", effects.join(", and "));
    let hint = "nothing was changed; repeat with --force REASON on a director, and then create the tokens and the \
                backends' certificates again";
    Err(ApiError::new(ErrorCode::Precondition, message, hint))
}

/// Replaces the CA and the proxies' secret.
pub(super) async fn replace_authority(api: &Api) -> Result<ChangeResponse, ApiError> {
    let tokens = api.node.cluster().map_or(0, |cluster| cluster.access.len());
    let invalidated = api.node.store.replace_authority(COMMAND_TIMEOUT).await?;
    let revision = api.node.cluster().map_or(0, |cluster| cluster.revision);
    let mut message = ca_rotated_message(&invalidated);
    if tokens > 0 {
        message += "; all tokens of the admin API were removed, because they trust the old CA: create new ones \
                    with `holdfast token add` on a director";
    }
    // A stolen disk exposes this secret together with the CA's key.
    if let Some(key) =
        api.node.cluster().and_then(|c| Some(c.certificates.proxy_secret.as_ref()?.key))
    {
        if let Err(error) =
            holdfast_node_http::site_certificates::keys::set_secret(&api.node, Some(key)).await
        {
            let message = format!("{message}; but replacing the proxies' secret failed: {error}");
            return Err(ApiError::new(ErrorCode::Unavailable, message, "repeat the command"));
        }
        message += "; the proxies have a new secret, so earlier cookies and TLS tickets are void";
    }
    Ok(ChangeResponse { revision, message })
}

/// `POST /v1/cluster/backend-certificates`
pub async fn certify_backend(
    State(api): State<Api>,
    request: Result<Json<CertificateRequest>, JsonRejection>,
) -> Result<Json<BackendCertificate>, ApiError> {
    let request = body(request)?;
    if let Err(cause) = holdfast_schema::config::check_name(&request.name) {
        let message = format!("`{}` is not a valid backend name: {cause}", request.name);
        return Err(ApiError::new(ErrorCode::BadRequest, message, ""));
    }
    let authority = api.node.store.authority()?;
    let issue = backends::for_backend(&authority, &request.name, SystemTime::now())
        .map_err(|e| ApiError::new(ErrorCode::Internal, e.to_string(), ""))?;
    let Credentials { certificate, key, authority } = issue;
    Ok(Json(BackendCertificate { certificate, key, ca: authority }))
}

/// Builds the message for a CA rotation. The message names the directors whose unused join tokens became invalid.
fn ca_rotated_message(invalidated: &[String]) -> String {
    let new = "the cluster has a new CA, and every director renews its certificate automatically; make a new \
               backup and destroy the old backups, because they would restore the old CA";
    match invalidated {
        [] => new.to_owned(),
        names => format!(
            "{new}; unused join tokens are now invalid, issue new ones with `holdfast node add` for: {}",
            names.join(", ")
        ),
    }
}

/// `POST /v1/nodes`
pub async fn add(
    State(api): State<Api>,
    caller: Caller,
    request: Result<Json<NodeAddRequest>, JsonRejection>,
) -> Result<Json<NodeAdded>, ApiError> {
    let request = body(request)?;
    let is_for_any_name = request.name == ANY_NAME && !request.tie_breaker;
    if !is_for_any_name && let Err(cause) = holdfast_schema::config::check_name(&request.name) {
        let message = format!("`{}` is not a valid director name: {cause}", request.name);
        return Err(ApiError::new(ErrorCode::BadRequest, message, ""));
    }
    if !(1..=MAX_TOKEN_LIFETIME_S).contains(&request.expires_in_s) {
        let message = format!("the lifetime of a token must be 1 to {MAX_TOKEN_LIFETIME_S} s");
        return Err(ApiError::new(ErrorCode::BadRequest, message, ""));
    }
    quorum::require(&api.node).await?;
    if let Some(cluster) = api.node.cluster() {
        holdfast_state_store::control::check_tie_breaker(&cluster, request.tie_breaker)?;
    }
    let role = if request.tie_breaker { Role::TieBreaker } else { Role::Director };
    let ttl = Duration::from_secs(request.expires_in_s);
    let token = api.node.store.issue_token_for(role, &request.name, ttl).await?;
    let invited = if is_for_any_name { "any director" } else { &request.name };
    audit::publish(&api, &caller, format!("a join token was issued for {invited}"), None).await;
    let command = format!("holdfastd --config /etc/holdfast/node.toml --join {token}");
    Ok(Json(NodeAdded { name: request.name, token, command, expires_in_s: request.expires_in_s }))
}

pub(super) fn member(api: &Api, name: &str) -> Result<Member, ApiError> {
    let cluster = api.node.cluster().ok_or(holdfast_state_store::StoreError::NotMember)?;
    cluster.member_named(name).cloned().ok_or_else(|| {
        let names: Vec<&str> = cluster.members.values().map(|m| m.name.as_str()).collect();
        let message = format!("there is no director `{name}`");
        ApiError::new(ErrorCode::NotFound, message, list_existing(&names))
    })
}

async fn set_state(
    api: &Api,
    member: &Member,
    state: MemberState,
    force: Option<String>,
) -> Result<u64, ApiError> {
    quorum::require(&api.node).await?;
    let command = ControlCommand::SetState { director: member.id, state, force };
    into_revision(api.node.store.control(command, COMMAND_TIMEOUT).await?)
}

/// Refuses a drain that would leave no director serving. The control group's own check only sees each director's
/// configured state; this check uses what each director actually announces.
fn ensure_others_serve(api: &Api, member: &Member, force: Option<&str>) -> Result<(), ApiError> {
    let Some(cluster) = api.node.cluster() else { return Ok(()) };
    let other_active = cluster
        .members
        .values()
        .any(|m| m.id != member.id && m.state == MemberState::Active && !m.down);
    // If no other director is active, the control group itself refuses the drain, and its error gives the counts.
    // Draining a director that announces nothing removes no capacity.
    if !other_active || announces_nothing(api, member) {
        return Ok(());
    }
    let others = others::all_except(&api.node, &cluster, member.id);
    let served = others::check_any_serves(&others)
        .and_then(|()| others::check_unimpaired(&others, &others::describe(&api.node, member)));
    let refusal = require_serving_director(&member.name, served);
    if let (Err(error), Some(reason)) = (&refusal, force) {
        tracing::warn!(reason, message = error.0.message, "forcing a drain");
        return Ok(());
    }
    refusal
}

fn announces_nothing(api: &Api, member: &Member) -> bool {
    if api.node.me() == Some(member.id) {
        api.node.spec.announce.is_none()
    } else {
        api.node.summaries.get(member.id).is_some_and(|s| !s.announces)
    }
}

fn require_serving_director(name: &str, served: Result<(), String>) -> Result<(), ApiError> {
    served.map_err(|reason| {
        ApiError::new(
            ErrorCode::Precondition,
            format!("without director {name} no director would serve traffic: {reason}"),
            "wait until another director is ready and announced (`holdfast status`), or force it with \
             a reason",
        )
    })
}

/// Delays a drain while a failure leaves connections unprotected or a director isolated, as just after a restart. A lasting failure
/// does not prevent the drain, because the faulty director may be the one to be drained.
async fn wait_for_protection(api: &Api, member: &Member) {
    let is_protected = || {
        let is_down = api.node.store.peers().iter().any(|peer| peer.id == member.id && !peer.up);
        let unprotected = api.node.cluster().map(|cluster| api.outages.unprotected(&cluster));
        let stands_by = |id| api.node.summaries.get(id).is_some_and(|s| s.stands_by());
        let is_isolated = api.node.summaries.own.load().stands_by()
            || api
                .node
                .cluster()
                .is_some_and(|cluster| cluster.members.keys().copied().any(stands_by));
        is_down
            || !is_isolated && !unprotected.unwrap_or_default().iter().any(|entry| entry.is_failure)
    };
    let may_begin = || is_protected() && ensure_others_serve(api, member, None).is_ok();
    if !is_protected() && !api.node.wait_until(PROTECTION_TIMEOUT, may_begin).await {
        tracing::warn!(director = %member.name, "the cluster has not recovered yet; the drain waits no longer");
    }
}

/// `POST /v1/nodes/NAME/drain`
pub async fn drain(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    request: Result<Json<DrainRequest>, JsonRejection>,
) -> Result<(StatusCode, Json<DrainStatus>), ApiError> {
    let request = body(request)?;
    let member = member(&api, &name)?;
    if api.node.cluster().is_some_and(|cluster| !cluster.members.contains_key(&member.id)) {
        let message = format!("{name} is a tie-breaker, and forwards nothing");
        return Err(ApiError::new(
            ErrorCode::Precondition,
            message,
            "it may be stopped while both directors are up",
        ));
    }
    if request.force.is_none() {
        proxies::require_others_than(&api, &member)?;
    }
    // The drain must begin even if the client disconnects while it waits for protection.
    let begun = tokio::spawn(begin_drain(api.clone(), caller, member, request)).await;
    begun.map_err(|error| {
        ApiError::new(ErrorCode::Internal, error.to_string(), "repeat the drain")
    })??;
    Ok((StatusCode::ACCEPTED, Json(progress(&api, &name).await?)))
}

async fn begin_drain(
    api: Api,
    caller: Caller,
    member: Member,
    request: DrainRequest,
) -> Result<(), ApiError> {
    let force = request.force.clone();
    let begins = !matches!(member.state, MemberState::Draining | MemberState::Drained);
    if begins {
        quorum::require(&api.node).await?;
        if force.is_none() {
            wait_for_protection(&api, &member).await;
        }
        ensure_others_serve(&api, &member, force.as_deref())?;
    }
    // A repeated drain is checked too, because its success tells a script that the machine may be switched off.
    if force.is_none() {
        quorum::require_without(&api.node, &member).await?;
    }
    if begins {
        set_state(&api, &member, MemberState::Draining, force).await?;
        let text = format!("director {} is draining", member.name);
        audit::publish(&api, &caller, text, request.force.as_deref()).await;
    }
    proxies::drain_with(&api, &member, &request).await
}

/// `GET /v1/nodes/NAME/drain`
pub async fn drain_status(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<DrainStatus>, ApiError> {
    Ok(Json(progress(&api, &name).await?))
}

/// Merges this director's view of another director's state with the other director's own view. The two directors apply
/// the same changes at different times, and a drain only moves forward, so the more advanced state is correct.
fn most_advanced_state(local: MemberState, remote: MemberState) -> MemberState {
    match (local, remote) {
        (MemberState::Drained, _) | (_, MemberState::Drained) => MemberState::Drained,
        (MemberState::Draining, _) | (_, MemberState::Draining) => MemberState::Draining,
        (local, _) => local,
    }
}

async fn progress(api: &Api, name: &str) -> Result<DrainStatus, ApiError> {
    let director = director_progress(api, name).await?;
    let all = api
        .node
        .cluster()
        .map(|cluster| holdfast_node_http::proxies::status::all(&api.proxies, &cluster));
    let drain = proxies::include(director, &all.unwrap_or_default());
    Ok(placement::include(drain, leaving_replicas(api, &member(api, name)?)))
}

fn leaving_replicas(api: &Api, member: &Member) -> u32 {
    api.node
        .cluster()
        .map_or(0, |cluster| placement::leaving(&cluster, &api.node.store.groups(), member))
}

async fn director_progress(api: &Api, name: &str) -> Result<DrainStatus, ApiError> {
    let member = member(api, name)?;
    if api.node.me() == Some(member.id) {
        return Ok(api.announcer.drain_status());
    }
    match api.node.request(member.id, &Request::Drain, RESPONSE_TIMEOUT).await {
        Ok(Response::Drain(mut status)) => {
            status.state = most_advanced_state(member.state, status.state);
            Ok(status)
        }
        Ok(_) | Err(_) => {
            let step = match member.state {
                MemberState::Drained => "drained",
                _ => "waiting",
            };
            Ok(DrainStatus {
                name: member.name.clone(),
                state: member.state,
                step: step.to_owned(),
                unreplicated: 0,
                owned: 0,
                votes: api.node.votes(Some(member.id)),
                quiet_ms: 0,
                notes: vec![
                    "the director does not respond; it will drain when it is reachable again"
                        .to_owned(),
                ],
            })
        }
    }
}

/// `POST /v1/nodes/NAME/undrain`
pub async fn undrain(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let member = member(&api, &name)?;
    let revision = match member.state {
        MemberState::Active | MemberState::Joining => api.node.cluster().map_or(0, |c| c.revision),
        _ => {
            let revision = set_state(&api, &member, MemberState::Active, None).await?;
            audit::publish(&api, &caller, format!("director {name} is undrained"), None).await;
            revision
        }
    };
    let mut message = undrain_message(&name, member.state);
    for proxy in proxies::undrain_with(&api, &member).await? {
        message += &format!("; proxy {proxy} will serve again");
    }
    Ok(Json(ChangeResponse { revision, message }))
}

/// Builds the message that describes the effect of `undrain` on a director whose state was `state`.
fn undrain_message(name: &str, state: MemberState) -> String {
    match state {
        MemberState::Drained => format!("director {name} will serve again"),
        MemberState::Draining => {
            format!("the drain of director {name} is cancelled; it will serve again")
        }
        MemberState::Active => {
            format!(
                "director {name} is not drained: nothing changes; `holdfast status` shows whether it serves"
            )
        }
        MemberState::Joining => {
            format!(
                "director {name} is still joining: nothing changes; it will serve as soon as it is ready"
            )
        }
    }
}

/// Refuses the removal of a drained director whose replicas are still moving. A draining director is treated like a
/// drained one, because the local state may lag behind the control leader's.
fn require_moved(member: &Member, leaving: u32) -> Result<(), ApiError> {
    if !matches!(member.state, MemberState::Draining | MemberState::Drained) || leaving == 0 {
        return Ok(());
    }
    let name = &member.name;
    Err(ApiError::new(
        ErrorCode::Precondition,
        format!("the replicas of director {name} are still moving ({leaving} left)"),
        format!(
            "wait with `holdfast node drain {name}`, or force it with a reason if the machine is lost"
        ),
    ))
}

/// `DELETE /v1/nodes/NAME`
pub async fn remove(
    State(api): State<Api>,
    caller: Caller,
    Path(name): Path<String>,
    request: Result<Json<ForceRequest>, JsonRejection>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let force = body(request)?.force;
    let member = member(&api, &name)?;
    quorum::require(&api.node).await?;
    let is_lost = api.node.store.peers().iter().any(|peer| peer.id == member.id && !peer.up);
    let wish = api.node.cluster().and_then(|c| api.node.lists().wish(&c, member.address));
    let is_listed = matches!(wish, Some(Wish::Serve | Wish::Drain));
    // The command may be late, and meant for an earlier machine with this name.
    if is_listed && !is_lost && matches!(member.state, MemberState::Active | MemberState::Joining) {
        return Err(ApiError::new(
            ErrorCode::Precondition,
            format!("director {name} is running, and the lists of peers name it"),
            format!("delete {} from the lists, or use --stolen", member.address.ip()),
        ));
    }
    if force.is_none() {
        require_moved(&member, leaving_replicas(&api, &member))?;
        holdfast_node_http::site_certificates::keys::check_removal(&api.node, member.id).await?;
    }
    let revision =
        into_revision(api.node.store.remove(member.id, force.clone(), COMMAND_TIMEOUT).await?)?;
    audit::publish(&api, &caller, format!("director {name} is removed"), force.as_deref()).await;
    let mut message = format!("director {name} is no longer a member");
    if is_listed {
        message += "; its machine joins again while the lists of peers name it";
    }
    // A lost machine's proxy would otherwise receive the private keys again when the machine returns.
    if let Some(reason) = force.filter(|_| is_lost) {
        let is_silent = |proxy: &str| api.proxies.reports.get(proxy).processes().is_empty();
        for proxy in proxies::remove_with(&api, &member, &reason, is_silent).await? {
            message += &format!("; proxy {proxy} on its machine was removed too");
        }
    }
    for proxy in proxies::drained_with(&api, &member)? {
        message += &format!(
            "; proxy {proxy} on its machine stays drained until `holdfast proxy remove {proxy}` or `holdfast proxy undrain {proxy}`"
        );
    }
    Ok(Json(ChangeResponse { revision, message }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_is_refused_while_replicas_move() {
        for state in [MemberState::Draining, MemberState::Drained] {
            let member = Member { state, ..holdfast_node_fixture::member(1, false) };
            assert!(require_moved(&member, 0).is_ok());
            assert_eq!(require_moved(&member, 3).unwrap_err().0.code, ErrorCode::Precondition);
        }
    }

    #[test]
    fn draining_last_serving_director_is_refused() {
        assert!(require_serving_director("d1", Ok(())).is_ok());
        let refused =
            require_serving_director("d1", Err("d2 is down; d3: not ready (no rule)".to_owned()));
        let error = refused.unwrap_err().0;
        assert_eq!(error.code, ErrorCode::Precondition);
        assert_eq!(
            error.message,
            "without director d1 no director would serve traffic: d2 is down; d3: not ready (no rule)"
        );
        assert!(error.hint.contains("force"));
    }

    #[test]
    fn ca_rotation_lists_invalidated_tokens() {
        assert!(!ca_rotated_message(&[]).contains("token"));
        assert!(ca_rotated_message(&["d4".to_owned(), "d5".to_owned()]).ends_with("for: d4, d5"));
    }

    #[test]
    fn lifted_hold_message_lists_remaining_holders() {
        assert!(!hold_released_message("d1", Format::OLDEST_SERVED, &[]).contains("but"));
        let held =
            hold_released_message("d1", Format::OLDEST_SERVED, &["d2".to_owned(), "d3".to_owned()]);
        assert!(held.contains("still held by d2, d3"), "{held}");
    }

    #[test]
    fn undrain_message_depends_on_state() {
        assert_eq!(undrain_message("d2", MemberState::Drained), "director d2 will serve again");
        for state in [MemberState::Active, MemberState::Joining] {
            assert!(undrain_message("d2", state).contains("nothing changes"));
        }
    }

    #[test]
    fn merging_drain_states_picks_the_more_advanced_state() {
        use MemberState::{Active, Drained, Draining};
        assert_eq!(most_advanced_state(Draining, Active), Draining);
        assert_eq!(most_advanced_state(Active, Draining), Draining);
        assert_eq!(most_advanced_state(Draining, Drained), Drained);
        assert_eq!(most_advanced_state(Drained, Draining), Drained);
        assert_eq!(most_advanced_state(Active, Active), Active);
    }
}
