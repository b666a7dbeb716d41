//! Writes the metrics in Prometheus's text format.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::atomic::Ordering::Relaxed;

use prometheus::TextEncoder;
use prometheus::core::Collector;
use prometheus::process_collector::ProcessCollector;

use super::counters::{BOUNDS_US, Counters, Histogram};
use super::names::{self, Definition};
use super::{
    BackendFailure, BackendMetrics, CLASSES, Handshake, ListenerMetrics, LogDrop, Metrics, Refusal,
    RuleMetrics,
};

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
    scrape.each(names::REFUSALS, &["-"], Refusal::LABELS, &metrics.refusals);
    for (name, listener) in metrics.listeners.live() {
        scrape.listener(&name, &listener);
    }
    for ((group, name), backend) in metrics.backends.live() {
        scrape.backend(&group, &name, &backend);
    }
    let mut text: String = scrape.families.into_values().collect();
    let mut process = ProcessCollector::new(std::process::id() as i32, "holdfast_proxy").collect();
    process.retain(|family| !family.get_metric().is_empty());
    text.push_str(&TextEncoder::new().encode_to_string(&process).unwrap_or_default());
    text
}

/// The text of each metric, by name. The format requires the samples of a metric to be adjacent.
#[derive(Default)]
struct Scrape {
    families: BTreeMap<&'static str, String>,
}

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
            self.classes(names::REQUESTS, labels, &rule.counts);
            self.put(names::RECEIVED, &labels, rule.counts.get(RuleMetrics::RECEIVED));
            self.put(names::SENT, &labels, rule.counts.get(RuleMetrics::SENT));
            self.histogram(names::REQUEST_TIME, &labels, &rule.time);
        }
    }

    fn backend(&mut self, group: &str, name: &str, backend: &BackendMetrics) {
        let labels = [group, name];
        self.classes(names::RESPONSES, labels, &backend.counts);
        let connections = backend.counts.get(BackendMetrics::CONNECTIONS);
        self.put(names::BACKEND_CONNECTIONS, &labels, connections);
        self.each(names::FAILURES, &labels, BackendFailure::LABELS, &backend.failures);
        self.histogram(names::RESPONSE_TIME, &labels, &backend.time);
    }

    fn classes<const N: usize>(&mut self, metric: Definition, labels: [&str; 2], of: &Counters<N>) {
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
        metric: Definition,
        labels: &[&str],
        values: &[(&str, &str)],
        counters: &Counters<N>,
    ) {
        for (index, (value, _)) in values.iter().enumerate() {
            self.put(metric, &[labels, &[*value]].concat(), counters.get(index));
        }
    }

    fn histogram(&mut self, metric: Definition, labels: &[&str], histogram: &Histogram) {
        let bounds = BOUNDS_US.iter().map(|micros| (*micros as f64 / 1e6).to_string());
        let mut count = 0;
        for (index, bound) in bounds.chain(["+Inf".to_owned()]).enumerate() {
            count += histogram.bucket(index);
            self.sample(metric, "_bucket", &[labels, &[bound.as_str()]].concat(), count);
        }
        self.sample(metric, "_sum", labels, histogram.sum_seconds());
        self.sample(metric, "_count", labels, count);
    }

    fn put(&mut self, metric: Definition, labels: &[&str], value: u64) {
        self.sample(metric, "", labels, value);
    }

    /// Adds one line. A label value beyond the metric's own labels is the bound of a bucket.
    fn sample(&mut self, metric: Definition, suffix: &str, labels: &[&str], value: impl Display) {
        let Definition { name, kind, help, .. } = metric;
        let header = || format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        let text = self.families.entry(name).or_insert_with(header);
        text.push_str(name);
        text.push_str(suffix);
        for (index, (label, value)) in metric.labels.iter().chain(&["le"]).zip(labels).enumerate() {
            text.push(if index == 0 { '{' } else { ',' });
            text.push_str(label);
            text.push_str("=\"");
            for character in value.chars() {
                match character {
                    '\\' | '"' => text.extend(['\\', character]),
                    '\n' => text.push_str("\\n"),
                    _ => text.push(character),
                }
            }
            text.push('"');
        }
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }
}
