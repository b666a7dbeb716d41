//! Implements the sweep, which walks the slab in small steps, frees ended sessions, and collects the changes to propose
//! to the store. The caller sends these changes.
//!
//! A *pass* is one round through the whole slab.
//!
//! Every record stores the time at which it next needs attention (its *due* time). Changing a record's flags makes the
//! record due at once. A pass reads only the records that [`schedule`] selects, and skips the others.
#![forbid(unsafe_code)]

mod schedule;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_schema::bucket::{BUCKETS, Bucket, ShardId, ShardSet};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{SessionChange, SessionFlags};

use self::schedule::Schedule;
use super::idle_expiry::{Probe, ProbeBudget};
use super::outage::Outage;
use super::split_handshake;
use super::unreported_closes::Close;
use crate::rate_limit::TokenBucket;
use crate::session::state::State;
use crate::session::stats::count;
use crate::session::storage::index::Wait;
use crate::session::storage::quiescence::WorkerHandle;
use crate::session::storage::record::{Record, TIME_BASE_MS, high, word};
use crate::session::storage::sync::fence;
use crate::session::table::SessionTable;
use crate::session::{EndReason, Slot};
use crate::tables::ForwardingTables;

/// If the store has not confirmed the creation or closing of a session after this time, the change is proposed again.
pub(in crate::session) const REPEAT_MS: u64 = 1_000;

/// The time for which a session is kept beyond its expiry if the store has not yet confirmed its creation.
const UNCONFIRMED_MS: u64 = 5_000;

/// The additional time for which a session waits for the store to expire it, after twice its idle limit has passed.
/// After this time the store is assumed to have lost the session (for example because a shard was re-formed). The
/// session is then freed locally so that it does not leak.
const LOST_BY_STORE_MS: u64 = 600_000;

/// The cluster state on which the sweep's decisions depend. It is passed in at every step.
#[derive(Clone, Copy, Debug)]
pub struct SweepPolicy<'a> {
    /// Set during a flush. Every session is then proposed at once, including half-open sessions.
    pub flush: bool,
    /// Set during any director's planned change. Established sessions that no witness has acknowledged are then proposed
    /// at once, because a lookup might not find them.
    pub is_change_under_way: bool,
    /// The shards that have a quorum. Nothing is proposed to a shard without a quorum. Its sessions end locally
    /// (`outage.rs`). A shard without a quorum does not affect the other shards.
    pub quorum: ShardSet,
    /// The shards whose proposal queue is full. Changes for those shards wait for a later pass, and do not delay
    /// changes for other shards.
    pub full: ShardSet,
    /// The departed directors, which are those that are down, draining, drained or removed. Their sessions may be
    /// adopted at once. The list is sorted, and includes the IDs of directors that were removed long ago. While a shard
    /// has no quorum, it also includes the silent peers, which may be serving behind a partition.
    pub departed: &'a [DirectorId],
    /// The shards that this director leads. The leader probes a shard's timed-out sessions when their owner cannot.
    pub led_shards: &'a [ShardId],
    /// Whether a member is declared down. It may be running behind a partition, and receive the replies to probes.
    pub is_any_down: bool,
    /// Set before format 12, because a director of release 0.6.0 resets a backend whose client is not probed with it.
    pub probes_both_ends: bool,
}

impl SweepPolicy<'static> {
    /// The steady state: no planned change, no departed director, all shards available, and none led by this director.
    pub const STEADY: SweepPolicy<'static> = SweepPolicy {
        flush: false,
        is_change_under_way: false,
        quorum: ShardSet::ALL,
        full: ShardSet::NONE,
        departed: &[],
        led_shards: &[],
        is_any_down: false,
        probes_both_ends: false,
    };
}

impl SweepPolicy<'_> {
    /// Whether flows are about to move between directors.
    pub(super) fn expects_move(&self) -> bool {
        self.flush || self.is_change_under_way
    }
}

/// The results of one step.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SweepProgress {
    /// The number of slots that were visited or skipped.
    pub scanned: usize,
    /// The number of slots whose records were read.
    pub visited: usize,
    /// Whether this step reached the end of the slab. The next step then begins at the start of the slab.
    pub pass_complete: bool,
    /// The current number of sessions in the whole table that a flush has to wait for.
    pub unreplicated: u64,
    /// The number of sessions whose creation was proposed.
    pub created: usize,
    /// The number of updates proposed.
    pub updated: usize,
    /// The number of sessions freed.
    pub freed: usize,
}

/// Sweeps one table. There must be only one sweeper per table, because the records store what was proposed.
pub struct Sweeper {
    handle: WorkerHandle,
    cursor: u32,
    schedule: Schedule,
    /// For each shard, the time at which it last gained a quorum. `None` while the shard has no quorum.
    quorum_since: [Option<u64>; BUCKETS],
    /// The time since which no member has been down.
    all_up_since: Option<u64>,
    /// Present while any shard has no quorum.
    outage: Option<Outage>,
    /// Whether an open session that the store still has was freed during an outage.
    lacks_stored: bool,
    closes: VecDeque<Close>,
    probes: Vec<Probe>,
    probe_budget: ProbeBudget,
    /// Limits the replication of half-open sessions during a flood.
    share_budget: TokenBucket,
    /// Limits the rate at which the sweep confirms tentative sessions whose clients are silent.
    confirm_budget: TokenBucket,
    /// The time of the last pass that probed unexpired sessions. Only one pass per second sends these probes.
    last_probing_pass: u64,
    probing_passes: u32,
    is_probing_pass: bool,
}

pub(in crate::session) struct Step<'s> {
    pub(in crate::session) table: &'s SessionTable,
    pub(in crate::session) forwarding: &'s ForwardingTables,
    pub(in crate::session) policy: &'s SweepPolicy<'s>,
    pub(in crate::session) now: u64,
    quorum_since: &'s [Option<u64>; BUCKETS],
    pub(super) all_up_since: Option<u64>,
    /// Whether every shard has a quorum. If so, the sweep need not look up each session's shard.
    quorum_everywhere: bool,
    pub(super) outage: Option<Outage>,
    pub(super) lacks_stored: &'s mut bool,
    pub(in crate::session) probes: &'s mut Vec<Probe>,
    pub(in crate::session) probe_budget: &'s mut ProbeBudget,
    pub(super) share_budget: &'s mut TokenBucket,
    pub(super) confirm_budget: &'s mut TokenBucket,
    pub(super) is_probing_pass: bool,
    pub(super) probing_passes: u32,
    pub(super) out: &'s mut Vec<(ShardId, SessionChange)>,
    pub(super) progress: SweepProgress,
    pub(super) flooded: bool,
}

impl Sweeper {
    /// Creates a sweeper that begins at the start of the slab.
    pub fn new(table: &Arc<SessionTable>) -> Sweeper {
        let handle = table.register_worker();
        handle.offline();
        Sweeper {
            handle,
            cursor: 0,
            schedule: Schedule::default(),
            quorum_since: [None; BUCKETS],
            all_up_since: None,
            outage: None,
            lacks_stored: false,
            closes: VecDeque::new(),
            probes: Vec::new(),
            probe_budget: ProbeBudget::default(),
            share_budget: TokenBucket::default(),
            confirm_budget: TokenBucket::default(),
            last_probing_pass: 0,
            probing_passes: 0,
            is_probing_pass: false,
        }
    }

    /// Takes the probes that the last step requested. Probes not taken before the next step are discarded, and are
    /// requested again later.
    pub fn take_probes(&mut self) -> std::vec::Drain<'_, Probe> {
        self.probes.drain(..)
    }

    /// Whether closes of freed sessions remain to be proposed.
    pub fn has_closes(&self) -> bool {
        !self.closes.is_empty()
    }

    /// Returns true once after the quorum has returned, if sessions must be reloaded from the store.
    pub fn take_resync(&mut self) -> bool {
        self.outage.is_none() && std::mem::take(&mut self.lacks_stored)
    }

    /// Makes every slot due, so that the next step skips none of them.
    #[cfg(test)]
    pub(in crate::session) fn make_all_due(&mut self) {
        self.schedule.deadlines.make_all_due();
    }

    /// The number of slots to cover per step so that a pass takes half a second, given one step every `interval_ms`.
    pub fn budget(table: &SessionTable, interval_ms: u64) -> usize {
        let slots = u64::from(table.slab.high_water());
        (slots * interval_ms / 500 + 64) as usize
    }

    /// Covers up to `budget` slots and appends their changes to `out`. A step ends at
    /// the end of the slab.
    pub fn step(
        &mut self,
        table: &SessionTable,
        forwarding: &ForwardingTables,
        now_ms: u64,
        policy: &SweepPolicy<'_>,
        budget: usize,
        out: &mut Vec<(ShardId, SessionChange)>,
    ) -> SweepProgress {
        let (key, shards) = forwarding.cluster_keys();
        table.set_cluster(key, shards);
        table.tick(now_ms);
        table.tentative().divide_young_limit(forwarding);
        table.access_log().follow(policy);
        self.handle.online();
        let now = now_ms + TIME_BASE_MS;
        for (shard, since) in (0u16..).zip(&mut self.quorum_since) {
            let has_quorum = policy.quorum.contains(ShardId(shard));
            *since = has_quorum.then(|| since.unwrap_or(now));
        }
        self.all_up_since = (!policy.is_any_down).then(|| self.all_up_since.unwrap_or(now));
        let quorum_everywhere = Bucket::all().all(|b| policy.quorum.contains(shards.shard(b)));
        self.outage = (!quorum_everywhere)
            .then(|| Outage::observe(self.outage, table.counters().opened(), now));
        let progress = SweepProgress::default();
        self.probes.clear();
        self.probe_budget.refill(now);
        if self.cursor == 0 {
            self.is_probing_pass = now >= self.last_probing_pass + REPEAT_MS;
            self.last_probing_pass =
                if self.is_probing_pass { now } else { self.last_probing_pass };
            self.probing_passes = self.probing_passes.wrapping_add(self.is_probing_pass.into());
        }
        let probes = &mut self.probes;
        let probe_budget = &mut self.probe_budget;
        let mut step = Step {
            table,
            forwarding,
            policy,
            now,
            quorum_since: &self.quorum_since,
            all_up_since: self.all_up_since,
            quorum_everywhere,
            outage: self.outage,
            lacks_stored: &mut self.lacks_stored,
            probes,
            probe_budget,
            share_budget: &mut self.share_budget,
            confirm_budget: &mut self.confirm_budget,
            is_probing_pass: self.is_probing_pass,
            probing_passes: self.probing_passes,
            out,
            progress,
            flooded: table.half_open().is_flooded(),
        };
        let end = table.slab.high_water();
        let first = self.cursor as usize;
        let scanned = budget.min(end.saturating_sub(self.cursor) as usize);
        self.schedule.visit(&mut step, first..first + scanned);
        step.make_room();
        step.report_closes(&mut self.closes);
        self.cursor += scanned as u32;
        let mut progress = SweepProgress { scanned, ..step.progress };
        if self.cursor >= end {
            self.cursor = 0;
            progress.pass_complete = true;
            *table.pass.lock() = self.schedule.counts;
            count(&table.counts.passes);
        }
        self.handle.offline();
        if progress.pass_complete {
            table.remote().retry_refused();
        }
        table.reclaim(budget.max(1_024));
        table.slab.prefault();
        progress.unreplicated = table.flush().unreplicated();
        progress
    }
}

impl Step<'_> {
    /// Does any work that is due for a slot. If the slot had a session, returns the session's state word from before
    /// the visit.
    fn visit(&mut self, slot: Slot) -> Option<State> {
        let record = self.table.record(slot);
        let Some(version) = record.live_version() else {
            self.table.finish_free(slot, Wait::Yes);
            return None;
        };
        let state = self.finish_if_quiet(slot, version);
        if state.is_copy() {
            record.put(word::DUE, self.review_copy(slot, version));
            return None;
        }
        let flags = state.flags();
        self.enforce_tenure(slot, version, state);
        self.follow_idle_timeout(slot, state);
        self.anchor_client(slot);
        if self.is_probing_pass && state.is_unconnected_cookie() {
            self.probe_unconnected_client(slot, version);
        }
        if self.is_probing_pass && state.is_inherited_handshake() {
            self.probe_inherited_client(slot, version);
        }
        if self.is_probing_pass {
            self.probe_client_of_draining_backend(slot, version, state);
            self.probe_unconfirmed_backend(slot, version);
        }
        let due = record.get(word::DUE);
        if self.now < due && !self.is_urgent(record, state, flags) {
            return Some(state);
        }
        let proposed_before = self.progress.updated + self.progress.created;
        let next = self.examine(slot, record, version, state, due);
        record.put(word::DUE, next);
        // Pairs with the fence in `mark_due`, so that no concurrent state change is missed.
        fence(Ordering::SeqCst);
        // If this visit sent an update, the mark for drifted numbers may have been cleared and set again meanwhile.
        let new_state = record.state();
        let proposed = self.progress.updated + self.progress.created > proposed_before;
        if new_state.differs_for_sweep(state)
            || (proposed || !state.has_drifted()) && new_state.has_drifted()
        {
            record.put(word::DUE, 0);
        }
        Some(state)
    }

    /// Whether the policy requires handling a record before its due time. [`Step::next_visit`] must cover the same
    /// cases.
    fn is_urgent(&self, record: Record<'_>, state: State, flags: SessionFlags) -> bool {
        let unproposed = state.is_unreplicated() && !state.was_proposed();
        let open = flags.established() && !flags.closing();
        self.should_flush(state)
            && (unproposed || record.handshake_unsent(state))
            && self.has_quorum(record)
            || self.policy.expects_move() && self.table.tentative().flush_confirms(state)
            || !open && !self.has_quorum(record)
            || self.awaits_adoption(record, state)
    }

    /// Whether another director owns the session and is down, draining, drained or removed.
    fn awaits_adoption(&self, record: Record<'_>, state: State) -> bool {
        !state.is_owned() && !self.policy.departed.is_empty() && self.has_departed(record.owner())
    }

    /// Whether a session is proposed regardless of its age. Half-open sessions are excluded during a flood.
    pub(super) fn should_flush(&self, state: State) -> bool {
        let is_unprotected = state.is_uncommitted() && state.flags().established();
        (self.policy.flush || self.policy.is_change_under_way && is_unprotected)
            && !(self.flooded && state.is_unverified())
    }

    /// Expires, adopts, refreshes or proposes a session as needed. Returns its next due time.
    fn examine(
        &mut self,
        slot: Slot,
        record: Record<'_>,
        version: u64,
        state: State,
        due: u64,
    ) -> u64 {
        self.table.flow_entries().catch_up(slot);
        if record.flags() != state.flags() {
            return 0;
        }
        if state.is_expiring() {
            return self.advance_expiry(slot, record, version, state);
        }
        let session = self.table.session(slot);
        if split_handshake::may_be_split(&session)
            && !self.flooded
            && (state.is_inherited() || self.has_departed(session.incarnation().creator))
        {
            split_handshake::assume_lost_syn_ack(&session, self.now - TIME_BASE_MS);
        }
        if split_handshake::may_be_split(&session) && split_handshake::is_complete(&session) {
            session.set_flags(SessionFlags::ESTABLISHED);
            session.queue_confirmation(self.forwarding, session.incarnation().stamp);
            return 0;
        }
        if let Some(next) = self.review_overdue(slot, version, state, due) {
            return next;
        }
        let mut due = due;
        if !state.is_owned() && !state.is_detached() && self.adopt(slot, record, due) {
            due = self.now + self.adoption_delay(slot, record);
        }
        let expires = record.expires_at();
        if self.now >= expires
            && !state.is_stored()
            && let Some(recheck_at) = self.table.expiry().half_closed_recheck_at(record, self.now)
        {
            return recheck_at;
        }
        if self.now >= expires && self.establish_unanswered(slot, state) {
            return 0;
        }
        if self.now >= expires && self.should_end(record, state, expires) {
            if !self.table.expiry().begin(record, self.now) {
                self.end(slot, version, EndReason::Idle);
            }
            return 0;
        }
        if !state.is_stored()
            && let Some(repeat_at) = self.hold_if_closed(record, state, due)
        {
            return repeat_at.min(expires);
        }
        let is_stored = state.may_be_stored() && !state.is_detached();
        if record.flags().closing() && !is_stored {
            return expires;
        }
        if state.is_stored() {
            self.refresh(slot, record, due)
        } else if self.now < expires {
            self.promote(slot, record, state, due, expires).min(expires)
        } else {
            expires + UNCONFIRMED_MS
        }
    }

    /// Returns the time at which the session's shard last gained a quorum, or `None` if the shard has no quorum now.
    pub(in crate::session) fn quorum_since(&self, record: Record<'_>) -> Option<u64> {
        let shard = self.forwarding.shard(record.bucket());
        self.quorum_since.get(usize::from(shard.0)).copied().flatten()
    }

    pub(in crate::session) fn has_quorum(&self, record: Record<'_>) -> bool {
        self.quorum_everywhere || self.quorum_since(record).is_some()
    }

    pub(in crate::session) fn end(&mut self, slot: Slot, version: u64, reason: EndReason) {
        if self.table.end(slot, version, Wait::Yes, reason) {
            self.table.counters().count_if_failed(slot);
            self.progress.freed += 1;
        }
    }

    pub(in crate::session) fn has_departed(&self, director: DirectorId) -> bool {
        self.policy.departed.binary_search(&director).is_ok()
    }

    /// Whether a session past its idle limit should be ended locally now.
    fn should_end(&self, record: Record<'_>, state: State, expires: u64) -> bool {
        let flags = state.flags();
        let open = flags.established() && !flags.closing();
        if state.is_withheld() {
            true
        } else if state.is_stored() {
            // Normally the store expires the session, but the store's clock stops without a quorum. A session that is
            // not an open connection is then ended locally. Two kinds are kept unless new sessions need the room:
            // - A closed session whose close has not reached the store. The store would report the connection as open.
            // - A half-open session. It may be established at another director, whose updates would find no record.
            let limit = u64::from(flags.idle_limit_ms(high(record.get(word::TIMES))));
            let stored = SessionFlags(record.get(word::REPORTED) as u16);
            let close_stored = flags.closing() && stored.has(flags);
            match self.quorum_since(record) {
                None => !open && (close_stored || self.table.room().blocks_new_sessions(record)),
                // With a quorum, the store should have expired the session. If the expiry is long overdue, assume that
                // the store has lost the session, and end it locally. The exception is when all directors are down,
                // draining or drained, because the store then deliberately keeps the sessions.
                Some(since) => {
                    self.now >= expires.max(since) + limit + LOST_BY_STORE_MS
                        && !(self.has_departed(self.table.me)
                            && self.forwarding.members().all(|id| self.has_departed(id)))
                }
            }
        } else {
            // A proposal to create the session may be in flight. If the proposal succeeds, the store is responsible for
            // expiring the session, and this director must not end the session first.
            !state.was_proposed() || self.now >= expires + UNCONFIRMED_MS
        }
    }
}
