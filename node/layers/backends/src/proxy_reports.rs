//! Keeps the latest report from each connection of a proxy. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_admin::HttpTraffic;
use holdfast_common::text::abridged;
use holdfast_schema::cluster::{BackendId, ClusterState, PROXY_GROUP};
use holdfast_schema::proxy::{
    MAX_UNUSABLE_BACKENDS, ProxyReport, ProxyState, RequestOutcomes, Siblings,
};
use parking_lot::Mutex;

/// The maximum number of connections of one proxy. Each process that is finishing its work after an upgrade has one.
const MAX_CONNECTIONS: usize = 8;
/// The maximum number of errors that are kept of a report.
const MAX_ERRORS: usize = 16;
/// The maximum length of a reported text, in characters.
const MAX_TEXT_CHARS: usize = 400;
/// How long a proxy counts as stopping after it has disconnected. Its health check fails within this time.
const STOPPED_MS: u64 = 3_000;

/// What this director knows about one proxy.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// The latest report of each open connection, in the order in which the connections were opened.
    pub reports: BTreeMap<u64, ProxyReport>,
    /// The last report of the connection that was closed last, and the time at which it was closed.
    closed: Option<(ProxyReport, u64)>,
}

impl Known {
    /// The report of the process that accepts the clients' connections, or that did so last.
    pub fn latest(&self) -> Option<&ProxyReport> {
        let newest = self.reports.values().max_by_key(|r| r.state != ProxyState::Stopping);
        newest.or(self.closed.as_ref().map(|(report, _)| report))
    }

    /// Whether all processes of the proxy are stopping or have just stopped.
    pub fn is_stopping(&self, now_ms: u64) -> bool {
        let is_recent = !self.reports.is_empty()
            || self.closed.as_ref().is_some_and(|(_, at_ms)| now_ms < at_ms + STOPPED_MS);
        is_recent && self.latest().is_some_and(|report| report.state == ProxyState::Stopping)
    }

    /// One report for each connected process. A process that has reconnected may briefly have two connections.
    pub fn processes(&self) -> Vec<&ProxyReport> {
        let by_instance: BTreeMap<_, _> = self.reports.values().map(|r| (r.instance, r)).collect();
        by_instance.into_values().collect()
    }
}

/// The proxies' reports.
#[derive(Default)]
pub struct Registry {
    known: Mutex<BTreeMap<String, Known>>,
    /// Each proxy's latest request counts, keyed by the ID of its connection to this director.
    traffic: Mutex<BTreeMap<u64, HttpTraffic>>,
    /// The outcomes of the requests that no verdict includes yet.
    outcomes: Mutex<BTreeMap<String, RequestOutcomes>>,
}

impl Registry {
    /// Records a report. Returns `false` if the proxy has too many other connections.
    pub fn record(&self, name: &str, connection: u64, mut report: ProxyReport) -> bool {
        report.errors.truncate(MAX_ERRORS);
        while report.unusable.len() > MAX_UNUSABLE_BACKENDS {
            report.unusable.pop_last();
        }
        // Remove control characters, because these texts are shown on terminals and may quote a backend's reply.
        let texts = report.errors.iter_mut().chain(report.unusable.values_mut());
        for text in texts.chain([&mut report.version]) {
            *text = abridged(text, MAX_TEXT_CHARS);
        }
        let mut known = self.known.lock();
        let reports = &mut known.entry(name.to_owned()).or_default().reports;
        let has_room = reports.len() < MAX_CONNECTIONS || reports.contains_key(&connection);
        if has_room {
            reports.insert(connection, report);
        }
        has_room
    }

    /// Records a proxy's report of its recent requests.
    pub fn record_traffic(&self, connection: u64, mut traffic: HttpTraffic) {
        let mut sums = self.outcomes.lock();
        for (name, outcomes) in std::mem::take(&mut traffic.outcomes) {
            let sum = sums.entry(name).or_default();
            *sum = sum.combine(outcomes, u64::saturating_add);
        }
        self.traffic.lock().insert(connection, traffic);
    }

    /// Returns the outcomes that the proxies have reported since the last call.
    pub fn take_outcomes(&self) -> BTreeMap<String, RequestOutcomes> {
        std::mem::take(&mut self.outcomes.lock())
    }

    /// The recent requests of all proxies, if any proxy reports them.
    pub fn traffic(&self) -> Option<HttpTraffic> {
        let mut sum: Option<HttpTraffic> = None;
        self.traffic.lock().values().for_each(|traffic| sum.get_or_insert_default().add(traffic));
        sum
    }

    /// Records the end of a connection.
    pub fn close(&self, name: &str, connection: u64, now_ms: u64) {
        self.traffic.lock().remove(&connection);
        if let Some(known) = self.known.lock().get_mut(name)
            && let Some(report) = known.reports.remove(&connection)
        {
            known.closed = Some((report, now_ms));
        }
    }

    /// Forgets the proxies that are no longer enrolled.
    pub fn retain(&self, cluster: &ClusterState) {
        self.known.lock().retain(|name, _| cluster.proxies.enrolled.contains_key(name));
    }

    /// What is known about a proxy.
    pub fn get(&self, name: &str) -> Known {
        self.known.lock().get(name).cloned().unwrap_or_default()
    }

    /// The load of a proxy's processes, except the one that has this connection.
    pub fn siblings(&self, name: &str, connection: u64) -> Siblings {
        let mut sum = Siblings::default();
        let known = self.known.lock();
        let Some(known) = known.get(name) else { return sum };
        let own = known.reports.get(&connection).map(|report| report.instance);
        for process in known.processes().into_iter().filter(|p| Some(p.instance) != own) {
            sum.connections = sum.connections.saturating_add(process.connections);
            for (backend, count) in &process.requests {
                let total = sum.requests.entry(*backend).or_default();
                *total = total.saturating_add(*count);
            }
        }
        sum
    }

    /// The proxies that are stopping, as backends of their group.
    pub fn stopping(&self, cluster: &ClusterState, now_ms: u64) -> BTreeSet<BackendId> {
        let Some(group) = cluster.groups.get(PROXY_GROUP) else { return BTreeSet::new() };
        let known = self.known.lock();
        let stopping = known.iter().filter(|(_, known)| known.is_stopping(now_ms));
        stopping.filter_map(|(name, _)| Some(group.backends.get(name)?.id)).collect()
    }

    /// The backends to which a proxy has a request in flight.
    pub fn busy_backends(&self) -> BTreeSet<BackendId> {
        let known = self.known.lock();
        let reports = known.values().flat_map(|known| known.reports.values());
        let requests = reports.flat_map(|report| &report.requests);
        requests.filter(|(_, count)| **count > 0).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::{id, with_proxies as cluster};

    use super::*;

    fn report(instance: u64, state: ProxyState) -> ProxyReport {
        ProxyReport { instance, state, ..Default::default() }
    }

    #[test]
    fn proxy_is_stopping_only_without_a_successor() {
        let (registry, cluster) = (Registry::default(), cluster());
        registry.record("p1", 1, report(1, ProxyState::Stopping));
        registry.record("p1", 2, report(2, ProxyState::Serving));
        assert_eq!(registry.stopping(&cluster, 0), [].into(), "an upgrade");
        registry.close("p1", 1, 0);
        assert_eq!(registry.stopping(&cluster, 0), [].into());
        registry.record("p1", 2, report(2, ProxyState::Stopping));
        let p1 = BTreeSet::from([id(&cluster, PROXY_GROUP, "p1")]);
        assert_eq!(registry.stopping(&cluster, 60_000), p1);
        registry.close("p1", 2, 60_000);
        assert_eq!(registry.stopping(&cluster, 60_000 + STOPPED_MS - 1), p1);
        assert_eq!(registry.stopping(&cluster, 60_000 + STOPPED_MS), [].into());
    }

    #[test]
    fn reports_are_bounded_and_printable() {
        let registry = Registry::default();
        let errors = vec![format!("\u{1b}[2J{}", "x".repeat(1_000)); 100];
        let unusable = (0..600).map(|n| (BackendId(n), "a\n\u{202e}b".to_owned())).collect();
        let noisy = ProxyReport { errors, unusable, ..Default::default() };
        let accepted = (0..20).filter(|n| registry.record("p1", *n, noisy.clone())).count();
        assert_eq!(accepted, MAX_CONNECTIONS);
        let known = registry.get("p1");
        assert_eq!(known.processes().len(), 1);
        let errors = &known.latest().unwrap().errors;
        assert_eq!((errors.len(), errors[0].len()), (MAX_ERRORS, MAX_TEXT_CHARS));
        assert!(errors[0].starts_with(r"\u{1b}[2J"));
        let unusable = &known.latest().unwrap().unusable;
        assert_eq!(
            (unusable.len(), &*unusable[&BackendId(0)]),
            (MAX_UNUSABLE_BACKENDS, r"a\n\u{202e}b")
        );
    }
}
