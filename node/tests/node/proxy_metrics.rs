//! Lists the metrics of `holdfast-proxy`, for the checks of alerts and dashboards. They are read from
//! docs/proxy-metrics.md, which the proxy's own tests compare with its definitions.

use std::collections::{BTreeMap, BTreeSet};

pub const REFERENCE: &str = include_str!("../../../docs/proxy-metrics.md");

/// Returns the name of every time series that a proxy exports, each with the names of its labels.
pub fn exported() -> BTreeMap<String, BTreeSet<String>> {
    let mut exported = BTreeMap::new();
    for row in REFERENCE.replace('`', "").lines().filter(|row| row.starts_with("| holdfast_")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let (name, kind) = (cells[1], cells[2]);
        let mut labels: BTreeSet<String> =
            cells[3].split_terminator(", ").map(Into::into).collect();
        if kind == "histogram" {
            for suffix in ["_sum", "_count"] {
                exported.insert(format!("{name}{suffix}"), labels.clone());
            }
            labels.insert("le".into());
            exported.insert(format!("{name}_bucket"), labels);
        } else {
            exported.insert(name.to_owned(), labels);
        }
    }
    let process = holdfast_common::metrics::process("holdfast_proxy");
    for (name, _) in
        process.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
    {
        exported.insert(name.to_owned(), BTreeSet::new());
    }
    exported
}
