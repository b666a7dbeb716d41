//! Defines the outage report that each director broadcasts about itself, and merges the reports of all directors into a
//! list of the cluster's outages. A director produces one report per *round* (once a second). This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_admin::{Outage, OutageKind, RouterStatus, SynDefence};
use holdfast_node_cluster::text::list;
use holdfast_schema::cluster::{ClusterState, Listener, ListenerId, is_owned};
use holdfast_schema::config::CheckType;
use holdfast_schema::session::ForwardingMode;
use serde::{Deserialize, Serialize};

use super::syn_floods::{self, Syns};
use super::unanswered::{self, Pair, Suspect};
use super::unprotected::FloodEffects;

/// The number of rounds before a changed MTU is compared with the other directors' MTUs. The delay gives an operator
/// time to change all directors.
const MTU_GRACE_ROUNDS: u32 = 5;

/// An outage that one director has found by itself.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// The label of an [`OutageKind`]. The field is a string because a later software release may have more kinds.
    pub kind: String,
    /// A description of the cause. It does not include the director's name.
    pub message: String,
    /// The action that the operator should take.
    pub remedy: String,
}

impl Finding {
    /// A finding of a known kind.
    pub fn new(kind: OutageKind, message: String, remedy: impl Into<String>) -> Finding {
        Finding { kind: kind.label().to_owned(), message, remedy: remedy.into() }
    }
}

/// One director's results for one round. Older software releases neither send nor read this report.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The outages that the director has found by itself.
    pub findings: Vec<Finding>,
    /// Warnings about conditions that the director cannot verify.
    pub warnings: Vec<String>,
    /// The smallest MTU of the director's data interfaces, or `None` if the director is not in service.
    pub mtu: Option<u32>,
    /// Whether the MTU has changed too recently to be compared with the MTUs of the other directors.
    pub mtu_is_new: bool,
    /// The VIPs for which the director has forwarded a client's packet in this round.
    pub receiving: BTreeSet<IpAddr>,
    /// The listener-backend pairs for which this director sees new connections but no answer from the backend.
    pub suspects: Vec<Suspect>,
    /// The pairs that other directors list in `suspects`, but for which this director has forwarded an answer from the
    /// backend. Each pair comes with the number of rounds since that answer.
    pub answered: BTreeSet<(Pair, u32)>,
    /// The listeners that are under a SYN flood or have used a defence.
    pub syns: Syns,
    /// The recent effects of floods on second copies.
    pub floods: FloodEffects,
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
    /// The outages, ordered so that causes come before their consequences.
    pub outages: Vec<Outage>,
    /// Warnings about conditions that the directors cannot verify.
    pub warnings: Vec<String>,
    /// The listeners whose connections get no answer from a backend.
    pub unanswered: BTreeSet<ListenerId>,
    /// The listeners that are under a SYN flood or have used a defence.
    pub syns: Syns,
    /// The routers of all directors.
    pub routers: Vec<RouterStatus>,
}

/// Merges the reports of the named directors. Identical findings of several directors appear only once.
pub fn merge(cluster: &ClusterState, reports: &[(&str, &Report)]) -> Merged {
    let mut findings: BTreeMap<&Finding, Vec<&str>> = BTreeMap::new();
    let mut warnings: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut mtus: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    let mut suspects: BTreeMap<ListenerId, Vec<(&str, &Suspect)>> = BTreeMap::new();
    for (name, report) in reports {
        report.findings.iter().for_each(|f| findings.entry(f).or_default().push(name));
        report.warnings.iter().for_each(|w| warnings.entry(w).or_default().push(name));
        if let Some(mtu) = report.mtu.filter(|_| !report.mtu_is_new) {
            mtus.entry(mtu).or_default().push(name);
        }
        report.suspects.iter().for_each(|s| suspects.entry(s.pair.0).or_default().push((name, s)));
    }
    let mut merged = Merged { syns: syn_floods::merge(reports), ..Merged::default() };
    for (name, report) in reports {
        let named = |r: &RouterStatus| RouterStatus {
            director: (*name).to_owned(),
            name: r.name.as_deref().map(printable),
            interface: printable(&r.interface),
            ..*r
        };
        merged.routers.extend(report.routers.iter().map(named));
    }
    for (finding, names) in findings {
        let message = format!("{}: {}", names.join(", "), finding.message);
        merged.outages.push(outage(Finding { message, ..finding.clone() }, names));
    }
    if mtus.len() > 1 {
        let each = mtus.iter().map(|(mtu, names)| format!("{mtu} on {}", names.join(", ")));
        let finding = Finding::new(
            OutageKind::Mtu,
            format!("directors differ in MTU ({})", each.collect::<Vec<_>>().join("; ")),
            "give all data interfaces the MTU of their network (`ip link set INTERFACE mtu N`); large transfers \
             hang on a director whose MTU is smaller",
        );
        merged.outages.push(outage(finding, mtus.into_values().flatten()));
    }
    for listener in cluster.listeners.values() {
        let confirmed = unanswered::confirmed(suspects.remove(&listener.id).unwrap_or_default());
        let defence = merged.syns.get(&listener.id).map(|syns| syns.defence);
        if let Some(finding) = unanswered_finding(cluster, listener, defence, &confirmed) {
            merged.outages.push(outage(finding, confirmed.iter().map(|(name, _)| *name)));
            merged.unanswered.insert(listener.id);
        }
    }
    merged.outages.sort_by_key(|o| OutageKind::ALL.iter().position(|kind| kind.label() == o.kind));
    let line =
        |(text, names): (&str, Vec<&str>)| printable(&format!("{}: {text}", names.join(", ")));
    merged.warnings = warnings.into_iter().map(line).collect();
    merged.warnings.extend(syn_floods::warnings(cluster, &merged.syns));
    merged
}

fn outage<'n>(finding: Finding, names: impl IntoIterator<Item = &'n str>) -> Outage {
    let names: BTreeSet<&str> = names.into_iter().collect();
    Outage {
        kind: printable(&finding.kind),
        directors: names.into_iter().map(str::to_owned).collect(),
        message: printable(&finding.message),
        remedy: printable(&finding.remedy),
    }
}

/// Replaces control characters with spaces. Findings contain text from BIRD and from other directors, which must not be
/// able to send escape sequences to a terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Builds a single finding for all unresponsive backends of a listener, because they usually have the same cause.
fn unanswered_finding(
    cluster: &ClusterState,
    listener: &Listener,
    defence: Option<SynDefence>,
    suspects: &[(&str, &Suspect)],
) -> Option<Finding> {
    let spec = &listener.spec;
    let group = cluster.groups.get(&spec.group).filter(|_| !suspects.is_empty())?;
    let silent: BTreeSet<_> = suspects.iter().map(|(_, suspect)| suspect.pair.1).collect();
    let silent = group.backends.iter().filter(|(_, backend)| silent.contains(&backend.id));
    let silent: Vec<String> = silent.map(|(name, _)| format!("{}/{name}", spec.group)).collect();
    let route = match spec.mode {
        ForwardingMode::Dnat if cluster.members.values().all(|member| member.is_lan()) => {
            "the backends send their answers through a LIP (the policy route of `dnat`)"
        }
        ForwardingMode::Dnat => {
            "the routers send the backends' answers to the directors (the policy route of `dnat`)"
        }
        _ => {
            "the backends' firewalls accept the LIP pool, and that the backends have a route to it"
        }
    };
    let (health, running) = match group.spec.health.check.kind {
        CheckType::None => (", and the group has no health check", "the backends run, that "),
        // The remedy still asks whether the backends run, because a slow health check may be failing without having
        // reached the `fall` consecutive failures that mark a backend as unhealthy.
        _ if silent.len() == 1 => {
            (", which is still counted as healthy", "the backends run, that ")
        }
        _ => (", which are still counted as healthy", "the backends run, that "),
    };
    (!silent.is_empty()).then(|| {
        let (name, silent) = (&spec.name, list(&silent));
        let (resets, running) = match is_owned(name) {
            true => (" or only resets", "the servers listen on the service's target port, that "),
            false if defence == Some(SynDefence::Cookies) => (" or only resets", running),
            false => ("", running),
        };
        Finding::new(
            OutageKind::ListenerUnanswered,
            format!(
                "connections through listener {name} get no answer{resets} from {silent}{health}"
            ),
            format!("check that {running}{route}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;

    use super::*;

    #[test]
    fn equal_findings_are_merged_and_differing_mtus_are_reported() {
        let finding = Finding::new(OutageKind::BgpDown, "it is\u{1b}down".to_owned(), "repair it");
        let report = |mtu| Report { findings: vec![finding.clone()], mtu, ..Report::default() };
        let (wide, narrow, drained) = (report(Some(1500)), report(Some(1400)), Report::default());
        let messages = |reports: &[(&str, &Report)]| -> Vec<String> {
            merge(&cluster(), reports).outages.into_iter().map(|outage| outage.message).collect()
        };
        assert_eq!(messages(&[("d1", &wide), ("d2", &drained)]), ["d1: it is down"]);
        assert_eq!(
            messages(&[("d1", &wide), ("d2", &narrow), ("d3", &wide)]),
            ["d1, d2, d3: it is down", "directors differ in MTU (1400 on d2; 1500 on d1, d3)"]
        );
    }

    #[test]
    fn mtu_difference_is_reported_after_five_rounds() {
        let (mut age, other) = (MtuAge::default(), Report { mtu: Some(1500), ..Report::default() });
        let mut differs = |mtu| {
            let own = Report { mtu, mtu_is_new: age.record(mtu), ..Report::default() };
            !merge(&cluster(), &[("d1", &own), ("d2", &other)]).outages.is_empty()
        };
        assert!((0..9).all(|_| !differs(Some(1500))));
        assert!((0..MTU_GRACE_ROUNDS).all(|_| !differs(Some(1400))));
        assert!(differs(Some(1400)) && !differs(Some(1500)));
    }

    #[test]
    fn report_with_unknown_fields_is_parsed() {
        let text = r#"{"findings":[{"kind":"new","message":"m","remedy":"r","more":1}],"more":1}"#;
        let report: Report = serde_json::from_str(text).unwrap();
        assert_eq!(merge(&cluster(), &[("d1", &report)]).outages[0].kind, "new");
    }
}
