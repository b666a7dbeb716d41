//! Keeps the revisions that only the losing director of a [take-over](crate::control::take_over) had.

use holdfast_schema::cluster::{Cause, RevisionInfo};
use holdfast_schema::config::ClusterSpec;
use serde::{Deserialize, Serialize};

use super::History;
use crate::codec::disk::ControlRecord;

/// A revision that a take-over has superseded.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Superseded {
    /// The revision's description on the director that created it.
    pub info: RevisionInfo,
    /// The revision's configuration.
    pub spec: ClusterSpec,
}

/// Whether two descriptions belong to the same revision. One director may have missed its confirmation.
fn is_same(a: &RevisionInfo, b: &RevisionInfo) -> bool {
    (a.revision, &a.author, &a.message) == (b.revision, &b.author, &b.message)
}

/// The revisions of `old` that the history of a later generation lacks, oldest first.
pub fn superseded(old: &History, new: &History) -> Vec<Superseded> {
    let is_lost = |info: &&RevisionInfo| {
        // Older revisions may have been discarded from the new history.
        new.infos().next_back().is_some_and(|oldest| info.revision >= oldest.revision)
            && !new.infos().any(|kept| is_same(kept, info))
    };
    let with_spec = |info: &RevisionInfo| {
        Some(Superseded { info: info.clone(), spec: old.spec(info.revision).ok()?? })
    };
    old.infos().rev().filter(is_lost).filter_map(with_spec).collect()
}

/// Appends superseded revisions to the history, followed by a rollback to the current configuration, so that they are
/// never in force. The state becomes that of a new generation. Revisions that the history already has are skipped.
pub fn archive(record: &mut ControlRecord, history: &mut History, lost: &[Superseded]) {
    record.cluster.control.generation += 2;
    let message = |info: &RevisionInfo| {
        format!("superseded (was revision {}): {}", info.revision, info.message)
    };
    let is_new = |lost: &&Superseded| {
        !history
            .infos()
            .any(|kept| kept.author == lost.info.author && kept.message == message(&lost.info))
    };
    let lost: Vec<&Superseded> = lost.iter().filter(is_new).collect();
    if lost.is_empty() {
        return;
    }
    let (current, cluster) = (record.cluster.revision, &mut record.cluster);
    let spec = cluster.spec.clone();
    let mut append = |info: RevisionInfo, spec: &ClusterSpec| {
        cluster.revision += 1;
        history.push(RevisionInfo { revision: cluster.revision, ..info }, spec);
    };
    for Superseded { info, spec } in lost {
        // The revision numbers in a rollback's cause do not refer to this history.
        let (cause, message) = (Cause::Change, message(info));
        append(RevisionInfo { cause, message, confirm_within_ms: None, ..info.clone() }, spec);
    }
    let message = "keep the configuration of the later take-over".to_owned();
    append(RevisionInfo { message, ..super::anonymous(0, Cause::Rollback { to: current }) }, &spec);
}

/// The archived revisions, as long as no operator has changed the configuration since.
pub fn last_archived(history: &History) -> Option<std::ops::RangeInclusive<u64>> {
    match history.infos().next()? {
        RevisionInfo { revision, cause: Cause::Rollback { to }, author: None, .. } => {
            Some(to + 1..=revision - 1)
        }
        _ => None,
    }
}
