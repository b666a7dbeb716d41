//! Tests `holdfast import`, which needs no director.

use std::fs;
use std::path::Path;

use crate::fake::{CommandOutput, run_with_input};

const HAPROXY: &str = "listen db\n bind *:5432\n server a 10.9.1.1:5432\n shiny\n";

fn holdfast(args: &[&str], input: &str) -> CommandOutput {
    run_with_input(Path::new("/nonexistent/admin.sock"), args, input)
}

#[test]
fn import_prints_valid_file_and_notes() {
    let result =
        holdfast(&["import", "-", "--vip", "10.9.0.1", "--lip-pool", "10.8.0.0/28"], HAPROXY);
    assert_eq!(result.code, 0, "{}", result.err);
    assert!(result.err.starts_with("stdin:4: left out: `shiny`: "), "{}", result.err);
    let spec = holdfast_config::parse_cluster(&result.out, "out").unwrap();
    assert_eq!(spec.listeners[0].front(), "10.9.0.1:5432");
}

#[test]
fn import_as_json_includes_notes() {
    let json = holdfast(&["import", "-", "--output", "json"], HAPROXY).value();
    assert_eq!(json["from"], "haproxy");
    assert!(json["file"].as_str().unwrap().contains("# PLACEHOLDER"));
    let last = json["notes"].as_array().unwrap().last().unwrap();
    assert_eq!((&last["line"], &last["class"]), (&4.into(), &"left-out".into()));
}

#[test]
fn failed_import_prints_no_file() {
    let error = holdfast(&["import", "-", "--from", "ipvs"], HAPROXY).failed(1);
    assert!(error.contains("stdin:1: left out") && error.contains("no ipvs service"), "{error}");
    let error = holdfast(&["import", "-", "--lip-pool", "10.9.1.0/24"], HAPROXY).failed(1);
    assert!(error.contains("`--lip-pool` contains 10.9.1.1"), "{error}");
    assert!(
        holdfast(&["import", "-", "--fwmark", "1=80"], "").failed(2).contains("MARK=VIP:PORTS")
    );
}

#[test]
fn import_follows_include_patterns() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("parts/folder.conf")).unwrap();
    for (name, mark) in [("a.conf", 1), ("b.conf.old", 2)] {
        let text = format!("virtual_server fwmark {mark} {{\n}}\n");
        fs::write(dir.path().join("parts").join(name), text).unwrap();
    }
    let main = dir.path().join("keepalived.conf");
    fs::write(&main, "include parts/*.conf\n").unwrap();
    let result = holdfast(&["import", main.to_str().unwrap(), "--fwmark", "1=10.9.0.1:20,21"], "");
    let spec = holdfast_config::parse_cluster(&result.out, "out").unwrap();
    assert_eq!(spec.listeners.iter().map(|l| l.front()).collect::<Vec<_>>(), ["10.9.0.1:20-21"; 2]);
    assert!(result.err.contains("not a regular file"), "{}", result.err);
}
