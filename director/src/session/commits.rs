//! Passes the plan and the verdicts of commits from the store to the workers, and marks the uncommitted sessions.
#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crossbeam_queue::ArrayQueue;
use crossbeam_utils::CachePadded;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::copies::BatchId;
use holdfast_schema::protection::{Commit, CommitTable, CommitVerdict, Origin, Plan};
use holdfast_schema::session::{ForwardingMode, SessionFlags, SessionRecord};
use parking_lot::RwLock;

use super::lifecycle::tentative::is_udp;
use super::stats::count;
use super::storage::index::Wait;
use super::storage::key::PackedKey;
use super::storage::record::{Record, TIME_BASE_MS, state, word};
use super::table::SessionTable;
use super::transition::Transition;
use super::{Session, Slot};
use crate::hook::Hook;

/// The capacity of a worker's queue of verdicts. If a verdict does not fit, its commit is repeated.
const MAX_VERDICTS: usize = 512;

/// The capacity of a worker's queue of acknowledgements of updates. If one does not fit, its session is registered.
pub(crate) const MAX_ACKNOWLEDGEMENTS: usize = 8_192;

/// The capacity of the queue of overdue witnesses.
const MAX_OVERDUE: usize = 16;

/// The verdicts for one worker.
pub(crate) struct Inbox {
    pub(crate) origin: Origin,
    pub(crate) verdicts: ArrayQueue<(u32, CommitVerdict)>,
    /// The tickets of updates, and whether they were stored.
    pub(crate) acknowledgements: ArrayQueue<(u32, bool)>,
    pub(crate) wake: Hook,
}

impl Inbox {
    pub(crate) fn push(&self, ticket: u32, verdict: CommitVerdict) {
        match verdict {
            CommitVerdict::Updated(is_stored) => {
                _ = self.acknowledgements.push((ticket, is_stored))
            }
            verdict => _ = self.verdicts.push((ticket, verdict)),
        }
    }
}

/// A table's state about commits.
pub(crate) struct Commits {
    plan: RwLock<Plan>,
    plan_version: AtomicU64,
    inboxes: RwLock<Vec<Arc<Inbox>>>,
    pub(crate) overdue: ArrayQueue<DirectorId>,
    pub(crate) counts: CachePadded<CommitCounts>,
}

#[derive(Default)]
pub(crate) struct CommitCounts {
    /// The number of packets that all workers hold.
    pub(crate) held: AtomicI64,
    unprotected: AtomicI64,
    /// The number of UDP flows in the pool of half-open sessions.
    half_open_flows: AtomicI64,
    /// The number of TCP sessions with full NAT in that pool whose backend has not answered.
    unanswered: AtomicI64,
}

impl Commits {
    pub(super) fn new() -> Commits {
        Commits {
            plan: RwLock::new(Plan::OFF),
            plan_version: AtomicU64::new(0),
            inboxes: RwLock::default(),
            overdue: ArrayQueue::new(MAX_OVERDUE),
            counts: CachePadded::default(),
        }
    }

    /// Returns the plan if it is newer than `version`. Never waits.
    #[inline]
    pub(crate) fn newer_plan(&self, version: &mut u64) -> Option<Plan> {
        let current = self.plan_version.load(Ordering::Acquire);
        let plan = (current != *version).then(|| self.plan.try_read())??;
        *version = current;
        Some(*plan)
    }

    /// Updates the counts after a state word has changed.
    #[inline]
    pub(super) fn update(&self, record: Record<'_>, old: u64, new: u64) {
        let in_pool = |bits| i64::from(bits & (state::HALF_OPEN | state::DEAD) == state::HALF_OPEN);
        if in_pool(old) != in_pool(new) && is_udp(record) {
            self.counts.half_open_flows.fetch_add(in_pool(new) - in_pool(old), Ordering::Relaxed);
        }
        let is_answered = |bits| SessionFlags(bits as u16).has(SessionFlags::BACKEND_ANSWERED);
        let waits = |bits| if is_answered(bits) { 0 } else { in_pool(bits) };
        if waits(old) != waits(new) && !is_udp(record) && record.mode() == ForwardingMode::FullNat {
            self.counts.unanswered.fetch_add(waits(new) - waits(old), Ordering::Relaxed);
        }
        let counts =
            |bits| i64::from(state::is_uncommitted(bits) && SessionFlags(bits as u16).is_ongoing());
        if counts(old) != counts(new) {
            self.counts.unprotected.fetch_add(counts(new) - counts(old), Ordering::Relaxed);
        }
    }
}

impl SessionTable {
    /// Creates the inbox of a further worker.
    pub(crate) fn add_inbox(&self) -> Arc<Inbox> {
        let mut inboxes = self.commits.inboxes.write();
        let boot = self.next_counter.load(Ordering::Relaxed) >> 32;
        let origin = Origin { boot, worker: inboxes.len() as u16 };
        let inbox = Arc::new(Inbox {
            origin,
            verdicts: ArrayQueue::new(MAX_VERDICTS),
            acknowledgements: ArrayQueue::new(MAX_ACKNOWLEDGEMENTS),
            wake: Hook::default(),
        });
        inboxes.push(inbox.clone());
        inbox
    }

    /// The number of open sessions that were forwarded without a commit, and that the store does not have yet.
    pub fn unprotected(&self) -> u64 {
        self.commits.counts.unprotected.load(Ordering::Relaxed).try_into().unwrap_or(0)
    }

    /// Frees a session whose first packet was dropped, so that its backend is not blamed for the missing answer. A
    /// reopened session stays, because its backend already has the connection.
    pub(crate) fn abandon(&self, slot: Slot) {
        let record = self.record(slot);
        let bits = record.get(word::STATE);
        if let Some(version) = record.live_version()
            && state::awaits_commit(bits)
            && bits & state::REOPENED == 0
        {
            self.free(slot, version, Wait::No);
        }
    }

    /// Replaces an uncommitted session with the one that preceded it. This director becomes the owner of a half-open
    /// one, and must commit that change.
    pub(crate) fn give_way(&self, slot: Slot, first: &SessionRecord, now_ms: u64) {
        if self
            .record(slot)
            .live_version()
            .is_some_and(|version| self.free(slot, version, Wait::No))
        {
            count(&self.duplicates.adopted);
        }
        if let Ok(slot) = self.install(first, now_ms)
            && !first.flags.is_verified()
        {
            self.set_owner(self.record(slot), self.me, first.generation.wrapping_add(1));
            self.session(slot).mark_uncommitted();
        }
    }
}

impl Session<'_> {
    /// Whether this director opened the session, and neither a witness nor the store has acknowledged it.
    pub fn is_uncommitted(&self) -> bool {
        state::is_uncommitted(self.record.get(word::STATE))
    }

    /// Whether the session is uncommitted, and its handshake can still be kept from completing.
    #[inline]
    pub(crate) fn awaits_commit(&self) -> bool {
        state::awaits_commit(self.record.get(word::STATE))
    }

    /// Whether this director has committed the session and still owns it, and its handshake is an ordinary one.
    pub(crate) fn is_committed_here(&self) -> bool {
        let unusual = state::UNCOMMITTED
            | state::TENTATIVE
            | state::HAS_DUPLICATE
            | u64::from(SessionFlags::SYN_COOKIE.with(SessionFlags::DENIED).0);
        self.record.get(word::STATE) & (unusual | state::OWNED) == state::OWNED
            && self.is_from_this_process()
    }

    /// Whether this director may be the witness of another session of the same flow. Never waits.
    pub(crate) fn may_have_copy(&self) -> bool {
        self.table.target(&PackedKey::of_copy(&self.key()), Wait::No) != Ok(None)
    }

    /// Whether the session may belong to a flood. SYNs that wait for commits or for a silent backend do not count as
    /// one, and a flood of datagrams does not count for TCP.
    pub(crate) fn is_in_flood(&self) -> bool {
        let CommitCounts { held, half_open_flows, unanswered, .. } = &*self.table.commits.counts;
        let flows = if is_udp(self.record) { 0 } else { half_open_flows.load(Ordering::Relaxed) };
        // With full NAT, a held SYN is in both counts.
        let waiting = held.load(Ordering::Relaxed).max(unanswered.load(Ordering::Relaxed));
        let others = (waiting + flows).try_into().unwrap_or(0);
        self.record.get(word::STATE) & state::TENTATIVE != 0
            || self.table.is_flooded_without(others)
    }

    /// Whether the session's listener disables replication.
    pub(crate) fn is_never_replicated(&self) -> bool {
        self.record.get(word::STATE) & state::NEVER_REPLICATE != 0
    }

    pub(crate) fn mark_uncommitted(&self) {
        self.table.apply_transition(self.record, Transition::Committed(false));
    }

    pub(crate) fn mark_committed(&self) {
        self.table.apply_transition(self.record, Transition::Committed(true));
    }

    /// Restarts the age of a session whose first packet has waited, because the rules for handshakes count from the
    /// time at which that packet is forwarded.
    pub(crate) fn restart_age(&self, now_ms: u64) {
        self.record.put(word::CREATED, now_ms + TIME_BASE_MS);
    }
}

impl CommitTable for SessionTable {
    fn set_plan(&self, plan: &Plan) {
        if *self.commits.plan.read() != *plan {
            *self.commits.plan.write() = *plan;
            self.commits.plan_version.fetch_add(1, Ordering::Release);
        }
    }

    fn deliver(&self, origin: Origin, verdicts: Vec<(u32, CommitVerdict)>) {
        let inboxes = self.commits.inboxes.read();
        if let Some(inbox) =
            inboxes.get(usize::from(origin.worker)).filter(|inbox| inbox.origin == origin)
        {
            let mut is_urgent = false;
            for (ticket, verdict) in verdicts {
                is_urgent |= verdict != CommitVerdict::Updated(true);
                inbox.push(ticket, verdict);
            }
            if is_urgent {
                inbox.wake.call();
            }
        }
    }

    fn take_overdue(&self) -> Option<DirectorId> {
        self.commits.overdue.pop()
    }

    fn store_commit(&self, commit: &Commit, batch: BatchId) -> Option<CommitVerdict> {
        match commit.is_update {
            true => Some(CommitVerdict::Updated(self.store_update(&commit.record, batch))),
            false => self.judge_commit(commit, batch),
        }
    }

    fn has_room(&self) -> bool {
        self.has_room_for_copy()
    }
}
