//! Groups connections by their age at the time of a fault for the report, and describes the lost connections.

use super::facts::StepFacts;
use super::faults::{ConnectFailureRule, Loss, LossRule};
use super::report::{Age, AgeReport, LossCause, LostConnection};
use super::verdict::{MARGIN_MS, RunParams, is_over, may_lack_copy};
use crate::workload::record::{Record, SilenceLimits};

/// A connection is newborn if it is younger than this many milliseconds.
const NEWBORN_MS: u64 = 50;

/// Returns a connection's age group at the start of the step. `until` is the time at which the next step begins.
/// Returns `None` if the connection ended before this step, or was opened at or after `until`.
pub fn age(
    record: &Record,
    facts: &StepFacts,
    until: u64,
    params: &RunParams,
    limits: &SilenceLimits,
) -> Option<Age> {
    if is_over(record, facts, params, limits) || record.opened_ms >= until {
        return None;
    }
    if record.opened_ms >= facts.begin_ms {
        return Some(Age::Later);
    }
    let age_ms = record.connected_ms.and_then(|at| facts.begin_ms.checked_sub(at));
    Some(match age_ms {
        Some(ms)
            if ms >= params.replicate_after_ms + MARGIN_MS
                && !may_lack_copy(record, facts, params) =>
        {
            Age::Long
        }
        Some(ms) if ms >= NEWBORN_MS => Age::Young,
        _ => Age::Newborn,
    })
}

/// Counts a step's connections by age group and lists the lost connections. Only events before the time `until` count
/// for this step.
pub fn count_by_age(
    records: &[Record],
    facts: &StepFacts,
    until: u64,
    params: &RunParams,
    limits: &SilenceLimits,
) -> (Vec<AgeReport>, Vec<LostConnection>) {
    let within = |at: &u64| (facts.begin_ms..until).contains(at);
    let mut ages = Age::ALL.map(|age| AgeReport::new(age, facts.rule(age).text()));
    let mut losses = Vec::new();
    for record in records {
        let Some(age) = age(record, facts, until, params, limits) else { continue };
        let cohort = &mut ages[age as usize];
        let lost = record.lost_with(limits, params.taken_ms).filter(&within);
        let wrong_backend = record.moved_ms.iter().any(&within);
        let corrupt = record.corrupt_ms.iter().any(&within);
        if !facts.applies_to(record, lost.is_some() || wrong_backend || corrupt) {
            continue;
        }
        cohort.wrong_backend += u64::from(wrong_backend);
        cohort.corrupt += u64::from(corrupt);
        if record.failed_to_open(limits) {
            let Some(at_ms) = lost else { continue };
            let permitted = may_fail_to_open(record, facts, params);
            cohort.unconnected += 1;
            cohort.refused += u64::from(!permitted);
            let lost = describe(record, facts, age, at_ms);
            losses.push(LostConnection { cause: LossCause::NotOpened, permitted, ..lost });
            continue;
        }
        let moved = facts.moved(record);
        cohort.eligible += 1;
        cohort.moved += u64::from(moved);
        cohort.maybe_hit += u64::from(facts.may_be_affected(record));
        let Some(at_ms) = lost else {
            cohort.survived += 1;
            continue;
        };
        let rule = facts.rule(age);
        // No loss is permitted for a connection opened after the step was evaluated.
        let after_evaluation = record.opened_ms > facts.evaluated_ms;
        let covered = !after_evaluation && rule.covers(loss(record, facts, at_ms));
        let permitted = covered && matches!(rule, LossRule::AtRisk(_));
        let lost = LostConnection { permitted, ..describe(record, facts, age, at_ms) };
        cohort.lost += 1;
        cohort.moved_lost += u64::from(moved);
        cohort.reset += u64::from(lost.cause == LossCause::Reset);
        let late = u64::from(lost.cause == LossCause::SilentThenReset);
        cohort.silent_reset += late;
        cohort.not_covered += u64::from(!covered);
        losses.push(lost);
    }
    for cohort in &mut ages {
        cohort.update_bounds();
        let excess = facts.rule(cohort.age).excess(cohort);
        cohort.excess = Some(excess);
        // If more connections were lost than the rule allows, there is no way to tell which of them were too many.
        // No loss in the age group is then marked as permitted.
        let in_cohort =
            |l: &&mut LostConnection| l.age == cohort.age && l.cause != LossCause::NotOpened;
        if excess > cohort.not_covered {
            losses.iter_mut().filter(in_cohort).for_each(|l| l.permitted = false);
        }
    }
    // Sort the losses so that the forbidden ones come first.
    losses.sort_by_key(|l| (l.permitted, l.age, l.at_ms));
    (ages.into(), losses)
}

/// Whether the fault permits a connection attempt that failed or took too long.
fn may_fail_to_open(record: &Record, facts: &StepFacts, params: &RunParams) -> bool {
    // The fault cannot explain ECONNREFUSED: a dead director sends no reset, and a router without a route causes a
    // different error.
    let refused = record.ended.as_ref().is_some_and(|e| e.errno == Some(libc::ECONNREFUSED));
    if refused && record.connected_ms.is_none() {
        return false;
    }
    // An unanswered SYN is retransmitted, first after one second.
    let tried_ms = record.connected_ms.or(record.ended_ms()).unwrap_or(params.taken_ms);
    let hit = || facts.before.get(&record.id).is_none_or(|d| facts.failed.contains(d));
    match facts.connect_failure_rule() {
        ConnectFailureRule::Never => false,
        ConnectFailureRule::UntilRerouted => {
            !facts.failed.is_empty() && tried_ms <= facts.done_ms + MARGIN_MS && hit()
        }
        // The interval between SYN retransmissions doubles. If an attempt has waited for time T at the repair, its next
        // SYN may therefore be sent as late as T plus one second after the repair.
        ConnectFailureRule::UntilRepaired => facts
            .repaired_ms
            .checked_sub(record.opened_ms)
            .is_some_and(|waited| tried_ms <= facts.repaired_ms + waited + 2 * MARGIN_MS),
    }
}

fn describe(record: &Record, facts: &StepFacts, age: Age, at_ms: u64) -> LostConnection {
    let after = |ms: u64| ms as i64 - facts.begin_ms as i64;
    LostConnection {
        id: record.id,
        kind: record.cohort.name().into(),
        age,
        age_ms: -after(record.connected_ms.unwrap_or(record.opened_ms)),
        client: record.local,
        vip: record.remote,
        backend: record.backend.clone(),
        cause: loss_cause(record, at_ms),
        error: record.loss_reason() + &slow_connect_note(record),
        errno: record.ended.as_ref().and_then(|e| e.errno),
        at_ms: after(at_ms),
        last_byte_ms: record.last_ms.map(after),
        exchanges: record.progress,
        director_before: facts.before.get(&record.id).cloned(),
        director_after: facts.director_after(record).cloned(),
        permitted: false,
    }
}

/// Returns a note that states the connect time if connecting took at least one second, and an empty string otherwise.
fn slow_connect_note(record: &Record) -> String {
    let took = record.connected_ms.map_or(0, |at| at.saturating_sub(record.opened_ms));
    if took >= 1_000 { format!(" (opened after {took} ms)") } else { String::new() }
}

/// The properties of a loss that the rules evaluate.
fn loss(record: &Record, facts: &StepFacts, lost_ms: u64) -> Loss {
    Loss {
        moved: facts.before.contains_key(&record.id).then(|| facts.moved(record)),
        maybe_hit: facts.may_be_affected(record),
        reset: loss_cause(record, lost_ms) == LossCause::Reset,
    }
}

fn loss_cause(record: &Record, lost_ms: u64) -> LossCause {
    if !record.corrupt_ms.is_empty() {
        return LossCause::Damage;
    }
    let Some(ended) = record.ended.as_ref().filter(|e| e.error.is_some()) else {
        return LossCause::Silence;
    };
    // If the connection had already been lost by silence, a later error from the kernel does not change the cause.
    let late = ended.at_ms > lost_ms;
    match ended.errno {
        Some(libc::ECONNRESET | libc::EPIPE) if late => LossCause::SilentThenReset,
        _ if late => LossCause::Silence,
        Some(libc::ECONNRESET | libc::EPIPE) => LossCause::Reset,
        Some(libc::ETIMEDOUT | libc::EHOSTUNREACH | libc::ENETUNREACH) => LossCause::TimedOut,
        None if ended.error.as_deref().is_some_and(is_close) => LossCause::Closed,
        _ => LossCause::Other,
    }
}

/// Whether the error is an unexpected end of file, which is not an OS error.
fn is_close(error: &str) -> bool {
    error.contains("early eof") || error.contains("closed")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::steps::StepName;
    use crate::workload::record::{Cohort, Transport};

    const PARAMS: RunParams = RunParams {
        seed: 1,
        replicate_after_ms: 3_000,
        began_ms: 0,
        taken_ms: 100_000,
        releases_before: 0,
        young_needed: 0,
        timers: crate::scenario::bounds::Timers::DEFAULT,
        is_placed: false,
    };

    fn facts(name: StepName) -> StepFacts {
        StepFacts {
            before: [(1, "d1".into()), (2, "d2".into()), (3, "d2".into())].into(),
            after: [(1, "d2".into()), (2, "d2".into()), (3, "d3".into())].into(),
            ..StepFacts::for_test(name, 10_000)
        }
    }

    fn record(id: u64, opened: u64) -> Record {
        let vip = "203.0.113.10:7001".parse().unwrap();
        let mut record = Record::new(id, Cohort::Young, Transport::Tcp, vip, opened);
        record.connected(opened);
        record.progress(opened, opened + 500);
        record
    }

    #[test]
    fn age_boundaries_match_their_definitions() {
        let facts = facts(StepName::KillDaemon);
        let actual = |r: &Record| age(r, &facts, 30_000, &PARAMS, &SilenceLimits::default());
        for (opened, expected) in [
            (6_000, Age::Long),
            (6_001, Age::Young),
            (9_950, Age::Young),
            (9_951, Age::Newborn),
            (10_000, Age::Later),
            (22_001, Age::Later),
            (29_999, Age::Later),
        ] {
            let mut record = record(1, opened);
            record.finished(opened.max(10_000) + 400);
            assert_eq!(actual(&record), Some(expected), "{opened}");
        }
        let mut over = record(1, 9_000);
        over.finished(9_999);
        assert_eq!(actual(&over), None);
        assert_eq!(actual(&record(1, 30_000)), None, "the connection belongs to the next step");
        let mut half_open = Record::new(4, Cohort::Young, Transport::Tcp, over.remote, 9_000);
        assert_eq!(actual(&half_open), Some(Age::Newborn), "a half-open connection is newborn");
        half_open.connected(10_400);
        assert_eq!(actual(&half_open), Some(Age::Newborn));
    }

    #[test]
    fn losses_are_counted_by_age_with_details() {
        let mut records: Vec<Record> = (1..=3).map(|id| record(id, 9_000)).collect();
        records[0].failed(10_400, "exchanging: reset", Some(libc::ECONNRESET));
        records[1].finished(10_500);
        records[2].finished(10_500);
        let mut never = Record::new(4, Cohort::Young, Transport::Tcp, records[0].remote, 9_980);
        never.failed(11_000, "connecting: refused", Some(libc::ECONNREFUSED));
        records.push(never);
        let limits = SilenceLimits::default();
        let (ages, lost) =
            count_by_age(&records, &facts(StepName::KillDaemon), u64::MAX, &PARAMS, &limits);
        let young = &ages[Age::Young as usize];
        assert_eq!((young.eligible, young.moved, young.survived), (3, 2, 2));
        assert_eq!((young.lost, young.moved_lost, young.reset), (1, 1, 1));
        assert_eq!((young.not_covered, young.excess), (1, Some(1)), "a loss by reset is forbidden");
        assert_eq!(young.bound, None);
        let newborn = &ages[Age::Newborn as usize];
        assert_eq!((newborn.eligible, newborn.unconnected), (0, 1), "the connection never opened");
        assert_eq!(newborn.refused, 1);
        let [lost, unopened] = &lost[..] else { panic!("{lost:?}") };
        assert_eq!(
            (unopened.cause, unopened.age_ms, unopened.at_ms),
            (LossCause::NotOpened, 20, 1_000)
        );
        assert_eq!((unopened.errno, unopened.permitted), (Some(libc::ECONNREFUSED), false));
        assert_eq!((lost.cause, lost.age_ms, lost.at_ms), (LossCause::Reset, 1_000, 400));
        assert_eq!(lost.last_byte_ms, Some(-1_000));
        assert_eq!(lost.director_before.as_deref(), Some("d1"));
        assert_eq!(lost.director_after.as_deref(), Some("d2"));
        assert!(!lost.permitted);
    }

    #[test]
    fn slow_connect_counts_as_unconnected_not_as_lost() {
        let vip = "203.0.113.10:7001".parse().unwrap();
        let mut late = Record::new(9, Cohort::Young, Transport::Tcp, vip, 10_050);
        late.connected(30_050);
        late.progress(30_050, 30_550);
        late.corrupt(30_060);
        late.finished(31_000);
        let late = [late];
        let evaluate = |facts: &StepFacts, limits: &SilenceLimits| {
            let (ages, lost) = count_by_age(&late, facts, u64::MAX, &PARAMS, limits);
            let later = ages[Age::Later as usize].clone();
            assert_eq!((later.lost, later.corrupt), (0, 1), "corruption still counts");
            (later.eligible, later.unconnected, later.refused, lost.len())
        };
        let usual = SilenceLimits::default();
        assert_eq!(
            evaluate(&facts(StepName::KillDaemon), &usual),
            (0, 1, 1, 1),
            "the delay is forbidden because other directors were serving"
        );
        let blocked = StepFacts { failed: Default::default(), ..facts(StepName::BlockedLinks) };
        assert_eq!(
            evaluate(&blocked, &usual),
            (0, 1, 1, 1),
            "blocked links between directors do not excuse a slow connect"
        );
        // The repair ends at 20,000 ms, and the connection's next SYN may follow up to 11 s later.
        assert_eq!(
            evaluate(&facts(StepName::KillAll), &usual),
            (0, 1, 0, 1),
            "the delay is permitted because no director was serving"
        );
        let soon = StepFacts { repaired_ms: 19_000, ..facts(StepName::KillAll) };
        assert_eq!(evaluate(&soon, &usual), (0, 1, 1, 1));
        assert_eq!(evaluate(&soon, &SilenceLimits::uniform(40_000)), (1, 0, 0, 0));
        let (_, lost) = count_by_age(&late, &soon, u64::MAX, &PARAMS, &usual);
        assert_eq!((lost[0].cause, lost[0].at_ms), (LossCause::NotOpened, 1_050));
        assert!(lost[0].error.ends_with("(opened after 20000 ms)"), "{}", lost[0].error);
    }

    #[test]
    fn first_event_determines_cause_of_loss() {
        let ended = |error: &str, errno, at| {
            let mut r = record(1, 9_000);
            r.failed(at, error, errno);
            let lost = r.lost_ms(100_000).unwrap();
            loss_cause(&r, lost)
        };
        assert_eq!(ended("reading", Some(libc::ETIMEDOUT), 9_900), LossCause::TimedOut);
        assert_eq!(ended("reading", Some(libc::ETIMEDOUT), 60_000), LossCause::Silence);
        assert_eq!(ended("exchanging: early eof", None, 9_900), LossCause::Closed);
        assert_eq!(ended("exchanging", Some(libc::ECONNRESET), 9_900), LossCause::Reset);
        assert_eq!(ended("exchanging", Some(libc::ECONNRESET), 60_000), LossCause::SilentThenReset);
        assert_eq!(loss_cause(&record(1, 9_000), 10_500), LossCause::Silence);
    }

    #[test]
    fn reset_after_silence_limit_is_counted_separately() {
        let mut records = [record(1, 9_000), record(2, 9_000)];
        // The connections are silent from 9,500 ms, so they count as lost 10 s later.
        records[0].failed(19_499, "exchanging: reset", Some(libc::ECONNRESET));
        records[1].failed(19_500, "exchanging: reset", Some(libc::ECONNRESET));
        let facts = facts(StepName::KillDaemon);
        let (ages, lost) =
            count_by_age(&records, &facts, u64::MAX, &PARAMS, &SilenceLimits::default());
        let young = &ages[Age::Young as usize];
        assert_eq!((young.lost, young.reset, young.silent_reset), (2, 1, 1));
        let evaluate = |id| lost.iter().find(|l| l.id == id).map(|l| (l.cause, l.at_ms));
        assert_eq!(evaluate(1), Some((LossCause::Reset, 9_499)));
        assert_eq!(evaluate(2), Some((LossCause::SilentThenReset, 500)));
    }

    #[test]
    fn unpermitted_losses_are_listed_first() {
        // The rule permits the loss of one in fifty newborn connections whose director is unknown.
        let evaluate = |newborn: u64| {
            let mut records: Vec<Record> = (11..=2_011).map(|id| record(id, 9_990)).collect();
            records[2_000] = record(2_011, 9_000);
            for (record, n) in records.iter_mut().rev().zip(0..) {
                if n <= newborn {
                    record.failed(10_400, "exchanging: early eof", None)
                } else {
                    record.finished(10_400)
                }
            }
            let facts = facts(StepName::KillInSynFlood);
            let (ages, lost) =
                count_by_age(&records, &facts, u64::MAX, &PARAMS, &SilenceLimits::default());
            let actual = ages[Age::Newborn as usize].clone();
            assert_eq!((actual.maybe_hit, actual.lost, actual.not_covered), (2_000, newborn, 0));
            assert_eq!((lost.len() as u64, lost[0].id), (newborn + 1, 2_011));
            (actual.excess, lost.iter().filter(|l| l.permitted).count())
        };
        assert_eq!(evaluate(40), (Some(0), 40));
        assert_eq!(evaluate(41), (Some(1), 0), "the excess cannot be attributed to one connection");
    }
}
