//! Tracks a replica's `Ready`s that are not on disk yet, and the messages that must wait for them. A `Ready` is the
//! batch of entries, state changes and messages that raft-rs hands to its caller.

use std::collections::VecDeque;

use raft::eraftpb::Message;

struct PendingReady {
    /// The number of the raft-rs `Ready`.
    number: u64,
    /// Whether the `Ready` still has to be written.
    unwritten: bool,
    messages: Vec<Message>,
}

/// Pending `Ready`s, in order.
#[derive(Default)]
pub struct Inflight {
    pending: VecDeque<PendingReady>,
    /// The number of the last pending `Ready` that changes the term or vote, or 0 if the term and vote are on disk.
    last_vote_change: u64,
}

impl Inflight {
    /// Adds a `Ready`. `unwritten` means that the `Ready` has data to write to disk. `changes_vote` means that it
    /// changes the term or vote. `messages` may be sent only after the `Ready` is on disk.
    pub fn add(
        &mut self,
        number: u64,
        unwritten: bool,
        changes_vote: bool,
        messages: Vec<Message>,
    ) {
        if changes_vote {
            self.last_vote_change = number;
        }
        self.pending.push_back(PendingReady { number, unwritten, messages });
    }

    /// Marks the `Ready`s up to and including `number` as written.
    pub fn mark_written(&mut self, number: u64) {
        for ready in self.pending.iter_mut().take_while(|d| d.number <= number) {
            ready.unwritten = false;
        }
    }

    /// Removes the written `Ready`s from the front of the queue. Returns the sequence number of the last removed
    /// `Ready`, and the messages of all removed `Ready`s.
    pub fn take_done(&mut self) -> Option<(u64, Vec<Message>)> {
        let (mut last, mut messages) = (None, Vec::new());
        while self.pending.front().is_some_and(|d| !d.unwritten) {
            let Some(ready) = self.pending.pop_front() else { break };
            last = Some(ready.number);
            messages.extend(ready.messages);
            if self.last_vote_change <= ready.number {
                self.last_vote_change = 0;
            }
        }
        last.map(|number| (number, messages))
    }

    /// Whether the current term and vote are on disk.
    pub fn is_vote_persisted(&self) -> bool {
        self.last_vote_change == 0
    }

    /// Whether no `Ready` is pending.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to(replica: u64) -> Vec<Message> {
        vec![Message { to: replica, ..Message::default() }]
    }

    fn done(inflight: &mut Inflight) -> Option<(u64, Vec<u64>)> {
        inflight.take_done().map(|(n, messages)| (n, messages.iter().map(|m| m.to).collect()))
    }

    #[test]
    fn messages_wait_for_all_writes_before_them() {
        let mut inflight = Inflight::default();
        inflight.add(1, false, false, to(1));
        assert_eq!(done(&mut inflight), Some((1, vec![1])), "no write is pending");
        inflight.add(2, true, false, to(2));
        inflight.add(3, false, false, to(3));
        inflight.add(4, true, false, to(4));
        assert_eq!(done(&mut inflight), None);
        inflight.mark_written(2);
        assert_eq!(done(&mut inflight), Some((3, vec![2, 3])));
        inflight.mark_written(4);
        assert_eq!(done(&mut inflight), Some((4, vec![4])));
        assert!(inflight.is_empty());
        assert_eq!(done(&mut inflight), None);
    }

    #[test]
    fn vote_is_persisted_only_after_latest_vote_write() {
        let mut inflight = Inflight::default();
        inflight.add(1, true, true, Vec::new());
        inflight.add(2, true, true, Vec::new());
        inflight.add(3, true, false, Vec::new());
        inflight.mark_written(1);
        done(&mut inflight);
        assert!(!inflight.is_vote_persisted());
        inflight.mark_written(2);
        done(&mut inflight);
        assert!(inflight.is_vote_persisted() && !inflight.is_empty());
    }
}
