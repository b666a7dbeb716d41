//! Tests that the peer messages of different software releases are compatible.
//!
//! `tests/messages/9c75bef.txt` holds the messages as commit `9c75bef` (release 0.1.0) serialized them, one per line.
//! The code of that commit generated the file from the values that this module defines.
//!
//! `tests/messages/871dc8b1.txt` holds the messages and fields that were added up to release 0.4.0, `d0382b31.txt`
//! those of release 0.5.0, and `cab29992.txt` those of release 0.6.0. Each line begins with the name of its type.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;

use holdfast_admin::{Announcement, DrainStatus, SessionQuery};
use holdfast_node_api::admin::peers;
use holdfast_node_backends::health::aggregate::{HealthReport, HealthVersion};
use holdfast_node_backends::health::reach;
use holdfast_node_backends::health::service::Message;
use holdfast_node_backends::{discovery, single_active};
use holdfast_node_cluster::node::{Call, Failure};
use holdfast_node_cluster::summary::Summary;
use holdfast_node_cluster::{format, recovery, summary, take_over};
use holdfast_node_http::site_certificates::keys;
use holdfast_node_routing::outages::watch as outages;
use holdfast_node_traffic::persistence::messages as persistence;
use holdfast_node_traffic::sessions::messages::{
    HeldCount, HeldSessions, Request, ResourceSet, Response,
};
use holdfast_node_traffic::{inspect, syn_cookies};
use holdfast_schema::cluster::{BackendId, ListenerId, MemberState};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::flow::Protocol::Tcp;
use holdfast_schema::format::Format;
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::*;

fn record() -> SessionRecord {
    let (client, vip) = ("192.0.2.1:40000".parse().unwrap(), "203.0.113.10:80".parse().unwrap());
    let half = |n| DirectionState { age_ms: n, seq: n + 1, ack: n + 2 };
    SessionRecord {
        key: FlowKey::new(Tcp, client, vip),
        reply: FlowKey::new(Tcp, vip, client),
        incarnation: Incarnation { stamp: 1, creator: DirectorId(2), counter: 3, isn: 4 },
        generation: 5,
        listener: ListenerId(6),
        backend: BackendId(7),
        mode: ForwardingMode::FullNat,
        owner: DirectorId(8),
        flags: SessionFlags(9),
        created_age_ms: 10,
        idle_timeout_ms: 11,
        isn_delta: 12,
        cookie_options: 13,
        client: half(14),
        backend_seen: half(17),
    }
}

fn messages() -> (Vec<Message>, summary::Message) {
    let healthy: BTreeMap<_, _> = [(BackendId(1), true), (BackendId(2), false)].into();
    let summary = Summary {
        incarnation: 1,
        ready: true,
        not_ready: vec!["no quorum".to_owned()],
        announcement: Some(Announcement::Announced),
        announces: true,
        owned: 2,
        healthy_vips: ["203.0.113.10".parse().unwrap()].into(),
        revision: 3,
        health_version: 4,
        discovery_version: 0,
        table_hash: 5,
        caught_up: true,
        reads: Format::FIRST,
        key_level: None,
        holds_format: false,
        certificate_ends_s: None,
        lacks_storage_key: false,
        lan: false,
        is_blocked: false,
        impaired_vips: Default::default(),
        connected: Vec::new(),
        cookie_clock: None,
        lacks_claims: false,
        defending_listeners: Default::default(),
        stalled_ms: None,
        protection: None,
        unprotected_sessions: 0,
    };
    let health = vec![
        Message::HealthReport(HealthReport { healthy: healthy.clone(), ..Default::default() }),
        Message::HealthVersion(HealthVersion { version: 1, healthy, ..Default::default() }.into()),
    ];
    (health, summary::Message::Summary(summary))
}

fn requests() -> Vec<Request> {
    let query = SessionQuery {
        client: Some("192.0.2.1".parse().unwrap()),
        vip: Some("203.0.113.10:80".parse().unwrap()),
        backend: Some("web/b1".to_owned()),
        state: Some("established".to_owned()),
        limit: Some(9),
    };
    let uses = ResourceSet {
        listeners: [ListenerId(1)].into(),
        backends: [BackendId(2)].into(),
        lips: ["10.99.0.1".parse().unwrap()].into(),
    };
    vec![
        Request::Flush { planned: 1 },
        Request::Sessions(query.clone()),
        Request::Count(query),
        Request::Live(uses),
    ]
}

fn responses() -> (Vec<Response>, peers::Response) {
    let drain = DrainStatus {
        name: "d1".to_owned(),
        state: MemberState::Draining,
        step: "flushing".to_owned(),
        unreplicated: 1,
        owned: 2,
        votes: 3,
        quiet_ms: 4,
        notes: vec!["note".to_owned()],
    };
    let by_owner = [(DirectorId(1), [("established".to_owned(), 2)].into())].into();
    let sessions = vec![
        Response::Flush { flushed: true, unreplicated: 1 },
        Response::Sessions(HeldSessions {
            sessions: vec![(record(), true)],
            ..HeldSessions::default()
        }),
        Response::Count(HeldCount { by_owner, ..HeldCount::default() }),
    ];
    (sessions, peers::Response::Drain(drain))
}

/// Whether `new` contains every field of `old` with the same value.
fn contains_all_fields(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => old
            .iter()
            .all(|(key, value)| new.get(key).is_some_and(|new| contains_all_fields(value, new))),
        (Value::Array(old), Value::Array(new)) => {
            old.len() == new.len()
                && old.iter().zip(new).all(|(old, new)| contains_all_fields(old, new))
        }
        _ => old == new,
    }
}

/// Adds an unknown field, as a later release might, to every object that can be extended.
fn add_unknown_fields(value: &mut Value, within: &str) {
    match value {
        Value::Object(fields) => {
            fields.iter_mut().for_each(|(key, value)| add_unknown_fields(value, key));
            // Some objects cannot be extended. In maps, the keys are names or IDs rather than fields. In query filters,
            // an unknown key must not be ignored.
            let fixed = ["", "healthy", "ramp", "by_owner", "1", "sessions", "count"];
            if !fixed.contains(&within) {
                fields.insert("from-a-later-release".to_owned(), Value::Bool(true));
            }
        }
        Value::Array(values) => {
            values.iter_mut().for_each(|value| add_unknown_fields(value, "element"))
        }
        _ => {}
    }
}

#[track_caller]
fn assert_compatible<T: Serialize + DeserializeOwned + Debug>(old_json: &str, value: &T) {
    let read = |text: &str| format!("{:?}", serde_json::from_str::<T>(text).expect(text));
    assert_eq!(
        read(old_json),
        format!("{value:?}"),
        "a message from an older release must be parsed correctly"
    );
    let (old, new) =
        (serde_json::from_str(old_json).unwrap(), serde_json::to_value(value).unwrap());
    assert!(
        contains_all_fields(&old, &new),
        "a field that an older release needs is missing:\n{old}\n{new}"
    );
    let mut later = new;
    add_unknown_fields(&mut later, "");
    assert_eq!(
        read(&later.to_string()),
        format!("{value:?}"),
        "unknown fields from a later release must be ignored"
    );
}

#[test]
fn messages_are_compatible_with_older_and_newer_releases() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/messages/9c75bef.txt");
    let stored = std::fs::read_to_string(file).unwrap();
    let mut lines = stored.lines();
    let ((health, summary), (responses, drain)) = (messages(), responses());
    health.iter().for_each(|value| assert_compatible(lines.next().unwrap(), value));
    assert_compatible(lines.next().unwrap(), &summary);
    requests().iter().for_each(|value| assert_compatible(lines.next().unwrap(), value));
    assert_compatible(lines.next().unwrap(), &peers::Request::Drain);
    responses.iter().for_each(|value| assert_compatible(lines.next().unwrap(), value));
    assert_compatible(lines.next().unwrap(), &drain);
    assert_compatible(lines.next().unwrap(), &Failure::Error("why".to_owned()));
    assert_eq!(lines.next(), None);
    // A message type from a later release only causes a parse error, which is harmless.
    assert!(serde_json::from_str::<Message>(r#"{"from-a-later-release":{}}"#).is_err());
}

fn assert_preserved<T: Serialize + DeserializeOwned>(json: &str) {
    let new = serde_json::to_value(serde_json::from_str::<T>(json).expect(json)).unwrap();
    assert!(contains_all_fields(&serde_json::from_str(json).unwrap(), &new), "{json}\n{new}");
}

#[test]
fn messages_of_earlier_releases_keep_all_fields() {
    fn call<R: Call>(direction: &str) -> fn(&str) {
        if direction == "request" { assert_preserved::<R> } else { assert_preserved::<R::Response> }
    }
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/messages");
    let read = |file| std::fs::read_to_string(folder.join(file)).unwrap();
    for line in ["871dc8b1.txt", "d0382b31.txt", "cab29992.txt"].map(read).concat().lines() {
        let (name, json) = line.split_once(' ').unwrap();
        let check: fn(&str) = match name.split_once('-').unwrap_or((name, "")) {
            ("health", "") => assert_preserved::<Message>,
            ("summary", "") => assert_preserved::<summary::Message>,
            ("outages", "") => assert_preserved::<outages::Message>,
            ("load", "") => assert_preserved::<holdfast_node_traffic::load::Message>,
            ("persistence", "") => assert_preserved::<persistence::Message>,
            ("persistence", direction) => call::<persistence::Request>(direction),
            ("sessions", direction) => call::<Request>(direction),
            ("cookies", direction) => call::<syn_cookies::Request>(direction),
            ("claims", direction) => call::<syn_cookies::BatchRequest>(direction),
            ("ledger", direction) => call::<syn_cookies::LedgerRequest>(direction),
            ("reach", direction) => call::<reach::Request>(direction),
            ("leases", direction) => call::<single_active::Request>(direction),
            ("discovery", direction) => call::<discovery::sessions::Request>(direction),
            ("keys", direction) => call::<keys::Request>(direction),
            ("inspect", direction) => call::<inspect::Request>(direction),
            ("recovery", direction) => call::<recovery::Request>(direction),
            ("archive", direction) => call::<take_over::Request>(direction),
            ("format", direction) => call::<format::Request>(direction),
            ("admin", direction) => call::<peers::Request>(direction),
            _ => panic!("unknown type {name}"),
        };
        check(json);
        match name.split_once('-') {
            None => assert!(wire::find(MESSAGES, json.as_bytes()).is_some(), "{line}"),
            // Only a tie-breaker answers this request.
            Some(("format", _)) => {}
            Some((_, "request")) => {
                assert!(wire::find(REQUESTS, json.as_bytes()).is_some(), "{line}")
            }
            Some(_) => {}
        }
    }
}

#[test]
fn files_of_earlier_releases_are_read() {
    for (commit, revision) in [("871dc8b1", 5), ("d0382b31", 10), ("cab29992", 5)] {
        let dir = holdfast_node_fixture::released_data(commit);
        let data_dir = dir.path().join("d1");
        assert!(format::FormatHold::read(&data_dir).is_held());
        let cluster = holdfast_node_cluster::saved::read(&data_dir).unwrap();
        assert!(cluster.revision == revision && cluster.groups["db"].spec.single_active);
    }
}

/// Returns the JSON names of an enum's variants. They are extracted from serde's error message for an unknown variant.
fn names<T: DeserializeOwned + Debug>() -> Vec<String> {
    let error = serde_json::from_str::<T>(r#""?""#).unwrap_err().to_string();
    error.split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

#[test]
fn each_name_of_a_released_message_belongs_to_one_feature() {
    let sorted = |features: &[Vec<String>]| {
        let mut all = features.concat();
        all.sort();
        all.join(" ")
    };
    let messages = [
        names::<Message>(),
        names::<summary::Message>(),
        names::<outages::Message>(),
        names::<persistence::Message>(),
        names::<holdfast_node_traffic::load::Message>(),
    ];
    assert_eq!(
        sorted(&messages),
        "bindings health-report health-version load outages share summary"
    );
    let requests = [
        names::<Request>(),
        names::<persistence::Request>(),
        names::<discovery::sessions::Request>(),
        names::<keys::Request>(),
        names::<inspect::Request>(),
        names::<recovery::Request>(),
        names::<holdfast_node_cluster::take_over::Request>(),
        names::<peers::Request>(),
        names::<single_active::Request>(),
        names::<reach::Request>(),
        names::<syn_cookies::Request>(),
        names::<syn_cookies::BatchRequest>(),
        names::<syn_cookies::LedgerRequest>(),
    ];
    assert_eq!(
        sorted(&requests),
        "active-backends archive bindings check-reply claim claim-cookie claim-cookies clear-bindings cookie-ledger count drain events flush idle-backends \
         inspect live machine sessions standing status storage-keys store-storage-key traffic withdraw-cookie"
    );
    assert_eq!(sorted(&rows(MESSAGES)), sorted(&messages));
    assert_eq!(sorted(&rows(REQUESTS)), sorted(&requests));
}

fn rows<H>(table: &wire::Table<H>) -> Vec<Vec<String>> {
    table.iter().map(|(names, _)| names.iter().map(|name| name.to_string()).collect()).collect()
}

#[test]
fn claims_are_answered_at_once_and_scans_on_a_thread() {
    let responder = |name| wire::find(REQUESTS, format!("\"{name}\"").as_bytes()).unwrap().1;
    for name in ["claim", "claim-cookie", "claim-cookies"] {
        assert!(matches!(responder(name), Responder::Immediate(_)), "{name}");
    }
    for name in ["sessions", "bindings", "cookie-ledger", "idle-backends"] {
        assert!(matches!(responder(name), Responder::Blocking(_)), "{name}");
    }
}
