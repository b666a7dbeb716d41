//! Computes the report's time series from the connection records: how many connections were alive, how long their data
//! was overdue, and how long they stalled in each phase of the run.
//!
//! A phase is the period before, during or after a step.

use std::collections::BTreeMap;

use super::burst::BEFORE_MS;
use super::facts::StepFacts;
use super::report::{
    AliveSeries, Distribution, Fault, Phase, StallPhases, StallSeries, StepStalls, Timeline,
};
use super::verdict::{RunParams, silence_limits};
use crate::workload::record::{Cohort, Record, SilenceLimits, Stall};

/// The minimum length of an interval, which is the period that one point of a time series covers.
const MIN_INTERVAL_MS: u64 = 250;
/// The maximum number of intervals.
const MAX_INTERVALS: u64 = 1_200;

/// The phase without faults, before or after all steps. Times are milliseconds of the monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Baseline {
    /// The time at which the first connection was opened.
    pub opened_ms: u64,
    /// The start of the period in which stalls are measured. In a step, the fault would be injected at this time.
    pub from_ms: u64,
    /// The time at which the phase ended.
    pub until_ms: u64,
}

/// Builds the parts of the timeline that derive from connections and steps.
pub fn timeline(
    records: &[Record],
    facts: &[StepFacts],
    params: &RunParams,
    baseline: &Baseline,
) -> Timeline {
    let (grid, limits) = (Grid::over(baseline.opened_ms, params.taken_ms), silence_limits(facts));
    let mut alive: BTreeMap<Cohort, Vec<i64>> = BTreeMap::new();
    let mut overdue: Vec<Vec<u32>> = vec![Vec::new(); grid.count];
    for record in records {
        let Some(connected) = record.connected_ms else { continue };
        let over = end_ms(record, &limits, params.taken_ms);
        // Record +1 in the interval where the connection starts, and -1 in the interval where it ends. The running
        // sum is computed below.
        let changes = alive.entry(record.cohort).or_insert_with(|| vec![0; grid.count]);
        if let Some(at) = grid.index(connected) {
            changes[at] += 1;
        }
        if let Some(at) = over.and_then(|at| grid.index(at)) {
            changes[at] -= 1;
        }
        record_overdue(record, over, params.taken_ms, &grid, &mut overdue);
    }
    let alive: Vec<AliveSeries> = alive
        .into_iter()
        .map(|(cohort, changes)| {
            let mut running_count = 0;
            let counts = changes.into_iter().map(|change| {
                running_count += change;
                running_count.max(0) as u32
            });
            AliveSeries { cohort: cohort.name().to_owned(), count: counts.collect() }
        })
        .collect();
    let mut stalls = StallSeries::default();
    for (index, mut overdue) in overdue.into_iter().enumerate() {
        let alive_count: usize = alive.iter().map(|a| a.count[index] as usize).sum();
        overdue.sort_unstable_by(|a, b| b.cmp(a));
        // The 99th percentile uses the nearest-rank method, counted from the longest delay. Connections that are not
        // overdue count as a delay of 0.
        let p99 = alive_count - (alive_count * 99).div_ceil(100);
        stalls.p99_ms.push(overdue.get(p99).copied().unwrap_or(0));
        stalls.max_ms.push(overdue.first().copied().unwrap_or(0));
    }
    let since = |at: u64| at.saturating_sub(params.began_ms);
    let faults = facts.iter().map(|f| Fault {
        kind: f.name.name().to_owned(),
        target: f.directors.join("+"),
        begin_ms: since(f.begin_ms),
        done_ms: since(f.done_ms),
        end_ms: since(f.repaired_ms),
    });
    Timeline {
        from_ms: since(baseline.opened_ms),
        every_ms: grid.every_ms,
        alive,
        stalls,
        faults: faults.collect(),
        ..Timeline::default()
    }
}

/// Returns the time at which a connection ended or was lost, whichever came first.
fn end_ms(record: &Record, limits: &SilenceLimits, taken_ms: u64) -> Option<u64> {
    record.ended_ms().into_iter().chain(record.lost_with(limits, taken_ms)).min()
}

fn record_overdue(
    record: &Record,
    over: Option<u64>,
    taken_ms: u64,
    grid: &Grid,
    overdue: &mut [Vec<u32>],
) {
    // Keep the longest stall of each interval. A connection's stalls are in chronological order, so an interval is
    // complete as soon as a stall reaches a later interval.
    let mut last: Option<(usize, u32)> = None;
    for stall in record.stalls_until(taken_ms) {
        let until = stall.arrived_ms.min(over.unwrap_or(u64::MAX));
        let (Some(first), Some(end)) = (grid.index(stall.due_ms), grid.index(until)) else {
            continue;
        };
        for index in first..=end {
            let elapsed = until.min(grid.end_of(index)).saturating_sub(stall.due_ms) as u32;
            last = match last {
                Some((same, longest)) if same == index => Some((index, longest.max(elapsed))),
                other => {
                    overdue_push(overdue, other);
                    Some((index, elapsed))
                }
            };
        }
    }
    overdue_push(overdue, last);
}

fn overdue_push(overdue: &mut [Vec<u32>], noted: Option<(usize, u32)>) {
    if let Some((index, ms)) = noted.filter(|(_, ms)| *ms > 0) {
        overdue[index].push(ms);
    }
}

/// The intervals of a timeline.
struct Grid {
    from_ms: u64,
    every_ms: u64,
    count: usize,
}

impl Grid {
    fn over(from_ms: u64, until_ms: u64) -> Grid {
        let span = until_ms.saturating_sub(from_ms).max(1);
        let every_ms = span.div_ceil(MAX_INTERVALS).next_multiple_of(MIN_INTERVAL_MS);
        Grid { from_ms, every_ms, count: span.div_ceil(every_ms) as usize }
    }

    /// Returns the index of the interval that contains `at`. A time before the grid maps to the first interval, and a
    /// time after the grid maps to `None`.
    fn index(&self, at: u64) -> Option<usize> {
        let index = (at.saturating_sub(self.from_ms) / self.every_ms) as usize;
        (index < self.count).then_some(index)
    }

    fn end_of(&self, index: usize) -> u64 {
        self.from_ms + (index as u64 + 1) * self.every_ms
    }
}

/// Computes how long connections stalled in the phase without faults, and before, during and after each step.
pub fn stalls(
    records: &[Record],
    facts: &[StepFacts],
    params: &RunParams,
    baseline: &Baseline,
) -> StallPhases {
    let limits = silence_limits(facts);
    let phase = |from: u64, until: u64, counts: &dyn Fn(&Record) -> bool| Phase {
        from_ms: from.saturating_sub(params.began_ms),
        until_ms: until.saturating_sub(params.began_ms),
        stalls: Distribution::from_values(
            records
                .iter()
                .filter(|r| counts(r) && spans_phase(r, from, until, &limits, params.taken_ms))
                .map(|r| longest_overlap_ms(r, from, until, params.taken_ms)),
        ),
    };
    let all = |_: &Record| true;
    let (start_ms, end_ms) = match facts.first() {
        Some(first) if first.begin_ms < baseline.from_ms => {
            (first.begin_ms.saturating_sub(BEFORE_MS), baseline.from_ms)
        }
        _ => (baseline.until_ms, params.taken_ms),
    };
    let steps = facts.iter().enumerate().map(|(i, f)| {
        let before = i.checked_sub(1).map_or(start_ms, |last| facts[last].evaluated_ms);
        let after = facts.get(i + 1).map_or(end_ms, |next| next.begin_ms);
        StepStalls {
            before: phase(before, f.begin_ms, &all),
            during: phase(f.begin_ms, f.evaluated_ms, &all),
            moved: phase(f.begin_ms, f.evaluated_ms, &|r| f.taken_over(r)),
            after: phase(f.evaluated_ms, after, &all),
        }
    });
    StallPhases {
        baseline: phase(baseline.from_ms, baseline.until_ms, &all),
        steps: steps.collect(),
    }
}

/// Returns the longest time for which one of the connection's stalls overlapped a phase. A stall that starts at the
/// phase's end belongs to the next phase.
fn longest_overlap_ms(record: &Record, from: u64, until: u64, taken_ms: u64) -> u64 {
    let overlap = |s: Stall| s.arrived_ms.min(until).saturating_sub(s.due_ms.max(from));
    record.stalls_until(taken_ms).map(overlap).max().unwrap_or(0)
}

/// Whether a connection was open at the start of a phase and was not lost during it.
fn spans_phase(
    record: &Record,
    from: u64,
    until: u64,
    limits: &SilenceLimits,
    taken_ms: u64,
) -> bool {
    let connected = record.connected_ms.is_some_and(|at| at <= from);
    let over = end_ms(record, limits, taken_ms).is_some_and(|at| at < from);
    let lost = record.lost_with(limits, taken_ms).is_some_and(|at| at <= until);
    connected && !over && !lost
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::steps::StepName;
    use crate::workload::record::Transport;

    const PARAMS: RunParams = RunParams {
        seed: 1,
        replicate_after_ms: 3_000,
        began_ms: 1_000,
        taken_ms: 21_000,
        releases_before: 0,
        young_needed: 0,
        timers: crate::scenario::bounds::Timers::DEFAULT,
        is_placed: false,
    };
    const BASELINE: Baseline = Baseline { opened_ms: 2_000, from_ms: 3_000, until_ms: 8_000 };

    fn connection(id: u64, cohort: Cohort) -> Record {
        let to = "203.0.113.10:1".parse().unwrap();
        let mut record = Record::new(id, cohort, Transport::Tcp, to, 2_000);
        record.connected(2_100);
        record
    }

    /// Makes the data of `record` arrive on time, except for `stalls`. Each stall is given as (due time, arrival time).
    fn stalls_at(mut record: Record, stalls: &[(u64, u64)]) -> Record {
        for (due, came) in stalls {
            record.due_ms = *due;
            record.progress(*came, PARAMS.taken_ms);
        }
        record.due_ms = PARAMS.taken_ms;
        record
    }

    fn facts() -> StepFacts {
        StepFacts {
            directors: vec!["d2".into()],
            done_ms: 10_050,
            repaired_ms: 14_000,
            evaluated_ms: 15_000,
            failed: ["d2".to_owned()].into(),
            before: [(1, "d2".to_owned())].into(),
            after: [(1, "d1".to_owned())].into(),
            ..StepFacts::for_test(StepName::KillDaemon, 10_000)
        }
    }

    #[test]
    fn connections_are_alive_from_connect_to_their_end_or_loss() {
        let mut ended = connection(1, Cohort::Young);
        ended.finished(5_000);
        let mut lost = connection(2, Cohort::Echo);
        lost.progress(2_100, 2_350);
        lost.failed(9_900, "reset", None);
        let records = [ended, lost, stalls_at(connection(3, Cohort::Echo), &[])];
        let result = timeline(&records, &[facts()], &PARAMS, &BASELINE);
        assert_eq!((result.from_ms, result.every_ms), (1_000, 250));
        let [echo, young] = &result.alive[..] else { panic!("{:?}", result.alive) };
        assert_eq!((echo.cohort.as_str(), young.cohort.as_str()), ("echo", "young"));
        assert_eq!(echo.count.len(), 76, "the intervals cover 19 s");
        assert_eq!((echo.count[0], echo.count[30], echo.count[31]), (2, 2, 1));
        assert_eq!((young.count[11], young.count[12], young.count[75]), (1, 0, 0));
        let fault = &result.faults[0];
        assert_eq!((fault.begin_ms, fault.done_ms, fault.end_ms), (9_000, 9_050, 13_000));
    }

    #[test]
    fn stall_accumulates_across_intervals() {
        let stalled = stalls_at(connection(1, Cohort::Echo), &[(10_100, 10_600)]);
        let mut records = vec![stalled];
        records.extend((2..=100).map(|id| stalls_at(connection(id, Cohort::Echo), &[])));
        let result = timeline(&records, &[facts()], &PARAMS, &BASELINE);
        // Intervals end at 10,000, 10,250, 10,500, 10,750.
        assert_eq!(result.stalls.max_ms[31..36], [0, 150, 400, 500, 0]);
        assert!(
            result.stalls.p99_ms.iter().all(|p99| *p99 == 0),
            "one stall among 100 connections does not reach the 99th percentile"
        );
        records.truncate(99);
        let result = timeline(&records, &[facts()], &PARAMS, &BASELINE);
        assert_eq!(
            result.stalls.p99_ms[31..36],
            [0, 150, 400, 500, 0],
            "one stall among 99 connections is the 99th percentile"
        );
    }

    #[test]
    fn long_run_uses_longer_intervals() {
        let grid = Grid::over(5_000, 5_000 + 7_200_000);
        assert_eq!((grid.every_ms, grid.count), (6_000, 1_200));
        assert_eq!(grid.index(5_000 + 7_200_000), None);
        assert_eq!(grid.index(0), Some(0));
    }

    #[test]
    fn stalls_are_split_between_phases() {
        let records = [
            stalls_at(connection(1, Cohort::Echo), &[(4_000, 4_020), (10_100, 10_600)]),
            // This stall starts shortly before the fault and ends long after the fault.
            stalls_at(connection(2, Cohort::Echo), &[(9_970, 10_200)]),
            stalls_at(connection(3, Cohort::Echo), &[(16_000, 16_040)]),
        ];
        let phases = stalls(&records, &[facts()], &PARAMS, &BASELINE);
        let summarize = |phase: &Phase| phase.stalls.buckets.clone();
        assert_eq!(summarize(&phases.baseline), [(0, 2), (20, 1)]);
        assert_eq!((phases.baseline.from_ms, phases.baseline.until_ms), (2_000, 7_000));
        let step = &phases.steps[0];
        assert_eq!(
            summarize(&step.before),
            [(0, 2), (30, 1)],
            "`before` starts at the end of the baseline phase"
        );
        assert_eq!(summarize(&step.during), [(0, 1), (200, 1), (500, 1)]);
        assert_eq!(summarize(&step.moved), [(500, 1)]);
        assert_eq!(summarize(&step.after), [(0, 2), (40, 1)]);
    }

    #[test]
    fn final_baseline_overlaps_no_phase_of_a_step() {
        let records = [stalls_at(
            connection(1, Cohort::Echo),
            &[(9_000, 9_020), (16_000, 16_030), (19_000, 19_040)],
        )];
        let baseline = Baseline { from_ms: 18_000, until_ms: 20_000, ..BASELINE };
        let StallPhases { baseline, steps } = stalls(&records, &[facts()], &PARAMS, &baseline);
        assert_eq!(
            [&steps[0].before, &steps[0].after, &baseline].map(|phase| phase.stalls.max_ms),
            [20, 30, 40]
        );
    }

    #[test]
    fn long_stall_is_not_a_loss_when_step_raises_silence_limit() {
        let waits = [stalls_at(connection(1, Cohort::Echo), &[(10_000, 20_500)])];
        let all = StepFacts { evaluated_ms: 20_900, ..facts() };
        let summarize = |facts: StepFacts| {
            let facts = [facts];
            let result = timeline(&waits, &facts, &PARAMS, &BASELINE);
            let during = stalls(&waits, &facts, &PARAMS, &BASELINE).steps[0].during.stalls.clone();
            (*result.alive[0].count.last().unwrap(), during.count, during.max_ms)
        };
        assert_eq!(
            summarize(all.clone()),
            (0, 0, 0),
            "with the default limit, a 10 s stall is a loss"
        );
        assert_eq!(summarize(StepFacts { silence_limit_ms: 40_000, ..all }), (1, 1, 10_500));
    }

    #[test]
    fn lost_connections_are_excluded_from_phase_stalls() {
        let mut lost = connection(1, Cohort::Echo);
        lost.progress(9_900, 10_150);
        lost.failed(12_000, "reset", None);
        let phases = stalls(&[lost], &[facts()], &PARAMS, &BASELINE);
        let step = &phases.steps[0];
        assert_eq!((step.before.stalls.count, step.during.stalls.count), (1, 0));
        assert_eq!(step.after.stalls.count, 0);
    }
}
