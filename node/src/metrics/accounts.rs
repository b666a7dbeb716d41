//! Per-listener and per-backend metrics, labelled with their names.

use std::collections::HashMap;
use std::hash::Hash;

use holdfast_director::accounts::{Counted, Failure, Sender, Sums};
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
    failures: Failure::OF_BACKENDS,
};

/// Adds the metrics of every configured listener and backend. Zero values are included, so that rates have a baseline.
pub fn put(cluster: &ClusterState, (counted, others): &(Vec<Counted>, Sums), to: &mut Scrape) {
    let listeners = sums(counted, |counted| counted.listener);
    for (name, listener) in &cluster.listeners {
        let spec = &listener.spec;
        let (vip, port) = (spec.vip.to_string(), spec.port.to_string());
        let protocol = spec.protocol.to_string();
        let place = [name, vip.as_str(), &port, &protocol, &spec.group];
        to.flag("holdfast_listener_info", &place, true);
        put_one(&LISTENER, &[name], listeners.get(&listener.id), to);
    }
    let backends = sums(counted, |counted| counted.backend);
    for (group, g) in &cluster.groups {
        for (name, backend) in &g.backends {
            put_one(&BACKEND, &[group, name], backends.get(&backend.id), to);
        }
    }
    let packets = others.forwarded(false).0 + others.forwarded(true).0;
    to.count("holdfast_unattributed_packets_total", &[], packets);
}

fn sums<K: Eq + Hash>(counted: &[Counted], key: fn(&Counted) -> Option<K>) -> HashMap<K, Sums> {
    let mut all: HashMap<K, Sums> = HashMap::new();
    for one in counted {
        if let Some(key) = key(one) {
            *all.entry(key).or_default() += &one.sums;
        }
    }
    all
}

fn put_one(names: &Names, owner: &[&str], sums: Option<&Sums>, to: &mut Scrape) {
    let sums = sums.copied().unwrap_or_default();
    let with = |label: &'static str| [owner, &[label]].concat();
    to.count(names.sessions, owner, sums.sessions());
    to.count(names.replicated, owner, sums.replicated());
    to.count(names.unreplicated, owner, sums.unreplicated());
    to.count(names.opened, owner, sums.opened());
    for (from, from_backend) in [(Sender::Client, false), (Sender::Backend, true)] {
        let (packets, bytes) = sums.forwarded(from_backend);
        to.count(names.packets, &with(from.label()), packets);
        to.count(names.bytes, &with(from.label()), bytes);
    }
    for by in Sender::ALL {
        to.count(names.resets, &with(by.label()), sums.resets(*by));
    }
    for why in names.failures {
        to.count(names.failed, &with(why.label()), sums.failed(*why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::names;

    #[test]
    fn all_listener_and_backend_metrics_are_exported() {
        let mut to = Scrape::new(names::all());
        put_one(&LISTENER, &["web"], None, &mut to);
        put_one(&BACKEND, &["pages", "b1"], None, &mut to);
        let text = to.text(Vec::new()).unwrap();
        let elsewhere = [
            "holdfast_backend_healthy",
            "holdfast_listener_backends",
            "holdfast_listener_info",
            "holdfast_listener_unanswered",
        ];
        for (of, labels) in
            [("holdfast_listener_", "listener=\"web\""), ("holdfast_backend_", "group=\"pages\"")]
        {
            let defined = names::all().into_iter().filter(|metric| metric.name.starts_with(of));
            for metric in defined.filter(|metric| !elsewhere.contains(&metric.name.as_str())) {
                let shown = |line: &str| line.starts_with(&metric.name) && line.contains(labels);
                assert!(text.lines().any(shown), "{} is missing in\n{text}", metric.name);
            }
        }
        let failures = text.lines().filter(|line| line.contains("reason=")).count();
        assert_eq!(failures, Failure::ALL.len() + Failure::OF_BACKENDS.len());
    }
}
