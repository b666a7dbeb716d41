//! Writes the metrics in Prometheus's text format.
//!
//! Prometheus misses the first value of a counter that appears late. An unused rule or backend therefore keeps the few
//! counters that show whether its first requests fail.

use std::sync::atomic::Ordering::Relaxed;

use holdfast_common::metrics::{Exposition, Metric, process};

use super::counters::{BOUNDS_US, Counters, Histogram};
use super::names;
use super::{
    BackendFailure, BackendMetrics, CLASSES, Handshake, ListenerMetrics, LogDrop, Metrics, Refusal,
    RuleMetrics,
};

/// The status classes that an unused rule or backend exports.
const UNUSED_CLASSES: [&str; 2] = ["2xx", "5xx"];

pub(super) fn text(metrics: &Metrics) -> String {
    let mut scrape = Scrape::default();
    scrape.put(names::BUILD_INFO, &[env!("CARGO_PKG_VERSION")], 1);
    scrape.put(names::REVISION, &[], metrics.revision.load(Relaxed));
    scrape.put(names::PROBLEMS, &[], metrics.config_problems.load(Relaxed));
    scrape.put(names::FEED, &[], metrics.feed_connected.load(Relaxed).into());
    scrape.put(names::FEED_DIRECTORS, &[], metrics.feed_directors.load(Relaxed));
    scrape.put(names::FEED_IGNORED, &[], metrics.ignored_configurations.load(Relaxed));
    scrape.put(names::SAVE_FAILURES, &[], metrics.save_failures.load(Relaxed));
    scrape.put(names::UPGRADE_FAILURES, &[], metrics.upgrade_failures.load(Relaxed));
    scrape.put(names::STATUS_EVICTIONS, &[], metrics.status_evictions.load(Relaxed));
    scrape.put(names::DRAINING, &[], metrics.draining.load(Relaxed).into());
    scrape.put(names::MAC_REQUIRED, &[], metrics.header_mac_required.load(Relaxed).into());
    scrape.each(names::REFUSALS, &["-"], Refusal::LABELS, &metrics.refusals);
    for (name, listener) in metrics.listeners.live() {
        scrape.listener(&name, &listener);
    }
    scrape.put(names::BUFFERING, &[], metrics.buffering.load(Relaxed));
    scrape.put(names::BUFFERED, &[], metrics.buffered_bytes.load(Relaxed));
    for (name, group) in metrics.groups.live() {
        scrape.put(names::QUEUED, &[&name], group.waiting.load(Relaxed));
        if group.time.count() > 0 {
            scrape.histogram(names::QUEUE_TIME, &[&name], &group.time);
        }
    }
    for ((group, name), backend) in metrics.backends.live() {
        scrape.backend(&group, &name, &backend);
    }
    scrape.0.text() + &process("holdfast_proxy")
}

#[derive(Default)]
struct Scrape(Exposition);

impl Scrape {
    fn listener(&mut self, name: &str, listener: &ListenerMetrics) {
        let closed = listener.events.get(ListenerMetrics::CLOSED);
        let opened = listener.events.get(ListenerMetrics::OPENED);
        self.put(names::CONNECTIONS, &[name], opened);
        self.put(names::OPEN, &[name], opened.saturating_sub(closed));
        self.put(names::RETRIES, &[name], listener.events.get(ListenerMetrics::RETRIES));
        self.each(names::REFUSALS, &[name], Refusal::LABELS, &listener.refusals);
        self.each(names::HANDSHAKES, &[name], Handshake::LABELS, &listener.handshakes);
        self.each(names::LOG_DROPS, &[name], LogDrop::LABELS, &listener.log_drops);
        for (rule_name, rule) in listener.rules.live() {
            let labels = [name, &rule_name];
            if rule.counts.is_zero() {
                self.zeros(names::REQUESTS, labels, UNUSED_CLASSES);
                continue;
            }
            self.classes(names::REQUESTS, labels, &rule.counts);
            self.put(names::RECEIVED, &labels, rule.counts.get(RuleMetrics::RECEIVED));
            self.put(names::SENT, &labels, rule.counts.get(RuleMetrics::SENT));
            self.histogram(names::REQUEST_TIME, &labels, &rule.time);
        }
    }

    fn backend(&mut self, group: &str, name: &str, backend: &BackendMetrics) {
        let labels = [group, name];
        if backend.counts.is_zero() && backend.failures.is_zero() {
            self.zeros(names::RESPONSES, labels, UNUSED_CLASSES);
            let reasons = [BackendFailure::Connect, BackendFailure::Timeout];
            return self.zeros(names::FAILURES, labels, reasons.map(BackendFailure::label));
        }
        self.classes(names::RESPONSES, labels, &backend.counts);
        let connections = backend.counts.get(BackendMetrics::CONNECTIONS);
        self.put(names::BACKEND_CONNECTIONS, &labels, connections);
        self.each(names::FAILURES, &labels, BackendFailure::LABELS, &backend.failures);
        self.histogram(names::RESPONSE_TIME, &labels, &backend.time);
    }

    fn zeros(&mut self, metric: Metric<'_>, labels: [&str; 2], values: [&str; 2]) {
        for value in values {
            self.put(metric, &[labels[0], labels[1], value], 0);
        }
    }

    fn classes<const N: usize>(&mut self, metric: Metric<'_>, labels: [&str; 2], of: &Counters<N>) {
        for (index, class) in CLASSES.iter().enumerate() {
            let count = of.get(index);
            // Only `tls` listeners have the class `none`.
            if index > 0 || count > 0 {
                self.put(metric, &[labels[0], labels[1], class], count);
            }
        }
    }

    /// Adds a sample for each value of the last label.
    fn each<const N: usize>(
        &mut self,
        metric: Metric<'_>,
        labels: &[&str],
        values: &[(&str, &str)],
        counters: &Counters<N>,
    ) {
        for (index, (value, _)) in values.iter().enumerate() {
            self.put(metric, &[labels, &[*value]].concat(), counters.get(index));
        }
    }

    fn histogram(&mut self, metric: Metric<'_>, labels: &[&str], histogram: &Histogram) {
        let bucket = |index| histogram.bucket(index);
        self.0.histogram(metric, labels, &BOUNDS_US, bucket, histogram.sum_us());
    }

    fn put(&mut self, metric: Metric<'_>, labels: &[&str], value: u64) {
        self.0.put(metric, labels, value);
    }
}
