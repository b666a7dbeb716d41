//! Checks an edit and proposes it. If another request changes the same item meanwhile, the edit is checked and proposed
//! again.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use axum::Json;
use holdfast_admin::{EditOptions, EditResponse, ErrorCode, SessionCount};
use holdfast_node_http::proxies::uneven_limits;
use holdfast_schema::cluster::{
    Cause, ClusterState, ControlCommand, Edit, NewEdit, NewRevision, RevisionCommand,
};
use holdfast_schema::config::{
    ClusterSpec, DrainNames, GroupSpec, HealthCheck, validate, warnings,
};
use holdfast_state_store::control::edits::change_spec;
use holdfast_state_store::control::edits::checks::{Scope, basis, version};
use holdfast_state_store::control::revisions::require_none_pending;

use crate::admin::caller::Caller;
use crate::admin::change::Guards;
use crate::admin::change_summary::summarise;
use crate::admin::cluster::COMMAND_TIMEOUT;
use crate::admin::error::ApiError;
use crate::admin::{change, config, drains};
use crate::features::Api;

/// The longest pause before another attempt, in milliseconds. Pauses are random, so that competing requests do not
/// collide again.
pub(super) const MAX_PAUSE_MS: u64 = 100;

/// Calls `edit_of` with the current cluster state, and submits the resulting edit.
pub async fn submit(
    api: &Api,
    caller: &Caller,
    options: &EditOptions,
    edit_of: impl Fn(&ClusterState) -> Result<Edit, ApiError>,
) -> Result<Json<EditResponse>, ApiError> {
    let (author, message) = config::describe(api, caller, options.note.clone()).await?;
    let mut started = Instant::now();
    let mut awaits_checks = !caller.dry_run;
    loop {
        let cluster = config::latest(api).await?;
        let mut edit = edit_of(&cluster)?;
        // A caller that names the item's version has seen its drains, and ends them on purpose.
        let kept = match options.expected_version {
            Some(_) => DrainNames::new(),
            None => drains::keep_in_edit(&cluster, &mut edit),
        };
        let mut scope = Scope::of(&cluster, &edit)?;
        require_version(&cluster, &edit, options.expected_version.as_deref())?;
        if scope.new == *scope.old && !drains::takes_over(&cluster, &edit) {
            return Ok(Json(EditResponse {
                unchanged: true,
                message: "nothing to change".to_owned(),
                notes: Vec::from_iter(drains::note(&kept)),
                ..config::response(caller, cluster.revision, None)
            }));
        }
        if std::mem::take(&mut awaits_checks)
            && drains::await_checks(api, &cluster, &scope.new).await?
        {
            // The cluster may have changed during the checks.
            started = Instant::now();
            continue;
        }
        let derived = derive_checks(&edit, &mut scope);
        let cluster = config::assume_format_for(api, caller, cluster.clone(), &scope.new);
        let ended_sessions = check(api, caller, &cluster, (&edit, &scope), options).await?;
        let whole = (!derived.is_empty()).then(|| scope.new.clone());
        let mut notes = notes(&scope);
        notes.extend(uneven_limits(&cluster, &scope.old, &scope.new));
        notes.extend(derived.into_iter().chain(drains::note(&kept)));
        let needs_others = options.force.is_none() && withdraws_backend(&cluster, &edit);
        // An undrain or a positive weight is harmless, and need not examine the whole configuration.
        let is_harmless = is_adjustment(&edit) && !needs_others;
        let guards = if is_harmless { Guards::Waived } else { Guards::unless(&options.force) };
        // An edit with a `basis` fails if its item has changed concurrently. An adjustment (a drain, undrain or new
        // weight) needs a basis only if the request sets `expected_version`, or if it relies on the other backends.
        let is_based = !is_adjustment(&edit) || options.expected_version.is_some() || needs_others;
        if needs_others {
            edit = with_whole_group(edit, &scope.new);
        }
        let new = NewEdit {
            basis: is_based.then(|| basis(&cluster, &edit)),
            edit,
            validated: None,
            author: author.clone(),
            message: message.clone().unwrap_or_else(|| summarise(&scope.old, &scope.new)),
            force: options.force.clone(),
        };
        let command = command(&cluster, new, whole)?;
        match change::make(api, caller, &cluster, command, guards).await {
            Ok(made) => {
                let done = config::response(caller, made.revision, ended_sessions);
                return Ok(Json(EditResponse { notes, forecast: made.forecast, ..done }));
            }
            Err(error)
                if error.0.code == ErrorCode::RevisionConflict
                    && started.elapsed() < COMMAND_TIMEOUT =>
            {
                let pause_ms = rand::random::<u64>() % MAX_PAUSE_MS;
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
            Err(error) => return Err(error),
        }
    }
}

fn notes(scope: &Scope<'_>) -> Vec<String> {
    let introduced = scope.introduced(warnings).into_iter();
    introduced.map(|n| format!("{} ({})", n.message, n.hint)).collect()
}

fn is_adjustment(edit: &Edit) -> bool {
    matches!(edit, Edit::AdjustBackends { .. })
}

/// Whether an edit of single backends may take one out of service, so that its group needs the others.
fn withdraws_backend(cluster: &ClusterState, edit: &Edit) -> bool {
    let in_service = |group: &str, name: &str| {
        cluster.backend_named(group, name).filter(|backend| backend.is_available(&|_| true))
    };
    match edit {
        Edit::AdjustBackends { backends, .. } => {
            backends.values().any(|new| new.draining == Some(true) || new.weight == Some(0))
        }
        Edit::RemoveBackend { group, name } => in_service(group, name).is_some(),
        Edit::PutBackend { group, backend: new } => {
            in_service(group, &new.name).is_some_and(|old| {
                let is_same = old.spec.address == new.address && old.spec.health == new.health;
                new.draining || new.weight == 0 || !is_same
            })
        }
        _ => false,
    }
}

/// Validates an edit on this director before it is proposed. For a dry run, returns the sessions that the edit would
/// end.
async fn check(
    api: &Api,
    caller: &Caller,
    cluster: &ClusterState,
    (edit, scope): (&Edit, &Scope<'_>),
    options: &EditOptions,
) -> Result<Option<SessionCount>, ApiError> {
    require_none_pending(cluster)?;
    if is_adjustment(edit) {
        config::require_valid(&scope.introduced(validate))?;
        return config::require_support(api, cluster, &scope.new).await.map(|()| None);
    }
    let (forced, dry_run) = (options.force.is_some(), caller.dry_run);
    config::validate_change(api, cluster, &scope.new, (forced, dry_run)).await
}

/// Fails unless the edit's item has the expected version. An item that does not exist has the empty version.
fn require_version(
    cluster: &ClusterState,
    edit: &Edit,
    expected: Option<&str>,
) -> Result<(), ApiError> {
    let Some(expected) = expected else { return Ok(()) };
    let listener = |name: &str| {
        let found = cluster.declared_listener(name).map(|spec| version(cluster, spec));
        ("listener", name.to_owned(), found)
    };
    let whole_group = |name: &str| {
        let found = cluster.declared_group(name).map(|group| version(cluster, &group.spec));
        ("group", name.to_owned(), found)
    };
    let backend = |group: &str, name: &str| {
        let found = cluster.backend_named(group, name).map(|b| version(cluster, &b.spec));
        ("backend", format!("{group}/{name}"), found)
    };
    let (kind, name, found) = match edit {
        Edit::PutListener(new) => listener(&new.name),
        Edit::RemoveListener { name } => listener(name),
        Edit::PutGroup(new) => whole_group(&new.name),
        Edit::RemoveGroup { name: group } | Edit::AdjustBackends { group, .. } => {
            whole_group(group)
        }
        Edit::PutBackend { group, backend: new } => backend(group, &new.name),
        Edit::RemoveBackend { group, name } => backend(group, name),
    };
    compare_versions(kind, &name, found, expected)
}

/// Fails unless the version that was `found` for an item is the expected one.
pub(super) fn compare_versions(
    kind: &str,
    name: &str,
    found: Option<String>,
    expected: &str,
) -> Result<(), ApiError> {
    let problem = match found.as_deref().unwrap_or_default() {
        found if found == expected => return Ok(()),
        "" => "no longer exists",
        _ if expected.is_empty() => "already exists",
        _ => "has changed since it was read",
    };
    let message = format!("{kind} \"{}\" {problem}", name.escape_debug());
    Err(ApiError::new(ErrorCode::RevisionConflict, message, "read it, and repeat your change"))
}

/// Turns an edit of one backend into an edit of its group. The `basis` of a backend does not cover the other backends,
/// so two directors could otherwise each remove one of the last two.
fn with_whole_group(edit: Edit, new: &ClusterSpec) -> Edit {
    let (Edit::PutBackend { group, .. } | Edit::RemoveBackend { group, .. }) = &edit else {
        return edit;
    };
    let changed = new.groups.iter().find(|candidate| candidate.name == *group);
    changed.map_or(edit, |group| Edit::PutGroup(Box::new(group.clone())))
}

/// Gives the default check to the groups that get their first listener and whose check was never set. Returns a note
/// for each group whose check changes.
fn derive_checks(edit: &Edit, scope: &mut Scope<'_>) -> Vec<String> {
    let Edit::PutListener(listener) = edit else { return Vec::new() };
    let mut first: HashSet<&str> = listener.groups().into_iter().collect();
    for (group, _) in scope.old.group_uses() {
        first.remove(group);
    }
    let is_unset = |group: &GroupSpec| {
        first.contains(group.name.as_str())
            && group.health.checks().eq([&HealthCheck::default()])
            && group.backends.iter().all(|backend| backend.health.is_empty())
    };
    let note = |group: &GroupSpec| {
        let check = &group.health.check;
        let kind = if check.tls { "TLS" } else { check.kind.word() };
        format!("group {} now has the {kind} check, which suits this listener", group.name)
    };
    scope.new.derive_checks(is_unset).into_iter().map(note).collect()
}

/// Builds the control command for an edit. If the edit changes further items, `whole` is the resulting configuration.
/// Then the command contains the whole configuration, so it conflicts with any concurrent change.
fn command(
    cluster: &ClusterState,
    new: NewEdit,
    whole: Option<ClusterSpec>,
) -> Result<ControlCommand, ApiError> {
    let Some(mut spec) = whole else {
        return Ok(ControlCommand::Revision(RevisionCommand::Edit(Box::new(new))));
    };
    let NewEdit { edit, author, message, force, .. } = new;
    let (expected, cause) = (cluster.revision, Cause::Change);
    change_spec(&mut spec, &edit)?;
    let new =
        NewRevision { expected, spec, cause, author, message, force, confirm_within_ms: None };
    Ok(ControlCommand::Revision(RevisionCommand::Create(Box::new(new))))
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::with_proxies;

    use super::*;

    fn changed_listener(cluster: &ClusterState) -> Edit {
        let mut listener = cluster.spec.listeners[0].clone();
        listener.idle_timeout_ms += 1;
        Edit::PutListener(Box::new(listener))
    }

    #[test]
    fn expected_version_is_compared_with_the_item() {
        let mut cluster = with_proxies();
        let (edit, read) =
            (changed_listener(&cluster), version(&cluster, &cluster.spec.listeners[0]));
        let problem = |cluster: &ClusterState, expected: &str| {
            require_version(cluster, &edit, Some(expected)).err().map(|error| error.0.message)
        };
        cluster.revision += 1;
        assert_eq!(problem(&cluster, &read), None);
        assert!(problem(&cluster, "").unwrap().ends_with("already exists"));
        cluster.spec.listeners[0].options.http.gzip ^= true;
        assert!(problem(&cluster, &read).unwrap().ends_with("since it was read"));
        cluster.listeners.clear();
        assert!(problem(&cluster, &read).unwrap().ends_with("no longer exists"));
        assert_eq!(problem(&cluster, ""), None);
    }
}
