//! Sends the queries of a [`Flush`] to the other directors. Each query runs in a task, which stores the answer until
//! the announcer next calls `step`.
//!
//! A flush makes all directors replicate their sessions before a planned change moves traffic.

use std::sync::Arc;
use std::time::Duration;

use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_traffic::sessions::Sessions;
use holdfast_node_traffic::sessions::messages::{Request, Response};
use holdfast_node_traffic::sessions::sweep::SLOW_FLUSH_MS;
use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;

use super::flush::{ANSWER_TIMEOUT_MS, APPLY_TIMEOUT_MS, Flush, FlushInputs, FlushQuery};

enum Answer {
    Flushed(DirectorId, u64, bool),
    Applied(DirectorId, Vec<u64>),
    /// The attempt number, and the log position of the no-op that this attempt committed in each session Raft group.
    /// The positions from an earlier attempt are ignored, because sessions may have been replicated after those
    /// positions.
    Barrier(u64, Vec<u64>),
}

/// Runs the announcer's flush over the daemon's peer connections.
#[derive(Default)]
pub struct FlushJob {
    flush: Flush,
    answers: Arc<Mutex<Vec<Answer>>>,
    attempt: u64,
    barrier: Option<Vec<u64>>,
    /// The time at which the flush in progress began or was last logged.
    logged_ms: Option<u64>,
}

impl FlushJob {
    /// The ID of the planned change whose flush is complete on all directors, if any.
    pub fn done(&self) -> Option<u64> {
        self.flush.done()
    }

    fn log_if_slow(&mut self, is_running: bool) {
        let now_ms = mono_ms();
        self.logged_ms = is_running.then(|| self.logged_ms.unwrap_or(now_ms));
        if self.logged_ms.is_some_and(|at_ms| now_ms >= at_ms + SLOW_FLUSH_MS)
            && let Some(obstacle) = self.flush.obstacle()
        {
            tracing::warn!("the planned change is waiting: {obstacle}");
            self.logged_ms = Some(now_ms);
        }
    }

    /// Advances the flush for the planned change with the ID `planned`, if there is such a change.
    pub fn step(&mut self, node: &Arc<Node>, sessions: &Sessions, planned: Option<u64>) {
        self.flush.set_target(planned);
        self.log_if_slow(planned.is_some() && planned != self.done());
        for answer in std::mem::take(&mut *self.answers.lock()) {
            match answer {
                Answer::Flushed(from, planned, flushed) => {
                    self.flush.flushed(from, planned, flushed)
                }
                Answer::Applied(from, applied) => self.flush.applied(from, &applied),
                Answer::Barrier(attempt, ends) if attempt == self.attempt => {
                    self.barrier = Some(ends)
                }
                Answer::Barrier(..) => {}
            }
        }
        let inputs = FlushInputs {
            now_ms: mono_ms(),
            others: &node.live_others(),
            flushed_locally: planned.is_some_and(|planned| sessions.has_flushed(planned)),
            applied: &node.store.applied(),
            barrier: self.barrier.clone(),
        };
        let answers = &self.answers;
        let send_query = |to, query| {
            let (node, answers) = (node.clone(), answers.clone());
            tokio::spawn(async move {
                if let Some(answer) = query_director(&node, to, query).await {
                    answers.lock().push(answer);
                }
            });
        };
        if self.flush.step(&inputs, send_query) {
            self.barrier = None;
            self.attempt += 1;
            let (node, answers, attempt) = (node.clone(), answers.clone(), self.attempt);
            tokio::spawn(async move {
                if let Ok(ends) = node.store.barrier(Duration::from_millis(APPLY_TIMEOUT_MS)).await
                {
                    answers.lock().push(Answer::Barrier(attempt, ends));
                }
            });
        }
    }
}

async fn query_director(node: &Node, to: DirectorId, query: FlushQuery) -> Option<Answer> {
    let deadline = Duration::from_millis(ANSWER_TIMEOUT_MS);
    match query {
        FlushQuery::Flushed(planned) => {
            match node.request(to, &Request::Flush { planned }, deadline).await {
                Ok(Response::Flush { flushed, .. }) => Some(Answer::Flushed(to, planned, flushed)),
                _ => None,
            }
        }
        FlushQuery::Applied => {
            let applied = node.store.applied_at(to, deadline).await.ok()?;
            Some(Answer::Applied(to, applied))
        }
    }
}
