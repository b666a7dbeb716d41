//! Checks that docs/metrics.md matches the metric definitions. Regenerate that page with
//! `HOLDFAST_WRITE_DOCS=1 cargo test -p holdfast-node metrics_reference`, or with
//! `holdfastd --print-metrics-reference > docs/metrics.md`.

#[test]
fn metrics_page_matches_metric_definitions() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md");
    let expected = holdfast_node_api::metrics::reference::markdown();
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        std::fs::write(path, &expected).expect("docs/metrics.md can be written");
    }
    let actual = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        actual == expected,
        "docs/metrics.md is out of date; run: holdfastd --print-metrics-reference > docs/metrics.md"
    );
}
