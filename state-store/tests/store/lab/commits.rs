//! Records a session table's part in commits.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::copies::BatchId;
use holdfast_schema::protection::{Commit, CommitTable, CommitVerdict, Mode, Origin, Plan};
use parking_lot::Mutex;

#[derive(Default)]
pub struct RecordedCommits {
    pub mode: Mutex<Option<Mode>>,
    pub stored: Mutex<Vec<Commit>>,
    pub verdicts: Mutex<Vec<(u32, CommitVerdict)>>,
}

impl CommitTable for RecordedCommits {
    fn set_plan(&self, plan: &Plan) {
        *self.mode.lock() = Some(plan.mode);
    }
    fn deliver(&self, _: Origin, verdicts: Vec<(u32, CommitVerdict)>) {
        self.verdicts.lock().extend(verdicts);
    }
    fn take_overdue(&self) -> Option<DirectorId> {
        None
    }
    fn store_commit(&self, commit: &Commit, _: BatchId) -> Option<CommitVerdict> {
        self.stored.lock().push(commit.clone());
        Some(CommitVerdict::Stored)
    }
    fn has_room(&self) -> bool {
        true
    }
}
