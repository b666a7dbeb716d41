//! Applies the commands that create and confirm revisions of the configuration.
//!
//! While a change awaits confirmation, only a rollback may follow it. The automatic rollback therefore never undoes
//! another operator's change, and always restores the directly preceding revision.

use std::borrow::Cow;
use std::collections::BTreeMap;

use holdfast_schema::cluster::{
    Cause, CertificateChange, ClusterState, ControlCommand, LipAssignment, NewRevision,
    PendingChange, Refusal, RefusalCode, RevisionCommand, certificate_uses,
};

use super::{CommandResult, configure, edits, record_forced, refuse};
use crate::codec::disk::ControlRecord;

const PENDING_HINT: &str =
    "`holdfast config confirm` keeps it, and `holdfast config rollback` undoes it";

/// Refuses a change of the configuration while another change awaits confirmation.
pub fn require_none_pending(cluster: &ClusterState) -> Result<(), Refusal> {
    let Some(PendingChange { revision, .. }) = &cluster.pending else { return Ok(()) };
    let message = format!("nothing was changed: revision {revision} awaits confirmation");
    refuse(RefusalCode::Precondition, message, PENDING_HINT)
}

pub(super) fn apply(record: &mut ControlRecord, command: &RevisionCommand) -> CommandResult {
    let cluster = &mut record.cluster;
    match command {
        RevisionCommand::Create(new) => {
            create(cluster, new)?;
            if let Some(reason) = &new.force {
                record_forced(record, "configure", reason);
            }
        }
        RevisionCommand::Edit(new) => {
            edits::apply(cluster, new)?;
            if let Some(reason) = &new.force {
                record_forced(record, "configure", reason);
            }
        }
        RevisionCommand::Confirm { revision, .. } => {
            pending(cluster, *revision)?;
            cluster.pending = None;
        }
        RevisionCommand::Countdown { revision, remaining_ms, failure } => {
            let pending = pending(cluster, *revision)?;
            pending.remaining_ms = pending.remaining_ms.min(*remaining_ms);
            pending.failure.clone_from(failure);
        }
    }
    Ok(None)
}

fn pending(cluster: &mut ClusterState, revision: u64) -> Result<&mut PendingChange, Refusal> {
    match cluster.pending.as_mut().filter(|pending| pending.revision == revision) {
        Some(pending) => Ok(pending),
        None => refuse(
            RefusalCode::Precondition,
            format!("revision {revision} does not await confirmation"),
            "`holdfast config history` shows whether it was confirmed or rolled back",
        ),
    }
}

fn create(cluster: &mut ClusterState, new: &NewRevision) -> Result<(), Refusal> {
    configure::require_revision(cluster, new.expected)?;
    match new.cause {
        Cause::Initial | Cause::Change => require_none_pending(cluster)?,
        // A confirmation may have overtaken the leader's proposal.
        Cause::AutomaticRollback { .. } => {
            pending(cluster, new.expected)?;
        }
        Cause::Rollback { .. } => {}
    }
    if undoes_pending(cluster, new) {
        return_lips(cluster);
    }
    cluster.pending = None;
    let mut lips: BTreeMap<_, _> =
        cluster.lips.iter().filter_map(|(ip, lip)| Some((*ip, lip.owner?))).collect();
    let uses = certificate_uses(&cluster.spec);
    let certificates = uses.iter().map(|place| place.certificate.to_owned()).collect();
    configure::configure(cluster, new.expected, &new.spec)?;
    if let Some(within_ms) = new.confirm_within_ms {
        lips.retain(|ip, _| cluster.lips.get(ip).is_none_or(|lip| lip.owner.is_none()));
        cluster.pending = Some(PendingChange {
            revision: cluster.revision,
            within_ms,
            remaining_ms: within_ms,
            failure: None,
            lips,
            certificates,
        });
    }
    Ok(())
}

fn undoes_pending(cluster: &ClusterState, new: &NewRevision) -> bool {
    cluster.pending.as_ref().is_some_and(|pending| new.cause.restores() == Some(pending.previous()))
}

/// Returns the local IPs that the pending change has quarantined to their owners. The restored pool could otherwise be
/// too small. No quarantine is needed, because the sessions on these addresses were opened by the same directors.
fn return_lips(cluster: &mut ClusterState) {
    for (ip, director) in cluster.pending.iter().flat_map(|pending| &pending.lips) {
        let is_unassigned = cluster.lips.get(ip).is_none_or(|lip| lip.owner.is_none());
        if is_unassigned && cluster.members.contains_key(director) {
            cluster.lips.insert(*ip, LipAssignment { owner: Some(*director), quarantined: false });
        }
    }
}

/// Returns the reason why the leader refuses to propose a new revision.
pub(super) fn objection(cluster: &ClusterState, new: &NewRevision) -> Option<Refusal> {
    let mut cluster = Cow::Borrowed(cluster);
    if undoes_pending(&cluster, new) {
        return_lips(cluster.to_mut());
    }
    let spec = Box::new(new.spec.clone());
    super::objection(
        &cluster,
        &ControlCommand::Configure { expected: new.expected, spec, force: None },
    )
}

/// Refuses to remove a certificate that the rollback of the pending change needs.
pub(super) fn certificate_objection(
    cluster: &ClusterState,
    change: &CertificateChange,
) -> Option<Refusal> {
    let (CertificateChange::Remove { name }, Some(pending)) = (change, &cluster.pending) else {
        return None;
    };
    pending.certificates.contains(name).then(|| Refusal {
        code: RefusalCode::Precondition,
        message: format!(
            "revision {} awaits confirmation, and its rollback needs certificate {name}",
            pending.revision
        ),
        hint: PENDING_HINT.to_owned(),
    })
}
