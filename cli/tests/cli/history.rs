//! Tests the commands that use the configuration's history, where the client makes the decisions.

use holdfast_config::reference::EXAMPLE_CLUSTER;
use holdfast_schema::config::keys::KEY_LEVEL;
use serde_json::json;

use crate::fake::{FakeDirector, command_output, done, example, ok, read_item, run_with_input};

/// A director at revision 7 whose listener had port N in revision N.
fn with_history() -> FakeDirector {
    with_list(json!({ "revisions": [] }))
}

/// Like [`with_history`], with the given response to a request for the list of revisions.
fn with_list(list: serde_json::Value) -> FakeDirector {
    FakeDirector::start(move |request| {
        let revision = match request.line().as_str() {
            "GET /v1/config/history" => return ok(&list),
            "GET /v1/config" => 7,
            line => match line.strip_prefix("GET /v1/config/history/") {
                Some(revision) => revision.parse().unwrap(),
                None => return read_item(&example(), request).unwrap_or_else(|| done(8, "done")),
            },
        };
        let mut spec = example();
        spec.listeners[0].port = revision;
        ok(&json!({ "revision": revision, "spec": spec, "key_level": KEY_LEVEL }))
    })
}

#[test]
fn every_changing_command_sends_message_and_sudo_user() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("c.toml"), EXAMPLE_CLUSTER).unwrap();
    for line in [
        "listener add other --vip 203.0.113.9 --port 80 --group web",
        "listener set web --port 81",
        "listener remove web",
        "group add other",
        "group set web --rise 7",
        "backend add web other 10.0.0.99:80",
        "backend set web web-1 --weight 3",
        "backend drain web web-1",
        "backend remove web web-1",
        "discovery add web other --host a.example",
        "apply c.toml",
        "config rollback",
    ] {
        let fake = with_history();
        let args: Vec<&str> = line.split(' ').chain(["-m", " ticket 12 "]).collect();
        let mut command = fake.command(&args);
        let output =
            command_output(command.env("SUDO_USER", "ada").current_dir(&dir).output().unwrap());
        assert_eq!(output.code, 0, "{line}: {}", output.err);
        let note = &fake.requests().pop().unwrap().body["note"];
        assert_eq!(*note, json!({ "message": "ticket 12", "sudo_user": "ada" }), "{line}");
    }
}

#[test]
fn applying_the_pending_configuration_again_fails() {
    let pending = json!({ "revision": 7, "rolls_back_to": 6, "remaining_ms": 60_000 });
    let fake = with_list(json!({ "revisions": [], "pending": pending }));
    let file = fake.run(&["config", "show"]).ok().to_owned();
    let applied = run_with_input(&fake.socket(), &["apply", "-"], &file);
    assert!(applied.code == 6 && applied.err.contains("rollback to 6 in 1m"), "{applied:?}");
    let timed = run_with_input(&fake.socket(), &["apply", "-", "--confirm-within", "10m"], &file);
    assert!(timed.code == 6 && timed.err.contains("rollback to 6 in 1m"), "{timed:?}");
    let confirmed = with_history();
    assert_eq!(run_with_input(&confirmed.socket(), &["apply", "-"], &file).code, 0);
}

#[test]
fn rollback_needs_a_revision_after_an_automatic_rollback() {
    let cause = holdfast_schema::cluster::Cause::AutomaticRollback { to: 5 };
    let fake =
        with_list(json!({ "revisions": [{ "revision": 7, "cause": cause, "message": "" }] }));
    assert!(fake.run(&["config", "rollback"]).failed(6).contains("already been rolled back"));
    assert!(fake.request_lines().iter().all(|line| line.starts_with("GET")));
    fake.run(&["config", "rollback", "6"]).ok();
}

#[test]
fn bad_message_or_time_is_a_usage_error() {
    let fake = with_history();
    for (option, value, cause) in [
        ("-m", "a\x1b[2J", "without control characters"),
        ("-m", &"x".repeat(201), "longer than 200"),
        ("--confirm-within", "4s", "from 5s to 1d"),
        ("--confirm-within", "60d", "from 5s to 1d"),
    ] {
        assert!(fake.run(&["apply", "c.toml", option, value]).failed(2).contains(cause), "{value}");
    }
    assert!(fake.requests().is_empty());
}

#[test]
fn diff_takes_revisions_unless_a_file_has_that_name() {
    let (fake, dir) = (with_history(), tempfile::tempdir().unwrap());
    std::fs::write(dir.path().join("3"), EXAMPLE_CLUSTER).unwrap();
    let diff = |args: &[&str]| {
        let mut command = fake.command(&[&["config", "diff"], args].concat());
        command_output(command.current_dir(&dir).output().unwrap())
    };
    for (args, change) in [(&["5"][..], "5 -> 7"), (&["3", "2"], "3 -> 2"), (&["3"], "7 -> 443")] {
        assert!(diff(args).ok().contains(&format!("port: {change}\n")), "{args:?}");
    }
    assert!(diff(&["c.toml", "2"]).failed(2).contains("only with the current revision"));
}

#[test]
fn history_table_shows_authors_and_neutralises_escapes() {
    let author =
        json!({ "user": "root", "sudo_user": "ada", "director": "d2", "time_s": 1_800_000_000 });
    let fake = FakeDirector::always(move || {
        ok(&json!({
            "revisions": [
                { "revision": 9, "cause": { "kind": "change" }, "author": author, "message": "m [confirmed by ada]", "confirm_within_ms": 300_000 },
                { "revision": 8, "cause": { "kind": "rollback", "to": 2 }, "author": author, "message": "n", "force": "\x1b[2J" },
                { "revision": 7, "cause": { "kind": "initial" }, "message": "" },
            ],
            "pending": { "revision": 9, "rolls_back_to": 8, "remaining_ms": 271_500 },
        }))
    });
    assert_eq!(
        fake.run(&["config", "history"]).ok(),
        "\
REVISION  TIME (UTC)           USER         DIRECTOR  NOTES                  MESSAGE
       9  2027-01-15 08:00:00  ada as root  d2        not confirmed          m [confirmed by ada]
       8  2027-01-15 08:00:00  ada as root  d2        rollback to 2, forced  n (--force: \\u{1b}[2J)
       7  -                    -            -         -                      the history begins with this configuration

revision 9 awaits `holdfast config confirm`; rollback to 8 in 4m32s
"
    );
    let newest = fake.json(&["config", "history", "-n", "1"]).value();
    assert_eq!(newest["revisions"].as_array().unwrap().len(), 1);
}
