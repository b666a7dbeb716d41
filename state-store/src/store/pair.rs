//! Lets either director of a pair continue alone, although only one of them votes: see [`crate::control::take_over`].

use std::path::Path;

use holdfast_schema::cluster::DirectorId;

use super::Store;
use super::recovery::rebuild;
use crate::control::take_over;
use crate::error::StoreError;
use crate::history::superseded::{self, Superseded};
use crate::life::{Action, Event, Recreation};
use crate::raft::Rebuild;

/// The file that keeps superseded revisions until they are archived. They must be on disk, because the other director's
/// take-over can force this director to restart.
const SUPERSEDED_FILE: &str = "superseded.json";

pub(super) fn read_superseded(data_dir: &Path) -> Vec<Superseded> {
    let Ok(json) = std::fs::read(data_dir.join(SUPERSEDED_FILE)) else { return Vec::new() };
    serde_json::from_slice(&json)
        .inspect_err(|error| tracing::warn!(%error, "cannot parse {SUPERSEDED_FILE}"))
        .unwrap_or_default()
}

pub(super) fn write_superseded(data_dir: &Path, lost: &[Superseded]) {
    let path = data_dir.join(SUPERSEDED_FILE);
    let write = || {
        if lost.is_empty() {
            std::fs::remove_file(&path)
        } else {
            holdfast_common::file::replace(&path, 0o600, &serde_json::to_vec(lost)?)
        }
    };
    if let Err(error) = write() {
        tracing::warn!(%error, "cannot update {SUPERSEDED_FILE}");
    }
}

impl Recreation {
    /// Returns a function that re-creates the control group's state, with director `me` as the only voter.
    pub fn rebuild(self, me: DirectorId) -> Rebuild {
        rebuild(move |record, _| {
            let other = take_over::take_over(record, me).map_err(|refusal| refusal.message)?;
            if let Recreation::ReplaceReverted(incarnation) = self {
                tracing::warn!(%other, "the other director's disk has returned to an older state; taking over");
                // If an earlier run has already used this boot count, record a higher count. That makes the reverted
                // director restart with an unused count.
                let other = record.cluster.members.entry(other);
                other.and_modify(|m| m.incarnation += u64::from(m.incarnation == incarnation));
            }
            Ok(vec![other])
        })
    }
}

/// Returns a function that re-creates the control group's state, with the revisions in `lost` added to its history.
pub fn archiving(me: DirectorId, lost: Vec<Superseded>) -> Rebuild {
    rebuild(move |record, history| {
        let other = take_over::check(&record.cluster, me).map_err(|r| r.message)?.id;
        // Add no revisions while a change awaits confirmation, because its automatic rollback restores the revision
        // that directly precedes the current revision.
        if record.cluster.pending.is_some() {
            return Err("a change awaits confirmation".to_owned());
        }
        superseded::archive(&mut record.cluster, history, &lost);
        record.cluster.control.first = record.cluster.control.replica(me);
        Ok(vec![other])
    })
}

impl Store {
    /// Makes this director the only voter of every Raft group. Fails unless the cluster has two members and the other
    /// one is silent.
    pub async fn take_over(&self) -> Result<(), StoreError> {
        match self.member()?.ask(Event::TakeOver).await {
            Some(Action::TookOver(result)) => result.map_err(StoreError::Refused),
            _ => Err(StoreError::Closed),
        }
    }

    /// The revisions and other changes that this director lost when the other director took over.
    pub fn superseded(&self) -> Vec<Superseded> {
        self.shared.member().map(|m| m.life.lock().superseded().to_vec()).unwrap_or_default()
    }

    /// Adds `lost` to the history. These are the other director's revisions that a take-over has superseded. Fails
    /// unless this director is the leader of a pair.
    pub async fn archive(&self, lost: Vec<Superseded>) -> Result<(), StoreError> {
        let member = self.member()?;
        self.recreate_control_group(&member, archiving(member.me, lost)).await
    }
}
