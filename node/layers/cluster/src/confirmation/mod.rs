//! Rolls back a change of the configuration that was not confirmed in time.
//!
//! Only the control group's leader performs the rollback. Every director tracks the remaining time, in case it becomes
//! the leader.
//!
//! The leader replicates the remaining time, and proposes the rollback as an ordinary revision. If a confirmation races
//! with the rollback, the command that commits first wins. Other changes are refused while a change is pending, because
//! the rollback would undo them or need a merge. The time during which all directors are down is not deducted.

pub mod timer;

use std::sync::Arc;
use std::time::Duration;

use holdfast_admin::{Finding, FindingKind, PendingStatus};
use holdfast_node_os::clock::{mono_ms, unix_ms};
use holdfast_schema::cluster::{
    Author, Cause, ClusterState, ControlCommand, ControlOutcome, NewRevision, PendingChange,
    RefusalCode, RevisionCommand,
};
use holdfast_schema::config::format_millis;
use parking_lot::Mutex;
use timer::{Action, Timer};

use crate::Node;

/// The interval between checks while a change is pending.
const TICK: Duration = Duration::from_millis(200);

/// The time limit of one proposal.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before a rollback that was refused is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A rollback counts as overdue this many milliseconds after its deadline. The delay allows for an election.
const OVERDUE_MS: i64 = 5_000;

/// The maximum length of a recorded refusal, which may list a problem for every listener.
const MAX_FAILURE_CHARS: usize = 1_000;

/// The deadline of the change that awaits confirmation.
pub type Confirmation = Mutex<Timer>;

/// Describes the pending change, if there is one.
pub fn status(timer: &Confirmation, cluster: &ClusterState) -> Option<PendingStatus> {
    let pending = cluster.pending.as_ref()?;
    let left_ms = timer.lock().left_ms(pending, mono_ms());
    let overdue = || "it needs a majority of the control group's voters".to_owned();
    Some(PendingStatus {
        revision: pending.revision,
        rolls_back_to: pending.previous(),
        remaining_ms: u32::try_from(left_ms).unwrap_or(0),
        problem: pending.failure.clone().or_else(|| (left_ms < -OVERDUE_MS).then(overdue)),
    })
}

/// Describes the pending change. It is a problem if its rollback is overdue.
pub fn finding(pending: &PendingStatus) -> Finding {
    let PendingStatus { revision, rolls_back_to: to, .. } = pending;
    match &pending.problem {
        None => FindingKind::Configuration.note(
            "pending change",
            format!("revision {revision} awaits confirmation, and will be rolled back to {to} without it"),
            "keep the change with `holdfast config confirm`",
        ),
        Some(problem) => FindingKind::Configuration.problem(
            "pending change",
            format!("revision {revision} was not confirmed, but its rollback is overdue: {problem}"),
            "remove that cause, or keep the change with `holdfast config confirm`",
        ),
    }
}

/// Runs the countdown of each pending change.
pub async fn run(node: Arc<Node>, timer: Arc<Confirmation>) {
    let mut changes = node.store.cluster();
    loop {
        let pending = changes.borrow_and_update().as_ref().and_then(|c| c.pending.clone());
        let Some(pending) = pending else {
            match changes.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        };
        let action = timer.lock().action(&pending, mono_ms());
        match action.filter(|_| node.control_term().is_some()) {
            Some(Action::Record(remaining_ms)) => record(&node, &pending, remaining_ms, None).await,
            Some(Action::RollBack) => {
                if let Err(failure) = roll_back(&node, &pending).await {
                    let failure: String = failure.chars().take(MAX_FAILURE_CHARS).collect();
                    if pending.failure.as_ref() != Some(&failure) {
                        let revision = pending.revision;
                        tracing::error!(
                            revision,
                            failure,
                            "cannot roll back an unconfirmed change"
                        );
                        record(&node, &pending, 0, Some(failure)).await;
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            None => {}
        }
        tokio::time::sleep(TICK).await;
    }
}

async fn record(node: &Node, pending: &PendingChange, remaining_ms: u32, failure: Option<String>) {
    let countdown =
        RevisionCommand::Countdown { revision: pending.revision, remaining_ms, failure };
    if let Err(error) = node.store.control(ControlCommand::Revision(countdown), TIMEOUT).await {
        tracing::warn!(%error, "cannot record the time left for a confirmation; retrying");
    }
}

/// Proposes the rollback, and returns the reason if it is impossible. The sessions on the listeners and backends that
/// the change added do not prevent it. `Ok` does not imply success: the caller retries while the change is pending.
async fn roll_back(node: &Node, pending: &PendingChange) -> Result<(), String> {
    let (revision, to, history) = (pending.revision, pending.previous(), node.store.history());
    if history.is_empty() {
        return Ok(());
    }
    let rebuilt = tokio::task::spawn_blocking(move || history.spec(to)).await;
    let spec = rebuilt.map_err(|error| error.to_string())??;
    let new = NewRevision {
        expected: revision,
        spec: spec.ok_or_else(|| format!("revision {to} is missing from the history"))?,
        cause: Cause::AutomaticRollback { to },
        author: Author {
            user: "holdfastd".to_owned(),
            sudo_user: None,
            director: node.spec.id.clone(),
            time_s: unix_ms() / 1_000,
        },
        message: format!(
            "revision {revision} was not confirmed within {}",
            format_millis(pending.within_ms)
        ),
        force: None,
        confirm_within_ms: None,
    };
    let command = ControlCommand::Revision(RevisionCommand::Create(Box::new(new)));
    match node.store.control(command, TIMEOUT).await {
        Ok(ControlOutcome::Done { .. }) => {
            tracing::warn!(revision, to, "rolled back a change that was not confirmed in time");
        }
        Ok(ControlOutcome::Refused(refusal)) => {
            let is_pending = node.cluster().is_some_and(|cluster| cluster.pending.is_some());
            if is_pending && refusal.code != RefusalCode::RevisionConflict {
                return Err(refusal.message);
            }
        }
        Err(error) => tracing::warn!(revision, %error, "cannot propose the rollback; retrying"),
    }
    Ok(())
}
