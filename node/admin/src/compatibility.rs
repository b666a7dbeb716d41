//! Checks that the public names of earlier Holdfast releases still exist: commands, flags, configuration keys, metrics,
//! alerts, the API's routes and fields, and the names in Kubernetes. docs/how-to/maintenance.md#compatibility promises that these names stay.
//!
//! Each file `promised/COMMIT.txt` lists the names that a release added to the reference pages (docs/cli.md,
//! docs/configuration.md, docs/metrics.md, docs/proxy-metrics.md, docs/reference/kubernetes-reference.md), the admin
//! API, the Helm chart and the alert rules. `HOLDFAST_WRITE_PROMISED=COMMIT` records a release.
//! Separate tests check that the pages match the program.
//!
//! Other tests check the data recorded from every release (`state-store/tests/frames` and `state-store/tests/data`) and
//! the messages of the previous release (`node/tests/messages`), and upgrade and downgrade running clusters.
//!
//! Directors determine compatibility from the formats and keys that they support, never from version numbers. Builds
//! between two releases differ only in the commit that `--version` prints. The refusal of a new key names the directors
//! that do not support it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::Route;

/// The endings of the names that are accepted without effect, and are therefore no longer documented. The tests of the
/// programs check that these names are accepted.
const HIDDEN: &[&str] = &[
    ": --keep-serving",
    ": --keep-drains",
    "undrain: --wait",
    "query parameter: keep_serving",
    "Shortfall = distance",
    "Shortfall = recovering",
    "holdfast_proxy_refusals_total: buffer_full",
];

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: impl AsRef<Path>) -> String {
    let path = repo_root().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Collects the public names on a reference page. These are the commands in its headings, and one `HEADING: NAME` for
/// each table row. A metric's name includes its type and labels. For a flag, only the long name is kept.
fn rows(page: &str) -> BTreeSet<String> {
    let (mut rows, mut heading) = (BTreeSet::new(), String::new());
    let text = read(Path::new("docs").join(page)).replace('`', "");
    let lines: Vec<&str> = text.lines().chain([""]).collect();
    for pair in lines.windows(2) {
        if pair[0].starts_with('#') {
            heading = pair[0].trim_start_matches('#').trim().to_owned();
            if page == "cli.md" && heading.starts_with("holdfast") {
                rows.insert(heading.clone());
            }
        } else if let Some(row) = pair[0].strip_prefix("| ").filter(|_| !pair[1].starts_with("|-"))
        {
            let columns = if row.starts_with("holdfast_") { 3 } else { 1 };
            let cells: Vec<&str> = row.split(" | ").take(columns).map(str::trim).collect();
            let name = cells.join(" ");
            let flag = name.split(' ').find(|word| word.starts_with("--"));
            rows.insert(format!(
                "{heading}: {}",
                flag.unwrap_or(name.trim_end()).replace("\\|", "|")
            ));
        }
    }
    rows
}

/// Lists every route of the admin API as `METHOD PATH`.
fn routes() -> BTreeSet<String> {
    let name = |route: &Route| format!("admin API: {} {}", route.method(), route.path());
    Route::ALL.iter().map(name).collect()
}

/// Adds the fields and the fixed values of a JSON schema, as `PATH.FIELD` and `PATH = VALUE`.
fn add_fields(names: &mut BTreeSet<String>, path: &str, schema: &Value) {
    let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
    for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{field}");
        add_fields(names, &path, schema);
        names.insert(path);
    }
    let values = list("enum").chain(schema.get("const")).filter_map(Value::as_str);
    names.extend(values.map(|value| format!("{path} = {value}")));
    let variants = ["oneOf", "anyOf", "allOf"].into_iter().flat_map(list);
    for part in variants.chain(schema.get("items")).chain(schema.get("additionalProperties")) {
        add_fields(names, path, part);
    }
}

/// Lists the admin API's JSON fields and query parameters, and the Helm chart's values.
fn fields() -> BTreeSet<String> {
    let json = |path| serde_json::from_str::<Value>(&read(path)).unwrap();
    let entries = |object: &Value| object.as_object().unwrap().clone();
    let mut names = BTreeSet::new();
    let chart = json("deploy/helm/holdfast-kubernetes/values.schema.json");
    add_fields(&mut names, "Helm: Values", &chart);
    let api = json("docs/openapi.json");
    for (name, schema) in entries(&api["components"]["schemas"]) {
        add_fields(&mut names, &format!("JSON: {name}"), &schema);
    }
    let mut parameters = Vec::from_iter(entries(&api["components"]["parameters"]).into_values());
    for operation in entries(&api["paths"]).values().flat_map(|path| entries(path).into_values()) {
        parameters.extend(operation["parameters"].as_array().into_iter().flatten().cloned());
    }
    for parameter in parameters.iter().filter(|parameter| parameter["in"] == "query") {
        names.insert(format!("query parameter: {}", parameter["name"].as_str().unwrap()));
    }
    names
}

/// Lists the annotations, the reasons of Events and the metrics of the Kubernetes controller. In each row of their
/// tables, they are the code in the first cell that has any, outside parentheses.
fn kubernetes_names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for section in read("docs/reference/kubernetes-reference.md").split("\n## ") {
        let heading = section.lines().next().unwrap_or_default();
        if !["Annotations", "Events", "Monitoring"].contains(&heading) {
            continue;
        }
        for row in section.lines().filter(|line| line.starts_with("| ")) {
            let cell = row.split('|').find(|cell| cell.contains('`')).unwrap_or_default();
            let text: String = cell.split(['(', ')']).step_by(2).collect();
            let code = text.split('`').skip(1).step_by(2);
            names.extend(code.map(|name| format!("Kubernetes {heading}: {name}")));
        }
    }
    names
}

fn alerts() -> BTreeSet<String> {
    let rules = read("deploy/prometheus/holdfast-rules.yml");
    let names = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    names.map(|name| format!("alert: {name}")).collect()
}

#[test]
fn public_names_of_earlier_releases_still_exist() {
    let mut existing = routes();
    existing.extend(
        ["cli.md", "configuration.md", "metrics.md", "proxy-metrics.md"].into_iter().flat_map(rows),
    );
    existing.extend([fields(), kubernetes_names(), alerts()].into_iter().flatten());
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/promised");
    let new = std::env::var("HOLDFAST_WRITE_PROMISED").ok().map(|commit| dir.join(commit + ".txt"));
    let files = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let lists: String = files.filter(|file| Some(file) != new.as_ref()).map(read).collect();
    let promised: BTreeSet<String> = lists.lines().map(str::to_owned).collect();
    let lines = |names: BTreeSet<String>| String::from_iter(names.into_iter().map(|n| n + "\n"));
    assert!(promised.len() >= 2_899, "the list of promised names is incomplete");
    let mut missing = &promised - &existing;
    // An alert may end if the changelog names its successor.
    let changelog = read("CHANGELOG.md");
    let successors = changelog.split_once("| former alert |").map_or("", |(_, rest)| rest);
    let successors = successors.split("\n\n").next().unwrap_or_default();
    missing.retain(|name| {
        name.strip_prefix("alert: ").is_none_or(|alert| !successors.contains(&format!("`{alert}`")))
    });
    missing.retain(|name| !HIDDEN.iter().any(|end| name.ends_with(end)));
    let missing = lines(missing);
    assert!(
        missing.is_empty(),
        "names promised in docs/how-to/maintenance.md#compatibility are missing:\n{missing}"
    );
    if let Some(file) = new {
        std::fs::write(file, lines(&existing - &promised)).unwrap();
    }
}
