//! Computes the report and its verdict from the connection records and the facts of each step.
//!
//! The verdict depends on lost connections, changes of backend, corrupt data, failovers, and the bounds on times.
//!
//! - Stalls refer to the *eligible* connections: all in a planned step, and the *long* ones in a fault. A connection is
//!   long if it is older than `replicate-after` plus one second at the fault.
//! - A crash is inconclusive if another director had to continue fewer than 40 eligible connections. By default, a
//!   thousand younger connections must change director too.
//! - No loss is permitted before the first step or between steps. Connections must resume before the fault is repaired.
//! - A reset of a live connection is never permitted, except in `kill-all`, where a restarted director may lack the
//!   session.
//! - A step fails if `connect()` fails or takes 10 s (`kill-all`: 40 s), provided that some director was serving. In a
//!   crash, an attempt may end with an error if it was sent to the failed director. It must not stay unanswered,
//!   because the client retransmits its SYN.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use holdfast_losses::Cause;

use super::ages;
use super::bounds::{Bounded, Timers, net_stall, net_time};
use super::facts::StepFacts;
use super::faults::{LossRule, connect_failure_rule, excess, rule};
use super::loss_totals::LossTotals;
use super::report::{
    Age, CohortReport, LossCause, ModeCounts, Report, Seconds, Stalls, StepReport, Verdict,
    YoungCounts,
};
use super::steps::StepName;
use crate::workload::record::{Cohort, Record, SilenceLimits, Transport};

/// The minimum number of failovers in a step that is meant to move connections. A step with fewer failovers is
/// inconclusive.
pub const MIN_TAKEOVERS: u64 = 40;
/// The number of young connections that must change director to measure a loss rate of one in a thousand.
pub const MIN_YOUNG_MOVED: u64 = 1_000;
/// A connection counts as replicated once it is older than the `replicate-after` setting plus this margin.
pub const MARGIN_MS: u64 = 1_000;
/// An exchange that was due up to this many milliseconds before a step may still be pending during the step, because an
/// unanswered SYN is retransmitted after one second and again after three.
const PENDING_MS: u64 = 3_000;
/// The maximum number of lost connections that are described individually for each step.
const MAX_DESCRIBED_LOSSES: usize = 8;

/// The parameters of a run that its evaluation needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunParams {
    /// The run's random seed.
    pub seed: u64,
    /// The `replicate-after` setting, in milliseconds. A connection counts as replicated once its age reaches this
    /// value plus `MARGIN_MS`.
    pub replicate_after_ms: u64,
    /// The time at which the run began.
    pub began_ms: u64,
    /// The time at which the connection records were collected from the clients.
    pub taken_ms: u64,
    /// The number of times that a guard withdrew routes before the first step.
    pub releases_before: u64,
    /// The number of young connections that must change director in a crash for the step to be conclusive.
    pub young_needed: u64,
    /// The lab's timers.
    pub timers: Timers,
    /// Whether each shard is stored on only a subset of the directors.
    pub is_placed: bool,
}

/// Returns the silence limit that applies during each step.
pub fn silence_limits(facts: &[StepFacts]) -> SilenceLimits {
    let mut limits = SilenceLimits::default();
    for (i, step) in facts.iter().enumerate() {
        let until = facts.get(i + 1).map_or(u64::MAX, |next| next.begin_ms);
        limits.set_between(step.begin_ms.saturating_sub(PENDING_MS), until, step.silence_limit_ms);
    }
    limits
}

/// Whether the connection counts towards the failovers and stalls of the step, which lasts until `until`. In a fault,
/// only replicated connections do, so that the burst of young ones cannot dilute these figures. A connection that was
/// lost before the step, or could not be opened in time, does not count.
pub fn eligible(
    record: &Record,
    facts: &StepFacts,
    until: u64,
    params: &RunParams,
    limits: &SilenceLimits,
) -> bool {
    let Some(connected) = record.connected_ms else { return false };
    if is_over(record, facts, params, limits) || record.failed_to_open(limits) {
        return false;
    }
    if facts.name.is_planned() {
        // Connections of any age are eligible, including those opened during the change.
        record.opened_ms < until
    } else {
        connected + params.replicate_after_ms + MARGIN_MS <= facts.begin_ms
            && !may_lack_copy(record, facts, params)
    }
}

/// Whether a connection may move to a director that cannot reach any copy of its replicated session. The verdict then
/// treats the connection as young. Only UDP is affected, because the director cannot tell an existing UDP flow from a
/// new flow. A TCP client just retransmits.
pub fn may_lack_copy(record: &Record, facts: &StepFacts, params: &RunParams) -> bool {
    let is_cut_off = params.is_placed && facts.name == StepName::BlockedLinks;
    Cause::UdpWithoutCopy.applies_if(is_cut_off && record.transport == Transport::Udp)
}

/// Whether a connection ended or was lost before the step began.
pub fn is_over(
    record: &Record,
    facts: &StepFacts,
    params: &RunParams,
    limits: &SilenceLimits,
) -> bool {
    let ends = [record.ended_ms(), record.lost_with(limits, params.taken_ms)];
    ends.into_iter().flatten().any(|at| at < facts.begin_ms)
}

/// Evaluates a run. Everything that happens from the start of a step until the start of the next is attributed to that
/// step.
pub fn evaluate(records: &[Record], facts: &[StepFacts], params: &RunParams) -> Report {
    let limits = silence_limits(facts);
    let steps: Vec<StepReport> = facts
        .iter()
        .enumerate()
        .map(|(i, f)| {
            let until = facts.get(i + 1).map_or(u64::MAX, |next| next.begin_ms);
            evaluate_step(records, f, until, params, &limits)
        })
        .collect();
    let first_ms = facts.first().map_or(u64::MAX, |first| first.begin_ms);
    let before = early_problems(records, first_ms, params, &limits);
    let (verdict, reason) = verdict(&before, &steps, params);
    let took_ms = params.taken_ms.saturating_sub(params.began_ms);
    Report { verdict, reason, seed: params.seed, took_ms, steps, ..Report::default() }
}

/// Problems before the first step, where no loss is permitted.
#[derive(Default)]
struct EarlyProblems {
    failures: Vec<String>,
    inconclusive: Vec<String>,
}

fn early_problems(
    records: &[Record],
    first_ms: u64,
    params: &RunParams,
    limits: &SilenceLimits,
) -> EarlyProblems {
    let early = |at: &u64| *at < first_ms;
    let lost: Vec<&Record> = records
        .iter()
        // A connection that was never established cannot be lost. Young connections are the exception: they are opened
        // continuously, so a failure to open one counts as a loss.
        .filter(|r| r.cohort == Cohort::Young || r.connected_ms.is_some())
        .filter(|r| r.lost_with(limits, params.taken_ms).is_some_and(|at| early(&at)))
        .collect();
    let moved = records.iter().filter(|r| r.moved_ms.iter().any(early)).count();
    let corrupt = records.iter().filter(|r| r.corrupt_ms.iter().any(early)).count();
    let mut before = EarlyProblems::default();
    if let Some(first) = lost.first() {
        let (count, cohort, reason) = (lost.len(), first.cohort.name(), first.loss_reason());
        before.failures.push(format!(
            "before the first step {count} connections were lost ({cohort}: {reason})"
        ));
    }
    if moved > 0 {
        before
            .failures
            .push(format!("before the first step {moved} connections moved to another backend"));
    }
    if corrupt > 0 {
        before
            .failures
            .push(format!("before the first step the data of {corrupt} connections was corrupted"));
    }
    if params.releases_before > 0 {
        before.inconclusive.push(format!(
            "before the first step guards withdrew routes {} times without an injected fault",
            params.releases_before
        ));
    }
    before
}

#[derive(Default)]
struct Tally {
    eligible: u64,
    lost: u64,
    moved: u64,
    corrupt: u64,
    stalls: Vec<u64>,
}

/// Evaluates one step. `until` is the time at which the next step began.
pub fn evaluate_step(
    records: &[Record],
    facts: &StepFacts,
    until: u64,
    params: &RunParams,
    limits: &SilenceLimits,
) -> StepReport {
    let within = |at: &u64| (facts.begin_ms..until).contains(at);
    let mut tallies: BTreeMap<Cohort, Tally> = BTreeMap::new();
    let mut young = YoungCounts::default();
    let mut losses = Vec::new();
    let (mut taken_over, mut modes) = (0, ModeCounts::default());
    let (mut downloads, mut net_stalls) = (Vec::new(), Vec::new());
    let period = || facts.begin_ms..facts.evaluated_ms;
    let mut slowest_opening_ms: Option<u64> = None;
    for record in records {
        let lost = record.lost_with(limits, params.taken_ms).filter(&within);
        let moved = record.moved_ms.iter().any(&within);
        let corrupt = record.corrupt_ms.iter().any(&within);
        if !facts.applies_to(record, lost.is_some() || moved || corrupt) {
            continue;
        }
        let over = is_over(record, facts, params, limits);
        if !over && record.transport == Transport::Tcp {
            slowest_opening_ms = slowest_opening_ms.max(opening_ms(record, facts));
        }
        if record.cohort == Cohort::Young && record.opened_ms < until && !over {
            young.total += 1;
            young.survived += u64::from(lost.is_none());
            young.moved_backend += u64::from(moved);
            young.corrupt += u64::from(corrupt);
        }
        if !eligible(record, facts, until, params, limits) {
            continue;
        }
        taken_over += u64::from(facts.taken_over(record));
        modes.count(record, facts.taken_over(record), lost.is_some());
        let tally = tallies.entry(record.cohort).or_default();
        tally.eligible += 1;
        if record.cohort == Cohort::Bulk {
            downloads.push(record);
        }
        tally.moved += u64::from(moved);
        tally.corrupt += u64::from(corrupt);
        match lost {
            Some(at) => {
                tally.lost += 1;
                if losses.len() < MAX_DESCRIBED_LOSSES {
                    losses.push(describe_loss(record, at, facts));
                }
            }
            // The connection was established after the step, so its stalls do not count.
            None if record.connected_ms.is_some_and(|at| at > facts.evaluated_ms) => {}
            None => {
                let stall =
                    record.worst_stall_ms(facts.begin_ms, facts.evaluated_ms, params.taken_ms);
                tally.stalls.push(stall);
                net_stalls.push(net_stall(record, period(), params.taken_ms, &facts.pauses));
            }
        }
    }
    let mut notes = [facts.problems.as_slice(), &facts.notes].concat();
    let done = |r: &&Record| r.ended_ms().is_some_and(|at| at < facts.repaired_ms);
    if !downloads.is_empty() && downloads.iter().all(done) {
        notes.push("all downloads ended before the repair was complete".into());
    }
    let (ages, lost) = ages::count_by_age(records, facts, until, params, limits);
    let unopened = lost.iter().filter(|l| l.cause == LossCause::NotOpened && !l.permitted);
    let left = MAX_DESCRIBED_LOSSES.saturating_sub(losses.len());
    losses.extend(unopened.take(left).map(|l| {
        let local = l.client.map_or("?".to_owned(), |c| c.to_string());
        let (kind, vip, error) = (&l.kind, l.vip, &l.error);
        format!("{kind} {local} > {vip}: not opened: {error}, {} ms after the step began", l.at_ms)
    }));
    let all = tallies.values().flat_map(|t| t.stalls.iter().copied()).collect();
    // Apply no time bounds if no director survives, because the outage then lasts until the lab restarts a daemon.
    let is_timed = facts.problems.is_empty() && !facts.no_survivor;
    let bounded = |net_ms, bound: Option<u64>| {
        bound.filter(|_| is_timed).map(|bound_ms| Bounded { net_ms, bound_ms })
    };
    let net_routes = facts
        .routes_moved_ms
        .map(|ms| net_time(facts.begin_ms + facts.cutting_ms..facts.begin_ms + ms, &facts.pauses));
    StepReport {
        name: facts.name,
        director: facts.directors.join("+"),
        happened: facts.problems.is_empty(),
        notes,
        took_s: Seconds { ms: facts.done_ms.saturating_sub(facts.begin_ms) },
        repair_s: Seconds { ms: facts.repaired_ms.saturating_sub(facts.done_ms) },
        routes_moved_ms: facts.routes_moved_ms,
        routes_changed: facts.routes_changed,
        bfd_ms: facts.bfd_ms,
        eligible_taken_over: taken_over,
        guard_releases: facts.guard_releases,
        guard_releases_injected: facts.guard_releases_injected,
        young,
        cohorts: tallies
            .into_iter()
            .map(|(cohort, t)| CohortReport {
                name: cohort.name().to_owned(),
                eligible: t.eligible,
                survived: t.eligible - t.lost,
                moved_backend: t.moved,
                corrupt: t.corrupt,
                stall_ms: Stalls::from_values(t.stalls),
            })
            .collect(),
        modes: modes.into_reports(),
        queries: None,
        web: Vec::new(),
        stall_ms: Stalls::from_values(all),
        stall_bound: bounded(
            Stalls::from_values(net_stalls).p99,
            params.timers.stall_bound(facts.name),
        ),
        routes_bound: net_routes.and_then(|ms| bounded(ms, params.timers.routes_bound(facts.name))),
        paused_ms: facts.pauses.within(period()),
        slowest_opening_ms,
        losses,
        ages,
        lost,
    }
}

/// Returns how long the connection took to open, or `None` if its handshake did not overlap the step.
fn opening_ms(record: &Record, facts: &StepFacts) -> Option<u64> {
    let connected = record.connected_ms.filter(|at| *at >= facts.begin_ms)?;
    (record.opened_ms <= facts.evaluated_ms).then(|| connected.saturating_sub(record.opened_ms))
}

/// Checks the connections that are too young to be eligible against the step's rules for permitted losses.
fn evaluate_ages(
    step: &StepReport,
    needed: u64,
    failures: &mut Vec<String>,
    inconclusive: &mut Vec<String>,
) {
    let name = step.name.name();
    for cohort in &step.ages {
        let (age, excess) = (cohort.age.description(), excess(step.name, cohort));
        // Skip the connections that were already evaluated as eligible. In a planned change, that is every connection.
        // In other steps, it is the connections that were old enough to be replicated (`Age::Long`).
        if !step.name.is_planned() && cohort.age != Age::Long && excess > 0 {
            let (lost, all, text) = (cohort.lost, cohort.eligible, &cohort.rule);
            let detail = match lost - excess {
                0 => String::new(),
                _ => format!(", {excess} more than permitted"),
            };
            failures
                .push(format!("{name} lost {lost} of {all} connections {age}{detail} ({text})"));
        }
    }
    // New connections must succeed as long as any director serves.
    let refused: u64 = step.ages.iter().map(|a| a.refused).sum();
    if refused > 0 {
        let reason = connect_failure_rule(step.name).reason();
        let all: u64 = step.ages.iter().map(|a| a.unconnected).sum();
        let permitted_suffix = match all - refused {
            0 => String::new(),
            n => format!(", and {n} more, which is permitted ({reason})"),
        };
        failures
            .push(format!("in {name} {refused} connections could not be opened{permitted_suffix}"));
    }
    if let Some(moved) = young_moved(step).filter(|moved| step.happened && *moved < needed) {
        inconclusive.push(format!(
            "in {name} only {moved} young connections changed director, {needed} are needed"
        ));
    }
}

/// Returns the number of young connections that changed director in a crash. That number is the denominator of their
/// loss rate.
fn young_moved(step: &StepReport) -> Option<u64> {
    let is_limited = !matches!(rule(step.name, Age::Young), LossRule::AtRisk(_));
    let young = step.ages.iter().find(|a| a.age == Age::Young);
    young.filter(|_| step.name.is_crash() && is_limited).map(|young| young.moved)
}

fn describe_loss(record: &Record, at: u64, facts: &StepFacts) -> String {
    let local = record.local.map_or("?".to_owned(), |l| l.to_string());
    format!(
        "{} {local} > {}: {}, {} ms after the step began",
        record.cohort.name(),
        record.remote,
        record.loss_reason(),
        at.saturating_sub(facts.begin_ms)
    )
}

/// Computes the verdict over all steps. A loss fails the run even if other results are inconclusive.
fn verdict(before: &EarlyProblems, steps: &[StepReport], params: &RunParams) -> (Verdict, String) {
    let (mut failures, mut inconclusive) = (before.failures.clone(), before.inconclusive.clone());
    for step in steps {
        let name = step.name.name();
        let sum = |field: fn(&CohortReport) -> u64| step.cohorts.iter().map(field).sum::<u64>();
        let eligible = sum(|c| c.eligible);
        let lost = sum(|c| c.eligible - c.survived);
        // Use the counts by age, which include each connection exactly once. The counts by traffic pattern (`cohorts`)
        // are unsuitable: in a crash they omit young connections, and in a planned change they overlap `step.young`.
        let moved: u64 = step.ages.iter().map(|a| a.wrong_backend).sum();
        let corrupt: u64 = step.ages.iter().map(|a| a.corrupt).sum();
        if lost > 0 {
            failures
                .push(format!("{name} lost {lost} of {eligible} connections that had to survive"));
        }
        if moved > 0 {
            failures.push(format!("{name} moved {moved} connections to another backend"));
        }
        if corrupt > 0 {
            failures.push(format!("{name} corrupted the data of {corrupt} connections"));
        }
        for (event, time) in [
            ("connections stalled for", step.stall_bound),
            ("the routes moved after", step.routes_bound),
        ] {
            if let Some(Bounded { net_ms, bound_ms }) = time.filter(Bounded::is_exceeded) {
                failures.push(format!("in {name} {event} {net_ms} ms, not counting pauses (the bound is {bound_ms} ms)"));
            }
        }
        if !step.happened {
            inconclusive.push(format!("{name} did not take effect: {}", step.notes.join("; ")));
        } else if step.name.requires_failovers(params.timers.is_lan)
            && step.eligible_taken_over < MIN_TAKEOVERS
        {
            inconclusive.push(format!(
                "in {name} only {} connections that had to survive were taken over, {MIN_TAKEOVERS} are needed",
                step.eligible_taken_over
            ));
        }
        let may_move_none = params.timers.is_lan && !step.name.requires_failovers(true);
        let young_needed = if may_move_none { 0 } else { params.young_needed };
        evaluate_ages(step, young_needed, &mut failures, &mut inconclusive);
        if eligible == 0 {
            inconclusive.push(format!("in {name} no connection had to survive"));
        }
        if step.guard_releases > 0 {
            inconclusive.push(format!(
                "in {name} guards withdrew routes {} times without an injected fault",
                step.guard_releases
            ));
        }
    }
    if !failures.is_empty() {
        (Verdict::Fail, failures.join("; "))
    } else if steps.is_empty() {
        (Verdict::Unknown, "no step was run".into())
    } else if !inconclusive.is_empty() {
        (Verdict::Unknown, inconclusive.join("; "))
    } else {
        let mut totals = LossTotals::default();
        for s in steps.iter() {
            totals.add(s.name, &s.ages);
        }
        let taken: u64 = steps.iter().map(|s| s.eligible_taken_over).sum();
        let fewest = steps.iter().filter_map(|s| Some((young_moved(s)?, s.name.name()))).min();
        let few = fewest.filter(|(moved, _)| *moved < MIN_YOUNG_MOVED).map(|(moved, name)| {
            format!(
                "; only {moved} young connections changed director in {name} (fewer than {MIN_YOUNG_MOVED}), so the \
                 run does not show that at most one in a thousand is lost"
            )
        });
        let reason = format!(
            "no connection that had to survive was lost, {taken} failovers of such connections{}{}",
            totals.reason_suffix(),
            few.unwrap_or_default()
        );
        (Verdict::Pass, reason)
    }
}
