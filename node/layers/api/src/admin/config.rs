//! Handles the admin API requests that read, validate and change the cluster's configuration.
//!
//! Some options require a minimum format. The format is the version of the data that directors store and exchange.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::{BytesRejection, JsonRejection};
use holdfast_admin::Role;
use holdfast_admin::{
    ChangeNote, CompareRequest, Comparison, ConfigChange, ConfigDocument, EditResponse, ErrorCode,
    SessionCount,
};
use holdfast_node_backends::discovery::report::with_discovered;
use holdfast_node_cluster::format;
use holdfast_node_http::proxies::uneven_limits;
use holdfast_node_traffic::lan::report::config_problems;
use holdfast_node_traffic::sessions::gather;
use holdfast_node_traffic::sessions::messages::ResourceSet;
use holdfast_schema::cluster::{
    Author, CONFIRM_WITHIN_MS, Cause, ClusterState, ControlCommand, NewRevision, PROXY_GROUP,
    RevisionCommand, check_message, is_owned, source_of,
};
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{ClusterSpec, ListenerSpec, SpecError, validate};
use holdfast_schema::format::Format;
use holdfast_schema::session::ForwardingMode;
use holdfast_state_store::{StoreError, control};

use super::caller::Caller;
use super::change::{Guards, make};
use super::change_summary::summarise;
use super::changed_items;
use super::drains;
use super::error::ApiError;
use super::key_support;
use super::omitted_keys::SubmittedChange;
use super::owners;
use super::quorum;
use super::tunnel_mtu;
use crate::features::Api;

/// The time for which a request waits until this director has applied the changes made through other directors.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// `GET /v1/config`
pub async fn read(State(api): State<Api>) -> Result<Json<ConfigDocument>, ApiError> {
    let cluster = api.node.cluster().ok_or(StoreError::NotMember)?;
    Ok(Json(ConfigDocument {
        revision: cluster.revision,
        spec: cluster.spec.clone(),
        key_level: Some(KEY_LEVEL),
        keeps_history: true,
        declared_drains: cluster.extensions.declared_drains.clone(),
    }))
}

/// `POST /v1/config/compare`. The response does not show which values differ, so that a viewer cannot guess the secrets
/// one at a time.
pub async fn compare(
    State(api): State<Api>,
    request: Result<Json<CompareRequest>, JsonRejection>,
) -> Result<Json<Comparison>, ApiError> {
    let mut given = super::cluster::body(request)?.spec;
    let cluster = latest(&api).await?;
    cluster.spec.keep_drains(&mut given, &cluster.extensions.declared_drains);
    let [given, current] = [given, cluster.spec.clone()].map(|mut spec| {
        spec.listeners.sort_by(|a, b| a.name.cmp(&b.name));
        spec.groups.sort_by(|a, b| a.name.cmp(&b.name));
        spec.sites.sort_by(|a, b| a.name.cmp(&b.name));
        spec.owners.sort_by(|a, b| a.name.cmp(&b.name));
        spec
    });
    Ok(Json(Comparison { equal: given == current }))
}

/// `PUT /v1/config`, and `POST /v1/config/check`, which is always a dry run.
pub async fn change(
    State(api): State<Api>,
    caller: Caller,
    request: Result<Bytes, BytesRejection>,
) -> Result<Json<EditResponse>, ApiError> {
    let submitted = SubmittedChange::read(request)?;
    let cluster = latest(&api).await?;
    let change = submitted.complete(&cluster)?;
    let cluster = assume_format_for(&api, &caller, cluster, &change.spec);
    // Skip this check if the change expects another revision, so that `replace` reports the revision conflict instead.
    if change.expected_revision == cluster.revision {
        control::revisions::require_none_pending(&cluster)?;
    }
    replace(&api, &caller, &cluster, change, Cause::Change).await.map(Json)
}

/// The response to a change that creates a revision, or to its dry run.
pub(super) fn response(
    caller: &Caller,
    revision: u64,
    ended_sessions: Option<SessionCount>,
) -> EditResponse {
    let message = if caller.dry_run {
        "the cluster would accept this change".to_owned()
    } else {
        format!("revision {revision}")
    };
    EditResponse {
        revision,
        message,
        unchanged: false,
        ended_sessions,
        notes: Vec::new(),
        forecast: None,
    }
}

/// Returns the cluster state, including all changes that were committed through any director before this call. Without
/// a leader, returns this director's local state.
pub(super) async fn latest(api: &Api) -> Result<Arc<ClusterState>, ApiError> {
    api.node.store.catch_up(CATCH_UP_TIMEOUT).await;
    Ok(api.node.cluster().ok_or(StoreError::NotMember)?)
}

/// Returns the state in the format that an admin's configuration needs, if the cluster can switch to that format.
/// [`make`] then refuses or makes the switch.
pub(super) fn assume_format_for(
    api: &Api,
    caller: &Caller,
    cluster: Arc<ClusterState>,
    spec: &ClusterSpec,
) -> Arc<ClusterState> {
    let format = spec.required_format();
    if format <= cluster.format
        || caller.identity.role < Role::Admin
        || !format::status(&api.node, &api.format_hold, &cluster).waits_for.is_empty()
    {
        return cluster;
    }
    Arc::new(ClusterState { format, ..ClusterState::clone(&cluster) })
}

/// Describes each tunnel from this director to a backend whose MTU is too small.
pub fn tunnel_mtu_problems(api: &Api, spec: &ClusterSpec) -> Vec<String> {
    let Some(forwarder) = api.forwarder.get() else { return Vec::new() };
    let tables = forwarder.tables();
    let spec =
        api.node.cluster().map_or(Cow::Borrowed(spec), |cluster| with_discovered(&cluster, spec));
    tunnel_mtu::problems(&spec, |to| {
        tables.routes().next_hops(&to.into()).first().map(|hop| hop.mtu)
    })
}

fn bad_request(message: String) -> ApiError {
    ApiError::new(ErrorCode::BadRequest, message, "nothing was changed")
}

/// Validates a note. Returns the revision's author and the operator's message.
pub(super) async fn describe(
    api: &Api,
    caller: &Caller,
    ChangeNote { message, sudo_user }: ChangeNote,
) -> Result<(Author, Option<String>), ApiError> {
    message.as_deref().map_or(Ok(()), check_message).map_err(bad_request)?;
    Ok((caller.author(&api.node, sudo_user).await?, message))
}

/// Validates a new configuration, and replaces the current one with it.
pub(super) async fn replace(
    api: &Api,
    caller: &Caller,
    cluster: &ClusterState,
    change: ConfigChange,
    cause: Cause,
) -> Result<EditResponse, ApiError> {
    let ConfigChange {
        expected_revision: expected, mut spec, force, note, confirm_within_ms, ..
    } = change;
    let kept = cluster.spec.keep_drains(&mut spec, &cluster.extensions.declared_drains);
    let (author, message) = describe(api, caller, note.unwrap_or_default()).await?;
    if let Some(within_ms) = confirm_within_ms
        && !CONFIRM_WITHIN_MS.contains(&within_ms)
    {
        let message = format!("`confirm_within_ms` must be in {CONFIRM_WITHIN_MS:?}");
        return Err(bad_request(message));
    }
    let ended_sessions =
        validate_change(api, cluster, &spec, (force.is_some(), caller.dry_run)).await?;
    // Require that `cluster` is the expected revision, because it is used to check the caller's rights and to find the
    // sessions that the change would end.
    control::require_revision(cluster, expected)?;
    if !caller.dry_run {
        drains::await_checks(api, cluster, &spec).await?;
    }
    let message = message.unwrap_or_else(|| summarise(&cluster.spec, &spec));
    let guards = Guards::unless(&force);
    let mut notes = uneven_limits(cluster, &cluster.spec, &spec);
    notes.extend(drains::note(&kept));
    let new = NewRevision { expected, spec, cause, author, message, force, confirm_within_ms };
    let command = ControlCommand::Revision(RevisionCommand::Create(Box::new(new)));
    let made = make(api, caller, cluster, command, guards).await?;
    let done = response(caller, made.revision, ended_sessions);
    Ok(EditResponse { notes, forecast: made.forecast, ..done })
}

/// Fails if there are errors.
pub(super) fn require_valid(errors: &[SpecError]) -> Result<(), ApiError> {
    if errors.is_empty() {
        return Ok(());
    }
    let text: Vec<String> = errors.iter().map(ToString::to_string).collect();
    Err(ApiError::new(ErrorCode::Invalid, text.join("\n"), errors[0].hint.clone()))
}

/// Validates a new configuration. For a dry run, returns the sessions that the change would end.
pub(super) async fn validate_change(
    api: &Api,
    cluster: &ClusterState,
    spec: &ClusterSpec,
    (forced, dry_run): (bool, bool),
) -> Result<Option<SessionCount>, ApiError> {
    changed_items::require_unredacted(&cluster.spec, spec)?;
    require_valid(&validate(spec))?;
    // A revision of the history may have such values, and a forced rollback must still restore it.
    if !forced {
        changed_items::require_effective(&cluster.spec, spec)?;
    }
    // A tunnel whose MTU is already too small must not block unrelated changes.
    let mut mtu_problems = tunnel_mtu_problems(api, spec);
    let before = tunnel_mtu_problems(api, &cluster.spec);
    mtu_problems.retain(|tunnel| !before.contains(tunnel));
    if !mtu_problems.is_empty() {
        let message = format!("as seen from {}: {}", api.node.spec.id, mtu_problems.join("; "));
        return Err(ApiError::new(ErrorCode::Invalid, message, "nothing was changed"));
    }
    let on_lan = |spec| {
        api.lan.iter().flat_map(|lan| config_problems(lan, cluster, spec)).collect::<Vec<_>>()
    };
    let mut lan_problems = on_lan(spec);
    let before = on_lan(&cluster.spec);
    lan_problems.retain(|problem| !before.contains(problem));
    if !lan_problems.is_empty() {
        let message = lan_problems.join("; ");
        return Err(ApiError::new(ErrorCode::Invalid, message, "nothing was changed"));
    }
    require_support(api, cluster, spec).await?;
    if !forced {
        owners::require_grants(cluster, spec)?;
    }
    let removed_items = removed(cluster, spec);
    if removed_items.is_empty() || forced && !dry_run {
        return Ok(None);
    }
    let hint = proxied_hint(cluster, &removed_items);
    let live = gather::live(&api.sessions, removed_items).await;
    if !forced && let Err(mut refusal) = require_no_sessions(&live) {
        refusal.0.hint += hint;
        refusal.0.message.extend(explanations(cluster, spec));
        return Err(refusal);
    }
    Ok(dry_run.then_some(live))
}

/// Fails unless all directors and proxies support the items of `spec`, and the control group has a majority.
pub(super) async fn require_support(
    api: &Api,
    cluster: &ClusterState,
    spec: &ClusterSpec,
) -> Result<(), ApiError> {
    key_support::require(&api.node, cluster, spec)?;
    key_support::require_of_proxies(&api.proxies.reports, cluster, spec)?;
    let required = spec.required_format();
    if required > cluster.format {
        let waits_for = format::status(&api.node, &api.format_hold, cluster).waits_for;
        return Err(format_too_old_error(required, cluster.format, &waits_for));
    }
    quorum::require(&api.node).await
}

/// The error for a configuration that needs a newer format than the cluster uses.
fn format_too_old_error(required: Format, current: Format, waits_for: &[String]) -> ApiError {
    let message = format!(
        "this configuration needs format {required}, and the cluster is at format {current}"
    );
    let hint = match waits_for {
        [] => "an admin can switch with `holdfast cluster switch-format`".to_owned(),
        some => format!("upgrade the directors that block the switch: {}", some.join("; ")),
    };
    ApiError::new(ErrorCode::Precondition, message, hint)
}

/// Returns the reason why changing a listener in place would break its open sessions, or `None` if the sessions would
/// continue.
///
/// A session keeps its mode and its backend, and `holdfast-backend` keeps a VIP for its remaining sessions. A change
/// can therefore break a session only through the settings that directors read from the current listener.
fn breaks_sessions(old: &ListenerSpec, new: &ListenerSpec) -> Option<&'static str> {
    if old.protocol.is_proxied() && new.protocol != old.protocol && old.continues_as(new) {
        return Some("proxies would no longer serve the connections of its previous protocol");
    }
    match old.mode {
        ForwardingMode::Dnat if !new.ports().includes(&old.ports()) && old.continues_as(new) => {
            Some("directors would no longer translate the replies for the ports that it loses")
        }
        // Directors recognise a `dnat` reply by its source, which must be a backend of a current `dnat` listener.
        ForwardingMode::Dnat if new.mode != old.mode || new.group != old.group => {
            Some("directors would no longer translate the replies of its dnat sessions")
        }
        // A configuration file can set a tunnel type only in the mode `dsr-tunnel`. Changing to another mode therefore
        // resets the tunnel type to the default.
        ForwardingMode::Dnat if new.options.backend_port != old.options.backend_port => {
            Some("directors would no longer translate replies from its previous `backend-port`")
        }
        ForwardingMode::DsrTunnel
            if new.mode != old.mode && new.options.tunnel != old.options.tunnel =>
        {
            Some(
                "its dsr-tunnel sessions would change to a tunnel that the backends may not accept; `holdfast \
             listener set NAME --mode MODE` keeps their tunnel",
            )
        }
        _ => None,
    }
}

/// The listeners and backends that the new configuration removes. An item that would get a new ID counts as
/// removed, because existing sessions refer to the old ID.
fn removed(cluster: &ClusterState, spec: &ClusterSpec) -> ResourceSet {
    let mut removed_items = ResourceSet::default();
    let listeners: HashMap<&str, _> = spec.listeners.iter().map(|l| (l.name.as_str(), l)).collect();
    for listener in cluster.listeners.values().filter(|l| !is_owned(&l.spec.name)) {
        let old = cluster.as_written(listener);
        let kept = listeners
            .get(old.name.as_str())
            .is_some_and(|new| old.continues_as(new) && breaks_sessions(old, new).is_none());
        if !kept {
            removed_items.listeners.insert(listener.id);
        }
    }
    let groups: HashMap<&str, _> = spec.groups.iter().map(|g| (g.name.as_str(), g)).collect();
    for (name, group) in
        cluster.groups.iter().filter(|(name, _)| *name != PROXY_GROUP && !is_owned(name))
    {
        let new = groups.get(name.as_str());
        let declared = new.iter().flat_map(|new| &new.backends);
        let addresses: HashMap<&str, _> = declared.map(|b| (b.name.as_str(), b.address)).collect();
        for (name, backend) in &group.backends {
            let kept = match source_of(name) {
                Some(source) => new.is_some_and(|n| n.discovery.iter().any(|s| s.name == source)),
                // A backend whose address changes counts as a different backend, even if it keeps its name.
                None => addresses.get(name.as_str()) == Some(&backend.spec.address),
            };
            if !kept {
                removed_items.backends.insert(backend.id);
            }
        }
    }
    removed_items
}

/// The addition to the refusal's hint if proxies serve one of the removed listeners.
fn proxied_hint(cluster: &ClusterState, removed_items: &ResourceSet) -> &'static str {
    let mut proxied = cluster.listeners.values().filter(|l| l.spec.group == PROXY_GROUP);
    if proxied.any(|listener| removed_items.listeners.contains(&listener.id)) {
        "; draining backends does not end the connections of an http, https or tls listener, which stay \
             open until the client leaves or `idle-timeout` passes"
    } else {
        ""
    }
}

/// Returns an explanation for each listener that counts as removed although it is still in the configuration,
/// and one for removed discovery sources.
fn explanations(cluster: &ClusterState, spec: &ClusterSpec) -> Vec<String> {
    let explain = |new: &ListenerSpec| {
        let reason = breaks_sessions(cluster.as_written(cluster.listeners.get(&new.name)?), new)?;
        Some(format!(". Listener {} counts as removed: {reason}", new.name))
    };
    let mut all: Vec<String> = spec.listeners.iter().filter_map(explain).collect();
    let sources = |spec: &ClusterSpec| spec.groups.iter().map(|g| g.discovery.len()).sum::<usize>();
    if sources(spec) < sources(&cluster.spec) {
        all.push(
            ". `holdfast discovery set GROUP NAME --drain` drains the backends of a source"
                .to_owned(),
        );
    }
    all
}

/// Succeeds only if every director reported zero sessions. A director that does not respond may have
/// unreplicated sessions.
fn require_no_sessions(live: &SessionCount) -> Result<(), ApiError> {
    let refuse = |message, hint| Err(ApiError::new(ErrorCode::Precondition, message, hint));
    let unresponsive = live.missing.join(", ");
    if live.total > 0 {
        let per_director: Vec<String> =
            live.by_director.iter().map(|(name, n)| format!("{n} on {name}")).collect();
        let unknown = match unresponsive.as_str() {
            "" => String::new(),
            unresponsive => format!("; {unresponsive} did not answer and may have more"),
        };
        return refuse(
            format!(
                "{} live sessions use a listener or backend that would be removed ({}){unknown}",
                live.total,
                per_director.join(", ")
            ),
            "drain the backend first and wait, or repeat with --force REASON, which breaks the sessions",
        );
    }
    if !live.missing.is_empty() {
        return refuse(
            format!(
                "{unresponsive} did not answer and may have sessions that use a listener or backend that \
                 would be removed"
            ),
            "wait until the director responds or is declared down, and every session group has a replica that is up, \
             or repeat with --force REASON, which breaks those sessions",
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;
    use holdfast_schema::cluster::{Backend, BackendId, DirectorId, Group, GroupId};
    use holdfast_schema::config::{BackendSpec, GroupSpec, ListenerSpec, Tunnel};
    use holdfast_schema::flow::Protocol;

    use super::*;

    /// A cluster with one listener (ID 1) and one backend (ID 7), and the matching configuration.
    fn configured() -> (ClusterState, ClusterSpec) {
        let mut cluster = cluster();
        let backend = BackendSpec {
            name: "b1".to_owned(),
            address: "10.0.0.1:80".parse().unwrap(),
            weight: 100,
            draining: false,
            ..Default::default()
        };
        let group = GroupSpec {
            name: "web".to_owned(),
            health: Default::default(),
            backends: vec![backend.clone()].into(),
            ..Default::default()
        };
        let listeners = cluster.listeners.values().map(|l| l.spec.clone()).collect();
        cluster.spec = ClusterSpec { listeners, groups: vec![group.clone()], ..cluster.spec };
        let backends =
            [("b1".to_owned(), Backend { id: BackendId(7), spec: backend.into() })].into();
        cluster.groups =
            [("web".to_owned(), Group { id: GroupId(1), spec: group, backends })].into();
        let spec = cluster.spec.clone();
        (cluster, spec)
    }

    #[test]
    fn unchanged_configuration_removes_no_proxy() {
        let cluster = holdfast_node_fixture::with_proxies();
        assert!(removed(&cluster, &cluster.spec).is_empty());
    }

    #[test]
    fn http_listener_with_another_protocol_counts_as_removed() {
        let cluster = holdfast_node_fixture::with_proxies();
        let mut spec = cluster.spec.clone();
        spec.listeners[0].protocol = Protocol::Tcp.into();
        assert_eq!(removed(&cluster, &spec).listeners.len(), 1);
        assert!(explanations(&cluster, &spec)[0].contains("previous protocol"));
        assert!(proxied_hint(&cluster, &removed(&cluster, &spec)).contains("idle-timeout"));
        assert_eq!(proxied_hint(&cluster, &ResourceSet::default()), "");
    }

    #[test]
    fn listener_with_new_address_or_name_counts_as_removed() {
        let (cluster, same) = configured();
        assert!(removed(&cluster, &same).is_empty());
        type Change = fn(&mut ListenerSpec);
        let changes: [(&str, Change); 4] = [
            ("vip", |l| l.vip = "203.0.113.11".parse().unwrap()),
            ("port", |l| l.port = 81),
            ("protocol", |l| l.protocol = Protocol::Udp.into()),
            ("name", |l| l.name = "www".to_owned()),
        ];
        for (field, change) in changes {
            let mut spec = same.clone();
            change(&mut spec.listeners[0]);
            let removed_items = removed(&cluster, &spec);
            assert_eq!(removed_items.listeners.len(), 1, "{field}");
        }
        let mut spec = same.clone();
        spec.listeners[0].idle_timeout_ms += 1;
        assert!(removed(&cluster, &spec).is_empty(), "a new timeout is not a removal");
    }

    #[test]
    fn only_changes_that_break_sessions_count_as_removal() {
        use ForwardingMode::{Dnat, DsrL2, DsrTunnel, FullNat};
        let is_removal = |mode, change: &dyn Fn(&mut ListenerSpec)| {
            let (mut cluster, mut spec) = configured();
            (spec.listeners[0].mode, spec.listeners[0].options.tunnel) = (mode, Tunnel::Gue);
            cluster.listeners.get_mut("web").unwrap().spec = spec.listeners[0].clone();
            change(&mut spec.listeners[0]);
            let removed_items = removed(&cluster, &spec).listeners.len();
            assert_eq!(explanations(&cluster, &spec).len(), removed_items);
            removed_items == 1
        };
        let modes = [FullNat, Dnat, DsrL2, DsrTunnel];
        for old in modes {
            assert_eq!(is_removal(old, &|l| l.group = "other".to_owned()), old == Dnat, "{old:?}");
            let other_port = is_removal(old, &|l| l.options.backend_port = Some(8080));
            assert_eq!(other_port, old == Dnat, "{old:?}");
            for new in modes {
                let leaves = |mode| old == mode && new != mode;
                assert_eq!(is_removal(old, &|l| l.mode = new), leaves(Dnat), "{old:?} to {new:?}");
                let with_tunnel =
                    is_removal(old, &|l| (l.mode, l.options.tunnel) = (new, Tunnel::Ipip));
                assert_eq!(with_tunnel, leaves(Dnat) || leaves(DsrTunnel), "{old:?} to {new:?}");
            }
        }
    }

    #[test]
    fn dnat_listener_that_loses_ports_counts_as_removed() {
        let (mut cluster, mut spec) = configured();
        let ports = |last| holdfast_schema::config::NumberSet::new([80..=80, 100..=last]);
        (spec.listeners[0].mode, spec.listeners[0].options.ports) =
            (ForwardingMode::Dnat, ports(200));
        cluster.listeners.get_mut("web").unwrap().spec = spec.listeners[0].clone();
        for (last, is_removed) in [(199, true), (200, false), (201, false)] {
            spec.listeners[0].options.ports = ports(last);
            assert_eq!(!removed(&cluster, &spec).is_empty(), is_removed, "{last}");
        }
    }

    #[test]
    fn backend_with_new_address_counts_as_removed() {
        let (cluster, same) = configured();
        let mut spec = same.clone();
        spec.groups[0].backends[0].address = "10.0.0.1:81".parse().unwrap();
        assert_eq!(removed(&cluster, &spec).backends, [BackendId(7)].into());
        let mut spec = same.clone();
        spec.groups[0].backends[0].draining = true;
        assert!(removed(&cluster, &spec).is_empty());
        let mut spec = same;
        spec.groups.clear();
        assert_eq!(removed(&cluster, &spec).backends, [BackendId(7)].into());
    }

    #[test]
    fn dry_run_validates_without_changing_state() {
        let (mut cluster, mut spec) = configured();
        spec.lip_pool = vec!["198.51.100.0/28".parse().unwrap()];
        let member = control::founder(
            DirectorId(1),
            "d1".to_owned(),
            "192.0.2.1:7411".parse().unwrap(),
            [0; 32],
            vec!["203.0.113.0/24".parse().unwrap()],
        );
        let attempt = |cluster: &ClusterState, expected, spec: &ClusterSpec| {
            let spec = Box::new(spec.clone());
            let command = ControlCommand::Configure { expected, spec, force: None };
            super::super::change::predict(cluster, command).map(|new| new.revision)
        };
        let before = cluster.clone();
        assert_eq!(attempt(&cluster, 1, &spec).unwrap(), 2);
        let stale = attempt(&cluster, 0, &spec).unwrap_err().0;
        assert_eq!(stale.code, ErrorCode::RevisionConflict);
        assert_eq!(cluster, before, "a dry run must not change the cluster state");
        cluster.members.insert(member.id, member);
        let connected = attempt(&cluster, 1, &spec).unwrap_err().0;
        assert_eq!(connected.code, ErrorCode::Invalid);
        assert!(connected.message.contains("203.0.113.0/24"), "{}", connected.message);
    }

    #[test]
    fn unresponsive_director_blocks_removal() {
        let count = |total, missing: &[&str]| SessionCount {
            total,
            by_director: vec![("d1".to_owned(), total)],
            by_state: Vec::new(),
            missing: missing.iter().map(|name| (*name).to_owned()).collect(),
        };
        assert!(require_no_sessions(&count(0, &[])).is_ok());
        let refused = |live: SessionCount| require_no_sessions(&live).unwrap_err().0;
        let unresponsive = refused(count(0, &["d2", "d3"]));
        assert_eq!(unresponsive.code, ErrorCode::Precondition);
        assert!(unresponsive.message.contains("d2, d3 did not answer"), "{}", unresponsive.message);
        assert!(unresponsive.hint.contains("--force"), "{}", unresponsive.hint);
        let both = refused(count(4, &["d2"])).message;
        assert!(both.contains("4 live sessions") && both.contains("d2 did not answer"), "{both}");
    }
}
