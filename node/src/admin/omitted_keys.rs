//! Completes a configuration written by a client that does not support every key.
//!
//! A client of an older software release reads the configuration, changes something and writes back only the keys that
//! it supports. Such omissions are unintentional, so a listener keeps its current values for the omitted keys.

use std::collections::BTreeSet;

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use holdfast_schema::admin::{ConfigChange, ErrorCode};
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::ListenerOptions;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::cluster::body;
use super::error::ApiError;

/// A configuration change as the client sent it.
pub struct SubmittedChange {
    change: ConfigChange,
    /// The keys that the client sent for each listener, in the order of the listeners in the configuration.
    present_keys: Vec<BTreeSet<String>>,
}

/// The request body, parsed a second time to find out which keys are present.
#[derive(Deserialize)]
struct Keys {
    spec: ListenerKeys,
}

#[derive(Deserialize)]
struct ListenerKeys {
    listeners: Vec<Map<String, Value>>,
}

impl SubmittedChange {
    /// Reads the body of a request.
    pub fn read(request: Result<Bytes, BytesRejection>) -> Result<SubmittedChange, ApiError> {
        let bad = |message| ApiError::new(ErrorCode::BadRequest, message, "");
        let bytes = request.map_err(|rejection| bad(rejection.body_text()))?;
        let change: ConfigChange = body(Json::from_bytes(&bytes))?;
        let keys: Keys = body(Json::from_bytes(&bytes))?;
        let present_keys =
            keys.spec.listeners.into_iter().map(|l| l.into_iter().map(|(key, _)| key));
        Ok(SubmittedChange { change, present_keys: present_keys.map(Iterator::collect).collect() })
    }

    /// Returns the change, with omitted listener options filled in from `cluster`.
    pub fn complete(self, cluster: &ClusterState) -> Result<ConfigChange, ApiError> {
        let SubmittedChange { mut change, present_keys } = self;
        let mut any_omitted = false;
        for (listener, present_keys) in change.spec.listeners.iter_mut().zip(&present_keys) {
            let Some(current) = cluster.listeners.get(&listener.name) else { continue };
            let mut options = fields(&listener.options)?;
            for (key, value) in fields(&current.spec.options)? {
                if !present_keys.contains(&key) {
                    options.insert(key, value);
                    any_omitted = true;
                }
            }
            listener.options =
                serde_json::from_value(Value::Object(options)).map_err(internal_error)?;
        }
        // Filled-in values must come from the revision that the change was made against.
        if any_omitted && change.expected_revision != cluster.revision {
            let message = format!(
                "the configuration is at revision {} here, the change was made against {}",
                cluster.revision, change.expected_revision
            );
            let hint = "review the new configuration and apply your change again";
            return Err(ApiError::new(ErrorCode::RevisionConflict, message, hint));
        }
        Ok(change)
    }
}

fn fields(options: &ListenerOptions) -> Result<Map<String, Value>, ApiError> {
    serde_json::to_value(options).and_then(serde_json::from_value).map_err(internal_error)
}

fn internal_error(error: serde_json::Error) -> ApiError {
    ApiError::new(ErrorCode::Internal, error.to_string(), "")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::announce::desired::tests::cluster;
    use holdfast_schema::config::{ClientAddress, ListenerSpec};
    use serde_json::json;

    /// The listener keys that release 0.1.0 (commit `9c75bef`) supports.
    const FIRST_RELEASE_KEYS: [&str; 10] = [
        "name",
        "vip",
        "port",
        "protocol",
        "mode",
        "group",
        "replicate_after",
        "idle_timeout_ms",
        "unknown_session",
        "new_udp",
    ];

    /// A cluster whose listener has non-default options.
    fn cluster_with_options() -> ClusterState {
        let mut cluster = cluster();
        let listener = &mut cluster.listeners.get_mut("web").unwrap().spec;
        listener.options = ListenerOptions {
            fast_lane: false,
            reset_dead_after_ms: Some(5_000),
            client_address: ClientAddress::Toa,
            mss: Some(1_400),
            ..Default::default()
        };
        cluster.spec.listeners = vec![listener.clone()];
        cluster
    }

    /// The listener that results from a change containing this JSON listener.
    fn listener_after_change(
        cluster: &ClusterState,
        revision: u64,
        listener: Value,
    ) -> Result<ListenerSpec, ApiError> {
        let mut spec = serde_json::to_value(&cluster.spec).unwrap();
        spec["listeners"] = json!([listener]);
        let body = json!({ "expected_revision": revision, "spec": spec }).to_string();
        let change = SubmittedChange::read(Ok(body.into()))?.complete(cluster)?;
        Ok(change.spec.listeners[0].clone())
    }

    /// Returns the cluster's listener as a client of release 0.1.0 would write it back.
    fn first_release_listener(cluster: &ClusterState) -> Value {
        let mut listener = serde_json::to_value(&cluster.spec.listeners[0]).unwrap();
        listener
            .as_object_mut()
            .unwrap()
            .retain(|key, _| FIRST_RELEASE_KEYS.contains(&key.as_str()));
        listener
    }

    #[test]
    fn omitted_options_keep_their_values() {
        let cluster = cluster_with_options();
        let mut listener = first_release_listener(&cluster);
        listener["idle_timeout_ms"] = json!(60_000);
        let expected =
            ListenerSpec { idle_timeout_ms: 60_000, ..cluster.spec.listeners[0].clone() };
        assert_eq!(listener_after_change(&cluster, 1, listener.clone()).unwrap(), expected);
        listener["name"] = json!("other");
        assert_eq!(
            listener_after_change(&cluster, 1, listener).unwrap().options,
            ListenerOptions::default(),
            "a new listener gets the default options"
        );
    }

    #[test]
    fn explicit_default_overrides_current_value() {
        let cluster = cluster_with_options();
        let mut listener = first_release_listener(&cluster);
        listener["mss"] = Value::Null;
        listener["fast_lane"] = json!(true);
        let kept = cluster.spec.listeners[0].options;
        let options = ListenerOptions { mss: None, fast_lane: true, ..kept };
        assert_eq!(listener_after_change(&cluster, 1, listener).unwrap().options, options);
        let mut all = cluster.spec.listeners[0].clone();
        all.options = ListenerOptions::default();
        let written = serde_json::to_value(&all).unwrap();
        assert_eq!(listener_after_change(&cluster, 1, written.clone()).unwrap(), all);
        // If no key is omitted, `complete` accepts a wrong revision. Raft checks the revision when applying the change.
        assert_eq!(listener_after_change(&cluster, 9, written).unwrap(), all);
    }

    #[test]
    fn omitted_options_require_current_revision() {
        let cluster = cluster_with_options();
        for revision in [0, 2] {
            let refused =
                listener_after_change(&cluster, revision, first_release_listener(&cluster))
                    .unwrap_err()
                    .0;
            assert_eq!(refused.code, ErrorCode::RevisionConflict);
        }
    }

    #[test]
    fn parse_error_includes_field_path() {
        let cluster = cluster_with_options();
        let mut listener = first_release_listener(&cluster);
        listener["port"] = json!("http");
        let refused = listener_after_change(&cluster, 1, listener).unwrap_err().0;
        assert_eq!(refused.code, ErrorCode::BadRequest);
        assert!(refused.message.contains("spec.listeners[0]"), "{}", refused.message);
    }
}
