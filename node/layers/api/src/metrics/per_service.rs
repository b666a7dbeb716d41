//! Collects the per-listener and per-backend metrics, which are labelled with the name of the listener or backend.

use std::collections::HashMap;
use std::hash::Hash;

use holdfast_director::counter_slots::{Failure, PairTotals, Path, Sender, Totals};
use holdfast_schema::cluster::ClusterState;

use super::scrape::Scrape;

/// The metric names for either listeners or backends.
struct Names {
    sessions: &'static str,
    replicated: &'static str,
    unreplicated: &'static str,
    opened: &'static str,
    packets: &'static str,
    bytes: &'static str,
    resets: &'static str,
    failed: &'static str,
    failures: &'static [Failure],
}

const LISTENER: Names = Names {
    sessions: "holdfast_listener_sessions",
    replicated: "holdfast_listener_sessions_replicated",
    unreplicated: "holdfast_listener_sessions_unreplicated",
    opened: "holdfast_listener_sessions_opened_total",
    packets: "holdfast_listener_packets_total",
    bytes: "holdfast_listener_bytes_total",
    resets: "holdfast_listener_resets_total",
    failed: "holdfast_listener_failed_connections_total",
    failures: Failure::ALL,
};

const BACKEND: Names = Names {
    sessions: "holdfast_backend_sessions",
    replicated: "holdfast_backend_sessions_replicated",
    unreplicated: "holdfast_backend_sessions_unreplicated",
    opened: "holdfast_backend_sessions_opened_total",
    packets: "holdfast_backend_packets_total",
    bytes: "holdfast_backend_bytes_total",
    resets: "holdfast_backend_resets_total",
    failed: "holdfast_backend_failed_connections_total",
    failures: Failure::BACKEND_FAILURES,
};

/// Adds the metrics of every configured listener and backend.
pub fn collect(
    cluster: &ClusterState,
    (counted, others): &(Vec<PairTotals>, Totals),
    scrape: &mut Scrape,
) {
    let listeners = sums(counted, |counted| counted.listener);
    for (name, listener) in &cluster.listeners {
        let spec = cluster.as_written(listener);
        let (vip, port) = (spec.vip.to_string(), spec.ports().to_string());
        let protocol = spec.protocol.to_string();
        let labels = [name, vip.as_str(), &port, &protocol, &spec.group];
        scrape.flag("holdfast_listener_info", &labels, true);
        collect_one(&LISTENER, &[name], listeners.get(&listener.id), scrape);
        collect_paths(name, listeners.get(&listener.id), scrape);
    }
    let backends = sums(counted, |counted| counted.backend);
    for (group, g) in &cluster.groups {
        for (name, backend) in &g.backends {
            collect_backend(group, name, backends.get(&backend.id), scrape);
        }
    }
    let packets = others.forwarded(false).0 + others.forwarded(true).0;
    scrape.count("holdfast_unattributed_packets_total", &[], packets);
}

fn sums<K: Eq + Hash>(
    counted: &[PairTotals],
    key: fn(&PairTotals) -> Option<K>,
) -> HashMap<K, Totals> {
    let mut all: HashMap<K, Totals> = HashMap::new();
    for entry in counted {
        if let Some(key) = key(entry) {
            *all.entry(key).or_default() += &entry.totals;
        }
    }
    all
}

/// Adds a backend's metrics. Prometheus misses the first value of a counter that appears late, so an unused backend
/// still has the counters that show whether its first connections fail.
fn collect_backend(group: &str, name: &str, sums: Option<&Totals>, scrape: &mut Scrape) {
    let labels = [group, name];
    let Some(sums) = sums else {
        scrape.count(BACKEND.opened, &labels, 0);
        for reason in [Failure::Unanswered, Failure::Refused] {
            scrape.count(BACKEND.failed, &[group, name, reason.label()], 0);
        }
        return;
    };
    collect_one(&BACKEND, &labels, Some(sums), scrape);
    let (connects, time_ms) = sums.connect_time();
    scrape.count("holdfast_backend_connects_total", &labels, connects);
    scrape.put("holdfast_backend_connect_seconds_total", &labels, time_ms as f64 / 1e3);
}

fn collect_paths(listener: &str, sums: Option<&Totals>, scrape: &mut Scrape) {
    for &path in Path::ALL {
        let packets = sums.map_or(0, |sums| sums.established(path));
        scrape.count(
            "holdfast_listener_established_packets_total",
            &[listener, path.label()],
            packets,
        );
    }
}

fn collect_one(names: &Names, owner: &[&str], sums: Option<&Totals>, scrape: &mut Scrape) {
    let sums = sums.copied().unwrap_or_default();
    let with = |label: &'static str| [owner, &[label]].concat();
    scrape.count(names.sessions, owner, sums.sessions());
    scrape.count(names.replicated, owner, sums.replicated());
    scrape.count(names.unreplicated, owner, sums.unreplicated());
    scrape.count(names.opened, owner, sums.opened());
    for (from, from_backend) in [(Sender::Client, false), (Sender::Backend, true)] {
        let (packets, bytes) = sums.forwarded(from_backend);
        scrape.count(names.packets, &with(from.label()), packets);
        scrape.count(names.bytes, &with(from.label()), bytes);
    }
    for sender in Sender::ALL {
        scrape.count(names.resets, &with(sender.label()), sums.resets(*sender));
    }
    for reason in names.failures {
        scrape.count(names.failed, &with(reason.label()), sums.failed(*reason));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::names;

    #[test]
    fn all_listener_and_backend_metrics_are_exported() {
        let mut scrape = Scrape::new(names::all());
        collect_one(&LISTENER, &["web"], None, &mut scrape);
        collect_paths("web", None, &mut scrape);
        collect_backend("pages", "b1", Some(&Totals::default()), &mut scrape);
        let text = scrape.text();
        let elsewhere = [
            "holdfast_backend_healthy",
            "holdfast_backend_limit_used_ratio",
            "holdfast_backend_slow_start_ratio",
            "holdfast_backend_unusable",
            "holdfast_listener_backends",
            "holdfast_listener_denied_packets_total",
            "holdfast_listener_info",
            "holdfast_listener_unanswered",
        ];
        for (prefix, labels) in
            [("holdfast_listener_", "listener=\"web\""), ("holdfast_backend_", "group=\"pages\"")]
        {
            let defined = names::all().into_iter().filter(|metric| metric.name.starts_with(prefix));
            for metric in defined.filter(|metric| !elsewhere.contains(&metric.name)) {
                let shown = |line: &str| line.starts_with(metric.name) && line.contains(labels);
                assert!(text.lines().any(shown), "{} is missing in\n{text}", metric.name);
            }
        }
        let failures = text.lines().filter(|line| line.contains("reason=")).count();
        assert_eq!(failures, Failure::ALL.len() + Failure::BACKEND_FAILURES.len());
    }

    #[test]
    fn unused_backend_has_three_series() {
        let mut scrape = Scrape::new(names::all());
        collect_backend("pages", "b1", None, &mut scrape);
        assert_eq!(scrape.text().matches("backend=\"b1\"").count(), 3);
    }
}
