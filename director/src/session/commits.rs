//! Passes the plan and the verdicts of commits from the store to the workers, and marks the uncommitted sessions.
#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crossbeam_queue::ArrayQueue;
use crossbeam_utils::CachePadded;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::copies::BatchId;
use holdfast_schema::protection::{Commit, CommitTable, CommitVerdict, Origin, Plan};
use holdfast_schema::session::{ForwardingMode, SessionFlags};
use parking_lot::RwLock;

use super::lifecycle::tentative::is_udp;
use super::state::{State, Transition};
use super::storage::index::Wait;
use super::storage::key::PackedKey;
use super::storage::record::{Record, TIME_BASE_MS, word};
use super::table::SessionTable;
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
pub(super) struct CommitState {
    plan: RwLock<Plan>,
    plan_version: AtomicU64,
    inboxes: RwLock<Vec<Arc<Inbox>>>,
    overdue: ArrayQueue<DirectorId>,
    counts: CachePadded<CommitCounts>,
}

#[derive(Default)]
struct CommitCounts {
    /// The number of packets that all workers hold.
    held: AtomicI64,
    unprotected: AtomicI64,
    /// The number of UDP flows in the pool of half-open sessions.
    half_open_flows: AtomicI64,
    /// The number of TCP sessions with full NAT in that pool whose backend has not answered.
    unanswered: AtomicI64,
}

impl CommitState {
    pub(super) fn new() -> CommitState {
        CommitState {
            plan: RwLock::new(Plan::OFF),
            plan_version: AtomicU64::new(0),
            inboxes: RwLock::default(),
            overdue: ArrayQueue::new(MAX_OVERDUE),
            counts: CachePadded::default(),
        }
    }

    /// Updates the counts after a state word has changed.
    #[inline]
    pub(super) fn update(&self, record: Record<'_>, old: State, new: State) {
        let in_pool = |state: State| i64::from(state.is_in_pool() && !state.is_freed());
        if in_pool(old) != in_pool(new) && is_udp(record) {
            self.counts.half_open_flows.fetch_add(in_pool(new) - in_pool(old), Ordering::Relaxed);
        }
        let is_answered = |state: State| state.flags().has(SessionFlags::BACKEND_ANSWERED);
        let waits = |state: State| if is_answered(state) { 0 } else { in_pool(state) };
        if waits(old) != waits(new) && !is_udp(record) && record.mode() == ForwardingMode::FullNat {
            self.counts.unanswered.fetch_add(waits(new) - waits(old), Ordering::Relaxed);
        }
        let counts = |state: State| i64::from(state.is_uncommitted() && state.flags().is_ongoing());
        if counts(old) != counts(new) {
            self.counts.unprotected.fetch_add(counts(new) - counts(old), Ordering::Relaxed);
        }
    }
}

/// The commits of new sessions to their witnesses.
#[derive(Clone, Copy)]
pub struct Commits<'t> {
    pub(super) table: &'t SessionTable,
}

impl Commits<'_> {
    /// Creates the inbox of a further worker.
    pub(crate) fn add_inbox(self) -> Arc<Inbox> {
        let mut inboxes = self.table.commits.inboxes.write();
        let boot = self.table.next_counter.load(Ordering::Relaxed) >> 32;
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
    pub fn unprotected(self) -> u64 {
        self.table.commits.counts.unprotected.load(Ordering::Relaxed).try_into().unwrap_or(0)
    }

    /// Frees a session whose first packet was dropped, so that its backend is not blamed for the missing answer. A
    /// reopened session stays, because its backend already has the connection.
    pub(crate) fn abandon(self, slot: Slot) {
        let record = self.table.record(slot);
        let state = record.state();
        if let Some(version) = record.live_version()
            && state.awaits_commit()
            && !state.is_reopened()
        {
            self.table.free(slot, version, Wait::No);
        }
    }

    /// Returns the plan if it is newer than `version`. Never waits.
    #[inline]
    pub(crate) fn newer_plan(self, version: &mut u64) -> Option<Plan> {
        let current = self.table.commits.plan_version.load(Ordering::Acquire);
        let plan = (current != *version).then(|| self.table.commits.plan.try_read())??;
        *version = current;
        Some(*plan)
    }

    /// Changes the number of packets that all workers hold.
    #[inline]
    pub(crate) fn add_held(self, change: i64) {
        self.table.commits.counts.held.fetch_add(change, Ordering::Relaxed);
    }

    /// Tells the store that a witness has not answered in time, unless the queue is full.
    pub(crate) fn report_overdue(self, witness: DirectorId) {
        _ = self.table.commits.overdue.push(witness);
    }
}

impl Session<'_> {
    /// Whether this director opened the session, and neither a witness nor the store has acknowledged it.
    pub fn is_uncommitted(&self) -> bool {
        self.record.state().is_uncommitted()
    }

    /// Whether the session is uncommitted, and its handshake can still be kept from completing.
    #[inline]
    pub(crate) fn awaits_commit(&self) -> bool {
        self.record.state().awaits_commit()
    }

    /// Whether this director has committed the session and still owns it, and its handshake is an ordinary one.
    pub(crate) fn is_committed_here(&self) -> bool {
        self.record.state().is_ordinary_commit() && self.is_from_this_process()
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
        self.record.state().is_tentative() || self.table.half_open().is_flooded_without(others)
    }

    /// Whether the session's listener disables replication.
    pub(crate) fn is_never_replicated(&self) -> bool {
        self.record.state().is_never_replicated()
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
        if commit.is_update {
            Some(CommitVerdict::Updated(self.copies().store_update(&commit.record, batch)))
        } else {
            self.copies().judge_commit(commit, batch)
        }
    }

    fn has_room(&self) -> bool {
        self.copies().has_room()
    }
}
