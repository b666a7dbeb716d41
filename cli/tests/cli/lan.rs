//! Tests the output that depends on the holders of addresses in LAN mode.

use holdfast_config::reference::EXAMPLE_CLUSTER;
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::config::keys::KEY_LEVEL;
use serde_json::{Value, json};

use crate::fake::{FakeDirector, Reply, done, example, ok, run_with_input, status};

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

/// Applies the example to a cluster whose configuration differs by `change`. Returns whether probes are mentioned.
fn apply_mentions_probes(is_lan: bool, change: fn(&mut ClusterSpec)) -> bool {
    let fake = FakeDirector::start(move |request| match request.line().as_str() {
        "GET /v1/status" if is_lan => lan_status(json!([])),
        "GET /v1/status" => ok(&status()),
        "GET /v1/config" => {
            let mut spec = example();
            change(&mut spec);
            ok(&json!({ "revision": 7, "spec": spec, "key_level": KEY_LEVEL }))
        }
        _ => done(8, "done"),
    });
    let applied = run_with_input(&fake.socket(), &["apply", "-"], EXAMPLE_CLUSTER);
    assert!(applied.code == 0 && applied.out.contains("applied (revision 8)"), "{applied:?}");
    applied.err.contains("probe new addresses")
}

#[test]
fn apply_mentions_probes_only_for_new_addresses_on_a_lan() {
    assert!(apply_mentions_probes(true, |spec| spec.listeners.clear()));
    assert!(apply_mentions_probes(true, |spec| spec.lip_pool.clear()));
    assert!(!apply_mentions_probes(true, |spec| spec.listeners[0].port = 1));
    assert!(!apply_mentions_probes(false, |spec| spec.listeners.clear()));
}
