//! Tests how the commands show unprotected connections.

use serde_json::{Value, json};

use crate::fake::{CommandOutput, FakeDirector, healthy, ok};

const MESSAGE: &str = "new connections on d1 are unprotected: the cause";

fn protected() -> Value {
    let mut status = json!(healthy());
    status["cluster"]["nodes"][0]["protection"] =
        json!({ "coverage": "domain", "is_isolated": false });
    status
}

/// The status of a cluster in which the new connections of d1 are unprotected.
pub fn unprotected(is_failure: bool) -> Value {
    let (mut status, reason) = (protected(), if is_failure { "silent" } else { "no_wait" });
    let cluster = &mut status["cluster"];
    cluster["nodes"][0]["protection"] =
        json!({ "coverage": "nothing", "shortfall": reason, "is_isolated": is_failure });
    cluster["nodes"][0]["unprotected_sessions"] = json!(12);
    cluster["unprotected"] = json!([{
        "reason": reason, "is_failure": is_failure, "directors": ["d1"], "listeners": [],
        "subject": "new connections on d1", "cause": "the cause", "remedy": "the action",
    }]);
    if is_failure {
        cluster["settled"] = json!(false);
        cluster["unsettled"] = json!([MESSAGE]);
    }
    let severity = if is_failure { "problem" } else { "note" };
    status["findings"] = json!([{
        "severity": severity, "kind": "unprotected", "subject": "", "message": MESSAGE, "remedy": "the action",
    }]);
    status
}

fn run(response: Value, args: &[&str]) -> CommandOutput {
    FakeDirector::start(move |_| ok(&response)).run(args)
}

#[test]
fn healthy_cluster_has_one_line() {
    let out = run(protected(), &["status", "--check"]).ok();
    assert!(out.contains("\nsessions  protected\n") && !out.contains("unprotected"), "{out}");
}

#[test]
fn director_without_a_report_is_not_called_protected() {
    assert!(!run(json!(healthy()), &["status"]).ok().contains("protected"));
    let mut mixed = protected();
    mixed["cluster"]["nodes"][1]["up"] = json!(true);
    assert!(run(mixed, &["status"]).ok().contains("not reported by: d2\n"));
}

#[test]
fn only_a_failure_fails_the_check() {
    for (is_failure, code, sign) in [(true, 5, "problem"), (false, 0, "note")] {
        let result = run(unprotected(is_failure), &["status", "--check"]);
        let out = result.out;
        assert_eq!((result.code, out.matches(MESSAGE).count()), (code, 1), "{out}");
        assert!(out.contains(&format!("{sign}: {MESSAGE}\n remedy: the action\n")), "{out}");
        assert!(out.contains("; 12 open without"), "{out}");
        assert_eq!(out.contains("isolated from the majority: d1"), is_failure, "{out}");
    }
}

#[test]
fn drained_director_stays_on_until_protection_returns() {
    for (reason, advice) in
        [("copying", "d2 must not be switched off"), ("refused", "d2 may be switched off")]
    {
        let mut status = unprotected(true);
        status["cluster"]["unprotected"][0]["reason"] = json!(reason);
        status["cluster"]["nodes"][1]["up"] = json!(true);
        status["cluster"]["nodes"][1]["state"] =
            json!(holdfast_schema::cluster::MemberState::Drained);
        assert!(run(status, &["status"]).ok().contains(advice), "{advice}");
    }
}

#[test]
fn explanation_names_unprotected_open_connection() {
    for (state, is_open) in [("established", true), ("closed", false)] {
        let session = json!({
            "client": "192.0.2.50:40000", "backend": "web/b", "state": state, "age_ms": 900, "opened_by": "d1",
            "replicated": false, "fast_lane": false, "unprotected": true,
        });
        let explanation = json!({
            "flow": { "client": "192.0.2.50", "vip": "192.0.2.100:80", "protocol": "tcp" },
            "listener": {
                "name": "web", "protocol": "tcp", "mode": "full-nat", "scheduler": "maglev",
                "groups": ["web"], "limits": [], "backends": [],
            },
            "connections": [session], "directors": [{ "name": "d1", "sessions": [session] }],
            "other_listeners": [], "omitted_connections": 0, "missing": [],
            "unprotected": unprotected(true)["cluster"]["unprotected"],
        });
        let out = run(explanation, &["explain", "192.0.2.50"]).ok();
        assert_eq!(out.contains("That connection is unprotected"), is_open, "{out}");
        assert!(out.contains(&format!("{MESSAGE}. Remedy: the action.")), "{out}");
    }
}

#[test]
fn drained_director_stays_on_while_its_machine_serves_as_a_backend() {
    for (draining, advice) in
        [(false, "d2 must not be switched off: backend web/"), (true, "d2 may be switched off")]
    {
        let mut status = unprotected(false);
        let cluster = &mut status["cluster"];
        cluster["unprotected"] = json!([]);
        cluster["nodes"][1]["up"] = json!(true);
        cluster["nodes"][1]["state"] = json!(holdfast_schema::cluster::MemberState::Drained);
        cluster["backends"][0]["address"] = json!("192.0.2.2:443");
        cluster["backends"][0]["draining"] = json!(draining);
        assert!(run(status, &["status"]).ok().contains(advice), "{advice}");
    }
}
