//! Handles the admin API requests that read the configuration's history, restore a revision and confirm a change.

use std::time::Duration;

use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, State};
use holdfast_admin::{
    ChangeResponse, ConfigChange, ConfigDocument, ConfirmRequest, EditResponse, ErrorCode,
    RevisionList, RollbackRequest,
};
use holdfast_node_cluster::confirmation;
use holdfast_schema::cluster::{Cause, ControlCommand, RevisionCommand};
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_state_store::StoreError;
use holdfast_state_store::history::History;

use super::caller::Caller;
use super::cluster::{COMMAND_TIMEOUT, body};
use super::error::{ApiError, into_revision};
use super::{config, quorum};
use crate::features::Api;

/// The time to wait until this director has applied a confirmation that the leader has committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

fn history(api: &Api) -> Result<History, ApiError> {
    api.node.cluster().ok_or(StoreError::NotMember)?;
    Some(api.node.store.history()).filter(|history| !history.is_empty()).ok_or_else(|| {
        let message = "this director has not caught up with the control group yet";
        ApiError::new(ErrorCode::Unavailable, message, "try again, or use another director")
    })
}

/// The configuration of a revision.
pub async fn spec_of(api: &Api, revision: u64) -> Result<ClusterSpec, ApiError> {
    let history = history(api)?;
    let newest = history.infos().next().map_or(0, |info| info.revision);
    let oldest = history.infos().next_back().map_or(0, |info| info.revision);
    let internal =
        |cause: String| ApiError::new(ErrorCode::Internal, cause, "use another director");
    let rebuilt = holdfast_state_store::blocking::in_place(|| history.spec(revision));
    rebuilt.map_err(internal)?.ok_or_else(|| {
        let message = if (1..oldest).contains(&revision) {
            format!("revision {revision} is older than the history")
        } else {
            format!("there is no revision {revision}")
        };
        let hint = format!("`holdfast config history` lists revisions {oldest} to {newest}");
        ApiError::new(ErrorCode::NotFound, message, hint)
    })
}

/// `GET /v1/config/history`
pub async fn list(State(api): State<Api>) -> Result<Json<RevisionList>, ApiError> {
    let revisions = history(&api)?.infos().cloned().collect();
    let pending =
        api.node.cluster().and_then(|cluster| confirmation::status(&api.confirmation, &cluster));
    Ok(Json(RevisionList { revisions, pending }))
}

/// `GET /v1/config/history/REVISION`
pub async fn read(
    State(api): State<Api>,
    Path(revision): Path<String>,
) -> Result<Json<ConfigDocument>, ApiError> {
    let revision = revision.parse().map_err(|_| {
        ApiError::new(ErrorCode::BadRequest, "the revision must be a whole number", "")
    })?;
    let spec = spec_of(&api, revision).await?;
    Ok(Json(ConfigDocument {
        revision,
        spec,
        key_level: Some(KEY_LEVEL),
        keeps_history: true,
        declared_drains: Default::default(),
    }))
}

/// `POST /v1/config/rollback`
pub async fn roll_back(
    State(api): State<Api>,
    caller: Caller,
    request: Result<Json<RollbackRequest>, JsonRejection>,
) -> Result<Json<EditResponse>, ApiError> {
    let RollbackRequest { revision: to, expected_revision, force, note, .. } = body(request)?;
    let change = ConfigChange {
        expected_revision,
        spec: spec_of(&api, to).await?,
        key_level: Some(KEY_LEVEL),
        force,
        note: Some(note),
        confirm_within_ms: None,
    };
    let cluster = config::latest(&api).await?;
    let response = config::replace(&api, &caller, &cluster, change, Cause::Rollback { to }).await;
    let response = response.map_err(|error| explain_refusal(error, to))?;
    let message = if caller.dry_run {
        "the cluster would accept this rollback".to_owned()
    } else {
        format!("rolled back to revision {to} (revision {})", response.revision)
    };
    Ok(Json(EditResponse { message, ..response }))
}

/// Rewords the refusal of a configuration that was valid when it was current.
fn explain_refusal(error: ApiError, to: u64) -> ApiError {
    match error.0.code {
        ErrorCode::Invalid | ErrorCode::Unsupported => ApiError::new(
            error.0.code,
            format!("revision {to} can no longer be restored: {}", error.0.message),
            format!(
                "nothing was changed; remove that cause, or correct and apply the output of `holdfast config show \
                 --revision {to}`"
            ),
        ),
        _ => error,
    }
}

/// `POST /v1/config/confirm`
pub async fn confirm(
    State(api): State<Api>,
    caller: Caller,
    request: Result<Json<ConfirmRequest>, JsonRejection>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let ConfirmRequest { revision, sudo_user } = body(request)?;
    let history = history(&api)?;
    let pending = api.node.cluster().and_then(|cluster| Some(cluster.pending.as_ref()?.revision));
    // A named revision is proposed even if it is not pending here, because this director may lag behind the leader.
    let Some(revision) = revision.or(pending) else { return Err(nothing_pending(&history)) };
    let author = caller.author(&api.node, sudo_user).await?;
    quorum::require(&api.node).await?;
    let command = ControlCommand::Revision(RevisionCommand::Confirm { revision, author });
    into_revision(api.node.store.control(command, COMMAND_TIMEOUT).await?)?;
    // The client's next change would be refused if this director had not applied the confirmation yet.
    let mut changes = api.node.store.cluster();
    let applied = changes.wait_for(|cluster| {
        cluster.as_ref().and_then(|c| c.pending.as_ref()).is_none_or(|p| p.revision != revision)
    });
    tokio::time::timeout(APPLY_TIMEOUT, applied).await.ok();
    Ok(Json(ChangeResponse { revision, message: format!("revision {revision} is confirmed") }))
}

fn nothing_pending(history: &History) -> ApiError {
    let (message, hint) = match history.infos().next().map(|newest| (newest.cause, newest)) {
        Some((Cause::AutomaticRollback { to }, newest)) => (
            format!("{}, and was rolled back", newest.message),
            format!("`holdfast config rollback {}` restores it", to + 1),
        ),
        Some((_, newest)) if newest.confirmed_by.is_some() => {
            (format!("revision {} is already confirmed", newest.revision), String::new())
        }
        _ => (
            "no change awaits confirmation".to_owned(),
            "only a change made with `holdfast apply --confirm-within` needs one".to_owned(),
        ),
    };
    ApiError::new(ErrorCode::Precondition, message, hint)
}
