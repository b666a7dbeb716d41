//! Remembers the closes of replicated sessions that yield their slots or keys while there is no quorum, and proposes them
//! when it returns. The store would otherwise deliver those sessions as open ones, which displace live sessions.
#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_queue::ArrayQueue;
use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{SessionChange, SessionFlags, SessionUpdate};

use super::sweep::{REPEAT_MS, Step};
use crate::session::Side;
use crate::session::state::State;
use crate::session::storage::record::{Record, word};

/// The maximum number of closes between two steps of the sweep.
const INBOX_CAPACITY: u32 = 4_096;

/// How often a close is proposed. The store does not answer if it no longer has the session, so no answer is awaited.
const PROPOSALS: u8 = 3;

/// The maximum number of closes that one step of the sweep examines.
const VISITS_PER_STEP: usize = 512;

/// A close that the store may lack.
pub(super) struct Close {
    update: SessionUpdate,
    bucket: Bucket,
    due: u64,
    proposals: u8,
}

/// Passes closes from any thread to the sweep.
pub(in crate::session) struct CloseInbox {
    is_open: AtomicBool,
    closes: ArrayQueue<Close>,
}

impl CloseInbox {
    pub(in crate::session) fn new(max_sessions: u32) -> CloseInbox {
        let closes = ArrayQueue::new(max_sessions.min(INBOX_CAPACITY) as usize);
        CloseInbox { is_open: AtomicBool::new(false), closes }
    }

    /// Saves an unreported close if a change of the state word from `old` to `new` ends the session's updates.
    #[inline]
    pub(in crate::session) fn update(
        &self,
        me: DirectorId,
        record: Record<'_>,
        old: State,
        new: State,
    ) {
        let flags = new.flags();
        if old.is_stored()
            && !old.is_gone()
            && new.is_gone()
            && flags.closing()
            && self.is_open.load(Ordering::Relaxed)
            && !SessionFlags(record.get(word::REPORTED) as u16).closing()
        {
            let update = SessionUpdate {
                key: record.key(Side::Client).unpack(),
                incarnation: record.incarnation(),
                from: me,
                owner: record.owner(),
                flags,
                client: None,
                backend_seen: None,
            };
            // If there is no room, the session ends at its idle timeout.
            let _ =
                self.closes.push(Close { update, bucket: record.bucket(), due: 0, proposals: 0 });
        }
    }
}

impl Step<'_> {
    /// Moves new closes to `pending`, which holds at most one for each slot, and proposes those that are due.
    pub(super) fn report_closes(&mut self, pending: &mut VecDeque<Close>) {
        let inbox = &self.table.closes;
        let room = self.table.slab.capacity() as usize - pending.len();
        pending.extend(std::iter::from_fn(|| inbox.closes.pop()).take(room));
        let is_open = self.outage.is_some() || !pending.is_empty();
        if inbox.is_open.load(Ordering::Relaxed) != is_open {
            inbox.is_open.store(is_open, Ordering::Relaxed);
            pending.shrink_to_fit();
        }
        for _ in 0..pending.len().min(VISITS_PER_STEP) {
            let Some(mut close) = pending.pop_front() else { break };
            let shard = self.forwarding.shard(close.bucket);
            if !self.policy.quorum.contains(shard) {
                close.proposals = 0;
            } else if self.now >= close.due && !self.policy.full.contains(shard) {
                self.out.push((shard, SessionChange::Update(close.update.clone())));
                (close.due, close.proposals) = (self.now + REPEAT_MS, close.proposals + 1);
            }
            if close.proposals < PROPOSALS {
                pending.push_back(close);
            }
        }
    }
}
