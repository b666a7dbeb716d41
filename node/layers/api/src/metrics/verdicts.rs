//! Collects the verdicts, findings and outages from the director's status.

use std::collections::BTreeSet;

use holdfast_admin::{ClusterStatus, Finding, Outage, Served, Severity, Status, Verdict};
use holdfast_director::counter_slots::Failure;

use super::scrape::Scrape;

pub(super) fn collect(status: &Status, out: &mut Scrape) {
    findings(&status.findings, out);
    if let Some(cluster) = &status.cluster {
        verdicts(&cluster.verdicts, out);
        network(cluster, &status.director, out);
    }
}

fn findings(findings: &[Finding], out: &mut Scrape) {
    // Findings may differ only in their messages, but Prometheus refuses a repeated series.
    let mut exported = BTreeSet::new();
    for finding in findings.iter().filter(|finding| finding.severity != Severity::Note) {
        let labels = [finding.kind.label(), &finding.subject, finding.severity.label()];
        if exported.insert(labels) {
            out.flag("holdfast_problem", &labels, true);
        }
    }
}

fn verdicts(verdicts: &[Verdict], out: &mut Scrape) {
    for verdict in verdicts {
        let value = match verdict.state {
            Served::Down => 0.0,
            Served::Degraded => 0.5,
            Served::Served => 1.0,
        };
        if verdict.is_site {
            out.put("holdfast_served", &["", &verdict.name], value);
            continue;
        }
        out.put("holdfast_served", &[&verdict.name, ""], value);
        let is_unanswered = verdict.state != Served::Served
            && verdict.failures.iter().any(|failed| failed.reason == Failure::Unanswered.label());
        out.flag("holdfast_listener_unanswered", &[&verdict.name], is_unanswered);
    }
}

fn network(cluster: &ClusterStatus, director: &String, out: &mut Scrape) {
    for kind in Outage::KINDS.iter().map(|kind| kind.label()) {
        let is_own = |outage: &&Outage| outage.kind == kind && outage.directors.contains(director);
        let count = cluster.outages.iter().flatten().filter(is_own).count();
        out.count("holdfast_outages", &[kind], count as u64);
    }
    for router in cluster.routers.iter().filter(|router| router.director == *director) {
        let name = router.name.clone().unwrap_or_else(|| router.address.to_string());
        let labels = [name.as_str(), &router.interface];
        let is_up = router.established && ![router.bfd_up, router.delivers].contains(&Some(false));
        out.flag("holdfast_router_up", &labels, is_up);
        out.put("holdfast_router_sent_ratio", &labels, f64::from(router.sent_percent) / 100.0);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_admin::FindingKind;

    use super::*;
    use crate::metrics::names;

    #[test]
    fn equal_labels_give_one_series_and_notes_give_none() {
        let mut scrape = Scrape::new(names::all());
        let all = [
            FindingKind::BgpDown.warning("d1", "one session is down", ""),
            FindingKind::BgpDown.warning("d1", "another session is down", ""),
            FindingKind::Replicas.note("", "a pair tolerates no failure", ""),
        ];
        findings(&all, &mut scrape);
        let text = scrape.text();
        let series = Vec::from_iter(text.lines().filter(|l| l.starts_with("holdfast_problem")));
        assert_eq!(
            series,
            [r#"holdfast_problem{kind="bgp_down",subject="d1",severity="warning"} 1"#]
        );
    }
}
