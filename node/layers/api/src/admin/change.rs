//! Applies changes to the configuration or to a service. Every API handler for such a change calls [`make`], so no
//! handler can skip authorisation or the guards, or ignore `dry_run`.

use std::sync::Arc;

use holdfast_admin::{ErrorCode, Forecast, Role};
use holdfast_node_cluster::format;
use holdfast_node_http::site_certificates::now_s;
use holdfast_schema::cluster::{ClusterState, ControlCommand, ControlOutcome, RequestId};
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::codec::wire::{ControlEntry, Proposal};
use holdfast_state_store::{StoreError, control};

use super::caller::Caller;
use super::cluster::COMMAND_TIMEOUT;
use super::error::{ApiError, into_revision};
use super::{exposure, forecast, history, losses, way_back};
use crate::features::Api;

/// The result of a change, or the predicted result of a dry run.
pub struct Made {
    /// The configuration's revision after the change.
    pub revision: u64,
    /// The cluster's state. It may already include later changes.
    pub cluster: Arc<ClusterState>,
    /// The predicted effect, if the request is a dry run.
    pub forecast: Option<Forecast>,
}

/// Whether a change is refused if it stops a working service or ends the way back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Guards {
    Enforced,
    Waived,
}

impl Guards {
    /// The guards of a request with this field `force`.
    pub fn unless(force: &Option<String>) -> Guards {
        if force.is_some() { Guards::Waived } else { Guards::Enforced }
    }
}

/// Checks that the caller is authorised to apply `command` to `cluster`, and that the change passes the guards. Unless
/// the request is a dry run, this function then proposes the command and waits until this director has applied it. If
/// `cluster` assumes a newer format, the switch is made just before the proposal.
pub async fn make(
    api: &Api,
    caller: &Caller,
    cluster: &ClusterState,
    command: ControlCommand,
    guards: Guards,
) -> Result<Made, ApiError> {
    let role = caller.identity.role;
    let in_use = api.node.cluster().ok_or(StoreError::NotMember)?.format;
    let switches_format = cluster.format > in_use;
    let is_guarded = guards == Guards::Enforced;
    if role < Role::Admin || caller.dry_run || is_guarded || switches_format {
        let new = predict(&api.node.store.with_current_subnets(cluster), command.clone())?;
        if role < Role::Admin {
            // If the pending revision is not confirmed, a rollback restores the previous health checks without an
            // admin's approval. The rollback does not undo changes to services, so validate this change against those
            // checks too.
            let restorable = match (&cluster.pending, &command) {
                (Some(pending), ControlCommand::Service(_)) => {
                    history::spec_of(api, pending.previous()).await?.groups
                }
                _ => Vec::new(),
            };
            if let Some(change) = exposure::find(cluster, &new, &restorable, role) {
                caller.require(Role::Admin, &change)?;
            }
        }
        let irreversible = way_back::obstacle(in_use, cluster, &new);
        let losses = losses::find(cluster, &new, &api.health.current(), now_s());
        if is_guarded {
            losses::require_none(&losses)?;
            way_back::require(irreversible.clone())?;
        }
        // A forecast runs the new health checks, so it must follow the check of the caller's rights.
        let mut forecast = None;
        if caller.dry_run && !matches!(command, ControlCommand::Service(_)) {
            forecast =
                Some(Forecast { irreversible, losses, ..forecast::of(api, cluster, &new).await });
        } else if is_guarded && forecast::is_risky(api, cluster, &new) {
            forecast = Some(forecast::of(api, cluster, &new).await);
        }
        if is_guarded && let Some(forecast) = &forecast {
            forecast::require_service(forecast)?;
        }
        if caller.dry_run {
            return Ok(Made { revision: new.revision, cluster: Arc::new(new), forecast });
        }
    }
    if switches_format {
        format::require(&api.node, &api.format_hold, cluster.format, "this configuration").await?;
    }
    let revision = commit(api, caller, command).await?;
    Ok(Made { revision, forecast: None, cluster: api.node.cluster().ok_or(StoreError::NotMember)? })
}

/// Predicts the state after a command, by running the Raft leader's checks and then applying the command to a copy.
pub fn predict(
    cluster: &ClusterState,
    mut command: ControlCommand,
) -> Result<ClusterState, ApiError> {
    control::edits::checks::stamp(cluster, &mut command);
    if let Some(refusal) = control::objection(cluster, &command) {
        return Err(refusal.into());
    }
    let proposal = Proposal { request: RequestId(0), command, incarnation: 0 };
    let cluster = ClusterState { requests: Vec::new(), ..cluster.clone() };
    let mut copy = ControlRecord { cluster, shards: Vec::new(), forced: Vec::new() };
    into_revision(control::apply(&mut copy, &ControlEntry::Command(Box::new(proposal))).outcome)?;
    Ok(copy.cluster)
}

async fn commit(api: &Api, caller: &Caller, command: ControlCommand) -> Result<u64, ApiError> {
    let (node, is_service) = (&api.node, matches!(command, ControlCommand::Service(_)));
    match node.store.control(command, COMMAND_TIMEOUT).await? {
        ControlOutcome::Refused(refusal) => Err(refusal.into()),
        ControlOutcome::Done { revision, number, .. } if is_service => {
            let is_applied = || node.cluster().map(|cluster| cluster.services.version) >= number;
            node.wait_until(COMMAND_TIMEOUT, is_applied).await.then_some(revision).ok_or_else(
                || {
                    let message = "the change is committed, but this director has not applied it";
                    ApiError::new(
                        ErrorCode::Unavailable,
                        message,
                        "read the service from another director",
                    )
                },
            )
        }
        ControlOutcome::Done { revision, .. } => {
            // Record the revision for the audit log now, because the client may disconnect during the wait below.
            caller.created_revision.set(revision).ok();
            let is_applied = || node.cluster().is_some_and(|cluster| cluster.revision >= revision);
            // Ignore a timeout. The change is committed, so it has succeeded even if this director has not applied it
            // yet.
            node.wait_until(COMMAND_TIMEOUT, is_applied).await;
            Ok(revision)
        }
    }
}
