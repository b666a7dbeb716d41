//! Preserves changes that would otherwise be lost after a [take-over](crate::control::take_over). These changes exist
//! only on the director whose state has the lower generation.

use holdfast_schema::cluster::{Cause, ClusterState, RevisionInfo};
use holdfast_schema::config::ClusterSpec;
use serde::{Deserialize, Serialize};

use super::History;
use crate::control::merge::{self, Change};
use crate::control::past;

/// The amount by which a merge raises the generation.
pub const MERGE_STEP: u32 = 2;

/// A change that a take-over has superseded.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Superseded {
    /// A revision of the configuration.
    Revision(Box<Revision>),
    /// Any other kind of change.
    Item(Box<Change>),
}

/// A revision with its configuration.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Revision {
    /// The revision's description on the director that created it.
    pub info: RevisionInfo,
    /// The revision's configuration.
    pub spec: ClusterSpec,
}

/// Whether two descriptions belong to the same revision. Ignores whether the revision was confirmed, because one
/// director may have missed the confirmation.
fn is_same(a: &RevisionInfo, b: &RevisionInfo) -> bool {
    (a.revision, &a.author, &a.message) == (b.revision, &b.author, &b.message)
}

/// The revisions in `old` that are missing from `new`, oldest first. `new` is the history of a later generation.
pub fn superseded(old: &History, new: &History) -> Vec<Superseded> {
    let is_lost = |info: &&RevisionInfo| {
        // Ignore a revision that predates the oldest revision in `new`, because `new` may have discarded it for its
        // age.
        new.infos().next_back().is_some_and(|oldest| info.revision >= oldest.revision)
            && !new.infos().any(|kept| is_same(kept, info))
    };
    let with_spec = |info: &RevisionInfo| {
        Some(Superseded::Revision(Box::new(Revision {
            info: info.clone(),
            spec: old.spec(info.revision).ok()??,
        })))
    };
    old.infos().rev().filter(is_lost).filter_map(with_spec).collect()
}

/// Merges superseded changes into the state, and raises the control group's generation. Merging the same changes again
/// only raises the generation.
pub fn archive(cluster: &mut ClusterState, history: &mut History, lost: &[Superseded]) {
    cluster.control.generation += MERGE_STEP;
    let (mut revisions, mut items) = (Vec::new(), Vec::new());
    for lost in lost {
        match lost {
            Superseded::Revision(revision) => revisions.push(revision.as_ref()),
            Superseded::Item(item) => items.push(item.as_ref().clone()),
        }
    }
    merge::merge(cluster, &items, |cluster| append(cluster, history, revisions));
}

/// Appends the revisions that the pair's other director created while the two were separated. They take effect only if
/// this director created no revision in that time. Otherwise a rollback to the current configuration is appended after
/// them. Revisions that the history already has are skipped.
fn append(cluster: &mut ClusterState, history: &mut History, mut lost: Vec<&Revision>) {
    let origin =
        |info: &RevisionInfo| format!("(was revision {}): {}", info.revision, info.message);
    lost.retain(|Revision { info, .. }| {
        !history
            .infos()
            .any(|kept| kept.author == info.author && kept.message.ends_with(&origin(info)))
    });
    let is_confirmed = |lost: &&Revision| {
        lost.info.confirm_within_ms.is_none() || lost.info.confirmed_by.is_some()
    };
    let continues = lost.first().is_some_and(|first| first.info.revision > cluster.revision);
    let last = lost
        .iter()
        .rposition(is_confirmed)
        .filter(|last| continues && merge::adopt(cluster, &lost[*last].spec));
    let adopted = last.map_or(0, |last| last + 1);
    let (current, spec) = (cluster.revision + adopted as u64, cluster.spec.clone());
    let mut push = |info: RevisionInfo, spec: &ClusterSpec| {
        cluster.revision += 1;
        history.push(RevisionInfo { revision: cluster.revision, ..info }, spec);
    };
    for (index, Revision { info, spec }) in lost.iter().enumerate() {
        let message =
            format!("{} {}", if index < adopted { "merged" } else { "superseded" }, origin(info));
        // Record every revision as a plain change, because a rollback's cause would refer to revision numbers of the
        // other director's history.
        push(
            RevisionInfo { cause: Cause::Change, message, confirm_within_ms: None, ..info.clone() },
            spec,
        );
    }
    if adopted < lost.len() {
        let message = "keep the configuration of the director that took over".to_owned();
        push(
            RevisionInfo { message, ..super::anonymous(0, Cause::Rollback { to: current }) },
            &spec,
        );
    }
    if adopted > 0 && past::has_extensions(cluster.format) {
        cluster.extensions.merging.differences.insert("the configuration".to_owned(), true);
    }
}

/// Returns the revisions that the last merge took from the pair's other director and then rolled back. Returns `None`
/// once the configuration has changed again.
pub fn last_archived(history: &History) -> Option<std::ops::RangeInclusive<u64>> {
    match history.infos().next()? {
        RevisionInfo { revision, cause: Cause::Rollback { to }, author: None, .. } => {
            Some(to + 1..=revision - 1)
        }
        _ => None,
    }
}
