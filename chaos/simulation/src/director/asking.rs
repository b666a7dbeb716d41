//! Session queries from the packet path to the other directors.

use std::collections::BTreeMap;

use holdfast_director::core::MissQuestion;
use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::MissVerdict;
use holdfast_state_store::homes::{Answer, Asking, Whom};

/// Deadline (us) for the answers of the other directors.
const DEADLINE_US: u64 = 18_000;

struct Pending {
    worker: usize,
    question: MissQuestion,
    asking: Asking,
}

/// The pending queries, by ID.
#[derive(Default)]
pub struct Questions {
    next: u64,
    pending: BTreeMap<u64, Pending>,
}

impl Questions {
    /// Starts a query for a worker of `me`, unless the same query is already pending.
    pub fn ask(
        &mut self,
        now_us: u64,
        me: DirectorId,
        worker: usize,
        question: MissQuestion,
        whom: Whom,
    ) {
        let same = |p: &Pending| p.worker == worker && p.question.id == question.id;
        if self.pending.values().any(same) {
            return;
        }
        self.next += 1;
        let asking = Asking::start(now_us, DEADLINE_US, whom)
            .beyond(me, question.known)
            .acknowledging(question.ack);
        self.pending.insert(self.next, Pending { worker, question, asking });
    }

    /// Returns the queries to send now, each with its recipient and ID.
    pub fn sends(&mut self, now_us: u64) -> Vec<(DirectorId, u64, MissQuestion)> {
        let mut sends = Vec::new();
        for (id, pending) in &mut self.pending {
            let to = pending.asking.sends(now_us);
            sends.extend(to.into_iter().map(|to| (to, *id, pending.question)));
        }
        sends
    }

    /// Records an answer.
    pub fn answer(&mut self, now_us: u64, from: DirectorId, id: u64, answer: Answer) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.asking.answer(now_us, from, answer);
        }
    }

    /// Number of pending queries.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// The time of the next retry or deadline.
    pub fn wake_us(&self) -> Option<u64> {
        self.pending.values().map(|pending| pending.asking.wake_us()).min()
    }

    /// Removes and returns the decided queries, each with the worker that asked.
    pub fn decided(&mut self, now_us: u64) -> Vec<(usize, MissQuestion, MissVerdict)> {
        let mut decided = Vec::new();
        self.pending.retain(|_, pending| match pending.asking.verdict(now_us) {
            None => true,
            Some(verdict) => {
                decided.push((pending.worker, pending.question, verdict));
                false
            }
        });
        decided
    }
}
