//! Defines the outage report that each director broadcasts about itself, and merges the reports of all directors into a
//! list of the cluster's outages. A director produces one report per *round* (once a second). This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_admin::{Finding, FindingKind, RouterStatus, Severity};
use holdfast_common::text::printable;
use holdfast_schema::cluster::{ClusterState, ListenerId};
use serde::{Deserialize, Serialize};

use super::attempts::Tally;
use super::syn_floods::{self, Syns};
use super::unprotected::FloodEffects;

/// The number of rounds before a changed MTU is compared with the other directors' MTUs. The delay gives an operator
/// time to change all directors.
const MTU_GRACE_ROUNDS: u32 = 5;

/// A finding of one director about itself.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// The kind of fault.
    pub kind: FindingKind,
    /// A description of the cause. It does not include the director's name.
    pub message: String,
    /// The action that the operator should take.
    pub remedy: String,
}

impl Fault {
    /// Creates a fault.
    pub fn new(kind: FindingKind, message: impl Into<String>, remedy: impl Into<String>) -> Fault {
        Fault { kind, message: message.into(), remedy: remedy.into() }
    }
}

/// One director's results for one round.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The faults with the severity `problem`.
    pub findings: Vec<Fault>,
    /// The faults with the severity `warning`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cautions: Vec<Fault>,
    /// The connection attempts of this round.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub attempts: BTreeMap<ListenerId, Tally>,
    /// The VIPs that a router does not deliver, and whether another router does.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub undelivered: BTreeMap<IpAddr, bool>,
    /// The smallest MTU of the director's data interfaces, or `None` if the director is not in service.
    pub mtu: Option<u32>,
    /// Whether the MTU has changed too recently to be compared with the MTUs of the other directors.
    pub mtu_is_new: bool,
    /// The VIPs for which the director has forwarded a client's packet in this round.
    pub receiving: BTreeSet<IpAddr>,
    /// The listeners that are under a SYN flood or have used a defence.
    pub syns: Syns,
    /// The recent effects of floods on second copies.
    pub floods: FloodEffects,
    /// Whether a filter drops the echo replies that answer no request, while it passes other probes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_stateful_path: bool,
    /// In LAN mode, the addresses at which other directors do not answer. `None` if the director sends no probes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unanswered_paths: Option<BTreeSet<super::peers::Path>>,
    /// The director's routers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routers: Vec<RouterStatus>,
}

/// Tracks the number of rounds for which this director's MTU has been unchanged.
#[derive(Debug, Default)]
pub struct MtuAge {
    mtu: Option<u32>,
    rounds: u32,
}

impl MtuAge {
    /// Records the MTU in this round, and returns whether it changed too recently to be compared.
    pub fn record(&mut self, mtu: Option<u32>) -> bool {
        let rounds = if mtu == self.mtu { self.rounds.saturating_add(1) } else { 0 };
        *self = MtuAge { mtu, rounds };
        rounds < MTU_GRACE_ROUNDS
    }
}

/// The result of merging the reports of all directors.
#[derive(Clone, Debug, Default)]
pub struct Merged {
    /// The findings, ordered so that causes come before their consequences.
    pub findings: Vec<Finding>,
    /// The VIPs that a router does not deliver, and whether another router does.
    pub undelivered: BTreeMap<IpAddr, bool>,
    /// The listeners that are under a SYN flood or have used a defence.
    pub syns: Syns,
    /// The routers of all directors.
    pub routers: Vec<RouterStatus>,
}

/// Merges the reports of the named directors. Identical faults of several directors appear only once.
pub fn merge(cluster: &ClusterState, reports: &[(&str, &Report)]) -> Merged {
    let mut merged = Merged { syns: syn_floods::merge(reports), ..Merged::default() };
    let mut faults: BTreeMap<(Severity, &Fault), Vec<&str>> = BTreeMap::new();
    let mut mtus: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    for (name, report) in reports {
        for fault in &report.findings {
            faults.entry((Severity::Problem, fault)).or_default().push(name);
        }
        for fault in &report.cautions {
            faults.entry((Severity::Warning, fault)).or_default().push(name);
        }
        if let Some(mtu) = report.mtu.filter(|_| !report.mtu_is_new) {
            mtus.entry(mtu).or_default().push(name);
        }
        for (vip, has_other_router) in &report.undelivered {
            *merged.undelivered.entry(*vip).or_default() |= has_other_router;
        }
        let named = |r: &RouterStatus| RouterStatus {
            director: (*name).to_owned(),
            name: r.name.as_deref().map(printable),
            interface: printable(&r.interface),
            ..*r
        };
        merged.routers.extend(report.routers.iter().map(named));
    }
    for ((severity, fault), names) in faults {
        let subject = names.join(", ");
        let message = printable(&format!("{subject}: {}", fault.message));
        let remedy = printable(&fault.remedy);
        merged.findings.push(Finding { severity, kind: fault.kind, subject, message, remedy });
    }
    if mtus.len() > 1 {
        let each = mtus.iter().map(|(mtu, names)| format!("{mtu} on {}", names.join(", ")));
        let names = BTreeSet::from_iter(mtus.values().flatten().copied());
        merged.findings.push(FindingKind::Mtu.problem(
            Vec::from_iter(names).join(", "),
            format!("directors differ in MTU ({})", each.collect::<Vec<_>>().join("; ")),
            "give all data interfaces the MTU of their network (`ip link set INTERFACE mtu N`); large transfers \
             hang on a director whose MTU is smaller",
        ));
    }
    merged.findings.extend(syn_floods::findings(cluster, &merged.syns));
    merged.findings.sort();
    merged
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;

    use super::*;

    #[test]
    fn equal_findings_are_merged_and_differing_mtus_are_reported() {
        let finding = Fault::new(FindingKind::BgpDown, "it is\u{1b}down", "repair it");
        let report = |mtu| Report { findings: vec![finding.clone()], mtu, ..Report::default() };
        let (wide, narrow, drained) = (report(Some(1500)), report(Some(1400)), Report::default());
        let messages = |reports: &[(&str, &Report)]| -> Vec<String> {
            merge(&cluster(), reports).findings.into_iter().map(|finding| finding.message).collect()
        };
        assert_eq!(messages(&[("d1", &wide), ("d2", &drained)]), [r"d1: it is\u{1b}down"]);
        assert_eq!(
            messages(&[("d1", &wide), ("d2", &narrow), ("d3", &wide)]),
            [
                r"d1, d2, d3: it is\u{1b}down",
                "directors differ in MTU (1400 on d2; 1500 on d1, d3)"
            ]
        );
    }

    #[test]
    fn mtu_difference_is_reported_after_five_rounds() {
        let (mut age, other) = (MtuAge::default(), Report { mtu: Some(1500), ..Report::default() });
        let mut differs = |mtu| {
            let own = Report { mtu, mtu_is_new: age.record(mtu), ..Report::default() };
            !merge(&cluster(), &[("d1", &own), ("d2", &other)]).findings.is_empty()
        };
        assert!((0..9).all(|_| !differs(Some(1500))));
        assert!((0..MTU_GRACE_ROUNDS).all(|_| !differs(Some(1400))));
        assert!(differs(Some(1400)) && !differs(Some(1500)));
    }

    #[test]
    fn report_with_unknown_fields_is_parsed() {
        let text = r#"{"findings":[{"kind":"new","message":"m","remedy":"r","more":1}],"more":1}"#;
        let report: Report = serde_json::from_str(text).unwrap();
        assert_eq!(merge(&cluster(), &[("d1", &report)]).findings[0].kind, FindingKind::Other);
    }
}
