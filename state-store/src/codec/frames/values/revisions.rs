//! Builds the sample values for the configuration's history.

use holdfast_schema::cluster::BackendAdjustment;
use holdfast_schema::cluster::*;

use super::{Samples, name};
use crate::codec::disk::{Fragment, StoredRevision};

impl Samples {
    fn author(&self, time_s: u64) -> Author {
        Author { user: "root".into(), sudo_user: Some("ada".into()), director: "d1".into(), time_s }
    }

    pub(super) fn stored_revisions(&self) -> Vec<(&'static str, StoredRevision)> {
        let causes = each!(self.0, Cause {
            6 Cause::Initial => Cause::Initial,
            6 Cause::Change => Cause::Change,
            6 Cause::Rollback { .. } => Cause::Rollback { to: 1 },
            6 Cause::AutomaticRollback { .. } => Cause::AutomaticRollback { to: 2 },
        });
        let stored = |cause| StoredRevision {
            info: RevisionInfo {
                revision: 3,
                cause,
                author: Some(self.author(4)),
                message: "message".into(),
                force: Some("why".into()),
                confirm_within_ms: Some(5),
                confirmed_by: Some(self.author(6)),
            },
            content: vec![Fragment { literal: vec![7, 8], from: 9, length: 10 }],
        };
        causes.into_iter().map(|(name, cause)| (name, stored(cause))).collect()
    }

    pub(super) fn revision_commands(&self) -> Vec<(&'static str, RevisionCommand)> {
        each!(self.0, RevisionCommand {
            6 RevisionCommand::Create(_) => RevisionCommand::Create(Box::new(NewRevision {
                expected: 11,
                spec: self.spec(),
                cause: Cause::Rollback { to: 12 },
                author: self.author(13),
                message: "message".into(),
                force: Some("why".into()),
                confirm_within_ms: Some(14),
            })),
            6 RevisionCommand::Confirm { .. } => {
                RevisionCommand::Confirm { revision: 15, author: self.author(16) }
            },
            6 RevisionCommand::Countdown { .. } => {
                RevisionCommand::Countdown { revision: 17, remaining_ms: 18, failure: Some("cause".into()) }
            },
            7 RevisionCommand::Edit(_) => self.edit_command(Edit::RemoveGroup { name: "g9".into() }),
        })
    }

    pub(super) fn edit_command(&self, edit: Edit) -> RevisionCommand {
        RevisionCommand::Edit(Box::new(NewEdit {
            edit,
            basis: Some([23; 16]),
            validated: Some(24),
            author: self.author(25),
            message: "message".into(),
            force: Some("why".into()),
        }))
    }

    pub(super) fn edits(&self) -> Vec<(&'static str, Edit)> {
        let (spec, group) = (self.spec(), || "g0".to_owned());
        let backend = Box::new(spec.groups[0].backends[0].clone());
        let change = BackendAdjustment {
            weight: Some(26),
            draining: Some(true),
            drain_deadline_ms: Some(27),
        };
        each!(self.0, Edit {
            7 Edit::PutListener(_) => Edit::PutListener(Box::new(spec.listeners[0].clone())),
            7 Edit::RemoveListener { .. } => Edit::RemoveListener { name: "l0".into() },
            7 Edit::PutGroup(_) => Edit::PutGroup(Box::new(spec.groups[0].clone())),
            7 Edit::RemoveGroup { .. } => Edit::RemoveGroup { name: group() },
            7 Edit::PutBackend { .. } => Edit::PutBackend { group: group(), backend },
            7 Edit::RemoveBackend { .. } => Edit::RemoveBackend { group: group(), name: "b0".into() },
            7 Edit::AdjustBackends { .. } => {
                Edit::AdjustBackends { group: group(), backends: [("b0".into(), change)].into() }
            },
        })
    }

    pub(super) fn pending(&self) -> Option<PendingChange> {
        (self.0 >= 6).then(|| PendingChange {
            revision: 19,
            within_ms: 20,
            remaining_ms: 21,
            failure: Some("cause".into()),
            lips: [("10.99.0.2".parse().unwrap(), DirectorId(22))].into(),
            certificates: ["c1".into()].into(),
        })
    }
}
