//! Re-creates the control group on a surviving director after its majority is permanently lost.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use holdfast_schema::cluster::{ControlForm, DirectorId, Refusal, RefusalCode};
use holdfast_schema::format::Format;
use tokio::sync::oneshot;

use super::Store;
use super::command::heard;
use super::error::StoreError;
use super::machines::{control_record, control_records};
use super::member::Member;
use crate::codec;
use crate::codec::wire::{Address, ControlEntry};
use crate::control::recovery::{self, Standing, Survey};
use crate::raft::{Input, Rebuild};
use crate::storage;

/// How long the control group's driver may take.
const PATIENCE: Duration = Duration::from_secs(10);

fn unclear(cause: &str) -> StoreError {
    StoreError::Storage { place: "the control group".to_owned(), cause: cause.to_owned() }
}

impl Store {
    /// Reports the state of this director's control replica, so that the caller can determine whether the group is
    /// lost. `recovers` names a director that intends to re-create the group, which locks out all others for a while.
    pub async fn standing(&self, recovers: Option<DirectorId>) -> Result<Standing, StoreError> {
        let member = self.member()?;
        let control = &member.control.states[0];
        let (reply, answer) = oneshot::channel();
        let asked = member.control.handle.say(Input::Last(Address::CONTROL, reply));
        let last = match tokio::time::timeout(PATIENCE, answer).await {
            Ok(Ok(last)) if asked => last,
            _ => return Err(unclear("the local replica is not responding")),
        };
        let (conf, leader) = (control.conf(), control.progress().leader);
        let peers = member.transport.liveness().into_iter().map(|p| p.id);
        Ok(Standing {
            log: (last.generation, last.term, last.index),
            leader: (leader != 0).then_some(ControlForm::director(leader)),
            hears: peers.filter(|id| heard(&member, *id, None)).collect(),
            replica: control.replica(),
            voters: [conf.voters, conf.voters_outgoing]
                .into_iter()
                .filter(|half| !half.is_empty())
                .collect(),
            turn: recovers.map(|who| self.shared.turn.lock().ask(who, Instant::now())),
        })
    }

    /// Checks whether this director may re-create the control group without the `lost` directors, based on the reports
    /// of all others that responded. Returns the IDs of the lost directors.
    pub async fn may_recover(
        &self,
        lost: &[String],
        others: &BTreeMap<DirectorId, Standing>,
        recovers: Option<DirectorId>,
    ) -> Result<Vec<DirectorId>, StoreError> {
        let member = self.member()?;
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        let own = self.standing(recovers).await?;
        let survey = Survey { cluster: &view.cluster, me: member.me, own: &own, others };
        survey.judge(lost).map_err(StoreError::Refused)
    }

    /// Re-creates the control group from this director's state, without the `lost` directors, if that is permitted.
    pub async fn recover(
        &self,
        lost: &[String],
        reason: &str,
        others: &BTreeMap<DirectorId, Standing>,
    ) -> Result<(), StoreError> {
        let member = self.member()?;
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        let lost = self.may_recover(lost, others, Some(member.me)).await?;
        let format = view.cluster.format.max(Format::SECOND);
        storage::format::note(&self.shared.config.data_dir, format)?;
        self.begin_anew(&member, lost, reason.to_owned()).await
    }

    async fn begin_anew(
        &self,
        member: &Member,
        lost: Vec<DirectorId>,
        reason: String,
    ) -> Result<(), StoreError> {
        let me = member.me;
        let rebuild: Rebuild = Box::new(move |records, entries| {
            let mut record = control_record(&records)?;
            let entries: Vec<ControlEntry> = entries
                .iter()
                .map(|entry| codec::decode(entry).map_err(|e| e.to_string()))
                .collect::<Result<_, _>>()?;
            recovery::recover(&mut record, &entries, me, &lost, &reason).map_err(|r| r.message)?;
            Ok((record.cluster.control.generation, control_records(&record)))
        });
        let (reply, answer) = oneshot::channel();
        if !member.control.handle.say(Input::Recover(Address::CONTROL, rebuild, reply)) {
            return Err(unclear("its driver is busy; nothing was changed"));
        }
        match tokio::time::timeout(PATIENCE, answer).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(why))) => Err(StoreError::Refused(Refusal {
                code: RefusalCode::Precondition,
                message: format!("the control group was not re-created: {why}"),
                hint: "nothing was changed; check `holdfast status`".to_owned(),
            })),
            _ => Err(unclear("timed out; `holdfast status` shows whether it has a leader")),
        }
    }
}
