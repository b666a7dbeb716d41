//! Merges the directors' reports of SYN floods. A flood is a warning and not an outage, because the other checks report
//! any harm to clients. This module does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use holdfast_admin::{SynDefence, SynStatus};
use holdfast_node_cluster::text::{list, printable};
use holdfast_schema::cluster::{ClusterState, ListenerId};
use holdfast_schema::config::SynCookies;
use holdfast_schema::format::Format;
use holdfast_schema::session::ForwardingMode;

use super::report::Report;

/// The maximum number of listeners in one director's report.
const MAX_REPORTED: usize = 128;

/// The maximum length of a failure's label.
const MAX_LABEL: usize = 40;

/// The status of each listener's SYN flood defence.
pub type Syns = BTreeMap<ListenerId, SynStatus>;

/// Selects the listeners for a director's report. If there are too many, listeners with failures or floods are kept
/// first.
pub fn select(all: Syns) -> Syns {
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, syns)| Reverse((syns.failure.is_some(), syns.flood_rate.is_some())));
    all.into_iter().take(MAX_REPORTED).collect()
}

/// Sums the reports, because a cookie may be sent by one director and accepted by another.
pub fn merge(reports: &[(&str, &Report)]) -> Syns {
    let mut merged = Syns::new();
    for (listener, syns) in reports.iter().flat_map(|(_, report)| &report.syns) {
        let failure = syns.failure.as_ref().map(|label| printable(label, MAX_LABEL));
        merged.entry(*listener).or_default().merge(&SynStatus { failure, ..syns.clone() });
    }
    merged
}

/// The defence of each flooded listener, by the listener's name.
pub fn flooded(cluster: &ClusterState, syns: &Syns) -> BTreeMap<String, SynDefence> {
    let each = cluster.listeners.iter().filter_map(|(name, l)| Some((name, syns.get(&l.id)?)));
    each.filter_map(|(name, syns)| syns.flood_rate.map(|_| (name.clone(), syns.defence))).collect()
}

/// Warns of floods, and of cookies that are configured but cannot be used.
pub fn warnings(cluster: &ClusterState, syns: &Syns) -> Vec<String> {
    let mut by_defence: BTreeMap<SynDefence, Vec<String>> = BTreeMap::new();
    for (name, defence) in flooded(cluster, syns) {
        by_defence.entry(defence).or_default().push(name);
    }
    let floods = by_defence.iter().map(|(defence, names)| {
        let counts_syns =
            |name: &String| cluster.listeners[name].spec.mode != ForwardingMode::FullNat;
        let caveat = match names.iter().any(counts_syns) {
            true => " (without full NAT, backends that do not answer look the same)",
            false => "",
        };
        format!("SYN flood on listener {}: {}{caveat}", list(names), defence.description())
    });
    let specs = cluster.listeners.values().map(|listener| &listener.spec);
    let always = specs.filter(|spec| spec.options.syn_cookies == SynCookies::Always);
    let always: Vec<&String> = always.map(|spec| &spec.name).collect();
    let unused = (cluster.format < Format::NINTH && !always.is_empty()).then(|| {
        let cause = SynDefence::OlderFormat.description();
        format!("`syn-cookies` is \"always\" for listener {}, but {cause}", list(&always))
    });
    floods.chain(unused).collect()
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
            assert_eq!((&merged.syns[&WEB], merged.outages.len()), (&sum, 0));
            let warning = merged.warnings.concat();
            assert!(warning.starts_with("SYN flood on listener web") && warning.contains(text));
            assert!(report::merge(&cluster(), &[("d3", &calm)]).warnings.is_empty());
        }
    }

    #[test]
    fn always_before_format_9_is_a_warning() {
        let mut cluster = cluster();
        cluster.listeners.get_mut("web").unwrap().spec.options.syn_cookies = SynCookies::Always;
        for (format, expected) in [(Format::EIGHTH, 1), (Format::NINTH, 0)] {
            cluster.format = format;
            assert_eq!(warnings(&cluster, &Syns::new()).len(), expected);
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
