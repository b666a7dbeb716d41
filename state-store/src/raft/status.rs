//! Publishes the state of a Raft group's replica to other threads.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;
use raft::eraftpb::ConfState;

use crate::codec::wire::ReplicaConfig;

/// The state of one group's replica. Only the driver modifies this state.
#[derive(Default, Debug)]
pub struct GroupState {
    leader: AtomicU64,
    term: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
    sessions: AtomicU64,
    is_leader: AtomicBool,
    is_subscriber: AtomicBool,
    caught_up: AtomicBool,
    sink_synced: AtomicBool,
    replica: AtomicU64,
    generation: AtomicU32,
    conf: Mutex<ConfState>,
    halted: Mutex<Option<String>>,
    lost_entries: AtomicBool,
    /// Whether anything other than the log positions and the number of sessions has changed since `take_changed`.
    changed: AtomicBool,
}

/// The part of a replica's state that changes with every entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// The leader's replica ID, or 0 if no leader is known.
    pub leader: u64,
    /// The current term.
    pub term: u64,
    /// The index of the last committed entry.
    pub committed: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The number of sessions in the state machine.
    pub sessions: u64,
    /// Whether this replica is the leader.
    pub is_leader: bool,
}

impl GroupState {
    fn mark_changed(&self) {
        self.changed.store(true, Ordering::Relaxed);
    }

    pub(super) fn take_changed(&self) -> bool {
        self.changed.swap(false, Ordering::Relaxed)
    }

    pub(super) fn publish(&self, p: Progress) {
        let old = self.progress();
        if (old.leader, old.term, old.is_leader) != (p.leader, p.term, p.is_leader) {
            self.mark_changed();
        }
        self.leader.store(p.leader, Ordering::Relaxed);
        self.term.store(p.term, Ordering::Relaxed);
        self.committed.store(p.committed, Ordering::Relaxed);
        self.sessions.store(p.sessions, Ordering::Relaxed);
        self.is_leader.store(p.is_leader, Ordering::Relaxed);
        // Release ordering: once the sink has the group's whole state, a thread that reads this index also sees the
        // sink's updates for all entries up to the index.
        self.applied.store(p.applied, Ordering::Release);
    }

    pub(super) fn set_conf(&self, conf: ConfState) {
        *self.conf.lock() = conf;
        self.mark_changed();
    }

    pub(super) fn set_subscriber(&self, is_subscriber: bool) {
        if self.is_subscriber.swap(is_subscriber, Ordering::Relaxed) != is_subscriber {
            self.mark_changed();
        }
    }

    /// Whether this director has no replica of the group. If so, the other values come from the leader's reports.
    pub fn is_subscriber(&self) -> bool {
        self.is_subscriber.load(Ordering::Relaxed)
    }

    pub(super) fn set_replica(&self, replica: u64) {
        self.replica.store(replica, Ordering::Relaxed);
    }

    /// Must be called after the other setters. A thread that reads the new generation then cannot see state from an
    /// older generation.
    pub(super) fn set_generation(&self, generation: u32) {
        self.generation.store(generation, Ordering::Release);
    }

    pub(super) fn set_caught_up(&self, caught_up: bool) {
        self.caught_up.store(caught_up, Ordering::Relaxed);
        self.mark_changed();
    }

    pub(super) fn halt(&self, reason: &str) {
        self.halted.lock().get_or_insert_with(|| reason.to_owned());
        self.mark_changed();
    }

    pub(super) fn set_lost_entries(&self) {
        self.lost_entries.store(true, Ordering::Release);
    }

    /// Whether the replica stopped because its disk lacks entries that it had acknowledged.
    pub fn has_lost_entries(&self) -> bool {
        self.lost_entries.load(Ordering::Acquire)
    }

    /// The replica's current progress.
    pub fn progress(&self) -> Progress {
        Progress {
            leader: self.leader.load(Ordering::Relaxed),
            term: self.term.load(Ordering::Relaxed),
            committed: self.committed.load(Ordering::Relaxed),
            applied: self.applied.load(Ordering::Acquire),
            sessions: self.sessions.load(Ordering::Relaxed),
            is_leader: self.is_leader.load(Ordering::Relaxed),
        }
    }

    /// The Raft configuration that this replica applied last.
    pub fn conf(&self) -> ConfState {
        self.conf.lock().clone()
    }

    /// The group's configuration as last applied by this replica.
    pub fn replica_config(&self) -> ReplicaConfig {
        let (generation, conf) = (self.generation(), self.conf());
        let (voters, outgoing) = (conf.voters, conf.voters_outgoing);
        ReplicaConfig { generation, applied: self.progress().applied, voters, outgoing }
    }

    /// Whether this replica is in contact with a leader and has not halted.
    pub fn has_leader(&self) -> bool {
        self.progress().leader != 0 && self.halted.lock().is_none()
    }

    /// This replica's ID.
    pub fn replica(&self) -> u64 {
        self.replica.load(Ordering::Relaxed)
    }

    /// The generation of the group that this replica is in. Read the generation before the other fields, so that they
    /// cannot belong to an older generation.
    pub fn generation(&self) -> u32 {
        self.generation.load(Ordering::Acquire)
    }

    /// Whether this replica has caught up with its leader at least once since the replica started.
    pub fn caught_up(&self) -> bool {
        self.caught_up.load(Ordering::Relaxed)
    }

    pub(super) fn set_sink_synced(&self, sink_synced: bool) {
        self.sink_synced.store(sink_synced, Ordering::Release);
        self.mark_changed();
    }

    /// Whether this group has sent its whole state to the sink. Groups send their state to a new sink one at a time,
    /// and the other groups keep running meanwhile.
    pub fn is_sink_synced(&self) -> bool {
        self.sink_synced.load(Ordering::Acquire)
    }

    /// Whether the sink has all sessions of this group, so that a session missing from the sink can be reported as
    /// nonexistent.
    pub fn is_sink_complete(&self) -> bool {
        self.caught_up() && self.is_sink_synced() && self.halted().is_none()
    }

    /// The reason why this replica stopped working. `None` if it is still working.
    pub fn halted(&self) -> Option<String> {
        self.halted.lock().clone()
    }
}
