//! Fills in the defaults of fields that a JSON request has omitted. Responses always contain these fields. Each
//! function returns whether it has added a field.

use holdfast_schema::config::{
    BackendSpec, ClusterSpec, DiscoverySpec, GroupSpec, HealthSpec, ListenerSpec, Settings,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

fn fill<T: Settings + Serialize>(item: &mut Value, defaults: impl Fn() -> T) -> bool {
    let Value::Object(fields) = item else { return false };
    let (given, defaults) = (fields.len(), std::cell::LazyCell::new(|| json!(defaults())));
    for key in T::section().keys().filter(|key| key.has_json_default()) {
        if !fields.contains_key(key.json_name()) {
            fields.extend(
                defaults
                    .get(key.json_name())
                    .map(|value| (key.json_name().to_owned(), value.clone())),
            );
        }
    }
    fields.len() > given
}

fn each(item: &mut Value, list: &str, complete: fn(&mut Value) -> bool) -> bool {
    let items = item.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
    items.map(complete).filter(|added| *added).count() > 0
}

/// Fills in a listener's defaults. Some defaults depend on the listener's protocol and rules.
pub fn listener(item: &mut Value) -> bool {
    let mut whole = item.clone();
    fill(&mut whole, ListenerSpec::default) && {
        let mut defaults: ListenerSpec = serde_json::from_value(whole).unwrap_or_default();
        defaults.complete(&|key| key == "protocol");
        fill(item, || defaults.clone())
    }
}

/// Fills in a backend's defaults.
pub fn backend(item: &mut Value) -> bool {
    fill(item, BackendSpec::default)
}

/// Fills in a health check's defaults. The default of `timeout` depends on `interval`.
fn health(item: &mut Value) -> bool {
    let mut defaults = HealthSpec::default();
    if let Ok(interval_ms) = u32::deserialize(&item["interval_ms"]) {
        defaults.interval_ms = interval_ms;
        defaults.complete(&|key| key == "interval");
    }
    fill(item, || defaults.clone())
}

/// Fills in the defaults of a group, and of its health check, backends and discovery sources.
pub fn group(item: &mut Value) -> bool {
    fill(item, GroupSpec::default)
        | item.get_mut("health").is_some_and(health)
        | each(item, "backends", backend)
        | each(item, "discovery", |source| fill(source, DiscoverySpec::default))
}

/// Fills in the defaults of all listeners and groups in a configuration or a service.
pub fn all(spec: &mut Value) -> bool {
    let groups = spec["groups"].as_array().into_iter().flatten().enumerate();
    let unchecked: Vec<usize> =
        groups.filter(|(_, group)| group.get("health").is_none()).map(|(index, _)| index).collect();
    let added = each(spec, "listeners", listener) | each(spec, "groups", group);
    if !unchecked.is_empty() {
        // An invalid item is left as it is, because the request's handler reports it.
        derive_checks(spec, &unchecked).ok();
    }
    added
}

/// Gives the groups at these indexes the check that suits their listeners.
fn derive_checks(spec: &mut Value, indexes: &[usize]) -> serde_json::Result<()> {
    let mut parsed = ClusterSpec {
        listeners: Deserialize::deserialize(&spec["listeners"])?,
        groups: Deserialize::deserialize(&spec["groups"])?,
        ..Default::default()
    };
    parsed.derive_checks(|_| true);
    for index in indexes {
        spec["groups"][index]["health"] = json!(parsed.groups[*index].health);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_request_equals_the_cluster_file() {
        let file = "kind = 'cluster'\nlip-pool = ['198.18.0.0/28']\n\
            listener = [{ name = 'dns', vip = '192.0.2.1', port = 53, protocol = 'udp', group = 'g' }]\n\
            group = [{ name = 'g', backend = [{ name = 'b', address = '10.0.0.1:53' }] }, \
                { name = 'quick', health = { type = 'tcp', interval = '500ms' } }]";
        let file = holdfast_config::parse_cluster(file, "").unwrap();
        let mut spec = json!({
            "lip_pool": file.lip_pool, "lips_per_director": file.lips_per_director,
            "listeners": [{ "name": "dns", "vip": "192.0.2.1", "port": 53, "protocol": "udp", "group": "g" }],
            "groups": [{ "name": "g", "backends": [{ "name": "b", "address": "10.0.0.1:53" }] },
                { "name": "quick", "backends": [], "health": { "check": { "type": "tcp" }, "interval_ms": 500 } }],
        });
        assert!(all(&mut spec) && !all(&mut spec));
        assert_eq!(file, serde_json::from_value(spec).unwrap());
    }
}
