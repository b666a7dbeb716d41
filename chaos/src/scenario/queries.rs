//! Counts the unanswered DNS-like queries of each step, and decides whether there are too many. A step's outage is the
//! time during which the router still sends traffic to a failed or isolated director.
//!
//! The matrix sends 500 queries a second through full NAT, each as a new flow. A step fails if more than 25 get no
//! answer within 2 s. Queries that are sent during the step's outage do not count.

use std::ops::Range;

use holdfast_losses::Cause;

use super::facts::StepFacts;
use super::report::{QueryReport, Report, StepReport, Verdict};
use super::steps::StepName;
use crate::workload::queries::QueryLog;

/// The number of queries that all clients together send per second.
pub const PER_SECOND: u32 = 500;
/// The number of queries that may go unanswered in a step outside its outage. This equals 50 ms of traffic.
pub const LIMIT: u64 = PER_SECOND as u64 / Cause::ReplyInMove.row().one_in;
/// The margin added to both ends of an outage, in milliseconds. A query sent this long before a fault may still be in
/// flight, and the router may report a route change this long before the change takes effect.
pub const MARGIN_MS: u64 = 100;

/// Returns a step's outage, including margins, as a range of send times in milliseconds. Queries sent in this range may
/// go unanswered, because the router may have sent them to a failed director.
fn outage(facts: &StepFacts) -> Range<u64> {
    let crashed = facts.name.is_crash()
        || facts.name.breaks_path()
        || (facts.name == StepName::DiskFull && !facts.failed.is_empty());
    let has_no_links = facts.name == StepName::BlockedLinks;
    let is_partition = has_no_links || facts.name.cuts_off();
    if !Cause::Undetected.applies_if(crashed) && !Cause::ReplyInPartition.applies_if(is_partition) {
        return 0..0;
    }
    let end = if has_no_links || Cause::Unserved.applies_if(facts.no_survivor) {
        facts.repaired_ms
    } else {
        facts.done_ms
    };
    facts.begin_ms.saturating_sub(MARGIN_MS)..end + MARGIN_MS
}

fn count(times: &[u64], within: &Range<u64>) -> u64 {
    times.iter().filter(|at| within.contains(at)).count() as u64
}

/// Adds the query counts to each step of a report, and updates the report's verdict. A step's queries are those sent
/// from its start until the next step begins.
pub fn evaluate(report: &mut Report, log: &QueryLog, facts: &[StepFacts]) {
    let start = |index: usize| {
        facts.get(index).map_or(u64::MAX, |step| step.begin_ms.saturating_sub(MARGIN_MS))
    };
    let (mut failures, mut gaps) = (Vec::new(), Vec::new());
    let early = count(&log.unanswered_ms, &(0..start(0)));
    if early > LIMIT {
        failures.push(format!(
            "before the first step {early} DNS-like queries were unanswered (the limit is {LIMIT})"
        ));
    }
    for (index, (step, facts)) in report.steps.iter_mut().zip(facts).enumerate() {
        let (name, period) = (step.name.name(), start(index)..start(index + 1));
        let unanswered = count(&log.unanswered_ms, &period);
        let sent = unanswered + count(&log.answered_ms, &period);
        let outage = outage(facts);
        let in_outage = count(&log.unanswered_ms, &(outage.start..outage.end.min(period.end)));
        let queries = QueryReport { sent, unanswered, in_outage, limit: LIMIT };
        if queries.exceeds_limit() {
            let beyond = if outage.is_empty() { "" } else { " outside its outage" };
            failures.push(format!(
                "{name} left {} of {sent} DNS-like queries unanswered{beyond} (the limit is {LIMIT})",
                queries.unexplained()
            ));
        }
        if sent == 0 {
            gaps.push(format!("in {name} no DNS-like query was sent"));
        }
        step.queries = Some(queries);
    }
    worsen(report, Verdict::Unknown, &gaps);
    worsen(report, Verdict::Fail, &failures);
}

/// Changes the report's verdict to `verdict`, unless `reasons` is empty or the current verdict is worse. The report's
/// `reason` text keeps only the causes of the resulting verdict.
pub fn worsen(report: &mut Report, verdict: Verdict, reasons: &[String]) {
    if reasons.is_empty() || report.verdict.worse(verdict) != verdict {
        return;
    }
    let reasons = reasons.join("; ");
    report.reason =
        if report.verdict == verdict { format!("{}; {reasons}", report.reason) } else { reasons };
    report.verdict = verdict;
}

/// The queries of one fault over all its runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FaultQueries {
    /// The fault.
    pub name: StepName,
    /// The counts, summed over all runs. The `limit` field is not summed, because it applies to each run separately.
    pub total: QueryReport,
    /// Whether any run exceeded the limit.
    pub exceeded: bool,
}

/// Sums the query counts of these steps by fault. Steps without query counts are skipped.
pub fn by_fault<'a>(steps: impl IntoIterator<Item = &'a StepReport>) -> Vec<FaultQueries> {
    let mut faults: Vec<FaultQueries> = Vec::new();
    for step in steps {
        let Some(queries) = step.queries else { continue };
        let exceeded = queries.exceeds_limit();
        match faults.iter_mut().find(|fault| fault.name == step.name) {
            None => faults.push(FaultQueries { name: step.name, total: queries, exceeded }),
            Some(fault) => {
                fault.total.sent += queries.sent;
                fault.total.unanswered += queries.unanswered;
                fault.total.in_outage += queries.in_outage;
                fault.exceeded |= exceeded;
            }
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::table;

    const BEGIN: u64 = 10_000;

    /// Evaluates one step that would otherwise pass. Each entry of `lost` is a send time and a number of unanswered
    /// queries.
    fn evaluate_step(facts: StepFacts, lost: &[(u64, u64)]) -> Report {
        let step = StepReport { name: facts.name, ..StepReport::test_crash() };
        let mut report = Report { verdict: Verdict::Pass, steps: vec![step], ..Report::default() };
        let unanswered_ms = lost.iter().flat_map(|(at, n)| (0..*n).map(|_| *at)).collect();
        let log = QueryLog { answered_ms: vec![BEGIN + 1; 1_000], unanswered_ms };
        evaluate(&mut report, &log, &[facts]);
        report
    }

    fn verdict(name: StepName, lost: &[(u64, u64)]) -> Verdict {
        evaluate_step(StepFacts::for_test(name, BEGIN), lost).verdict
    }

    #[test]
    fn planned_change_fails_with_too_many_unanswered_queries() {
        for name in [StepName::AddNode, StepName::DrainNode, StepName::UndrainNode] {
            assert_eq!(verdict(name, &[(BEGIN, LIMIT)]), Verdict::Pass);
            assert_eq!(verdict(name, &[(BEGIN, LIMIT), (BEGIN + 20_000, 1)]), Verdict::Fail);
        }
        let report = evaluate_step(StepFacts::for_test(StepName::DrainNode, BEGIN), &[(BEGIN, 26)]);
        let reason = "drain-node left 26 of 1026 DNS-like queries unanswered (the limit is 25)";
        assert_eq!(report.reason, reason);
    }

    #[test]
    fn crash_may_lose_only_the_queries_of_its_outage() {
        // The router stops using the director 100 ms after the fault.
        let (first, last) = (BEGIN - MARGIN_MS, BEGIN + 99 + MARGIN_MS);
        let crash = |at| verdict(StepName::KillDaemon, &[(at, LIMIT + 1)]);
        assert_eq!([first, last].map(crash), [Verdict::Pass; 2]);
        assert_eq!([first - 1, last + 1].map(crash), [Verdict::Fail; 2]);
    }

    #[test]
    fn outage_of_all_directors_lasts_until_repair() {
        let facts =
            StepFacts { no_survivor: true, ..StepFacts::for_test(StepName::KillAll, BEGIN) };
        let at = |ms| evaluate_step(facts.clone(), &[(ms, 500)]).verdict;
        assert_eq!(at(facts.repaired_ms), Verdict::Pass);
        assert_eq!(at(facts.repaired_ms + MARGIN_MS), Verdict::Fail);
    }

    #[test]
    fn partition_may_lose_queries_only_in_its_outage() {
        for (name, end) in [(StepName::CutOff, 100), (StepName::BlockedLinks, 10_000)] {
            let at = |ms| verdict(name, &[(BEGIN + end + ms, LIMIT + 1)]);
            assert_eq!([MARGIN_MS - 1, MARGIN_MS].map(at), [Verdict::Pass, Verdict::Fail]);
        }
    }

    #[test]
    fn step_without_queries_is_inconclusive() {
        let facts = [BEGIN, 2 * BEGIN].map(|at| StepFacts::for_test(StepName::KillDaemon, at));
        let log = QueryLog { answered_ms: vec![BEGIN], unanswered_ms: Vec::new() };
        for (before, after) in [(Verdict::Pass, Verdict::Unknown), (Verdict::Fail, Verdict::Fail)] {
            let steps = vec![StepReport::test_crash(); 2];
            let mut report = Report { verdict: before, steps, ..Report::default() };
            evaluate(&mut report, &log, &facts);
            assert_eq!(report.verdict, after);
        }
    }

    #[test]
    fn table_sums_runs_and_marks_an_exceeded_limit() {
        let facts = StepFacts::for_test(StepName::KillDaemon, BEGIN);
        let runs =
            [(BEGIN, 40), (BEGIN + 5_000, 30)].map(|lost| evaluate_step(facts.clone(), &[lost]));
        let text = table::queries(runs.iter().flat_map(|run| &run.steps));
        let row: Vec<&str> = text.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(row, ["kill-daemon", "2070", "70", "40", "30", "25", "!"]);
        assert!(table::render(&runs[0]).contains("DNS-like queries"));
        assert_eq!(table::queries(&[StepReport::test_crash()]), "");
    }
}
