//! Tests `holdfast persistence` against a fake director.

use serde_json::json;

use crate::fake::{FakeDirector, ok};

#[test]
fn list_shows_entries_and_reports_truncation() {
    let entry = json!({
        "table": "web", "client": "192.0.2.0/24", "backend": "web/web-1", "address": "10.0.0.11",
        "expires_in_ms": 90_000,
    });
    let fake = FakeDirector::always(move || ok(&json!({ "entries": [entry], "total": 5 })));
    let result = fake.run(&["persistence", "list", "--table", "web", "--limit", "1"]);
    assert!(result.err.contains("showing 1 of 5 entries"), "{}", result.err);
    let out = result.out;
    let row: Vec<&str> = out.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..4], ["web", "192.0.2.0/24", "web/web-1", "10.0.0.11"]);
    assert_eq!(fake.request_lines(), ["GET /v1/persistence?table=web&limit=1"]);
}

#[test]
fn clear_requires_a_selection_and_names_missing_directors() {
    let fake = FakeDirector::always(|| ok(&json!({ "cleared": 3, "missing": ["d2"] })));
    assert!(fake.run(&["persistence", "clear"]).failed(2).contains("--all"));
    assert!(fake.requests().is_empty());
    let result = fake.run(&["persistence", "clear", "--all"]);
    assert!(result.err.contains("d2 did not answer"), "{}", result.err);
    assert_eq!((result.code, result.out.trim()), (0, "entries removed: 3"));
}
