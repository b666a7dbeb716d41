//! Recovers the control group after it has permanently lost its majority.
//!
//! This module decides whether the local director may re-create the group from its own copy of the state, and computes
//! the initial state of the re-created group. The module also restores a cluster from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use holdfast_schema::cluster::{
    ClusterState, DirectorId, Member, NextIds, Refusal, RefusalCode, ReplicaId,
};
use holdfast_schema::format::Format;
use serde::{Deserialize, Serialize};

use super::past;
use super::{lips, members, record_forced, refuse};
use crate::codec::disk::{ControlRecord, ShardGeneration};
use crate::codec::wire::ControlEntry;

/// The number of IDs that a recovery skips. Lost log entries may have allocated IDs, and those IDs must not be reused.
const SKIPPED_IDS: u32 = 1_000;

/// How long a director holds the exclusive right to recover the group.
const LEASE_DURATION: Duration = Duration::from_secs(30);

/// A director's report of its state when the control group has lost its majority.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RecoveryReport {
    /// The generation of the director's control replica, and the term and index of its last log entry. Logs are
    /// compared by these values, in this order.
    pub log: (u32, u64, u64),
    /// The leader that the director follows.
    pub leader: Option<DirectorId>,
    /// The peers whose heartbeats the director receives.
    #[serde(rename = "hears")]
    pub live_peers: BTreeSet<DirectorId>,
    /// The ID of the director's replica in the control group.
    pub replica: u64,
    /// The control group's voters as known to the director: two lists in a joint configuration, otherwise one.
    pub voters: Vec<Vec<u64>>,
    /// The director that holds the right to recover the group.
    #[serde(rename = "turn")]
    pub lease_holder: Option<DirectorId>,
}

/// Lets one director at a time recover the group, because two recoveries would create two groups.
#[derive(Debug, Default)]
pub struct RecoveryLease(Option<(DirectorId, Instant)>);

impl RecoveryLease {
    /// Requests the right to recover the group on behalf of `director`. Returns the director that now holds the right.
    pub fn acquire(&mut self, director: DirectorId, now: Instant) -> DirectorId {
        match self.0 {
            Some((other, until)) if other != director && now < until => other,
            _ => {
                self.0 = Some((director, now + LEASE_DURATION));
                director
            }
        }
    }
}

/// The reports of all directors that respond.
pub struct Survey<'a> {
    /// The cluster state as known to this director.
    pub cluster: &'a ClusterState,
    /// This director.
    pub me: DirectorId,
    /// This director's own report.
    pub local_report: &'a RecoveryReport,
    /// The reports of the other directors that responded.
    pub others: &'a BTreeMap<DirectorId, RecoveryReport>,
}

impl Survey<'_> {
    fn name(&self, director: DirectorId) -> String {
        members::name(self.cluster, director)
    }

    fn all(&self) -> impl Iterator<Item = (DirectorId, &RecoveryReport)> {
        std::iter::once((self.me, self.local_report))
            .chain(self.others.iter().map(|(id, s)| (*id, s)))
    }

    /// Returns a director that has evidence that `director` is alive. If `director` responded, the result is `director`
    /// itself. Otherwise the result is any director that receives heartbeats from `director`.
    pub fn seen_alive_by(&self, director: DirectorId) -> Option<DirectorId> {
        if self.all().any(|(id, _)| id == director) {
            return Some(director);
        }
        self.all().find(|(_, s)| s.live_peers.contains(&director)).map(|(id, _)| id)
    }

    /// The names of the responding directors that have lost their control log.
    pub fn directors_without_log(&self) -> Vec<String> {
        self.all().filter(|(_, s)| s.voters.is_empty()).map(|(id, _)| self.name(id)).collect()
    }

    /// Returns the reason why no recovery is needed, or `None` if the group has lost its majority.
    pub fn reason_not_to_recover(&self) -> Option<Refusal> {
        if let Some((by, leader)) = self.all().find_map(|(id, s)| Some((id, s.leader?))) {
            return Some(Refusal {
                code: RefusalCode::Precondition,
                message: format!(
                    "the control group is working: director {} follows its leader {}",
                    self.name(by),
                    self.name(leader)
                ),
                hint: "remove a lost director with `holdfast node remove NAME --force REASON`"
                    .to_owned(),
            });
        }
        let has_majority = |half: &[u64]| {
            let responding =
                half.iter().filter(|r| self.all().any(|(_, s)| s.replica == **r)).count();
            responding > half.len() / 2
        };
        let known = self.all().max_by_key(|(_, s)| s.log).map(|(_, s)| &s.voters);
        let voters =
            known.filter(|halves| !halves.is_empty() && halves.iter().all(|h| has_majority(h)))?;
        Some(Refusal {
            code: RefusalCode::Precondition,
            message: format!(
                "a majority of the control group's {} voters is responding and will elect a leader",
                voters[0].len()
            ),
            hint: "wait a few seconds and check `holdfast status`".to_owned(),
        })
    }

    /// Checks that this director may re-create the group without the directors named in `lost`. Returns the IDs of the
    /// lost directors.
    pub fn validate(&self, lost: &[String]) -> Result<Vec<DirectorId>, Refusal> {
        let ids = self.resolve_names(lost)?;
        if let Some(refusal) = self.reason_not_to_recover() {
            return Err(refusal);
        }
        for id in &ids {
            if let Some(by) = self.seen_alive_by(*id) {
                let evidence = if by == *id {
                    "it is responding".to_owned()
                } else {
                    format!("director {} receives its heartbeats", self.name(by))
                };
                return refuse(
                    RefusalCode::Precondition,
                    format!("director {} is not lost: {evidence}", self.name(*id)),
                    "leave it out of --lost; to remove it, stop its daemon first",
                );
            }
        }
        let silent = |m: &&Member| {
            m.id != self.me && !self.others.contains_key(&m.id) && !ids.contains(&m.id)
        };
        let silent: Vec<&str> =
            self.cluster.control_members().filter(silent).map(|m| m.name.as_str()).collect();
        if !silent.is_empty() {
            return refuse(
                RefusalCode::Precondition,
                format!("no answer from {} (not listed in --lost)", silent.join(", ")),
                "start its daemon, or name it with --lost if it is permanently lost",
            );
        }
        // Compare only the directors' logs. The operator cannot run the recovery on a tie-breaker, because it accepts
        // no commands.
        let directors = self.others.iter().filter(|(id, _)| self.cluster.members.contains_key(id));
        let newest = directors.max_by_key(|(_, s)| s.log);
        if let Some((id, newest)) = newest.filter(|(_, s)| s.log > self.local_report.log) {
            let entry = |(_, term, index): (u32, u64, u64)| format!("entry {index} of term {term}");
            return refuse(
                RefusalCode::Precondition,
                format!(
                    "director {} has a newer control log: it ends with {}, and the local log ends with {}",
                    self.name(*id),
                    entry(newest.log),
                    entry(self.local_report.log)
                ),
                format!("run the same command on director {}", self.name(*id)),
            );
        }
        if self.local_report.voters.is_empty() {
            return refuse(
                RefusalCode::Precondition,
                format!(
                    "director {} has lost its control log, and no responding director has a copy",
                    self.name(self.me)
                ),
                "start a director that has it; if there is none, run `holdfast cluster init --from BACKUP`",
            );
        }
        let busy = self.all().find_map(|(_, s)| s.lease_holder.filter(|holder| *holder != self.me));
        if let Some(other) = busy {
            return refuse(
                RefusalCode::Precondition,
                format!("director {} is about to recover the control group", self.name(other)),
                "check `holdfast status` in half a minute",
            );
        }
        Ok(ids)
    }

    fn resolve_names(&self, lost: &[String]) -> Result<Vec<DirectorId>, Refusal> {
        let mut ids = Vec::new();
        for name in lost {
            let Some(member) = self.cluster.member_named(name) else {
                let all: Vec<&str> =
                    self.cluster.control_members().map(|m| m.name.as_str()).collect();
                let message = format!("there is no director `{name}`");
                return refuse(
                    RefusalCode::NotFound,
                    message,
                    format!("the directors are {}", all.join(", ")),
                );
            };
            if member.id == self.me {
                return refuse(
                    RefusalCode::Precondition,
                    format!("director {name} received this command, so it is not lost"),
                    "name only the directors that are permanently lost",
                );
            }
            ids.push(member.id);
        }
        Ok(ids)
    }
}

/// Turns the state of the old generation into the initial state of the new generation. The director `me` becomes the
/// only voter, and the lost directors are removed. `entries` are the log entries that `me` has not applied yet. They
/// are applied first, because a majority may have committed them.
pub fn recover(
    record: &mut ControlRecord,
    entries: &[ControlEntry],
    me: DirectorId,
    lost: &[DirectorId],
    reason: &str,
) -> Result<(), Refusal> {
    for entry in entries {
        super::apply(record, entry);
    }
    members::find(&record.cluster, me)?;
    let names: Vec<String> = lost.iter().map(|id| members::name(&record.cluster, *id)).collect();
    for director in lost.iter().filter(|id| **id != me) {
        // One of the entries just applied may already have removed this director.
        if record.cluster.control_member(*director).is_some() {
            members::remove(&mut record.cluster, *director, Some(reason))?;
        }
    }
    let cluster = &mut record.cluster;
    cluster.format = cluster.format.max(past::WITH_GENERATIONS);
    cluster.control.generation += 1;
    cluster.control.first = cluster.control.replica(me);
    cluster.membership_epoch += 1;
    skip_ids(&mut cluster.next);
    let generation = cluster.control.generation;
    let act = format!(
        "the control group formed anew as generation {generation} without {}",
        names.join(", ")
    );
    record_forced(record, &act, reason);
    Ok(())
}

/// Advances the ID counters past any IDs that lost entries may have allocated.
pub(super) fn skip_ids(next: &mut NextIds) {
    next.director += SKIPPED_IDS;
    next.replica += u64::from(SKIPPED_IDS);
    next.listener += SKIPPED_IDS;
    next.group += SKIPPED_IDS;
    next.backend += SKIPPED_IDS;
    next.planned += u64::from(SKIPPED_IDS);
}

/// Removes the directors that a backup lists, and the state that depended on them. Returns the directors' names. No
/// sessions exist any more, so all local IPs (the directors' source addresses towards backends) become free.
pub fn remove_all_members(record: &mut ControlRecord) -> Vec<String> {
    let cluster = &mut record.cluster;
    let removed = cluster.members.values().map(|m| m.name.clone()).collect();
    cluster.members.clear();
    cluster.extensions.tie_breaker = None;
    cluster.extensions.stopped.clear();
    cluster.extensions.skipped_from = None;
    cluster.lips.clear();
    cluster.planned.clear();
    cluster.tokens.clear();
    cluster.proxies.tokens.clear();
    // Drop the admin API's tokens, because some may have been revoked after the backup was made.
    cluster.access.clear();
    cluster.requests.clear();
    cluster.control.seats.clear();
    // Directors may have joined after the backup was made.
    skip_ids(&mut cluster.next);
    removed
}

/// The ID that the next director gets.
pub fn next_director_id(record: &ControlRecord) -> DirectorId {
    DirectorId(record.cluster.next.director)
}

/// Restarts the cluster from a backup, with `founder` as its only director. The founder's ID must be
/// [`next_director_id`], and its other fields must have the values that [`super::init_cluster`] gives a founder.
pub fn restore_with_founder(record: &mut ControlRecord, founder: Member) {
    let cluster = &mut record.cluster;
    let replica = ReplicaId(cluster.next.replica);
    let founder = Member { replica, ..founder };
    cluster.next.director += 1;
    cluster.next.replica += 1;
    cluster.control.generation += 1;
    cluster.control.first = cluster.control.replica(founder.id);
    cluster.membership_epoch += 1;
    cluster.format = Format::NEWEST;
    super::extensions::update_drains(cluster);
    let act = format!("the cluster began again with director {}", founder.name);
    cluster.members.insert(founder.id, founder);
    lips::assign(cluster);
    for form in &mut record.shards {
        *form = ShardGeneration { generation: form.generation + 1, first_voter: replica };
    }
    record_forced(record, &act, "all directors were lost; a backup was there");
}
