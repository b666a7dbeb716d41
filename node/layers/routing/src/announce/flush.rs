//! Coordinates the cluster-wide flush that precedes a planned change.
//!
//! In a flush, every director first replicates its unreplicated sessions. This director then commits a no-op, the
//! *barrier*, in every shard (a Raft group that stores sessions). The flush is complete when all directors have applied
//! the shards' logs up to the barrier.
//!
//! This module does no I/O. The daemon sends the queries from tasks ([`super::flush_job`]), and the simulation sends
//! them as simulated messages.

use std::collections::BTreeSet;

use holdfast_schema::cluster::DirectorId;

/// The time in milliseconds within which the other directors must answer a query. A dead director is declared down
/// after a second and is then no longer queried.
pub const ANSWER_TIMEOUT_MS: u64 = 300;

/// The pause before a query is repeated, in milliseconds.
const PAUSE_MS: u64 = 20;

/// The time in milliseconds within which all directors must apply the shards' logs.
pub const APPLY_TIMEOUT_MS: u64 = 3_000;

/// A query to another director.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlushQuery {
    /// Queries whether the director has replicated all its sessions for the planned change with this ID.
    Flushed(u64),
    /// Queries the director's applied log index in each shard.
    Applied,
}

#[derive(Debug)]
enum Step {
    Paused { until_ms: u64 },
    Querying { waits_for: BTreeSet<DirectorId>, flushed: BTreeSet<DirectorId>, until_ms: u64 },
    Committing { until_ms: u64 },
    Applying { at_least: Vec<u64>, waits_for: BTreeSet<DirectorId>, queried_ms: u64, until_ms: u64 },
}

/// The state of this director that one step of the flush reads.
pub struct FlushInputs<'a> {
    /// The current time.
    pub now_ms: u64,
    /// The other members that are not down.
    pub others: &'a [DirectorId],
    /// Whether this director has replicated all its sessions for the planned change.
    pub flushed_locally: bool,
    /// This director's applied index in each shard.
    pub applied: &'a [u64],
    /// The log position of the barrier in each shard. `None` until the barrier is committed.
    pub barrier: Option<Vec<u64>>,
}

/// The state of the flush in progress, if any. Only one flush runs at a time.
#[derive(Debug)]
pub struct Flush {
    target: Option<u64>,
    done: Option<u64>,
    step: Step,
}

impl Default for Flush {
    fn default() -> Flush {
        Flush { target: None, done: None, step: Step::Paused { until_ms: 0 } }
    }
}

fn reached(applied: &[u64], at_least: &[u64]) -> bool {
    at_least.iter().enumerate().all(|(n, required)| applied.get(n).is_some_and(|at| at >= required))
}

impl Flush {
    /// The ID of the planned change whose flush is complete on all directors, if any.
    pub fn done(&self) -> Option<u64> {
        self.done
    }

    /// Describes what the current flush is waiting for. Returns `None` between two attempts.
    pub fn obstacle(&self) -> Option<String> {
        let ids = |ids: &BTreeSet<DirectorId>| Vec::from_iter(ids.iter().map(|id| id.0));
        match &self.step {
            Step::Paused { .. } => None,
            Step::Querying { waits_for, .. } => {
                Some(format!("directors {:?} have unreplicated sessions", ids(waits_for)))
            }
            Step::Committing { .. } => Some("a session group commits nothing".to_owned()),
            Step::Applying { waits_for, .. } if waits_for.is_empty() => {
                Some("this director lags behind a session group".to_owned())
            }
            Step::Applying { waits_for, .. } => {
                Some(format!("directors {:?} lag behind a session group", ids(waits_for)))
            }
        }
    }

    /// Sets the ID of the planned change that needs a flush. `None` stops the flush.
    pub fn set_target(&mut self, planned: Option<u64>) {
        if planned.is_some() && self.done != planned {
            self.done = None;
        }
        if self.target != planned {
            self.target = planned;
            self.step = Step::Paused { until_ms: 0 };
        }
    }

    /// Handles another director's report of whether it has flushed.
    pub fn flushed(&mut self, from: DirectorId, planned: u64, flushed: bool) {
        if let Step::Querying { waits_for, flushed: reported, .. } = &mut self.step
            && self.target == Some(planned)
            && flushed
        {
            reported.insert(from);
            waits_for.remove(&from);
        }
    }

    /// Handles another director's report of its applied indexes.
    pub fn applied(&mut self, from: DirectorId, applied: &[u64]) {
        if let Step::Applying { at_least, waits_for, .. } = &mut self.step
            && reached(applied, at_least)
        {
            waits_for.remove(&from);
        }
    }

    /// Advances the flush. If this returns true, the caller must commit a no-op in every shard and pass the
    /// resulting log positions as `barrier`.
    pub fn step(
        &mut self,
        inputs: &FlushInputs<'_>,
        mut send_query: impl FnMut(DirectorId, FlushQuery),
    ) -> bool {
        let Some(planned) = self.target.filter(|planned| self.done != Some(*planned)) else {
            return false;
        };
        let now_ms = inputs.now_ms;
        let pause = Step::Paused { until_ms: now_ms + PAUSE_MS };
        match &mut self.step {
            Step::Paused { until_ms } if now_ms < *until_ms => {}
            Step::Paused { .. } if !inputs.flushed_locally => self.step = pause,
            Step::Paused { .. } => {
                inputs.others.iter().for_each(|to| send_query(*to, FlushQuery::Flushed(planned)));
                let waits_for = inputs.others.iter().copied().collect();
                let until_ms = now_ms + ANSWER_TIMEOUT_MS;
                self.step = Step::Querying { waits_for, flushed: BTreeSet::new(), until_ms };
            }
            Step::Querying { waits_for, .. } if waits_for.is_empty() => {
                self.step = Step::Committing { until_ms: now_ms + APPLY_TIMEOUT_MS };
                return true;
            }
            // Query only the directors that have not yet reported a completed flush. In a busy cluster, there might be
            // no single round in which all of them report it.
            Step::Querying { waits_for, flushed, until_ms } if now_ms >= *until_ms => {
                *waits_for =
                    inputs.others.iter().copied().filter(|id| !flushed.contains(id)).collect();
                waits_for.iter().for_each(|to| send_query(*to, FlushQuery::Flushed(planned)));
                *until_ms = now_ms + ANSWER_TIMEOUT_MS;
            }
            Step::Querying { .. } => {}
            Step::Committing { until_ms } => match &inputs.barrier {
                Some(at_least) => {
                    self.step = Step::Applying {
                        at_least: at_least.clone(),
                        waits_for: inputs.others.iter().copied().collect(),
                        queried_ms: 0,
                        until_ms: now_ms + APPLY_TIMEOUT_MS,
                    };
                }
                None if now_ms >= *until_ms => self.step = pause,
                None => {}
            },
            Step::Applying { at_least, waits_for, queried_ms, until_ms } => {
                if waits_for.is_empty() && reached(inputs.applied, at_least) {
                    self.done = Some(planned);
                    self.step = pause;
                } else if now_ms >= *until_ms {
                    self.step = pause;
                } else if now_ms >= *queried_ms + PAUSE_MS {
                    *queried_ms = now_ms;
                    // Stop waiting for directors that have gone down in the meantime.
                    waits_for.retain(|id| inputs.others.contains(id));
                    waits_for.iter().for_each(|to| send_query(*to, FlushQuery::Applied));
                }
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OTHER: DirectorId = DirectorId(2);

    struct World {
        flush: Flush,
        now_ms: u64,
        others: Vec<DirectorId>,
        flushed_locally: bool,
        applied: u64,
        barrier: Option<Vec<u64>>,
    }

    impl World {
        fn new() -> World {
            let (others, flush) = (vec![OTHER], Flush::default());
            World { flush, now_ms: 1_000, others, flushed_locally: true, applied: 9, barrier: None }
        }

        /// Runs one step of the flush. Returns the queries that were sent, and whether the shards must commit a no-op.
        fn step(&mut self) -> (Vec<FlushQuery>, bool) {
            self.now_ms += PAUSE_MS;
            let mut queries = Vec::new();
            let inputs = FlushInputs {
                now_ms: self.now_ms,
                others: &self.others,
                flushed_locally: self.flushed_locally,
                applied: &[self.applied],
                barrier: self.barrier.clone(),
            };
            let commit = self.flush.step(&inputs, |_, query| queries.push(query));
            (queries, commit)
        }
    }

    #[test]
    fn flush_completes_after_all_directors_replicate_and_apply() {
        let mut world = World::new();
        assert_eq!(world.step(), (vec![], false), "no flush is requested");
        world.flush.set_target(Some(7));
        world.flushed_locally = false;
        assert_eq!(world.step(), (vec![], false), "this director has not flushed yet");
        world.flushed_locally = true;
        assert_eq!(world.step().0, [FlushQuery::Flushed(7)]);
        world.flush.flushed(OTHER, 7, false);
        assert_eq!(world.step(), (vec![], false));
        world.now_ms += ANSWER_TIMEOUT_MS;
        while world.step().0 != [FlushQuery::Flushed(7)] {}
        world.flush.flushed(OTHER, 7, true);
        assert_eq!(world.step(), (vec![], true));
        world.barrier = Some(vec![10]);
        world.step();
        assert_eq!(world.step().0, [FlushQuery::Applied]);
        world.flush.applied(OTHER, &[10]);
        world.step();
        assert_eq!(world.flush.done(), None, "this director has not applied the barrier yet");
        world.applied = 10;
        world.step();
        assert_eq!(world.flush.done(), Some(7));
    }

    #[test]
    fn reports_of_different_rounds_complete_the_queries() {
        let (mut world, slow) = (World::new(), DirectorId(3));
        world.others.push(slow);
        world.flush.set_target(Some(7));
        assert_eq!(world.step().0.len(), 2);
        world.flush.flushed(OTHER, 7, true);
        world.now_ms += ANSWER_TIMEOUT_MS;
        assert_eq!(world.step(), (vec![FlushQuery::Flushed(7)], false));
        assert_eq!(world.flush.obstacle().unwrap(), "directors [3] have unreplicated sessions");
        world.flush.flushed(slow, 7, true);
        assert_eq!(world.step(), (vec![], true));
    }

    #[test]
    fn flush_stops_waiting_for_down_director() {
        let mut world = World::new();
        world.flush.set_target(Some(7));
        world.step();
        world.flush.flushed(OTHER, 7, true);
        world.step();
        world.barrier = Some(vec![5]);
        world.step();
        world.step();
        world.others.clear();
        world.step();
        world.step();
        assert_eq!(world.flush.done(), Some(7));
    }
}
