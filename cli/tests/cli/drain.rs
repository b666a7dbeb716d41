//! Tests `holdfast node drain`: its progress output, its timeout, and its reaction to signals.

use std::sync::Mutex;

use holdfast_admin::{DrainStatus, ErrorCode};
use holdfast_schema::cluster::MemberState;
use serde_json::json;

use crate::fake::{FakeDirector, Reply, command_output, error, healthy, ok};

fn drain_reply(step: &str, unreplicated: u64) -> Reply {
    let state = match step {
        "drained" => MemberState::Drained,
        "active" => MemberState::Active,
        _ => MemberState::Draining,
    };
    let status = DrainStatus {
        name: "d2".into(),
        state,
        step: step.into(),
        unreplicated,
        owned: 5,
        votes: 0,
        quiet_ms: 0,
        notes: vec![],
    };
    Reply::Json(202, serde_json::to_value(status).unwrap())
}

/// Starts a fake director that answers drain requests with `answers` in order, and then repeats the last answer.
fn steps(answers: &'static [fn() -> Reply]) -> FakeDirector {
    let next = Mutex::new(0);
    FakeDirector::start(move |request| {
        if request.path == "/v1/status" {
            return ok(&healthy());
        }
        assert_eq!(request.path, "/v1/nodes/d2/drain");
        let mut next = next.lock().unwrap();
        let answer = answers[(*next).min(answers.len() - 1)];
        *next += 1;
        answer()
    })
}

#[test]
fn drain_shows_progress_until_finished() {
    let fake = steps(&[
        || drain_reply("flushing", 9),
        || drain_reply("flushing", 3),
        || Reply::Disconnect,
        || error(ErrorCode::Unavailable, "no leader", ""),
        || drain_reply("vips-worse", 0),
        || drain_reply("drained", 0),
    ]);
    let result = fake.run(&["node", "drain", "d2"]);
    assert_eq!(result.code, 0, "{result:?}");
    assert!(result.out.starts_with("d2 is drained ("), "{}", result.out);
    assert!(
        result.out.ends_with(
            "\nd2 may be switched off; until it is back, new connections are unprotected\n"
        ),
        "{}",
        result.out
    );
    assert_eq!(
        result.err,
        "\
d2: replicating every session (9 unreplicated sessions, 5 owned, 0 votes)
d2: moving clients to other directors (0 unreplicated sessions, 5 owned, 0 votes)
d2: drained
"
    );
    let lines = fake.request_lines();
    assert_eq!(lines[0], "POST /v1/nodes/d2/drain");
    let requests = lines[1..].split_last().unwrap();
    assert_eq!(requests.0, "GET /v1/status");
    assert!(requests.1.iter().all(|line| line == "GET /v1/nodes/d2/drain"));
    assert_eq!(fake.requests()[0].body, json!({}));
}

#[test]
fn json_output_has_final_status_and_no_progress() {
    let fake = steps(&[|| drain_reply("flushing", 9), || drain_reply("drained", 0)]);
    let status = fake.json(&["node", "drain", "d2", "--force", "tested"]).value();
    assert_eq!((&status["state"], &status["step"]), (&json!("drained"), &json!("drained")));
    assert_eq!(fake.requests()[0].body, json!({ "force": "tested" }));
}

#[test]
fn no_wait_flag_returns_after_starting_drain() {
    let fake = steps(&[|| drain_reply("flushing", 9)]);
    let out = fake.run(&["node", "drain", "d2", "--no-wait"]).ok();
    assert_eq!(out, "d2 is draining; `holdfast node drain d2` watches it\n");
    assert_eq!(fake.request_lines().len(), 1);
}

#[test]
fn drain_timeout_exits_with_7() {
    let fake = steps(&[|| drain_reply("flushing", 9)]);
    let result = fake.run(&["node", "drain", "d2", "--timeout", "600ms"]);
    assert_eq!((result.code, result.out.as_str()), (7, ""));
    assert!(
        result.err.contains("error: d2 is not drained after 600ms; the drain continues\n"),
        "{}",
        result.err
    );
    assert!(result.err.contains("`holdfast node undrain d2` ends it"), "{}", result.err);
}

#[test]
fn interruption_reports_that_the_drain_continues() {
    if !holdfast_test_support::installed(&["kill"]) {
        return;
    }
    for signal in ["-INT", "-TERM"] {
        let fake = steps(&[|| drain_reply("flushing", 9)]);
        let child = fake.command(&["--output", "json", "node", "drain", "d2"]).spawn().unwrap();
        fake.wait_for("GET /v1/nodes/d2/drain");
        let kill =
            std::process::Command::new("kill").args([signal, &child.id().to_string()]).status();
        assert!(kill.unwrap().success());
        let err = command_output(child.wait_with_output().unwrap()).failed(130);
        let err: serde_json::Value = serde_json::from_str(&err).unwrap();
        assert_eq!(err["code"], "interrupted");
        assert_eq!(err["message"], "interrupted: the drain of d2 continues");
    }
}

#[test]
fn refused_drain_shows_the_reason() {
    let fake = FakeDirector::always(|| {
        error(
            ErrorCode::Precondition,
            "d2 is the last director that serves (1 of 1)",
            "add another first",
        )
    });
    let err = fake.run(&["node", "drain", "d2"]).failed(6);
    assert_eq!(
        err,
        "error: d2 is the last director that serves (1 of 1)\n hint: add another first\n"
    );
}

#[test]
fn drain_command_fails_after_concurrent_undrain_or_removal() {
    let fake = steps(&[|| drain_reply("flushing", 9), || drain_reply("active", 0)]);
    let result = fake.run(&["node", "drain", "d2"]);
    assert_eq!(result.code, 6);
    assert!(result.err.contains("another request undrained it"), "{}", result.err);
    let fake = steps(&[
        || drain_reply("flushing", 9),
        || error(ErrorCode::NotFound, "there is no director d2", ""),
    ]);
    let result = fake.run(&["node", "drain", "d2"]);
    assert_eq!(result.code, 1);
    assert!(
        result
            .err
            .contains("the drain continues, but it cannot be watched: there is no director d2"),
        "{}",
        result.err
    );
}
