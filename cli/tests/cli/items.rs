//! Tests the commands that change one listener, group or backend. The fake director supports the API routes for single
//! items.

use holdfast_admin::{CheckResult, ErrorCode};
use serde_json::{Value, json};

use crate::fake::{FakeDirector, Reply, done, error, example, ok, read_item};

const BACKEND: &str = "/v1/groups/web/backends/web-1";
const CHECK: &str = "POST /v1/groups/web/backends/web-1/check";

/// A director with the example configuration, in which `web-1` drains with a deadline. `write` supplies the reply to
/// every write request.
fn director(write: impl Fn() -> Reply + Send + 'static) -> FakeDirector {
    FakeDirector::start(move |request| {
        let mut spec = example();
        let backend = &mut spec.groups[0].backends[0];
        (backend.draining, backend.drain_deadline_ms) = (true, Some(9_000));
        match request.line().as_str() {
            "GET /v1/config" => ok(&json!({ "revision": 7, "spec": spec })),
            CHECK => ok(&CheckResult::default()),
            _ => read_item(&spec, request).unwrap_or_else(&write),
        }
    })
}

/// Runs a command. Returns its request lines, and the body of its last request.
fn requests(command: &str) -> (String, Value) {
    let fake = director(|| done(8, "revision 8"));
    let out = fake.run(&command.split(' ').collect::<Vec<_>>()).ok();
    assert!(out.ends_with("(revision 8)\n"), "{out}");
    (fake.request_lines().join(", "), fake.requests().pop().unwrap().body)
}

#[test]
fn deployment_commands_send_only_an_adjustment() {
    let patch = "PATCH /v1/groups/web/backends";
    let read = format!("GET {BACKEND}");
    for (command, first, change) in [
        ("set web web-1 --weight 5", None, json!({ "weight": 5 })),
        ("undrain web web-1", Some(CHECK), json!({ "draining": false })),
        ("undrain web web-1 --wait", Some(CHECK), json!({ "draining": false })),
        ("undrain web web-1 --force broken", None, json!({ "draining": false })),
        ("drain web web-1", Some(&read), json!({ "draining": true, "drain_deadline_ms": 9_000 })),
        (
            "drain web web-1 --deadline 1m",
            None,
            json!({ "draining": true, "drain_deadline_ms": 60_000 }),
        ),
    ] {
        let (lines, body) = requests(&format!("backend {command}"));
        assert_eq!(lines, first.map_or(patch.into(), |first| format!("{first}, {patch}")));
        assert_eq!(body["backends"], json!({ "web-1": change }));
    }
}

#[test]
fn other_commands_read_and_write_their_item() {
    let (listener, group) = ("/v1/listeners/web", "/v1/groups/web");
    for (command, method, path, version, (pointer, value)) in [
        ("listener set web --port 444", "PUT", listener, "v7", ("/spec/port", json!(444))),
        ("listener remove web --force why", "DELETE", listener, "v7", ("/force", json!("why"))),
        ("group add api -m new", "PUT", "/v1/groups/api", "", ("/note/message", json!("new"))),
        ("group set web --fall 9", "PUT", group, "v7", ("/spec/health/fall", json!(9))),
        (
            "discovery add web app --host app.test",
            "PUT",
            group,
            "v7",
            ("/spec/discovery/0/name", json!("app")),
        ),
        ("backend set web web-1 --priority 2", "PUT", BACKEND, "v7", ("/spec/priority", json!(2))),
        ("backend remove web web-1", "DELETE", BACKEND, "v7", ("/dry_run", json!(false))),
        (
            "backend add web b 10.0.0.9:80",
            "PUT",
            "/v1/groups/web/backends/b",
            "",
            ("/spec/address", json!("10.0.0.9:80")),
        ),
    ] {
        let (lines, body) = requests(command);
        assert_eq!(lines, format!("GET {path}, {method} {path}"));
        assert_eq!(body["expected_version"], version, "{command}");
        assert_eq!(body.pointer(pointer), Some(&value), "{command}");
    }
}

#[test]
fn notes_and_unchanged_results_are_printed() {
    let undrain = ["backend", "undrain", "web", "web-1"];
    let noted = director(|| ok(&json!({ "revision": 8, "message": "", "notes": ["odd"] })));
    assert_eq!(noted.run(&undrain).err, "note: odd\n");
    let same = director(|| ok(&json!({ "revision": 7, "message": "", "unchanged": true })));
    assert_eq!(same.run(&undrain).ok(), "nothing to change\n");
}

#[test]
fn refusal_is_explained_with_whole_configuration() {
    let missing = director(|| error(ErrorCode::NotFound, "there is no such item", ""));
    let err = missing.run(&["backend", "set", "wbe", "web-1", "--weight", "1"]).failed(1);
    assert!(err.contains("did you mean \"web\"?"), "{err}");
    let invalid = director(|| error(ErrorCode::Invalid, "only the director objects", ""));
    let err = invalid.run(&["group", "remove", "web"]).failed(6);
    assert!(err.contains("is used by listener web"), "{err}");
    let err = invalid.run(&["listener", "set", "web", "--port", "444"]).failed(1);
    assert!(err.contains("only the director objects"), "{err}");
    assert!(!invalid.request_lines().contains(&"PUT /v1/config".to_owned()));
}

#[test]
fn conflict_makes_the_client_read_again() {
    let fake = director(|| error(ErrorCode::RevisionConflict, "it has changed", ""));
    fake.run(&["listener", "set", "web", "--port", "444"]).failed(6);
    assert_eq!(fake.request_lines(), ["GET /v1/listeners/web", "PUT /v1/listeners/web"].repeat(5));
}
