//! Tests that this release and the previous one understand each other's peer messages.
//!
//! `tests/messages/cab29992.txt` holds the messages that release 0.6.0 sends and accepts. Each line begins with the name
//! of its type.

use std::fmt::Debug;
use std::path::Path;

use holdfast_node_api::admin::peers;
use holdfast_node_backends::health::reach;
use holdfast_node_backends::health::service::Message;
use holdfast_node_backends::{discovery, single_active};
use holdfast_node_cluster::node::{Call, Failure};
use holdfast_node_cluster::{format, recovery, summary, take_over};
use holdfast_node_http::site_certificates::keys;
use holdfast_node_routing::outages::watch as outages;
use holdfast_node_traffic::persistence::messages as persistence;
use holdfast_node_traffic::sessions::messages::Request;
use holdfast_node_traffic::{inspect, syn_cookies};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::*;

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

fn assert_preserved<T: Serialize + DeserializeOwned>(json: &str) {
    let new = serde_json::to_value(serde_json::from_str::<T>(json).expect(json)).unwrap();
    assert!(contains_all_fields(&serde_json::from_str(json).unwrap(), &new), "{json}\n{new}");
}

/// The verdict has replaced three fields, and an unknown kind of finding is read as `other`.
fn assert_outages_preserved(json: &str) {
    let mut message: serde_json::Value = serde_json::from_str(json).unwrap();
    serde_json::from_str::<outages::Message>(json).expect(json);
    let report = message["outages"].as_object_mut().unwrap();
    report.retain(|field, _| !["suspects", "answered", "warnings"].contains(&field.as_str()));
    assert_preserved::<outages::Message>(&message.to_string().replace(r#""k""#, r#""other""#));
}

#[test]
fn messages_of_the_previous_release_keep_all_fields() {
    fn call<R: Call>(direction: &str) -> fn(&str) {
        if direction == "request" { assert_preserved::<R> } else { assert_preserved::<R::Response> }
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/messages/cab29992.txt");
    for line in std::fs::read_to_string(file).unwrap().lines() {
        let (name, json) = line.split_once(' ').unwrap();
        let check: fn(&str) = match name.split_once('-').unwrap_or((name, "")) {
            ("health", "") => assert_preserved::<Message>,
            ("summary", "") => assert_preserved::<summary::Message>,
            ("outages", "") => assert_outages_preserved,
            ("failure", "") => assert_preserved::<Failure>,
            ("load", "") => assert_preserved::<holdfast_node_traffic::load::Message>,
            ("persistence", "") => assert_preserved::<persistence::Message>,
            ("persistence", direction) => call::<persistence::Request>(direction),
            ("sessions", direction) => call::<Request>(direction),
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
            None if name == "failure" => {}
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
fn summary_of_a_later_release_is_read() {
    let mut json = serde_json::to_value(summary::Summary::default()).unwrap();
    json["from-a-later-release"] = Value::Bool(true);
    assert_eq!(serde_json::from_value::<summary::Summary>(json).unwrap(), Default::default());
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
        names::<peers::EventRequest>(),
        names::<single_active::Request>(),
        names::<reach::Request>(),
        names::<reach::from_lip::Request>(),
        names::<syn_cookies::BatchRequest>(),
        names::<syn_cookies::LedgerRequest>(),
    ];
    assert_eq!(
        sorted(&requests),
        "active-backends archive bindings check-datagram check-reply claim claim-cookies clear-bindings cookie-ledger count count-held drain events idle-backends \
         inspect live machine record-event sessions standing status storage-keys store-storage-key traffic withdraw-cookie"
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
    for name in ["claim", "claim-cookies"] {
        assert!(matches!(responder(name), Responder::Immediate(_)), "{name}");
    }
    for name in ["sessions", "bindings", "cookie-ledger", "idle-backends"] {
        assert!(matches!(responder(name), Responder::Blocking(_)), "{name}");
    }
}
