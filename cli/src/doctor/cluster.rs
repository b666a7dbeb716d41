//! Adds the findings of a running daemon to the report. This module does no I/O.

use holdfast_admin::{AddressState, FindingKind, Severity, Status};
use holdfast_schema::config::AnnounceMode;

use super::report::{Check, Report};
use crate::machine::list;

/// The check to which a kind of finding belongs.
fn check_of(kind: FindingKind) -> Check {
    use FindingKind::*;
    match kind {
        Lan | AddressConflict => Check::Lan,
        Interface => Check::Interface,
        BgpDown | BfdDown => Check::Bgp,
        VipUndelivered | LipUndelivered | Routes | NoTraffic => Check::Routes,
        Mtu => Check::Mtu,
        SourceFilter => Check::ReversePath,
        Clock => Check::Clocks,
        Storage | Restarted | Resource | Log => Check::Daemon,
        Flood | Backend | Discovery | Proxy | Certificate | Degraded | Down => Check::Services,
        Drops | ListenerUnanswered => Check::Services,
        _ => Check::Cluster,
    }
}

/// Adds the daemon's problems and warnings, and states what the daemon has checked.
pub fn check(status: &Status, mode: Option<AnnounceMode>, report: &mut Report) {
    let Status { director, version, .. } = status;
    report.ok(Check::Daemon, format!("director {director} runs holdfastd {version}"));
    let Some(cluster) = &status.cluster else {
        let remedy = "run `holdfast setup`, with `--join -` if the cluster exists";
        let message = format!("{director} belongs to no cluster yet");
        return report.problem(Check::Cluster, message, remedy);
    };
    for found in &status.findings {
        let check = check_of(found.kind);
        match found.severity {
            Severity::Problem => report.problem(check, &found.message, &found.remedy),
            Severity::Warning => report.warning(check, &found.message, &found.remedy),
            Severity::Note => {}
        }
    }
    if cluster.settled {
        let names = list(cluster.nodes.iter().map(|node| &node.name));
        report.ok(Check::Cluster, format!("settled, with {names}"));
    }
    for step in &cluster.in_progress {
        report.skipped(Check::Cluster, format!("not settled yet: {step}"));
    }
    if let Some(lan) = &status.lan {
        let held = lan.addresses.iter().filter(|a| a.state == AddressState::Held).count();
        let all = lan.addresses.len();
        report.ok(Check::Lan, format!("directors answer for {held} of {all} VIPs and LIPs"));
    }
    // An older daemon's findings have no kind, so they may belong to any of the remaining checks.
    if status.findings.iter().any(|finding| finding.kind == FindingKind::Other) {
        return;
    }
    if mode == Some(AnnounceMode::Bgp) {
        report.ok(Check::Bgp, "no director reports a fault of BGP or BFD");
    }
    if cluster.nodes.iter().filter(|node| node.up && node.version.is_some()).count() > 1 {
        report.ok(Check::Clocks, "no director reports a difference between the clocks");
    } else {
        report.skipped(Check::Clocks, "no other director reports its clock");
    }
    if cluster.verdicts.is_empty() {
        report.skipped(Check::Services, "no listener has a verdict yet");
    } else {
        report.ok(Check::Services, "every listener and site is served");
    }
}
