//! Tests the output that depends on the holders of addresses in LAN mode.

use serde_json::{Value, json};

use crate::fake::{FakeDirector, Reply, ok, status};

/// The status of a director in LAN mode.
fn lan_status(addresses: Value) -> Reply {
    let mut status = serde_json::to_value(status()).unwrap();
    status["lan"] = json!({ "addresses": addresses });
    ok(&status)
}

/// Explains a connection to a VIP with this state and holder. Without a state, the request for the status fails.
fn explain(state: Option<&'static str>, holder: Option<&'static str>) -> String {
    let fake = FakeDirector::start(move |request| match (request.path.as_str(), state) {
        ("/v1/status", None) => Reply::Disconnect,
        ("/v1/status", Some(state)) => lan_status(json!([
            { "address": "10.0.0.8", "kind": "vip", "state": "held", "holder": "d9" },
            { "address": "10.0.0.9", "kind": "vip", "state": state, "holder": holder,
                "foreign_mac": "02:00:00:00:00:07" },
        ])),
        _ => ok(&json!({
            "flow": { "client": "10.0.0.2", "vip": "10.0.0.9:80", "protocol": "tcp" },
            "listener": { "name": "web", "protocol": "tcp", "mode": "full-nat", "scheduler": "maglev",
                "groups": ["web"], "limits": [], "backends": [] },
            "other_listeners": [], "connections": [], "omitted_connections": 0, "directors": [], "missing": [],
        })),
    });
    fake.run(&["explain", "10.0.0.2", "10.0.0.9:80"]).ok().replace('\n', " ")
}

#[test]
fn explain_reports_the_holder_of_the_vip() {
    let usual = "No director has a session";
    for (state, holder, verdict) in [
        ("held", Some("d2"), "Director d2 holds the VIP."),
        ("conflict", Some("d2"), "but another host (02:00:00:00:00:07) also answers"),
        ("conflict", None, "No director holds the VIP, because another host (02:00:00:00:00:07)"),
        ("probing", None, "No director holds the VIP yet"),
        ("unheld", None, "No director holds the VIP, so connections to it fail."),
    ] {
        let text = explain(Some(state), holder);
        assert!(text.contains(verdict) && text.contains(usual) == holder.is_some(), "{text}");
    }
    let text = explain(None, None);
    assert!(text.contains(usual) && !text.contains("holds the VIP"), "{text}");
}
