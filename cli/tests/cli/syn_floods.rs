//! Tests how the commands show SYN floods and SYN cookies.

use holdfast_admin::SessionList;
use holdfast_schema::session::SessionFlags;
use serde_json::{Value, json};

use crate::fake::{FakeDirector, healthy, ok, session};

fn syns(defence: &str) -> Value {
    json!({ "defence": defence, "flood_rate": 5000, "sent": 90000, "accepted": 41, "rejected": 7 })
}

/// The status of a cluster whose listener `web` absorbs a flood.
pub fn flooded() -> Value {
    let mut status = json!(healthy());
    status["cluster"]["listeners"] = json!([{
        "name": "web", "front": "203.0.113.10:443", "protocol": "tcp", "group": "web", "backends": 1,
        "syns": syns("cookies"),
    }]);
    status
}

/// The output of a command, with single spaces between its words.
fn words(response: Value, args: &[&str]) -> String {
    let out = FakeDirector::start(move |_| ok(&response)).run(args).ok();
    Vec::from_iter(out.split_whitespace()).join(" ")
}

#[test]
fn absorbed_flood_is_shown_and_passes_the_checks() {
    let out = words(flooded(), &["status", "--check", "--check-services"]);
    assert!(out.contains("SENT ACCEPTED REJECTED web cookies 5000/s 90000 41 7"), "{out}");
}

#[test]
fn explanation_shows_defence_and_cookie_session() {
    for (defence, expected) in [
        ("cookies", "On d1, a SYN would get a cookie"),
        ("stateless", "On d1, a SYN would be forwarded without a session"),
        ("never", "set it to \"auto\""),
    ] {
        let explanation = json!({
            "flow": { "client": "192.0.2.50", "vip": "192.0.2.100:80", "protocol": "tcp" },
            "listener": {
                "name": "web", "protocol": "tcp", "mode": "full-nat", "scheduler": "maglev",
                "groups": ["web"], "limits": [], "backends": [],
            },
            "connections": [{
                "client": "192.0.2.50:40000", "backend": "web/b", "state": "half-open", "age_ms": 2000,
                "opened_by": "d2", "syn_cookie": true,
            }],
            "directors": [{ "name": "d1", "syns": syns(defence) }, { "name": "d2" }],
            "other_listeners": [], "omitted_connections": 0, "missing": [],
        });
        let out = words(explanation, &["explain", "192.0.2.50"]);
        for part in [expected, "under a SYN flood", "began with a SYN cookie", "90000 41 7"] {
            assert!(out.contains(part), "{part} is not in {out}");
        }
    }
}

#[test]
fn cookie_session_is_distinguished_from_forged_syn() {
    let mut entry = session(40_000);
    (entry.record.flags, entry.state) = (SessionFlags::SYN_COOKIE, "half-open".into());
    let list = json!(SessionList { sessions: vec![entry], truncated: false, missing: vec![] });
    assert!(words(list.clone(), &["session", "list"]).contains(" half-open,cookie "));
    assert!(
        words(list, &["session", "show", "192.0.2.77:40000"]).contains("began with a SYN cookie")
    );
}
