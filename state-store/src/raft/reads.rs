//! Tracks Raft ReadIndex rounds. A round confirms that a leader still leads, or that a follower has caught up.

use std::time::Duration;

use tokio::sync::oneshot;

use super::status::GroupState;

/// An unanswered round is abandoned after this time.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// The rounds of one replica.
pub struct Reads {
    /// The number of the most recent round.
    last: u64,
    /// Requests received since the last round began.
    waiting: Vec<oneshot::Sender<()>>,
    rounds: Vec<Round>,
}

struct Round {
    number: u64,
    since: Duration,
    /// The log index at which the round was confirmed. `None` until the round is confirmed.
    index: Option<u64>,
    waiters: Vec<oneshot::Sender<()>>,
    is_catch_up: bool,
}

impl Reads {
    /// Creates an empty tracker whose first round has the number `last + 1`. `last` should be random, so that a reply
    /// to a round from before a restart cannot confirm a new round.
    pub fn starting_after(last: u64) -> Reads {
        Reads { last, waiting: Vec::new(), rounds: Vec::new() }
    }

    /// Requests confirmation that this replica is the leader. If the confirmation fails, `waiter` is dropped.
    pub fn request(&mut self, waiter: oneshot::Sender<()>) {
        self.waiting.push(waiter);
    }

    /// Whether a request is waiting for a round to begin.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether no read is waiting or in progress.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.rounds.is_empty()
    }

    /// Whether a round that checks if this replica has caught up is in progress.
    pub fn is_catching_up(&self) -> bool {
        self.rounds.iter().any(|r| r.is_catch_up)
    }

    /// Begins a round for all waiting requests. Returns an ID for the round that is unique within the group.
    pub fn begin(&mut self, replica: u64, is_catch_up: bool, now: Duration) -> Vec<u8> {
        let waiters = std::mem::take(&mut self.waiting);
        self.begin_with(replica, waiters, is_catch_up, now)
    }

    /// Begins a Raft ReadIndex round for one waiter, and returns the round's ID. On a follower, the round completes
    /// once the follower has applied its log up to the leader's commit index.
    pub fn begin_for(
        &mut self,
        replica: u64,
        waiter: oneshot::Sender<()>,
        now: Duration,
    ) -> Vec<u8> {
        self.begin_with(replica, vec![waiter], false, now)
    }

    fn begin_with(
        &mut self,
        replica: u64,
        waiters: Vec<oneshot::Sender<()>>,
        is_catch_up: bool,
        now: Duration,
    ) -> Vec<u8> {
        self.last = self.last.wrapping_add(1);
        let number = self.last;
        self.rounds.push(Round { number, since: now, index: None, waiters, is_catch_up });
        let mut round_id = replica.to_be_bytes().to_vec();
        round_id.extend_from_slice(&number.to_be_bytes());
        round_id
    }

    /// Records that a round was confirmed at `index`.
    pub fn confirmed(&mut self, round_id: &[u8], index: u64) {
        let number = round_id.get(8..16).and_then(|b| b.try_into().ok()).map(u64::from_be_bytes);
        if let Some(round) = self.rounds.iter_mut().find(|r| Some(r.number) == number) {
            round.index = Some(index);
        }
    }

    /// Completes every round whose confirmed index this replica has applied. `applied` is the last applied index.
    pub fn applied(&mut self, applied: u64, state: &GroupState) {
        let mut at = 0;
        while at < self.rounds.len() {
            if self.rounds[at].index.is_some_and(|index| index <= applied) {
                let round = self.rounds.swap_remove(at);
                if round.is_catch_up {
                    state.set_caught_up(true);
                }
                for waiter in round.waiters {
                    // The caller may have stopped waiting.
                    let _ = waiter.send(());
                }
            } else {
                at += 1;
            }
        }
    }

    /// Abandons rounds that have timed out.
    pub fn expire(&mut self, now: Duration) {
        self.rounds.retain(|r| now.saturating_sub(r.since) < ROUND_TIMEOUT);
    }

    /// Fails all pending requests.
    pub fn fail_all(&mut self) {
        self.waiting.clear();
        self.rounds.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_from_before_restart_does_not_confirm_new_round() {
        let (state, now) = (GroupState::default(), Duration::ZERO);
        let mut before = Reads::starting_after(1 << 40);
        let old_round = before.begin(1, true, now);
        let mut reads = Reads::starting_after(2 << 40);
        let current_round = reads.begin(1, true, now);
        assert_ne!(old_round, current_round);
        reads.confirmed(&old_round, 5);
        reads.applied(5, &state);
        assert!(reads.is_catching_up() && !state.caught_up());
        reads.confirmed(&current_round, 5);
        reads.applied(5, &state);
        assert!(!reads.is_catching_up() && state.caught_up());
    }

    #[test]
    fn round_numbers_wrap_around() {
        let mut reads = Reads::starting_after(u64::MAX);
        assert_eq!(reads.begin(1, false, Duration::ZERO)[8..], [0; 8]);
    }
}
