//! Checks that the Prometheus consoles, Grafana dashboards and rules in deploy/ refer only to existing metrics. An
//! end-to-end test, tests/e2e/dashboards.rs, checks that their queries return data.

use std::path::Path;

use holdfast_node_api::metrics::names;

/// Lists all files in a directory and its subdirectories.
fn files(directory: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(directory).expect("the directory exists");
    let paths = entries.map(|entry| entry.expect("the entry is readable").path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

#[test]
fn dashboards_use_only_defined_metrics() {
    let (defined, of_proxies) = (names::all(), crate::proxy_metrics::exported());
    let is_defined = |word: &str| {
        word.starts_with("holdfast_process_")
            || of_proxies.contains_key(word)
            || defined.iter().any(|metric| match metric.kind {
                "histogram" => word
                    .strip_prefix(metric.name)
                    .is_some_and(|rest| ["_bucket", "_sum", "_count"].contains(&rest)),
                _ => metric.name == word,
            })
    };
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    let mut seen = 0;
    for path in
        ["prometheus", "grafana"].iter().flat_map(|directory| files(&deploy.join(directory)))
    {
        let text = std::fs::read_to_string(&path).expect("the file is text");
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for word in words.filter(|word| word.starts_with("holdfast_")) {
            assert!(is_defined(word), "{}: there is no metric {word}", path.display());
            seen += 1;
        }
    }
    assert!(seen > 100, "only {seen} metrics were found");
}

/// The consoles must not load Prometheus's static files, because their paths differ between Debian's build and the
/// upstream builds.
#[test]
fn consoles_load_no_scripts_or_styles() {
    for path in files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/prometheus")) {
        let text = std::fs::read_to_string(&path).expect("the file is text");
        assert!(!text.contains(" src=") && !text.contains("<link"), "{}", path.display());
    }
}
