//! Re-creates the control group on a surviving director after the group has permanently lost its majority.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use holdfast_schema::cluster::{ControlFormation, DirectorId, Refusal, RefusalCode};
use tokio::sync::oneshot;

use super::Store;
use super::command::is_running;
use super::machines::{control_record, records_with_history};
use super::member::Member;
use crate::codec;
use crate::codec::disk::ControlRecord;
use crate::codec::wire::{Address, LogState};
use crate::control::past;
use crate::control::recovery::{self, RecoveryReport, Survey};
use crate::error::StoreError;
use crate::history::History;
use crate::raft::{Input, Rebuild, Rebuilt};
use crate::storage;

/// How long to wait for a reply from the driver that runs the control group's local replica.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn control_error(cause: &str) -> StoreError {
    StoreError::Storage { location: "the control group".to_owned(), cause: cause.to_owned() }
}

/// Returns a function that computes the initial state of the re-created control group (its next *generation*). `change`
/// receives the state with all local log entries applied. `change` must set the new generation number, and return that
/// generation's initial learners.
pub(super) fn rebuild(
    change: impl FnOnce(&mut ControlRecord, &mut History) -> Result<Vec<DirectorId>, String>
    + Send
    + 'static,
) -> Rebuild {
    Box::new(move |records, entries| {
        let (mut record, mut history) =
            (control_record(&records)?, History::from_records(&records)?);
        // Apply even the entries that are not known to be committed, because a majority may have committed them.
        for entry in &entries {
            history.apply(&mut record, &codec::decode(entry).map_err(|e| e.to_string())?);
        }
        let (learners, control) = (change(&mut record, &mut history)?, &record.cluster.control);
        Ok(Rebuilt {
            generation: control.generation,
            records: records_with_history(&record, &history),
            learners: learners.into_iter().map(|director| control.replica(director)).collect(),
        })
    })
}

impl Member {
    pub(super) async fn control_log(&self) -> Result<LogState, StoreError> {
        let (reply, answer) = oneshot::channel();
        let sent = self.control.handle.send(Input::LogEnd(Address::CONTROL, reply));
        match tokio::time::timeout(DRIVER_TIMEOUT, answer).await {
            Ok(Ok(last)) if sent => Ok(last),
            _ => Err(control_error("the local replica is not responding")),
        }
    }
}

impl Store {
    /// Reports the state of this director's control replica, so that the caller can determine whether the group is
    /// lost. `recoverer` names a director that intends to re-create the group. Naming it prevents all other directors
    /// from doing so for a while.
    pub async fn recovery_report(
        &self,
        recoverer: Option<DirectorId>,
    ) -> Result<RecoveryReport, StoreError> {
        let member = self.member()?;
        let control = &member.control.states[0];
        let last = member.control_log().await?;
        let (conf, leader) = (control.conf(), control.progress().leader);
        let peers = member.transport.liveness().into_iter().map(|p| p.id);
        Ok(RecoveryReport {
            log: (last.generation, last.term, last.index),
            leader: (leader != 0).then_some(ControlFormation::director(leader)),
            live_peers: peers.filter(|id| is_running(&member, *id, None)).collect(),
            replica: control.replica(),
            voters: [conf.voters, conf.voters_outgoing]
                .into_iter()
                .filter(|half| !half.is_empty())
                .collect(),
            lease_holder: recoverer.map(|director| {
                self.shared.recovery_lease.lock().acquire(director, Instant::now())
            }),
        })
    }

    /// Checks whether this director may re-create the control group without the `lost` directors, based on the reports
    /// of all other directors that responded. Returns the IDs of the lost directors.
    pub async fn check_recovery(
        &self,
        lost: &[String],
        others: &BTreeMap<DirectorId, RecoveryReport>,
        recoverer: Option<DirectorId>,
    ) -> Result<Vec<DirectorId>, StoreError> {
        let member = self.member()?;
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        let own = self.recovery_report(recoverer).await?;
        let survey = Survey { cluster: &view.cluster, me: member.me, local_report: &own, others };
        survey.validate(lost).map_err(StoreError::Refused)
    }

    /// Re-creates the control group from this director's state, without the `lost` directors, if that is permitted.
    pub async fn recover(
        &self,
        lost: &[String],
        reason: &str,
        others: &BTreeMap<DirectorId, RecoveryReport>,
    ) -> Result<(), StoreError> {
        let member = self.member()?;
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        let lost = self.check_recovery(lost, others, Some(member.me)).await?;
        let format = view.cluster.format.max(past::WITH_GENERATIONS);
        storage::format::record(&self.shared.config.data_dir, format)?;
        let (me, reason) = (member.me, reason.to_owned());
        let change = rebuild(move |record, _| {
            recovery::recover(record, &[], me, &lost, &reason).map_err(|r| r.message)?;
            Ok(Vec::new())
        });
        self.recreate_control_group(&member, change).await
    }

    /// Re-creates the control group with this director as its only voter.
    pub(super) async fn recreate_control_group(
        &self,
        member: &Member,
        rebuild: Rebuild,
    ) -> Result<(), StoreError> {
        let (reply, answer) = oneshot::channel();
        if !member.control.handle.send(Input::Recover(Address::CONTROL, rebuild, reply)) {
            return Err(control_error("its driver is busy; nothing was changed"));
        }
        match tokio::time::timeout(DRIVER_TIMEOUT, answer).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(cause))) => Err(StoreError::Refused(Refusal {
                code: RefusalCode::Precondition,
                message: format!("the control group was not re-created: {cause}"),
                hint: "nothing was changed; check `holdfast status`".to_owned(),
            })),
            _ => Err(control_error("timed out; `holdfast status` shows whether it has a leader")),
        }
    }
}
