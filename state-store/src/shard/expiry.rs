//! Finds idle sessions and advances the shard's clock. Both tasks run on the shard's leader. The shard's clock is a
//! time value in the replicated state.
//!
//! A session's owner reports client activity to the shard with a delay of up to a quarter of the idle timeout; such a
//! report is called a *refresh*. An owner that dies may have forwarded packets until its last moment without reporting
//! them. Its sessions therefore count as idle from the owner's death, not from the last refresh. The same rule applies
//! if the owner restarts at once, because the restarted owner no longer knows of the unreported activity.
//!
//! A director that takes over a session reports the failover with its next refresh. If that director dies before the
//! refresh, no other director knows that the client was active. This is usually harmless, because directors check with
//! both endpoints whether a connection is alive before they drop its session. The check is impossible if the backend
//! replies directly to the client, so such sessions count as idle from the most recent death of any director.
//!
//! A death is detected after a delay. An open session therefore expires only when enough time has passed for its
//! owner's last report to arrive, or for the owner's death to be detected.
//!
//! The leader finds idle sessions in a periodic scan of the table, called a *walk*. The table stores the earliest
//! deadline of each chunk of sessions, so a walk reads only the changed sessions and the chunks whose deadline has
//! passed. Deadlines depend on the directors' status. After an election or a change of status, one walk therefore reads
//! all sessions.

use std::collections::BTreeMap;

use holdfast_schema::cluster::MemberState::{Active, Draining};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::session::{SessionChange, SessionRecord};

use super::{Shard, last_seen};
use crate::codec::disk::StoredSession;

/// The maximum time by which one log entry may advance the shard's clock. Without this limit, a leader that was stalled
/// would age all sessions at once.
pub const MAX_CLOCK_STEP_MS: u32 = 2_000;

/// If a shard with sessions has had no log entry for this long, the leader proposes an entry to advance the clock.
const CLOCK_PERIOD_MS: u64 = 1_000;

/// Each step of the scan for idle sessions stops after finding this many, which limits the size of its log entry. This
/// is also the minimum budget of sessions that a step may read.
const STEP_SESSIONS: usize = 4_096;

/// A scan of all sessions of a large shard is spread over this many expiry steps. The leader runs ten steps a second.
const STEPS_PER_WALK: usize = 8;

/// The time needed to detect an owner's death, in milliseconds. A death is detected when the owner is declared down or
/// has restarted.
const DETECTION_MS: u64 = 2_000;

/// The status of a session owner, as recorded in the cluster's committed member list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnerStatus {
    /// The director's boot count.
    pub incarnation: u64,
    /// Whether the director is down or is no longer a member.
    pub down: bool,
}

impl OwnerStatus {
    /// Whether the owner created this session and has not restarted since.
    fn created_in_this_boot(self, record: &SessionRecord) -> bool {
        let incarnation = &record.incarnation;
        // The upper 32 bits of the counter hold the creator's boot count.
        incarnation.creator == record.owner
            && incarnation.counter >> 32 == self.incarnation & 0xffff_ffff
    }
}

/// The state of a leader's periodic walk over a shard's sessions. A new leader starts with an empty state.
#[derive(Default)]
pub struct Expiry {
    /// Each director's status, and the time on the shard's clock when that status was first observed. A new leader has
    /// no earlier observations, so these times are never earlier than the leader's election.
    owners: BTreeMap<DirectorId, (OwnerStatus, u64)>,
    /// The values of `owners` at the start of the last walk. If they have changed since, the next walk reads all
    /// sessions.
    walked_owners: Option<Vec<(OwnerStatus, u64)>>,
    /// Whether this scan reads all sessions, because the deadlines stored in the table may be out of date.
    reads_all: bool,
    /// The last time, on the shard's clock, at which all serving directors were marked as down at once. An established
    /// session counts as idle from this time at the earliest.
    unobserved_ms: u64,
    /// The next chunk of the table.
    cursor: usize,
    /// The time up to which the shard's clock has been advanced, in milliseconds on the leader's monotonic clock.
    advanced_ms: Option<u64>,
    /// The start time of the last walk over the whole shard, in milliseconds on the leader's monotonic clock.
    walk_began_ms: u64,
}

impl Expiry {
    /// Returns the number of milliseconds by which an entry that is proposed now advances the shard's clock.
    pub fn elapsed(&mut self, now_ms: u64) -> u32 {
        let since = self.advanced_ms.replace(now_ms).map_or(0, |at| now_ms.saturating_sub(at));
        since.min(u64::from(MAX_CLOCK_STEP_MS)) as u32
    }

    /// Whether the leader must now propose an entry solely to advance the shard's clock.
    pub fn clock_due(&self, now_ms: u64, shard: &Shard) -> bool {
        let waited = self.advanced_ms.is_none_or(|at| now_ms.saturating_sub(at) >= CLOCK_PERIOD_MS);
        waited && !shard.is_empty()
    }

    /// Records a director's current status. Returns the time on the shard's clock when that status was first observed.
    fn observe(&mut self, director: DirectorId, status: OwnerStatus, clock_ms: u64) -> u64 {
        let known = self.owners.entry(director).or_insert((status, clock_ms));
        if known.0 != status {
            *known = (status, clock_ms);
        }
        known.1
    }

    /// Records the status of all members, including those that own no session.
    pub fn observe_members(
        &mut self,
        shard: &Shard,
        members: impl Iterator<Item = (DirectorId, OwnerStatus)>,
    ) {
        for (director, status) in members {
            self.observe(director, status, shard.clock_ms);
        }
    }

    /// Restarts the idle time of all connections if every serving director is down. Such a director may be cut off only
    /// from its peers, and still receive all traffic. The other directors would then see no packets even for a live
    /// connection.
    pub fn observe_service(&mut self, shard: &Shard, cluster: &ClusterState) {
        let members = || cluster.members.values();
        if members().any(|m| m.down && matches!(m.state, Active | Draining))
            && !members().any(|m| !m.down && m.state == Active)
        {
            self.unobserved_ms = shard.clock_ms;
        }
    }

    /// Performs the next step of the walk, and returns an `Expire` change for each idle session that it finds. A walk
    /// over the whole shard begins at most once a second, so that a proposed expiry is applied before its session is
    /// visited again.
    pub fn step(
        &mut self,
        shard: &Shard,
        now_ms: u64,
        owner_status: &dyn Fn(DirectorId) -> OwnerStatus,
    ) -> Vec<SessionChange> {
        if self.cursor == 0 {
            if now_ms.saturating_sub(self.walk_began_ms) < CLOCK_PERIOD_MS {
                return Vec::new();
            }
            self.walk_began_ms = now_ms;
            let owners = self.owners.iter().map(|(id, (_, since))| (owner_status(*id), *since));
            let owners = Some(owners.collect());
            self.reads_all = owners != self.walked_owners;
            self.walked_owners = owners;
        }
        let changed = self.owners.values().map(|(_, since)| *since).max().unwrap_or(0);
        let horizon_ms = if self.reads_all { u64::MAX } else { shard.clock_ms };
        let budget = STEP_SESSIONS.max(shard.len() / STEPS_PER_WALK);
        let (mut due, mut read) = (Vec::new(), 0);
        while self.cursor < shard.table.chunks() {
            if read >= budget || due.len() >= STEP_SESSIONS {
                return due;
            }
            shard.table.review(self.cursor, horizon_ms, |session| {
                read += 1;
                let deadline_ms = self.deadline_ms(&session, shard.clock_ms, changed, owner_status);
                if deadline_ms < shard.clock_ms {
                    due.push(SessionChange::Expire {
                        key: session.record.key,
                        incarnation: session.record.incarnation,
                        last_seen_ms: last_seen(&session),
                    });
                }
                deadline_ms
            });
            self.cursor += 1;
        }
        self.cursor = 0;
        due
    }

    /// The time on the shard's clock after which a session expires. `changed_ms` is the time of the last change of any
    /// director's status.
    fn deadline_ms(
        &mut self,
        session: &StoredSession,
        clock_ms: u64,
        changed_ms: u64,
        owner_status: &dyn Fn(DirectorId) -> OwnerStatus,
    ) -> u64 {
        let record = &session.record;
        let limit = u64::from(record.idle_limit_ms());
        let mut idle_since = last_seen(session);
        if record.flags.closing() {
            return idle_since + limit;
        }
        let status = owner_status(record.owner);
        let since = self.observe(record.owner, status, clock_ms);
        if status.down || !status.created_in_this_boot(record) {
            idle_since = idle_since.max(since);
        }
        if record.flags.established() {
            idle_since = idle_since.max(self.unobserved_ms);
        }
        if record.mode.is_direct() && record.flags.established() {
            idle_since = idle_since.max(changed_ms);
        }
        // Allow time for a delayed report of activity, from the owner or from a director that took the session over. A
        // half-open session needs no extra time beyond that, because a completed handshake is reported at once.
        idle_since + limit + limit / 4 + DETECTION_MS
    }
}
