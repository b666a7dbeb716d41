//! Merges the directors' reports of SYN floods. A flood is only a warning, because the verdict reports
//! any harm to clients. This module does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use holdfast_admin::{Finding, FindingKind, SynDefence, SynStatus};
use holdfast_schema::cluster::{ClusterState, ListenerId};
use holdfast_schema::session::ForwardingMode;

use super::report::Report;

/// The maximum number of listeners in one director's report.
const MAX_REPORTED: usize = 128;

/// The status of each listener's SYN flood defence.
pub type Syns = BTreeMap<ListenerId, SynStatus>;

/// Selects the listeners for a director's report. If there are too many, flooded listeners are kept first.
pub fn select(all: Syns) -> Syns {
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, syns)| Reverse(syns.flood_rate.is_some()));
    all.into_iter().take(MAX_REPORTED).collect()
}

/// Sums the reports, because a cookie may be sent by one director and accepted by another.
pub fn merge(reports: &[(&str, &Report)]) -> Syns {
    let mut merged = Syns::new();
    for (listener, syns) in reports.iter().flat_map(|(_, report)| &report.syns) {
        merged.entry(*listener).or_default().merge(&SynStatus { failure: None, ..syns.clone() });
    }
    merged
}

/// The defence of each flooded listener, by the listener's name.
pub fn flooded(cluster: &ClusterState, syns: &Syns) -> BTreeMap<String, SynDefence> {
    let each = cluster.listeners.iter().filter_map(|(name, l)| Some((name, syns.get(&l.id)?)));
    each.filter_map(|(name, syns)| syns.flood_rate.map(|_| (name.clone(), syns.defence))).collect()
}

/// Warns of floods.
pub fn findings(cluster: &ClusterState, syns: &Syns) -> Vec<Finding> {
    let finding = |(name, defence): (String, SynDefence)| {
        let caveat = if cluster.listeners[&name].spec.mode == ForwardingMode::FullNat {
            ""
        } else {
            " (without full NAT, backends that do not answer look the same)"
        };
        FindingKind::Flood.warning(
            format!("listener {name}"),
            format!("SYN flood on listener {name}: {}{caveat}", defence.description()),
            "find the sender with `holdfast capture`; see docs/how-to/floods.md",
        )
    };
    flooded(cluster, syns).into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;

    use super::*;
    use crate::outages::report;

    const WEB: ListenerId = ListenerId(1);

    fn status(defence: SynDefence, flood_rate: Option<u64>) -> SynStatus {
        SynStatus { defence, flood_rate, sent: 100, accepted: 2, rejected: 1, failure: None }
    }

    fn received(syns: SynStatus) -> Report {
        let sent = Report { syns: [(WEB, syns)].into(), ..Report::default() };
        serde_json::from_str(&serde_json::to_string(&sent).unwrap()).unwrap()
    }

    #[test]
    fn flood_is_summed_and_is_only_a_warning() {
        for (defence, text) in [
            (SynDefence::Cookies, "with cookies"),
            (SynDefence::Stateless, "without sessions"),
            (SynDefence::Never, "set it to \"auto\""),
            (SynDefence::OlderFormat, "upgrade all directors"),
        ] {
            let hit = received(status(defence, Some(700)));
            let calm = received(status(SynDefence::Standby, None));
            let merged = report::merge(&cluster(), &[("d1", &hit), ("d2", &hit), ("d3", &calm)]);
            let sum =
                SynStatus { sent: 300, accepted: 6, rejected: 3, ..status(defence, Some(1_400)) };
            assert_eq!(merged.syns[&WEB], sum);
            let [Finding { severity, message: warning, .. }] = &merged.findings[..] else {
                panic!()
            };
            assert_eq!(*severity, holdfast_admin::Severity::Warning);
            assert!(warning.starts_with("SYN flood on listener web") && warning.contains(text));
            assert!(report::merge(&cluster(), &[("d3", &calm)]).findings.is_empty());
        }
    }

    #[test]
    fn limited_report_keeps_the_flooded_listener() {
        let listener = |n| (ListenerId(n), status(SynDefence::Cookies, (n == 900).then_some(1)));
        let selected = select((0..1_000).map(listener).collect());
        assert!(selected.len() == MAX_REPORTED && selected.contains_key(&ListenerId(900)));
    }

    #[test]
    fn defence_of_later_release_is_parsed() {
        let report: Report = serde_json::from_str(r#"{"syns":{"1":{"defence":"new"}}}"#).unwrap();
        assert_eq!(report.syns[&WEB].defence, SynDefence::Unknown);
    }
}
