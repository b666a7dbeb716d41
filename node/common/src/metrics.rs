//! Writes metrics in Prometheus's text format.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use prometheus::TextEncoder;
use prometheus::core::Collector;
use prometheus::process_collector::ProcessCollector;

/// The media type of the text format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The definition of one metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Metric<'a> {
    /// The metric's name.
    pub name: &'a str,
    /// The metric's type: `counter`, `gauge` or `histogram`.
    pub kind: &'a str,
    /// The names of the metric's labels.
    pub labels: &'a [&'a str],
    /// The metric's help text, which has no backslash and no line break.
    pub help: &'a str,
}

/// The text of each metric, by name. The format requires the samples of a metric to be adjacent.
#[derive(Default)]
pub struct Exposition(BTreeMap<String, String>);

impl Exposition {
    /// Adds a sample of a counter or a gauge. `labels` are the values of the metric's labels.
    pub fn put(&mut self, metric: Metric<'_>, labels: &[&str], value: impl Display) {
        self.sample(metric, "", labels, value);
    }

    /// Adds a histogram of durations. `bucket(i)` must return the non-cumulative count of bucket `i`. The last bucket
    /// has the index `bounds_us.len()`, and no upper bound.
    pub fn histogram(
        &mut self,
        metric: Metric<'_>,
        labels: &[&str],
        bounds_us: &[u64],
        bucket: impl Fn(usize) -> u64,
        sum_us: u64,
    ) {
        let seconds = |micros: &u64| (*micros as f64 / 1e6).to_string();
        let mut count = 0;
        for (index, bound) in bounds_us.iter().map(seconds).chain(["+Inf".to_owned()]).enumerate() {
            count += bucket(index);
            self.sample(metric, "_bucket", &[labels, &[bound.as_str()]].concat(), count);
        }
        self.sample(metric, "_sum", labels, seconds(&sum_us));
        self.sample(metric, "_count", labels, count);
    }

    /// Adds one line. A label value beyond the metric's own labels is the bound of a bucket.
    fn sample(&mut self, metric: Metric<'_>, suffix: &str, labels: &[&str], value: impl Display) {
        let Metric { name, kind, help, .. } = metric;
        let header = || format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        let text = self.0.entry(name.to_owned()).or_insert_with(header);
        text.extend([name, suffix]);
        for (index, (label, value)) in metric.labels.iter().chain(&["le"]).zip(labels).enumerate() {
            text.extend([if index == 0 { "{" } else { "," }, label, "=\""]);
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

    /// The text of all metrics, sorted by name.
    pub fn text(self) -> String {
        self.0.into_values().collect()
    }
}

/// Formats the metrics as a Markdown table for the documentation.
pub fn markdown(metrics: &[Metric<'_>]) -> String {
    let mut text = String::from("| metric | kind | labels | meaning |\n|---|---|---|---|\n");
    for Metric { name, kind, labels, help } in metrics {
        let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
        text += &format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "));
    }
    text
}

/// Formats a label's values and their meanings as a Markdown table for the documentation.
pub fn values_markdown(label: &str, values: &[(&str, &str)]) -> String {
    let rows = values.iter().map(|(value, help)| format!("| `{value}` | {help} |\n"));
    format!("| {label} | meaning |\n|---|---|\n{}", rows.collect::<String>())
}

/// The text of the standard process metrics (CPU, memory, descriptors), whose names start with `PREFIX_process_`.
pub fn process(prefix: &str) -> String {
    let mut families = ProcessCollector::new(std::process::id() as i32, prefix).collect();
    families.retain(|family| !family.get_metric().is_empty());
    TextEncoder::new().encode_to_string(&families).unwrap_or_default()
}
