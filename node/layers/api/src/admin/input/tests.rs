use holdfast_config::{parse_cluster, reference::EXAMPLE_CLUSTER};
use serde_json::json;

use super::*;

fn read(route: Route, query: &str, body: impl ToString) -> Result<Input, String> {
    Input::read(route, query, body.to_string().into()).map_err(|error| error.0.message)
}

#[test]
fn misspelt_misplaced_and_ambiguous_input_is_refused() {
    use Route::*;
    for (route, query, body, expected) in [
        (
            PutListener,
            "",
            r#"{"spec": {"basic-auth": 1}}"#,
            "`spec.basic-auth`; did you mean `basic_auth`?",
        ),
        (PutListener, "", r#"{"spec": {"rules": [{}, {"alow": 1}]}}"#, "`spec.rules[1].alow`"),
        (PutListener, "", r#"{"spec": {"deny": [1], "deny": []}}"#, "duplicate field `deny`"),
        (PutBackend, "", r#"{"spec": {"drain": true}}"#, "`draining`"),
        (PutGroup, "", r#"{"spec": {"health": {"tls": true}}}"#, "`check.tls`"),
        (PutConfig, "", r#"{"spec": {"dry_run": true}}"#, "at the top of the body"),
        (PutConfig, "", r#"{"confirmWithin": 1}"#, "`confirm_within_ms`"),
        (PutConfig, "confirm_within_ms=1", "{}", "`confirm_within_ms` in the body"),
        (PutConfig, "dryRun=All", "{}", "`dry_run`"),
        (PutConfig, "only_validate=true", "{}", "`dry_run`"),
        (PutConfig, "dry_run", "{}", "true or false"),
        (PutConfig, "", r#"{"dry_run": "true"}"#, "true or false"),
        (PutConfig, "dry_run=false", r#"{"dry_run": true}"#, "different values"),
        (PutConfig, "dry_run=true&dry_run=false", "{}", "duplicate parameter"),
        (Rollback, "", "[1, 2, true]", "must be a JSON object"),
        (RotateCa, "", "dry_run=true", "not valid JSON"),
        (ClearPersistence, "", r#"{"client": "192.0.2.1"}"#, "`client` in the query"),
        (ClearPersistence, "", r#"{"filter": 1}"#, "unknown field `filter`"),
        (PutConfig, "dry=true", "{}", "`dry_run`"),
        (PutListener, "", r#"{"spec": {"allow_list": []}}"#, "did you mean `allow`?"),
        (ClearPersistence, "colour=red", "", "unknown parameter `colour`"),
        (Confirm, "", r#"{"strict": true, "a\nb": 1}"#, r"unknown field `a\nb`"),
    ] {
        let message = read(route, query, body).unwrap_err();
        assert!(message.contains(expected), "{query} {body}: {message}");
    }
}

#[test]
fn complete_configuration_has_no_unknown_field() {
    let example = parse_cluster(EXAMPLE_CLUSTER, "example").unwrap();
    for spec in [example, holdfast_node_fixture::with_proxies().spec] {
        read(Route::PutConfig, "strict=true", json!({ "spec": spec })).unwrap();
    }
}

#[test]
fn annotations_of_many_items_warn_once() {
    let item = json!({ "comment": 1, "description": 1, "id": 1, "labels": {}, "tags": [] });
    let spec = json!({ "listeners": vec![&item; 200], "groups": [item, { "backends": [item] }] });
    assert_eq!(read(Route::PutConfig, "", json!({ "spec": spec })).unwrap().warnings.len(), 15);
    let many: Value = (0..=MAX_UNKNOWN).map(|n| (n.to_string(), 1)).collect();
    assert!(read(Route::PutConfig, "", many).unwrap_err().ends_with("100 others"));
}

#[test]
fn blank_reason_forces_nothing() {
    assert_eq!(&read(Route::RemoveGroup, "", json!({ "force": " " })).unwrap().body[..], b"{}");
}

#[test]
fn handler_receives_everything_but_the_switches() {
    let input = read(Route::Sessions, "strict=True&backend=a%2Fb%2Bc", "").unwrap();
    assert_eq!((input.query.as_str(), input.dry_run), ("backend=a%2Fb%2Bc", false));
    let input = read(Route::RemoveGroup, "", json!({ "dry_run": true, "force": "a" })).unwrap();
    assert_eq!((&input.body[..], input.dry_run), (&br#"{"force":"a"}"#[..], true));
}

#[test]
fn returned_version_becomes_the_expected_version() {
    let input = read(Route::PutListener, "strict=true", json!({ "version": "a" })).unwrap();
    assert_eq!(&input.body[..], br#"{"expected_version":"a"}"#);
}

#[test]
fn former_switch_is_accepted_without_warning() {
    let input = Input::read(Route::RemoveListener, "keep_serving=true&strict=true", Bytes::new());
    assert!(input.unwrap().warnings.is_empty());
}
