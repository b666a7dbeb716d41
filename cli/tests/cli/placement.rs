//! Tests how the commands show the placement of session groups, and wait for moves.

use std::sync::atomic::{AtomicU32, Ordering};

use holdfast_admin::ErrorCode;
use serde_json::json;

use crate::fake::{FakeDirector, done, error, healthy, ok};

#[test]
fn status_shows_copies_domains_and_moves() {
    let mut status = json!(healthy());
    status["cluster"]["nodes"][1]["state"] = json!("drained");
    status["cluster"]["nodes"][1]["up"] = json!(true);
    status["cluster"]["placement"] = json!({
        "copies": 3, "moving": 8, "lacking_copies": 2, "majorities": { "rack-a": 20 },
        "directors": { "d2": { "groups": 31, "leaving": 31, "failure_domain": "rack-a" } },
    });
    let out = FakeDirector::start(move |_| ok(&status)).run(&["status", "--check"]).ok();
    let words = Vec::from_iter(out.split_whitespace()).join(" ");
    for expected in [
        "copies 3 of each replicated session; groups that lack a copy: 2; groups that are moving: 8",
        " 31 rack-a ",
        "d2 must not be switched off: its replicas are still moving",
    ] {
        assert!(words.contains(expected), "{expected}: {out}");
    }
}

/// A fake director that is moving replicas away from `d2`. Each request completes the move of one replica.
fn moving(replicas: u32) -> FakeDirector {
    let requests = AtomicU32::new(0);
    FakeDirector::start(move |request| {
        let left = replicas.saturating_sub(requests.fetch_add(1, Ordering::Relaxed));
        let (state, step) = match (request.line().starts_with("DELETE"), left) {
            (true, 0) => return done(7, "removed"),
            (true, _) => return error(ErrorCode::Precondition, "still moving", ""),
            (false, 0) => ("drained", "drained"),
            (false, _) => ("draining", "moving-replicas"),
        };
        ok(&json!({
            "name": "d2", "state": state, "step": step, "unreplicated": 0, "owned": 0, "votes": 0, "quiet_ms": 0,
            "notes": [format!("{left} left")],
        }))
    })
}

#[test]
fn removal_waits_until_replicas_have_moved() {
    let result = moving(2).run(&["node", "remove", "d2"]);
    assert_eq!((result.code, result.out.trim()), (0, "removed"), "{result:?}");
    assert!(result.err.starts_with("d2: moving its replicas to other directors; 1 left\n"));
    let late = moving(u32::MAX).run(&["node", "remove", "d2", "--timeout", "100ms"]);
    assert!(late.code == 7 && late.err.contains("d2 was not removed"), "{late:?}");
}
