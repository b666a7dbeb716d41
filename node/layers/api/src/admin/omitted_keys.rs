//! Completes a configuration written by a client that does not support every key.
//!
//! A client of an older software release reads the configuration, changes something and writes back only the keys that
//! it supports. Such omissions are unintentional, so listeners, groups, health checks and backends keep their current
//! values for the omitted keys. A key level is a version of the set of configuration keys.

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use holdfast_admin::{ConfigChange, ErrorCode, ItemChange};
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::keys::{KEY_LEVEL, Key};
use holdfast_schema::config::{
    BackendSpec, ClusterSpec, GroupSpec, Keys, ListenerSpec, RuleSpec, Settings, SiteSpec,
};
use holdfast_schema::prefix::PrefixList;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::cluster::body;
use super::error::ApiError;

/// A configuration change as the client sent it.
pub struct SubmittedChange {
    change: ConfigChange,
    /// The request's body, which shows the keys that are present. It is `Null` if the client names its key level.
    json: Value,
}

/// Copies the keys that a client omitted.
struct Completer {
    client_level: Option<u16>,
    /// Whether the client omitted any key of an existing item.
    any_omitted: bool,
}

impl Completer {
    /// Completes one item. `objects` are the JSON objects that hold the item's keys.
    fn complete<T: Settings>(&mut self, new: &mut T, current: &T, objects: &[&Value]) {
        let level = self.client_level;
        let is_omitted = |key: &&Key| match level {
            Some(level) => key.since > level,
            None => key.since > 1 && objects.iter().all(|object| object.get(key.field).is_none()),
        };
        for key in T::section().keys().filter(is_omitted) {
            self.any_omitted = true;
            new.set(key.name, current.get(key.name).as_ref());
        }
    }

    /// Preserves the settings in HTTP rules that an older client does not know about. If the client has changed nothing
    /// else in the rules, the current rules are kept. Otherwise, a request that would lose such settings is refused.
    /// Rules have no names or IDs, so the old rules cannot be matched with the new ones.
    fn complete_rules(
        &self,
        new: &mut ListenerSpec,
        current: &ListenerSpec,
    ) -> Result<(), ApiError> {
        let (rules, current) = (&mut new.options.http.rules, &current.options.http.rules);
        let Some(level) = self.client_level.filter(|_| rules != current) else { return Ok(()) };
        let mut visible = current.clone();
        for key in RuleSpec::section().keys().filter(|key| key.since > level) {
            for rule in visible.iter_mut() {
                _ = rule.set(key.name, None);
            }
        }
        if visible == *rules {
            rules.clone_from(current);
        } else if visible != *current {
            let message = format!(
                "the rules of listener \"{}\" have keys that this client does not support",
                new.name
            );
            return Err(ApiError::new(
                ErrorCode::Precondition,
                message,
                "upgrade `holdfast` to change them",
            ));
        }
        Ok(())
    }

    fn complete_listener(
        &mut self,
        listener: &mut ListenerSpec,
        cluster: &ClusterState,
        json: &Value,
    ) -> Result<(), ApiError> {
        // `cluster.listeners` lacks the keys that proxies apply.
        let Some(current) = cluster.spec.listeners.iter().find(|l| l.name == listener.name) else {
            return Ok(());
        };
        self.complete(listener, current, &[json]);
        self.complete_rules(listener, current)
    }

    fn complete_group(&mut self, group: &mut GroupSpec, cluster: &ClusterState, json: &Value) {
        let Some(current) = cluster.groups.get(&group.name) else { return };
        for (index, source) in group.discovery.iter_mut().enumerate() {
            if let Some(current) = current.spec.discovery.iter().find(|s| s.name == source.name) {
                self.complete(source, current, &[&json["discovery"][index]]);
            }
        }
        self.complete(group, &current.spec, &[json]);
        self.complete(
            &mut group.health,
            &current.spec.health,
            &[&json["health"], &json["health"]["check"]],
        );
        for (index, backend) in group.backends.iter_mut().enumerate() {
            if let Some(current) = current.backends.get(&backend.name) {
                self.complete_backend(backend, &current.spec, &json["backends"][index]);
            }
        }
    }

    fn complete_backend(&mut self, backend: &mut BackendSpec, current: &BackendSpec, json: &Value) {
        let had_deadline = backend.drain_deadline_ms.is_some();
        self.complete(backend, current, &[json]);
        // Drop the inherited drain deadline if the backend is not draining. An older client does not know that key, and
        // so cannot remove it.
        if !backend.draining && !had_deadline {
            backend.drain_deadline_ms = None;
        }
    }
}

/// Returns the body of a request.
pub fn read_bytes(request: Result<Bytes, BytesRejection>) -> Result<Bytes, ApiError> {
    request.map_err(|rejection| ApiError::new(ErrorCode::BadRequest, rejection.body_text(), ""))
}

/// Parses a body again, to find the keys that are present. This is skipped if the client sent `key_level`, which
/// already identifies the keys that the client knows.
fn present_keys(bytes: &[u8], key_level: Option<u16>) -> Result<Value, ApiError> {
    if key_level.is_some() { Ok(Value::Null) } else { body(Json::from_bytes(bytes)) }
}

/// Converts IPv4-mapped prefixes in the access lists to IPv4 prefixes, because no packet has an IPv4-mapped source.
pub(super) fn unmap_prefixes(listener: &mut ListenerSpec) {
    unmap([&mut listener.options.allow, &mut listener.options.deny]);
}

/// Like [`unmap_prefixes`], for a site.
pub(super) fn unmap_site_prefixes(site: &mut SiteSpec) {
    unmap([&mut site.allow, &mut site.deny]);
}

fn unmap(lists: [&mut PrefixList; 2]) {
    for list in lists {
        *list = list.iter().map(|prefix| prefix.unmapped()).collect::<Vec<_>>().into();
    }
}

/// A listener, group or backend as the client sent it.
pub struct SubmittedItem<T> {
    /// The parsed request.
    pub change: ItemChange<T>,
    json: Value,
}

impl<T: DeserializeOwned + Clone> SubmittedItem<T> {
    /// Reads the body of a request.
    pub fn read(request: Result<Bytes, BytesRejection>) -> Result<SubmittedItem<T>, ApiError> {
        let bytes = read_bytes(request)?;
        let change: ItemChange<T> = body(Json::from_bytes(&bytes))?;
        Ok(SubmittedItem { json: present_keys(&bytes, change.key_level)?, change })
    }

    fn begin(&self) -> (Completer, T) {
        let completer = Completer { client_level: self.change.key_level, any_omitted: false };
        (completer, self.change.spec.clone())
    }
}

impl SubmittedItem<ListenerSpec> {
    /// Returns the listener, with omitted keys filled in from `cluster`.
    pub fn complete(&self, cluster: &ClusterState) -> Result<ListenerSpec, ApiError> {
        let (mut completer, mut listener) = self.begin();
        unmap_prefixes(&mut listener);
        completer.complete_listener(&mut listener, cluster, &self.json["spec"])?;
        Ok(listener)
    }
}

impl SubmittedItem<GroupSpec> {
    /// Returns the group, with omitted keys filled in from `cluster`.
    pub fn complete(&self, cluster: &ClusterState) -> GroupSpec {
        let (mut completer, mut group) = self.begin();
        if self.change.key_level < Some(KEY_LEVEL) {
            completer.complete_group(&mut group, cluster, &self.json["spec"]);
        }
        group
    }
}

impl SubmittedItem<BackendSpec> {
    /// Returns the backend, with omitted keys filled in from `cluster`.
    pub fn complete(&self, cluster: &ClusterState, group: &str) -> BackendSpec {
        let (mut completer, mut backend) = self.begin();
        if let Some(current) = cluster.backend_named(group, &backend.name) {
            completer.complete_backend(&mut backend, &current.spec, &self.json["spec"]);
        }
        backend
    }
}

impl SubmittedChange {
    /// Reads the body of a request.
    pub fn read(request: Result<Bytes, BytesRejection>) -> Result<SubmittedChange, ApiError> {
        let bytes = read_bytes(request)?;
        let change: ConfigChange = body(Json::from_bytes(&bytes))?;
        Ok(SubmittedChange { json: present_keys(&bytes, change.key_level)?, change })
    }

    /// Returns the change, with omitted keys filled in from `cluster`.
    pub fn complete(self, cluster: &ClusterState) -> Result<ConfigChange, ApiError> {
        let SubmittedChange { mut change, json } = self;
        change.spec.listeners.iter_mut().for_each(unmap_prefixes);
        change.spec.sites.iter_mut().for_each(unmap_site_prefixes);
        if change.key_level >= Some(KEY_LEVEL) {
            return Ok(change);
        }
        let mut completer = Completer { client_level: change.key_level, any_omitted: false };
        for (index, listener) in change.spec.listeners.iter_mut().enumerate() {
            completer.complete_listener(listener, cluster, &json["spec"]["listeners"][index])?;
        }
        for (index, group) in change.spec.groups.iter_mut().enumerate() {
            completer.complete_group(group, cluster, &json["spec"]["groups"][index]);
        }
        let names_owners = json["spec"].get("owners").is_some() || !change.spec.owners.is_empty();
        if !names_owners && change.key_level < Some(ClusterSpec::OWNERS_SINCE) {
            change.spec.owners.clone_from(&cluster.spec.owners);
        }
        let names_sites = json["spec"].get("sites").is_some() || !change.spec.sites.is_empty();
        if !names_sites {
            change.spec.sites.clone_from(&cluster.spec.sites);
        }
        let names_copies = json["spec"].get("session_copies").is_some()
            || !change.spec.session_copies.is_default();
        if !names_copies && change.key_level < Some(ClusterSpec::COPIES_SINCE) {
            change.spec.session_copies = cluster.spec.session_copies;
        }
        // Filled-in values must come from the revision that the change was made against.
        if completer.any_omitted && change.expected_revision != cluster.revision {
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

#[cfg(test)]
mod tests {
    use holdfast_config::parse_rule;
    use holdfast_node_fixture::cluster;
    use holdfast_schema::config::{
        CheckType, ClientAddress, ListenerOptions, ListenerProtocol, ListenerSpec, Scheduler,
    };
    use serde_json::json;

    use super::*;

    /// The listener keys of key level 1.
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

    #[test]
    fn older_client_keeps_the_session_copies() {
        let cluster = holdfast_node_fixture::placed();
        for (level, is_reset) in [(None, false), (Some(5), false), (Some(KEY_LEVEL), true)] {
            let body = json!({ "expected_revision": 1, "spec": ClusterSpec::default(), "key_level": level });
            let submitted = SubmittedChange::read(Ok(body.to_string().into())).unwrap();
            assert_eq!(
                submitted.complete(&cluster).unwrap().spec.session_copies.is_default(),
                is_reset
            );
        }
    }

    #[test]
    fn older_client_cannot_drop_the_authentication_of_a_rule() {
        let with_rule = |rule| {
            let mut listener = ListenerSpec::default();
            listener.options.http.rules = [parse_rule(rule).unwrap()].into();
            listener
        };
        let completer = Completer { client_level: Some(5), any_omitted: false };
        let (current, mut unchanged) =
            (with_rule("path = '/a', basic-auth = 'staff'"), with_rule("path = '/a'"));
        assert!(completer.complete_rules(&mut unchanged, &current).is_ok());
        assert_eq!(unchanged, current);
        assert!(completer.complete_rules(&mut with_rule("path = '/b'"), &current).is_err());
    }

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
        cluster.spec.listeners = vec![listener.clone()].into();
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

    /// Returns the cluster's listener as a client of key level 1 would write it back.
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
    fn single_listener_keeps_omitted_options() {
        let cluster = cluster_with_options();
        let submit = |key_level: Option<u16>| {
            let body = json!({ "spec": first_release_listener(&cluster), "key_level": key_level });
            let item = SubmittedItem::<ListenerSpec>::read(Ok(body.to_string().into())).unwrap();
            item.complete(&cluster).unwrap()
        };
        assert_eq!(submit(None), cluster.spec.listeners[0]);
        assert_eq!(submit(Some(KEY_LEVEL)).options, ListenerOptions::default());
    }

    #[test]
    fn explicit_default_overrides_current_value() {
        let cluster = cluster_with_options();
        let mut listener = first_release_listener(&cluster);
        listener["mss"] = Value::Null;
        listener["fast_lane"] = json!(true);
        let kept = cluster.spec.listeners[0].options.clone();
        let options = ListenerOptions { mss: None, fast_lane: true, ..kept };
        assert_eq!(listener_after_change(&cluster, 1, listener).unwrap().options, options);
        let mut all = cluster.spec.listeners[0].clone();
        all.options = ListenerOptions::default();
        let written = serde_json::to_value(&all).unwrap();
        assert_eq!(listener_after_change(&cluster, 1, written).unwrap(), all);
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
    fn newer_keys_are_kept_unless_client_knows_them() {
        let mut cluster = cluster_with_options();
        let mut group = GroupSpec::new("g");
        group
            .backends
            .push(holdfast_schema::config::BackendSpec::new("b", "10.0.0.1:80".parse().unwrap()));
        group.health.check.kind = CheckType::Http;
        cluster.spec.groups = vec![group.clone()];
        let plain = cluster.spec.clone();
        (group.slow_start_ms, group.backends[0].backup) = (5_000, true);
        group.health.check.method = Some("HEAD".to_owned());
        let backend = holdfast_schema::cluster::Backend {
            id: Default::default(),
            spec: group.backends[0].clone().into(),
        };
        let backends = [("b".to_owned(), backend)].into();
        let stored = holdfast_schema::cluster::Group {
            id: Default::default(),
            spec: group.clone(),
            backends,
        };
        cluster.groups.insert("g".to_owned(), stored);
        cluster.spec.listeners[0].options.scheduler = Scheduler::RoundRobin;
        let submit = |key_level: Option<u16>| {
            let body = json!({ "expected_revision": 1, "spec": plain, "key_level": key_level })
                .to_string();
            SubmittedChange::read(Ok(body.into())).unwrap().complete(&cluster).unwrap().spec
        };
        for older_client in [None, Some(3)] {
            let spec = submit(older_client);
            assert_eq!(
                (&spec.groups[0], spec.listeners[0].options.scheduler),
                (&group, Scheduler::RoundRobin)
            );
        }
        assert_eq!(submit(Some(KEY_LEVEL)), plain);
    }

    #[test]
    fn older_client_keeps_http_keys() {
        let mut cluster = cluster_with_options();
        let listener = &mut cluster.spec.listeners[0];
        (listener.protocol, listener.options) = (ListenerProtocol::Https, Default::default());
        listener.options.http.certificates = vec!["site".to_owned()];
        listener.options.http.rules = [parse_rule("path = '/admin', status = 403").unwrap()].into();
        let kept = listener_after_change(&cluster, 1, first_release_listener(&cluster)).unwrap();
        assert_eq!(kept, cluster.spec.listeners[0]);
        let mut listener = first_release_listener(&cluster);
        listener["rules"] = json!([]);
        assert_eq!(*listener_after_change(&cluster, 1, listener).unwrap().options.http.rules, []);
    }

    #[test]
    fn mapped_prefix_is_stored_as_ipv4() {
        let cluster = cluster_with_options();
        let mut listener = first_release_listener(&cluster);
        listener["deny"] = json!(["::ffff:192.0.2.0/120"]);
        let deny = listener_after_change(&cluster, 1, listener).unwrap().options.deny;
        assert_eq!(deny[0].to_string(), "192.0.2.0/24");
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
