//! Tracks the queries that a simulated director sends to other directors when a worker receives a packet of an unknown
//! session.

use std::collections::BTreeMap;

use holdfast_director::core::MissQuery;
use holdfast_node::traffic::sessions::misses::opens_session;
use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::MissVerdict;
use holdfast_state_store::witness::{Answer, Query, Recipients};

/// The time limit for the other directors to answer a query, in microseconds.
pub const DEADLINE_US: u64 = 18_000;

struct Pending {
    worker: usize,
    query: MissQuery,
    state: Query,
}

/// The pending queries, by ID.
#[derive(Default)]
pub struct PendingQueries {
    next: u64,
    pending: BTreeMap<u64, Pending>,
}

impl PendingQueries {
    /// Starts a query on behalf of a worker of director `me`, unless the same query is already pending.
    pub fn start(
        &mut self,
        now_us: u64,
        me: DirectorId,
        worker: usize,
        query: MissQuery,
        recipients: Recipients,
    ) {
        let same = |p: &Pending| p.worker == worker && p.query.id == query.id;
        if self.pending.values().any(same) {
            return;
        }
        self.next += 1;
        let state = Query::start(now_us, DEADLINE_US, recipients)
            .revalidating(me, query.known)
            .before_opening(query.known.is_none() && opens_session(query.kind))
            .with_ack(query.ack);
        self.pending.insert(self.next, Pending { worker, query, state });
    }

    /// Returns the queries to send now, each with its recipient and ID.
    pub fn take_due(&mut self, now_us: u64) -> Vec<(DirectorId, u64, MissQuery)> {
        let mut sends = Vec::new();
        for (id, pending) in &mut self.pending {
            let to = pending.state.poll_recipients(now_us);
            sends.extend(to.into_iter().map(|to| (to, *id, pending.query)));
        }
        sends
    }

    /// Records a director's answer to the query with this ID.
    pub fn answer(&mut self, now_us: u64, from: DirectorId, id: u64, answer: Answer) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.state.on_answer(now_us, from, answer);
        }
    }

    /// Number of pending queries.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// The time of the next retry or deadline.
    pub fn wake_us(&self) -> Option<u64> {
        self.pending.values().map(|pending| pending.state.wake_us()).min()
    }

    /// Removes and returns the queries that have a result, each with the worker that asked.
    pub fn take_decided(&mut self, now_us: u64) -> Vec<(usize, MissQuery, MissVerdict)> {
        let mut decided = Vec::new();
        self.pending.retain(|_, pending| match pending.state.verdict(now_us) {
            None => true,
            Some(verdict) => {
                decided.push((pending.worker, pending.query, verdict));
                false
            }
        });
        decided
    }
}
