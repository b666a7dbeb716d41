//! Waits until all directors have replicated their unreplicated sessions and have applied the result. No I/O: the
//! daemon queries the other directors in tasks ([`super::asking`]), and the simulation uses its own messages.

use std::collections::BTreeSet;

use holdfast_schema::cluster::DirectorId;

/// How long (ms) the directors may take to answer. A dead director is declared down after a second and is then no
/// longer queried.
pub const ANSWER_MS: u64 = 300;

/// Pause (ms) before a query is repeated.
const PAUSE_MS: u64 = 20;

/// How long (ms) all directors may take to apply the shards' logs.
pub const APPLY_MS: u64 = 3_000;

/// A query to another director.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Question {
    /// Asks whether the director has replicated all its sessions for this planned change.
    Flushed(u64),
    /// Asks for the director's applied index in each shard.
    Applied,
}

#[derive(Debug)]
enum Step {
    Resting { until_ms: u64 },
    Asking { waits_for: BTreeSet<DirectorId>, until_ms: u64 },
    Committing { until_ms: u64 },
    Applying { at_least: Vec<u64>, waits_for: BTreeSet<DirectorId>, asked_ms: u64, until_ms: u64 },
}

/// The director's state as input to the flush.
pub struct Around<'a> {
    /// The current time.
    pub now_ms: u64,
    /// The other members that are not down.
    pub others: &'a [DirectorId],
    /// Whether this director has flushed for the planned change.
    pub flushed_here: bool,
    /// This director's applied index in each shard.
    pub applied: &'a [u64],
    /// The log position of each shard, once the barrier is committed.
    pub barrier: Option<Vec<u64>>,
}

/// The flush in progress, if any. Only one runs at a time.
#[derive(Debug)]
pub struct Flush {
    wanted: Option<u64>,
    done: Option<u64>,
    step: Step,
}

impl Default for Flush {
    fn default() -> Flush {
        Flush { wanted: None, done: None, step: Step::Resting { until_ms: 0 } }
    }
}

fn reached(applied: &[u64], at_least: &[u64]) -> bool {
    at_least.iter().enumerate().all(|(n, want)| applied.get(n).is_some_and(|at| at >= want))
}

impl Flush {
    /// The planned change for which everything is replicated and applied everywhere.
    pub fn done(&self) -> Option<u64> {
        self.done
    }

    /// Sets the planned change to flush for.
    pub fn want(&mut self, planned: Option<u64>) {
        if planned.is_some() && self.done != planned {
            self.done = None;
        }
        if self.wanted != planned {
            self.wanted = planned;
            self.step = Step::Resting { until_ms: 0 };
        }
    }

    /// Handles another director's report of whether it has flushed.
    pub fn flushed(&mut self, from: DirectorId, planned: u64, yes: bool) {
        if let Step::Asking { waits_for, .. } = &mut self.step
            && self.wanted == Some(planned)
            && yes
        {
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
    pub fn turn(&mut self, around: &Around<'_>, mut ask: impl FnMut(DirectorId, Question)) -> bool {
        let Some(planned) = self.wanted.filter(|planned| self.done != Some(*planned)) else {
            return false;
        };
        let now_ms = around.now_ms;
        let rest = Step::Resting { until_ms: now_ms + PAUSE_MS };
        match &mut self.step {
            Step::Resting { until_ms } if now_ms < *until_ms => {}
            Step::Resting { .. } if !around.flushed_here => self.step = rest,
            Step::Resting { .. } => {
                around.others.iter().for_each(|to| ask(*to, Question::Flushed(planned)));
                let waits_for = around.others.iter().copied().collect();
                self.step = Step::Asking { waits_for, until_ms: now_ms + ANSWER_MS };
            }
            Step::Asking { waits_for, .. } if waits_for.is_empty() => {
                self.step = Step::Committing { until_ms: now_ms + APPLY_MS };
                return true;
            }
            Step::Asking { until_ms, .. } if now_ms >= *until_ms => self.step = rest,
            Step::Asking { .. } => {}
            Step::Committing { until_ms } => match &around.barrier {
                Some(at_least) => {
                    self.step = Step::Applying {
                        at_least: at_least.clone(),
                        waits_for: around.others.iter().copied().collect(),
                        asked_ms: 0,
                        until_ms: now_ms + APPLY_MS,
                    };
                }
                None if now_ms >= *until_ms => self.step = rest,
                None => {}
            },
            Step::Applying { at_least, waits_for, asked_ms, until_ms } => {
                if waits_for.is_empty() && reached(around.applied, at_least) {
                    self.done = Some(planned);
                    self.step = rest;
                } else if now_ms >= *until_ms {
                    self.step = rest;
                } else if now_ms >= *asked_ms + PAUSE_MS {
                    *asked_ms = now_ms;
                    // Stop waiting for directors that have gone down in the meantime.
                    waits_for.retain(|id| around.others.contains(id));
                    waits_for.iter().for_each(|to| ask(*to, Question::Applied));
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
        flushed_here: bool,
        applied: u64,
        barrier: Option<Vec<u64>>,
    }

    impl World {
        fn new() -> World {
            let (others, flush) = (vec![OTHER], Flush::default());
            World { flush, now_ms: 1_000, others, flushed_here: true, applied: 9, barrier: None }
        }

        /// Runs one turn. Returns the queries sent and whether the shards must commit a no-op.
        fn turn(&mut self) -> (Vec<Question>, bool) {
            self.now_ms += PAUSE_MS;
            let mut asked = Vec::new();
            let around = Around {
                now_ms: self.now_ms,
                others: &self.others,
                flushed_here: self.flushed_here,
                applied: &[self.applied],
                barrier: self.barrier.clone(),
            };
            let commit = self.flush.turn(&around, |_, question| asked.push(question));
            (asked, commit)
        }
    }

    #[test]
    fn all_flush_then_all_apply() {
        let mut world = World::new();
        assert_eq!(world.turn(), (vec![], false), "no flush is requested");
        world.flush.want(Some(7));
        world.flushed_here = false;
        assert_eq!(world.turn(), (vec![], false), "this director has not flushed yet");
        world.flushed_here = true;
        assert_eq!(world.turn().0, [Question::Flushed(7)]);
        world.flush.flushed(OTHER, 7, false);
        assert_eq!(world.turn(), (vec![], false));
        world.now_ms += ANSWER_MS;
        while world.turn().0 != [Question::Flushed(7)] {}
        world.flush.flushed(OTHER, 7, true);
        assert_eq!(world.turn(), (vec![], true));
        world.barrier = Some(vec![10]);
        world.turn();
        assert_eq!(world.turn().0, [Question::Applied]);
        world.flush.applied(OTHER, &[10]);
        world.turn();
        assert_eq!(world.flush.done(), None, "this director is behind");
        world.applied = 10;
        world.turn();
        assert_eq!(world.flush.done(), Some(7));
    }

    #[test]
    fn flush_stops_waiting_for_down_director() {
        let mut world = World::new();
        world.flush.want(Some(7));
        world.turn();
        world.flush.flushed(OTHER, 7, true);
        world.turn();
        world.barrier = Some(vec![5]);
        world.turn();
        world.turn();
        world.others.clear();
        world.turn();
        world.turn();
        assert_eq!(world.flush.done(), Some(7));
    }
}
