//! Assembles the list of findings, which is the same on all directors that reach each other.
//!
//! Faults that follow from replicated state are found whenever a status is built. Faults that only one director can
//! detect are found by its [`local`] task, and reach the other directors in its summary.

mod backends;
pub(super) mod history;
pub mod local;

use holdfast_admin::{ClusterStatus, Finding, FindingKind};
use holdfast_common::text::abridged;
use holdfast_node_backends::discovery;
use holdfast_node_cluster::{certificates, confirmation, placement, take_over};
use holdfast_node_http::{proxies, site_certificates};
use holdfast_node_os::clock::unix_ms;
use holdfast_node_traffic::lan;
use holdfast_schema::cluster::ClusterState;

use super::owners;
use crate::features::Api;

/// The number of findings of one kind and severity that are listed. Further ones are only counted, unless they
/// are verdicts.
const MAX_ALIKE: usize = 10;

/// The longest text of a finding, in characters.
const MAX_TEXT_CHARS: usize = 1_000;

/// Findings in any order.
#[derive(Default)]
pub struct List(Vec<Finding>);

impl List {
    /// Adds findings.
    pub fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        self.0.extend(findings);
    }

    /// Sorts the findings, drops the duplicates and bounds the rest. Texts may quote backends, so they are made printable.
    pub fn finish(mut self) -> Vec<Finding> {
        self.0.sort_unstable();
        self.0.dedup();
        let mut listed = Vec::new();
        for alike in self.0.chunk_by(|a, b| (a.severity, a.kind) == (b.severity, b.kind)) {
            let is_verdict = matches!(alike[0].kind, FindingKind::Degraded | FindingKind::Down);
            let shown =
                if is_verdict || alike.len() <= MAX_ALIKE + 1 { alike.len() } else { MAX_ALIKE };
            listed.extend(alike[..shown].iter().map(|finding| Finding {
                subject: abridged(&finding.subject, MAX_TEXT_CHARS),
                message: abridged(&finding.message, MAX_TEXT_CHARS),
                remedy: abridged(&finding.remedy, MAX_TEXT_CHARS),
                ..*finding
            }));
            if let Some(next) = alike.get(shown) {
                listed.push(Finding {
                    subject: "others".to_owned(),
                    message: format!(
                        "{} more findings of the kind {}",
                        alike.len() - shown,
                        next.kind.label()
                    ),
                    remedy: abridged(&next.remedy, MAX_TEXT_CHARS),
                    ..*next
                });
            }
        }
        listed
    }

    fn has(&self, kind: FindingKind) -> bool {
        self.0.iter().any(|finding| finding.kind == kind)
    }

    /// Adds the faults that follow from the cluster's state, and that do not keep the cluster from settling.
    pub fn add_cluster(&mut self, api: &Api, cluster: &ClusterState, status: &ClusterStatus) {
        // In LAN mode, it is normal that a director without a leader follows its own health checks.
        let is_leaderless = status.leader.is_none() && self.has(FindingKind::NoMajority);
        if is_leaderless && !status.backends.is_empty() && api.lan.is_none() {
            self.0.push(FindingKind::Backend.warning(
                "",
                "each director follows its own health checks: the control group has no leader",
                "restore the majority",
            ));
        }
        self.add(backends::findings(cluster, status));
        self.add(take_over::warnings(&api.node, cluster));
        self.add(lan::report::unknown_holders(cluster));
        self.add(discovery::report::warnings(cluster));
        self.add(site_certificates::report::findings(&api.node));
        self.add(proxies::status::findings(&status.proxies, cluster));
        self.add(owners::warnings(cluster, unix_ms() / 1_000));
        self.add(status.pending.iter().map(confirmation::finding));
        self.add(certificates::warnings(&status.certificates));
        self.add(status.placement.iter().flat_map(|p| placement::domain_findings(cluster, p)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_sorted_bounded_and_printable() {
        let mut list = List::default();
        list.add(
            (0..10_000).map(|n| FindingKind::Backend.warning(format!("{n:05}"), "a\u{1b}", "")),
        );
        list.add([1, 2].map(|_| FindingKind::Storage.problem("d1", "full", "")));
        let listed = list.finish();
        assert_eq!((listed.len(), listed[0].kind), (MAX_ALIKE + 2, FindingKind::Storage));
        assert_eq!(listed[1].message, r"a\u{1b}");
        assert_eq!(listed[MAX_ALIKE + 1].message, "9990 more findings of the kind backend");
    }
}
