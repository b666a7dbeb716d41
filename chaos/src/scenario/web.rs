//! Evaluates the traffic through proxies. A failure belongs to the latest step that began before it.
//!
//! HTTP/1.1, HTTP/2, gRPC and WebSocket clients use TLS through the proxies. Backends delay their responses, so that
//! requests are in progress at every fault. Any error status, wrong echo, timeout or unannounced close fails the run,
//! except for the known losses.

use std::net::IpAddr;

use holdfast_losses::Cause::{DrainDeadline, ProxyLost};

use super::facts::StepFacts;
use super::faults::LossRule;
use super::queries::worsen;
use super::report::{Age, Report, StepReport, Verdict, WebReport};
use super::steps::StepName;
use super::verdict::MARGIN_MS;
use crate::lab::proxies::DRAIN_TIMEOUT_MS;
use crate::workload::web::log::{Cause, Failure, WebKind, WebLog};

/// A step that ends a proxy's connections is conclusive only if the proxy had traffic within this time before the step.
const RECENT_MS: u64 = 5_000;
/// The number of failures that are described for each step.
const MAX_DESCRIBED: usize = 8;

/// The traffic through proxies in a run.
pub struct WebTraffic {
    /// The log of all clients.
    pub log: WebLog,
    /// The addresses from which proxies connect to backends, each with the name of its machine.
    pub sources: Vec<(IpAddr, String)>,
    /// The age from which a connection counts as replicated, in milliseconds.
    pub eligible_age_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Class {
    AtDeadline,
    Permitted,
    Failed,
}

impl WebTraffic {
    fn proxy(&self, source: Option<IpAddr>) -> Option<&String> {
        self.sources.iter().find(|(address, _)| Some(*address) == source).map(|(_, name)| name)
    }

    fn is_target(&self, source: Option<IpAddr>, facts: &StepFacts) -> bool {
        self.proxy(source).is_some_and(|name| facts.directors.contains(name))
    }

    fn classify(&self, failure: &Failure, facts: &StepFacts) -> Class {
        let on_target = self.is_target(failure.proxy, facts);
        if DrainDeadline.applies_if(facts.name.drains_proxies())
            && on_target
            && failure.kind.is_stream()
            && failure.cause == Cause::Closed
            && failure.at_ms >= facts.begin_ms + DRAIN_TIMEOUT_MS
        {
            return Class::AtDeadline;
        }
        // A connection without a response may have been sent to the lost proxy before its failure was detected.
        let lost_with_machine = ProxyLost.applies_if(facts.name.isolates_machine())
            && (on_target || failure.proxy.is_none())
            && failure.opened_ms <= facts.repaired_ms;
        // Multiple failures may lose some unreplicated connections. The scenario's other traffic measures how many.
        // A killed daemon must fail no request, even in a flood.
        let age = match facts.begin_ms.checked_sub(failure.opened_ms) {
            Some(ms) if ms >= self.eligible_age_ms => Age::Long,
            Some(ms) if ms >= MARGIN_MS => Age::Young,
            _ => Age::Later,
        };
        let lost_by_director = !facts.name.is_kill_daemon()
            && failure.opened_ms <= facts.repaired_ms
            && matches!(facts.rule(age), LossRule::AtRisk(_));
        if failure.cause != Cause::WrongAnswer && (lost_with_machine || lost_by_director) {
            Class::Permitted
        } else {
            Class::Failed
        }
    }

    fn describe(&self, failure: &Failure) -> String {
        let proxy = self.proxy(failure.proxy).map_or("an unknown proxy", String::as_str);
        let age_ms = failure.at_ms.saturating_sub(failure.opened_ms);
        format!(
            "{} through {proxy}, connection {age_ms} ms old: {}",
            failure.kind.name(),
            failure.error
        )
    }

    /// Adds the counts to a step that lasts until `until`, and describes some of its failures.
    fn count(&self, step: &mut StepReport, facts: &StepFacts, until: u64) {
        let within = |at: u64| (facts.begin_ms..until).contains(&at);
        let WebLog { exchanges, repeated, failures } = &self.log;
        let failures = failures.iter().filter(|failure| within(failure.at_ms));
        let of_class = |class| failures.clone().filter(move |f| self.classify(f, facts) == class);
        let report = |kind| {
            let count = |class| of_class(class).filter(|f| f.kind == kind).count() as u64;
            let succeeded = exchanges.iter().filter(|e| e.kind == kind && within(e.began_ms));
            WebReport {
                kind,
                succeeded: succeeded.count() as u64,
                repeated: repeated.iter().filter(|r| r.0 == kind && within(r.1)).count() as u64,
                at_deadline: count(Class::AtDeadline),
                permitted: count(Class::Permitted),
                failed: count(Class::Failed),
            }
        };
        step.web = WebKind::ALL.map(report).into();
        step.losses.extend(of_class(Class::Failed).take(MAX_DESCRIBED).map(|failure| {
            let after_ms = failure.at_ms - facts.begin_ms;
            format!("{}, {after_ms} ms after the step began", self.describe(failure))
        }));
    }

    fn targets_had_traffic(&self, facts: &StepFacts) -> bool {
        let recent = facts.begin_ms.saturating_sub(RECENT_MS)..facts.begin_ms;
        let mut exchanges = self.log.exchanges.iter();
        exchanges.any(|e| recent.contains(&e.began_ms) && self.is_target(e.proxy, facts))
    }

    /// Adds the counts to each step of a report, and updates the report's verdict.
    pub fn evaluate(&self, report: &mut Report, facts: &[StepFacts]) {
        let start = |index: usize| facts.get(index).map_or(u64::MAX, |step| step.begin_ms);
        let (mut failures, mut gaps) = (Vec::new(), Vec::new());
        let early: Vec<_> = self.log.failures.iter().filter(|f| f.at_ms < start(0)).collect();
        if let Some(first) = early.first() {
            let (count, first) = (early.len(), self.describe(first));
            failures.push(format!("before the first step {count} requests failed ({first})"));
        }
        for (index, (step, facts)) in report.steps.iter_mut().zip(facts).enumerate() {
            self.count(step, facts, start(index + 1));
            let name = step.name.name();
            let failed: u64 = step.web.iter().map(|web| web.failed).sum();
            if failed > 0 {
                failures.push(format!("in {name} {failed} requests or streams failed"));
            }
            if facts.stuck_web_clients > 0 {
                let count = facts.stuck_web_clients;
                failures.push(format!("in {name} {count} web clients did not resume"));
            }
            for web in step.web.iter().filter(|web| web.succeeded == 0) {
                gaps.push(format!("in {name} no {} exchange succeeded", web.kind.name()));
            }
            let hits_proxies = step.name.drains_proxies() || step.name.isolates_machine();
            if hits_proxies && !self.targets_had_traffic(facts) {
                gaps.push(format!("before {name} the proxy of {} had no traffic", step.director));
            }
        }
        worsen(report, Verdict::Unknown, &gaps);
        worsen(report, Verdict::Fail, &failures);
        if report.verdict == Verdict::Pass {
            report.reason += &summary(&report.steps);
        }
    }
}

/// The part of a passing verdict's reason that concerns proxies. It is empty if the steps had no such traffic.
pub fn summary<'a>(steps: impl IntoIterator<Item = &'a StepReport>) -> String {
    let all: Vec<&WebReport> = steps.into_iter().flat_map(|step| &step.web).collect();
    if all.is_empty() {
        return String::new();
    }
    let sum = |field: fn(&WebReport) -> u64| all.iter().map(|web| field(web)).sum::<u64>();
    format!(
        "; through proxies, {} exchanges succeeded, {} streams reached a drain deadline, and {} connections were \
         lost as permitted",
        sum(|web| web.succeeded),
        sum(|web| web.at_deadline),
        sum(|web| web.permitted)
    )
}

/// Sums [`WebReport::counts`] by fault and kind of traffic.
pub fn by_fault<'a>(
    steps: impl IntoIterator<Item = &'a StepReport>,
) -> Vec<(StepName, WebKind, [u64; 5])> {
    let mut rows: Vec<(StepName, WebKind, [u64; 5])> = Vec::new();
    for step in steps {
        for web in &step.web {
            match rows.iter_mut().find(|row| (row.0, row.1) == (step.name, web.kind)) {
                Some(row) => row.2.iter_mut().zip(web.counts()).for_each(|(sum, n)| *sum += n),
                None => rows.push((step.name, web.kind, web.counts())),
            }
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::plan::director;
    use crate::scenario::table;
    use crate::workload::web::log::Exchange;

    const BEGIN: u64 = 60_000;

    fn source(number: u8) -> Option<IpAddr> {
        Some(director(number).addr().into())
    }

    /// Successful traffic of every kind through d1, before and after `BEGIN`.
    fn traffic(failures: &[Failure]) -> WebTraffic {
        let at = |began_ms| WebKind::ALL.map(|kind| Exchange { kind, began_ms, proxy: source(1) });
        let exchanges = [at(BEGIN - 1), at(BEGIN + 1)].concat();
        let log = WebLog { exchanges, repeated: Vec::new(), failures: failures.to_vec() };
        let sources = [1, 2].map(|n| (source(n).unwrap(), director(n).name())).into();
        WebTraffic { log, sources, eligible_age_ms: 4_000 }
    }

    fn evaluate(traffic: &WebTraffic, facts: StepFacts) -> Report {
        let step = StepReport { name: facts.name, ..StepReport::test_crash() };
        let mut report = Report { verdict: Verdict::Pass, steps: vec![step], ..Report::default() };
        traffic.evaluate(&mut report, &[facts]);
        report
    }

    /// The verdict on a step that targets d1.
    fn verdict(name: StepName, failure: &Failure) -> Verdict {
        evaluate(&traffic(std::slice::from_ref(failure)), StepFacts::for_test(name, BEGIN)).verdict
    }

    /// An old WebSocket through d1 that is closed at the drain deadline.
    fn closed() -> Failure {
        Failure {
            kind: WebKind::Websocket,
            opened_ms: 0,
            at_ms: BEGIN + DRAIN_TIMEOUT_MS,
            proxy: source(1),
            cause: Cause::Closed,
            error: "reset".into(),
        }
    }

    #[test]
    fn only_streams_of_drained_proxy_may_end_at_deadline() {
        for name in [StepName::DrainNode, StepName::UpgradeProxies, StepName::RestartProxy] {
            assert_eq!(verdict(name, &closed()), Verdict::Pass);
            for other in [
                Failure { at_ms: BEGIN + DRAIN_TIMEOUT_MS - 1, ..closed() },
                Failure { proxy: source(2), ..closed() },
                Failure { kind: WebKind::Http1, ..closed() },
                Failure { cause: Cause::Timeout, ..closed() },
            ] {
                assert_eq!(verdict(name, &other), Verdict::Fail, "{other:?}");
            }
        }
    }

    #[test]
    fn nothing_may_fail_in_daemon_crash_or_reconfiguration() {
        for name in [StepName::KillDaemon, StepName::HangDaemon, StepName::Reconfigure] {
            for opened_ms in [0, BEGIN - 2_000, BEGIN + 1] {
                assert_eq!(verdict(name, &Failure { opened_ms, ..closed() }), Verdict::Fail);
            }
        }
    }

    #[test]
    fn lost_machine_may_end_only_its_own_connections() {
        let lost = |failure| verdict(StepName::LoseMachine, &failure);
        assert_eq!(lost(Failure { cause: Cause::Timeout, ..closed() }), Verdict::Pass);
        assert_eq!(lost(Failure { proxy: source(2), ..closed() }), Verdict::Fail);
        assert_eq!(lost(Failure { cause: Cause::WrongAnswer, ..closed() }), Verdict::Fail);
        let after_repair = Failure { opened_ms: BEGIN + 20_000, at_ms: BEGIN + 21_000, ..closed() };
        assert_eq!(lost(after_repair), Verdict::Fail);
    }

    #[test]
    fn partition_may_end_only_unreplicated_connections() {
        let opened =
            |opened_ms| verdict(StepName::BlockedLinks, &Failure { opened_ms, ..closed() });
        assert_eq!([BEGIN - 4_000, BEGIN - 3_999].map(opened), [Verdict::Fail, Verdict::Pass]);
    }

    #[test]
    fn failure_before_first_step_fails_the_run() {
        let early = Failure { at_ms: BEGIN - 1, ..closed() };
        assert_eq!(verdict(StepName::LoseMachine, &early), Verdict::Fail);
    }

    #[test]
    fn client_that_does_not_resume_fails_the_run() {
        let facts = StepFacts::for_test(StepName::LoseMachine, BEGIN);
        let report = evaluate(&traffic(&[]), StepFacts { stuck_web_clients: 2, ..facts });
        assert_eq!(report.reason, "in lose-machine 2 web clients did not resume");
    }

    #[test]
    fn step_without_relevant_traffic_is_inconclusive() {
        let facts = StepFacts::for_test(StepName::DrainNode, BEGIN);
        let idle_proxy = StepFacts { directors: vec!["d2".into()], ..facts.clone() };
        assert_eq!(evaluate(&traffic(&[]), idle_proxy).verdict, Verdict::Unknown);
        let mut without_grpc = traffic(&[]);
        without_grpc.log.exchanges.retain(|exchange| exchange.kind != WebKind::GrpcUnary);
        assert_eq!(evaluate(&without_grpc, facts).verdict, Verdict::Unknown);
    }

    #[test]
    fn table_sums_the_runs() {
        let failures = [closed(), Failure { proxy: source(2), ..closed() }];
        let report = evaluate(&traffic(&failures), StepFacts::for_test(StepName::DrainNode, BEGIN));
        let text = table::web(report.steps.iter().chain(&report.steps));
        let row: Vec<&str> = text.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(row, ["websocket", "2", "0", "2", "0", "2"]);
        assert!(table::render(&report).contains("websocket through d2"));
        assert_eq!(table::web(&[StepReport::test_crash()]), "");
    }
}
