//! Lets either director of a pair continue alone, although only one of them votes: see [`crate::control::take_over`].

use std::path::Path;
use std::time::Duration;

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, DirectorId, ExtensionCommand, MemberState,
};
use holdfast_schema::format::Format;

use super::Store;
use super::command::is_running;
use super::member::Member;
use super::published::View;
use super::recovery::{control_error, rebuild};
use crate::codec::wire::Request;
use crate::control::merge;
use crate::control::take_over::{self, partner};
use crate::error::StoreError;
use crate::history::superseded::{self, Superseded};
use crate::raft::{Input, Rebuild};

/// How long a director tries to reach the other director, both at startup and before a take-over.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long to wait for the leader's heartbeat after the first contact with the other director.
const HEARTBEAT_DELAY: Duration = Duration::from_millis(300);

/// The time limit for transferring this director's Raft votes to the other director at shutdown.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The time limit for recording this director's start after its take-over.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The file that keeps superseded revisions until they are archived. They must be on disk, because the other director's
/// take-over can force this director to restart.
const SUPERSEDED_FILE: &str = "superseded.json";

pub(super) fn read_superseded(data_dir: &Path) -> Vec<Superseded> {
    let Ok(json) = std::fs::read(data_dir.join(SUPERSEDED_FILE)) else { return Vec::new() };
    serde_json::from_slice(&json)
        .inspect_err(|error| tracing::warn!(%error, "cannot parse {SUPERSEDED_FILE}"))
        .unwrap_or_default()
}

fn write_superseded(data_dir: &Path, lost: &[Superseded]) -> std::io::Result<()> {
    let path = data_dir.join(SUPERSEDED_FILE);
    match lost.is_empty() {
        true => std::fs::remove_file(path),
        false => holdfast_common::file::replace(&path, 0o600, &serde_json::to_vec(lost)?),
    }
}

/// Returns a function that re-creates the control group's state for a take-over by director `me`.
pub fn taking_over(me: DirectorId) -> Rebuild {
    rebuild(move |record, _| Ok(vec![take_over::take_over(record, me).map_err(|r| r.message)?]))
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
        let member = self.member()?;
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        let other = take_over::check(&view.cluster, member.me).map_err(StoreError::Refused)?;
        if self.responds(&member, other.id).await || is_running(&member, other.id, None) {
            return Err(StoreError::Refused(take_over::alive(other, "it responds")));
        }
        self.recreate_control_group(&member, taking_over(member.me)).await?;
        if view.cluster.format >= Format::TENTH {
            // Wait until this director's start has been recorded, because recording it clears the set of stopped
            // directors. Only then record the other director as stopped.
            if !member.wait_until(START_TIMEOUT, || member.is_announced()).await {
                return Err(control_error(
                    "this director's start is not recorded yet; repeat the take-over",
                ));
            }
            let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
            let other = take_over::check(&view.cluster, member.me).map_err(StoreError::Refused)?;
            let stop = ExtensionCommand::Stop(other.id, other.incarnation);
            self.control(ControlCommand::Extension(stop), HAND_OVER_TIMEOUT).await?;
        }
        Ok(())
    }

    /// The revisions and other changes that this director lost when the other director took over.
    pub fn superseded(&self) -> Vec<Superseded> {
        self.shared.member().map(|m| m.superseded.lock().clone()).unwrap_or_default()
    }

    /// Discards superseded revisions that the leader has archived.
    pub fn forget_superseded(&self, archived: &[Superseded]) {
        if let Some(member) = self.shared.member() {
            member.change_superseded(|all| all.retain(|lost| !archived.contains(lost)));
        }
    }

    /// Adds `lost` to the history. These are the other director's revisions that a take-over has superseded. Fails
    /// unless this director is the leader of a pair.
    pub async fn archive(&self, lost: Vec<Superseded>) -> Result<(), StoreError> {
        let member = self.member()?;
        self.recreate_control_group(&member, archiving(member.me, lost)).await
    }

    /// Records that this director is stopping. The record permits the other director of the pair to change active
    /// backends alone, once this director is down.
    pub(super) async fn record_stop(&self, member: &Member, view: &View) {
        let other = super::stale::compared_partner(&view.cluster, member.me);
        if other.is_some_and(|other| is_running(member, other, None)) && member.failure().is_none()
        {
            let command =
                ControlCommand::Extension(ExtensionCommand::Stop(member.me, member.incarnation));
            if let Err(error) = self.control(command, CONTACT_TIMEOUT).await {
                tracing::warn!(%error, "cannot record the stop");
            }
        }
    }

    async fn responds(&self, member: &Member, other: DirectorId) -> bool {
        let contact = async {
            while self.request(member, other, &Request::Applied, CONTACT_TIMEOUT).await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(CONTACT_TIMEOUT, contact).await.is_ok()
    }

    /// Contacts the other director of a pair at startup, to learn whether it has taken over. A take-over re-creates the
    /// control group, and this director must not record its start in the old group.
    pub(super) async fn meet_partner(&self, member: &Member) {
        let view = self.shared.published.view();
        let Some(other) = view.and_then(|view| Some(partner(&view.cluster, member.me)?.id)) else {
            return;
        };
        if self.responds(member, other).await {
            let mut unverified = member.unverified.subscribe();
            // Wait until the control logs have been compared. If this director is the voter and its disk was reverted,
            // the other director must take over before this director continues. The wait can be long, because the other
            // director first has to time out waiting for a leader.
            let _ =
                tokio::time::timeout(HAND_OVER_TIMEOUT, unverified.wait_for(|count| *count == 0))
                    .await
                    .is_ok();
            member.wait_until(HEARTBEAT_DELAY, || member.control_leader() == Some(other)).await;
        }
    }
}

impl Member {
    /// Moves this director's votes to the other director of a pair, if that director is in service.
    pub(super) async fn hand_over(&self, view: &View) {
        let other =
            partner(&view.cluster, self.me).filter(|m| m.state == MemberState::Active && !m.down);
        if !other.is_some_and(|other| is_running(self, other.id, None)) || self.failure().is_some()
        {
            return;
        }
        let control = view.cluster.is_bare_pair().then_some(&self.control);
        let drivers = || self.sessions.get().into_iter().chain(control);
        drivers().for_each(|groups| _ = groups.handle.send(Input::HandOver));
        let votes = || {
            drivers().flat_map(|groups| &groups.states).any(|state| {
                state.replica_config().voter_sets().flatten().any(|voter| *voter == state.replica())
            })
        };
        if !self.wait_until(HAND_OVER_TIMEOUT, || !votes()).await {
            tracing::warn!("the other director has not taken this director's votes");
        }
    }

    fn change_superseded(&self, change: impl FnOnce(&mut Vec<Superseded>)) {
        let mut all = self.superseded.lock();
        let before = all.len();
        change(&mut all);
        if all.len() != before
            && let Err(error) = write_superseded(&self.deps.config.data_dir, &all)
        {
            tracing::warn!(%error, "cannot update {SUPERSEDED_FILE}");
        }
    }

    /// Handles a take-over by the other director. `old` is the last view before the take-over, and `new` is the first
    /// view of the new generation.
    pub(super) fn follow_take_over(&self, old: &View, new: &View) {
        self.change_superseded(|all| {
            all.extend(superseded::superseded(&old.history, &new.history));
            let control = &new.cluster.control;
            let is_merge =
                control.generation == old.cluster.control.generation + superseded::MERGE_STEP;
            if !is_merge && control.first != control.replica(self.me) && old.cluster.is_bare_pair()
            {
                let state = |view: &View| ClusterState {
                    ca_key: view.ca_key.clone(),
                    ..view.cluster.as_ref().clone()
                };
                all.extend(
                    merge::changes(&state(old), &state(new))
                        .into_iter()
                        .map(|c| Superseded::Item(c.into())),
                );
            }
        });
        self.deps.published.notify();
        let Some(known) = new.cluster.members.get(&self.me) else { return };
        if (known.incarnation < self.incarnation || known.replica != self.replica())
            && self.was_announced_before(new.cluster.control.generation)
        {
            // This director's replica ID may date from before the take-over. If the re-created control group records
            // another ID, the session replicas must be discarded.
            if self.replica() != known.replica {
                self.mark_sessions_damaged();
            }
            self.require_restart(
                "the other director has taken over, and has no record of this start",
            );
        }
    }
}
