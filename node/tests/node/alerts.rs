//! Checks that the Prometheus alert rules are valid, fire only when they should, refer to existing metrics and are
//! explained in the manual.
//!
//! Needs `promtool`, which is in Debian's package `prometheus`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_admin::FindingKind;
use holdfast_node_api::metrics::names;

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn read_file(path: &str) -> String {
    std::fs::read_to_string(repository_path(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

fn promtool(arguments: &[&str], path: &str) {
    let out = Command::new("promtool").args(arguments).arg(repository_path(path)).output();
    let out = out.expect("promtool is installed (deploy/packages.sh)");
    let output = [out.stdout, out.stderr].concat();
    assert!(out.status.success(), "{arguments:?} {path}:\n{}", String::from_utf8_lossy(&output));
}

#[test]
fn promtool_accepts_config_and_rules() {
    if !holdfast_test_support::installed(&["promtool"]) {
        return;
    }
    promtool(&["check", "config"], "deploy/prometheus/prometheus.yml");
    promtool(&["check", "rules"], "deploy/prometheus/holdfast-rules.yml");
    promtool(&["test", "rules"], "deploy/prometheus/holdfast-rules-test.yml");
}

/// Returns the name of every time series that a daemon or a proxy exports, each with the names of its labels.
fn exported() -> BTreeMap<String, BTreeSet<String>> {
    let mut exported = crate::proxy_metrics::exported();
    for metric in names::all() {
        let labels: BTreeSet<String> = metric.labels.iter().map(|l| (*l).to_owned()).collect();
        if metric.kind == "histogram" {
            for suffix in ["_sum", "_count"] {
                exported.insert(format!("{}{suffix}", metric.name), labels.clone());
            }
            let labels = labels.into_iter().chain(["le".to_owned()]).collect();
            exported.insert(format!("{}_bucket", metric.name), labels);
        } else {
            exported.insert(metric.name.to_owned(), labels);
        }
    }
    let process = holdfast_common::metrics::process("holdfast");
    for (name, _) in
        process.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
    {
        exported.insert(name.to_owned(), BTreeSet::new());
    }
    exported
}

/// The series that a text refers to, each with the label matchers that follow it in braces.
fn series(text: &str) -> Vec<(&str, &str)> {
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let starts = text.match_indices("holdfast_").map(|(at, _)| at);
    let starts = starts.filter(|at| !text[..*at].ends_with(word));
    let found = starts.map(|at| {
        let rest = &text[at..];
        let (name, rest) = rest.split_at(rest.find(|c| !word(c)).unwrap_or(rest.len()));
        let matchers = rest.strip_prefix('{').and_then(|r| r.split_once('}'));
        (name, matchers.map_or("", |(matchers, _)| matchers))
    });
    found.collect()
}

#[test]
fn alerts_use_only_exported_metrics() {
    let exported = exported();
    // The reference pages list the possible values of each label.
    let reference = read_file("docs/metrics.md") + crate::proxy_metrics::REFERENCE;
    for path in ["holdfast-rules.yml", "holdfast-rules-test.yml"] {
        let text = read_file(&format!("deploy/prometheus/{path}"));
        let found = series(&text);
        assert!(found.len() > 10, "{path}: only {found:?}");
        for (name, matchers) in found {
            let labels = exported.get(name);
            let labels = labels.unwrap_or_else(|| panic!("{path}: {name} is not exported"));
            for matcher in matchers.split(',').map(str::trim).filter(|m| !m.is_empty()) {
                let (label, value) =
                    matcher.split_once('=').expect("a matcher has the form label=value");
                let label = label.trim_end_matches('!');
                if ["job", "instance"].contains(&label) {
                    continue;
                }
                assert!(labels.contains(label), "{path}: {name} has no label {label}");
                // The values of these labels depend on the installation, so docs/metrics.md does not list them.
                let is_open = ["cluster_id", "listener", "site", "subject"].contains(&label);
                let value = value.trim_matches('"');
                assert!(
                    is_open || reference.contains(&format!("`{value}`")),
                    "{path}: {name} never has {label}={value}"
                );
            }
        }
    }
}

#[test]
fn rules_select_only_existing_kinds() {
    let rules = read_file("deploy/prometheus/holdfast-rules.yml");
    let patterns = rules.split("{kind").skip(1).filter_map(|rest| rest.split('"').nth(1));
    let kinds = Vec::from_iter(patterns.flat_map(|pattern| pattern.split('|')));
    assert!(kinds.contains(&"no_majority"), "{kinds:?}");
    for kind in kinds {
        assert!(FindingKind::ALL.iter().any(|known| known.label() == kind), "{kind}");
    }
}

/// Splits a rules file into alerts. Returns each alert's name and the lines that follow the name.
fn alerts(rules: &str) -> Vec<(&str, &str)> {
    let blocks = rules.split("- alert: ").skip(1);
    blocks.map(|block| block.split_once('\n').expect("an alert has lines after its name")).collect()
}

#[test]
fn every_alert_has_severity_documentation_and_test() {
    let (rules, tests) = (
        read_file("deploy/prometheus/holdfast-rules.yml"),
        read_file("deploy/prometheus/holdfast-rules-test.yml"),
    );
    let manual = read_file("docs/reference/alerts.md");
    let value = |block: &str, key: &str| {
        let line = block.lines().find_map(|l| l.trim().strip_prefix(key).map(str::trim));
        line.unwrap_or_default().to_owned()
    };
    let alerts = alerts(&rules);
    assert!(alerts.len() <= 12, "a new fault needs a kind of finding, not an alert");
    for (name, block) in &alerts {
        let severity = value(block, "severity:");
        assert!(["critical", "warning"].contains(&severity.as_str()), "{name}: {severity:?}");
        let section = format!("/docs/reference/alerts.md#{}", name.to_lowercase());
        let link = value(block, "runbook_url:");
        assert!(link.ends_with(&section), "{name} links to {link:?}");
        let explained = format!("\n### {name}\n\n*{severity}.* ");
        assert!(manual.contains(&explained), "docs/reference/alerts.md lacks {explained:?}");

        let test = tests.split("- name: ").find(|t| t.lines().next() == Some(name));
        let test = test.unwrap_or_else(|| panic!("{name} has no test"));
        assert!(test.contains(&format!("alertname=\"{name}\"")), "no test expects {name} to fire");
        let evaluations = test.matches("eval_time:").count();
        assert!(
            evaluations > test.matches("exp_samples:").count(),
            "no test expects {name} to stay inactive"
        );
    }
    let explained = manual.matches("\n### ").count();
    assert_eq!(
        explained,
        alerts.len(),
        "docs/reference/alerts.md explains an alert that no longer exists"
    );
}
