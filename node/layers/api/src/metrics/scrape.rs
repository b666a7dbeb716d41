//! Collects the metric values of one scrape and encodes them in Prometheus's text format.

use std::collections::BTreeMap;

use holdfast_common::metrics::{Exposition, Metric, process};

/// The values collected for one scrape.
pub struct Scrape {
    definitions: BTreeMap<&'static str, Metric<'static>>,
    samples: Exposition,
}

impl Scrape {
    /// Creates an empty scrape for these metrics.
    pub fn new(definitions: Vec<Metric<'static>>) -> Scrape {
        let definitions = definitions.into_iter().map(|d| (d.name, d)).collect();
        Scrape { definitions, samples: Exposition::default() }
    }

    /// Adds a value as a counter or a gauge, according to the metric's definition.
    pub fn put(&mut self, name: &str, labels: &[&str], value: f64) {
        if let Some(metric) = self.find(name, labels) {
            self.samples.put(metric, labels, value);
        }
    }

    /// Adds an integer value.
    pub fn count(&mut self, name: &str, labels: &[&str], value: u64) {
        self.put(name, labels, value as f64);
    }

    /// Adds a boolean value as 0 or 1.
    pub fn flag(&mut self, name: &str, labels: &[&str], value: bool) {
        self.put(name, labels, f64::from(u8::from(value)));
    }

    /// Adds a histogram of durations. `buckets` has one more element than `bounds_us`. That last bucket counts the
    /// durations above the highest bound.
    pub fn histogram(&mut self, name: &str, bounds_us: &[u64], buckets: &[u64], sum_us: u64) {
        if let Some(metric) = self.find(name, &[]) {
            self.samples.histogram(metric, &[], bounds_us, |index| buckets[index], sum_us);
        }
    }

    /// Encodes the values in the text format, followed by the process metrics.
    pub fn text(self) -> String {
        self.samples.text() + &process("holdfast")
    }

    fn find(&self, name: &str, labels: &[&str]) -> Option<Metric<'static>> {
        let found = self.definitions.get(name).filter(|metric| metric.labels.len() == labels.len());
        debug_assert!(found.is_some(), "{name} with {} labels is not defined", labels.len());
        found.copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::names;

    #[test]
    fn text_output_has_labels_and_types() {
        let mut scrape = Scrape::new(names::all());
        scrape.count("holdfast_packets_total", &["to_client"], 7);
        scrape.flag("holdfast_ready", &[], true);
        scrape.histogram("holdfast_store_commit_seconds", &[1_000, 10_000], &[1, 2, 3], 500_000);
        let text = scrape.text();
        for line in [
            "# TYPE holdfast_packets_total counter",
            "holdfast_packets_total{direction=\"to_client\"} 7",
            "holdfast_ready 1",
            "holdfast_store_commit_seconds_bucket{le=\"0.01\"} 3",
            "holdfast_store_commit_seconds_bucket{le=\"+Inf\"} 6",
            "holdfast_store_commit_seconds_count 6",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing in\n{text}");
        }
    }
}
