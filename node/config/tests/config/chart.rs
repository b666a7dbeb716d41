//! Compares the Helm chart's settings with the keys of the node file.

use std::collections::BTreeSet;

use holdfast_config::NODE;
use serde_json::Value;

const SCHEMA: &str = include_str!("../../../../deploy/helm/holdfast-kubernetes/values.schema.json");

/// The keys that the chart sets itself.
const RESERVED: [&str; 8] = [
    "kind",
    "id",
    "peer-address",
    "data-dir",
    "admin-socket",
    "metrics-address",
    "translates-vips",
    "announce",
];

/// A director does not start with an unknown key, so Helm must refuse that key before it replaces a pod.
#[test]
fn chart_accepts_exactly_the_free_keys() {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let names = &schema["properties"]["directors"]["properties"]["settings"]["propertyNames"];
    let accepted = names["enum"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let free = NODE.keys().map(|key| key.name).filter(|name| !RESERVED.contains(name));
    assert_eq!(BTreeSet::from_iter(accepted), BTreeSet::from_iter(free));
}
