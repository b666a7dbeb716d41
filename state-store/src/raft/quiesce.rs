//! Stops the ticks and Raft heartbeats of idle groups (*quiescence*). The heartbeats between directors detect failures
//! meanwhile.
//!
//! A driver is idle after a second in which the cluster was steady ([`crate::liveness::Liveness::is_steady`]) and none
//! of its groups had work. The leaders of an idle driver offer quiescence by putting their last index into their
//! heartbeats, in a field that raft-rs does not use. A follower accepts if its own driver is idle and its log ends at
//! that index. It returns the index in its response and stops ticking. The leader stops once every follower has
//! accepted, so a lost message only causes another heartbeat.
//!
//! A heartbeat or response without the index wakes its recipient's replica. Any other work wakes the whole driver. A
//! follower that is awake and lacks heartbeats sends a *wake-up request* to its leader before it starts an election.
//!
//! A group is quiescent only while all of these hold:
//!
//! - Every member receives the heartbeats of all others.
//! - Each group of the driver has a leader and no work in progress.
//! - No shard has a subscriber.
//! - No shard has a session, because expiry needs the leader's ticks. This condition does not apply to the control
//!   group.
//!
//! When a group resumes ticking, its leader steps down unless a majority responds.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::HEARTBEAT_TICKS;
use super::driver::Driver;
use super::group::Group;
use super::machine::Machine;

/// The number of ticks without work after which a driver is idle.
const IDLE_TICKS: u32 = 20;

/// The number of ticks without a heartbeat after which a follower sends wake-up requests. It is also the average time
/// that a director needs to notice a silent peer.
const OVERDUE_TICKS: usize = 5;

/// The message type of a wake-up request. raft-rs ignores this type if it comes from another replica.
pub(super) const WAKE_UP: MessageType = MessageType::MsgUnreachable;

impl<M: Machine> Driver<M> {
    pub(super) fn is_idle(&self) -> bool {
        self.idle_ticks >= IDLE_TICKS
    }

    /// Whether all groups are quiescent, so that the driver needs no ticks.
    pub fn is_quiescent(&self) -> bool {
        self.is_idle() && self.groups.iter().all(Group::is_quiescent)
    }

    /// Counts a tick towards quiescence, or wakes the groups if there is work.
    pub(super) fn count_idle_tick(&mut self) {
        let has_work = self.disk.awaited_job().is_some()
            || self.feed.as_ref().is_some_and(|feed| feed.waiting() > 0)
            || !self.groups.iter().all(Group::is_settled);
        if self.steady && !has_work {
            self.idle_ticks = self.idle_ticks.saturating_add(1)
        } else {
            self.wake()
        }
    }

    /// Wakes all groups, even those without work. Work in one group may block a peer's whole driver, including the
    /// other groups that the peer leads. The followers in those groups must tick to notice that their leader is
    /// blocked.
    pub(super) fn wake(&mut self) {
        if std::mem::take(&mut self.idle_ticks) >= IDLE_TICKS {
            self.groups.iter_mut().for_each(Group::wake);
        }
    }
}

impl<M: Machine> Group<M> {
    /// Whether this replica has no work that needs ticks.
    fn is_settled(&self) -> bool {
        let (raft, log) = (&self.raw.raft, self.raw.store());
        let last = raft.raft_log.last_index();
        let has_replicated = || {
            raft.prs().iter().all(|(_, progress)| progress.matched == last)
                && raft.lead_transferee.is_none()
                && !self.spread.is_waiting()
        };
        self.state.has_leader()
            && !self.subscribes()
            && self.state.caught_up()
            && log.applied() == last
            && log.conf().voters_outgoing.is_empty()
            && log.prepared.is_none()
            && self.building.is_none()
            && self.reads.is_empty()
            && self.machine.is_idle()
            && (!self.is_leader() || has_replicated())
    }

    /// Whether this replica needs no ticks while its driver is idle.
    pub(super) fn is_quiescent(&self) -> bool {
        let raft = &self.raw.raft;
        let agrees = |replica: &u64| *replica == raft.id || self.quiescent_with.contains(replica);
        if self.is_leader() {
            raft.prs().iter().all(|(replica, _)| agrees(replica))
        } else {
            agrees(&raft.leader_id)
        }
    }

    /// Restarts the Raft timeouts after quiescence. A failure is then detected no later than it would have been without
    /// quiescence.
    fn wake(&mut self) {
        if self.is_quiescent() {
            let raft = &mut self.raw.raft;
            if raft.state == StateRole::Leader {
                // Clear the followers' activity flags, which is a side effect of `quorum_recently_active`, so that the
                // next quorum check counts only new responses.
                let me = raft.id;
                raft.mut_prs().quorum_recently_active(me);
                raft.election_elapsed = 0;
            } else {
                raft.election_elapsed = OVERDUE_TICKS - 1;
            }
        }
        self.quiescent_with.clear();
    }

    /// Marks an idle driver's outgoing message: a heartbeat offers quiescence, and a heartbeat response accepts it.
    pub(super) fn mark_idle(&self, message: &mut Message) {
        let kind = message.get_msg_type();
        if kind == MessageType::MsgHeartbeat
            || kind == MessageType::MsgHeartbeatResponse && self.is_quiescent()
        {
            message.index = self.raw.raft.raft_log.last_index();
        }
    }

    /// Records whether the sender of a heartbeat, response or wake-up request agrees to quiescence. Called only while
    /// the driver is idle.
    pub(super) fn record_agreement(&mut self, message: &Message) {
        let raft = &self.raw.raft;
        if (message.term, message.index) == (raft.term, raft.raft_log.last_index()) {
            self.quiescent_with.insert(message.from);
        } else if self.quiescent_with.remove(&message.from) {
            self.raw.ping();
        }
    }

    /// Sends a wake-up request if the leader's heartbeat is overdue, because the leader may be quiescent.
    pub(super) fn wake_overdue_leader(&mut self) {
        let raft = &mut self.raw.raft;
        let overdue = raft.election_elapsed.checked_sub(OVERDUE_TICKS);
        let is_due = overdue.is_some_and(|ticks| ticks.is_multiple_of(HEARTBEAT_TICKS));
        if is_due && raft.state == StateRole::Follower && raft.leader_id != 0 {
            let (from, to, term) = (raft.id, raft.leader_id, raft.term);
            raft.msgs.push(Message { msg_type: WAKE_UP, from, to, term, ..Message::default() });
        }
    }
}
