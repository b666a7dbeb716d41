//! Parses a Service's annotations. Also parses the Service fields that have an equivalent annotation.
//!
//! A key applies to the ports for which it has an effect, so `client-address` skips UDP ports. While any key is wrong,
//! `deny` keeps its previous value if its annotation is missing.
//!
//! If Holdfast refuses a change, the controller leaves out new ports, changed annotations or further backends until the
//! rest is accepted. With the annotations, it omits all values of `--default-annotation` except `deny`, and the Service
//! gets a warning.

use holdfast_admin::ServiceSpec;
use holdfast_schema::config::keys::{HEALTH, LISTENER};
use holdfast_schema::config::{Fields, HealthSpec, Keys, ListenerSpec, Settings, Value, closest};
use holdfast_schema::prefix::{Prefix, PrefixList};

use super::Inputs;
use super::detour::Detour;
use crate::core::addresses::claim;
use crate::core::objects::Service;

pub const PREFIX: &str = "holdfast.internal/";

const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The permitted annotations, without their prefix. The list omits keys that are derived from the Service's fields, and
/// keys that would give a Service's author access to the directors or to other machines.
pub const PERMITTED: &[&str] = &[
    "vips",
    "pool",
    "sharing-key",
    "mode",
    "tunnel",
    "client-address",
    "mss",
    "fast-lane",
    "scheduler",
    "retries",
    "no-backend",
    "persistence-prefix",
    "persistence-prefix6",
    "idle-timeout",
    "replicate-after",
    "reset-dead-after",
    "unknown-session",
    "new-udp",
    "udp-replies",
    "udp-requests",
    "syn-cookies",
    "deny",
    "max-connections",
    "max-connections-per-client",
    "max-new-connections",
    "max-new-connections-per-client",
    "client-prefix",
    "client-prefix6",
    "health.type",
    "health.port",
    "health.interval",
    "health.timeout",
    "health.rise",
    "health.fall",
    "health.path",
    "health.host",
    "health.status",
    "health.expect",
    "health.tls",
    "health.service",
    "health.proxy-header",
    "health.skip-vip-check",
];

/// Whether a key of the health check leaves its contents unchanged.
pub fn is_timing(key: &str) -> bool {
    matches!(key, "interval" | "timeout" | "rise" | "fall")
}

#[derive(Default)]
pub struct Annotations {
    pub allow: PrefixList,
    pub listener: Fields,
    pub health: Fields,
    /// The keys that keep the value that Holdfast currently uses, for example because their annotation is invalid.
    inherited: Vec<String>,
}

impl Annotations {
    /// Parses all annotations except the address annotations. If an annotation is invalid or misspelt, the affected
    /// setting keeps the value that Holdfast currently uses.
    pub fn parse(inputs: &Inputs<'_>, errors: &mut Vec<String>) -> Annotations {
        let (mut parsed, mut wrong) = (Annotations::default(), Vec::new());
        errors.extend(
            inputs
                .options
                .defaults
                .iter()
                .filter(|(key, _)| !inputs.withheld.annotations || key == "deny")
                .filter_map(|(key, text)| parsed.add(key, text).err()),
        );
        let all = &inputs.service.metadata.annotations;
        let own = all.iter().filter_map(|(name, text)| Some((name.strip_prefix(PREFIX)?, text)));
        for (key, text) in own.filter(|(key, _)| !claim::KEYS.contains(key)) {
            if let Err(error) = parsed.add(key, text) {
                errors.push(format!("annotation {PREFIX}{key}: {error}"));
                // The annotation may be misspelt, so keep the current value of the key with the most similar name. Also
                // keep `deny`, so that a typo cannot admit denied clients.
                let meant = closest(key, PERMITTED.iter().copied()).into_iter().chain(["deny"]);
                wrong.extend(
                    meant.filter(|key| !all.contains_key(&format!("{PREFIX}{key}"))).chain([key]),
                );
            } else if inputs.withheld.annotations {
                wrong.push(key);
            }
        }
        wrong.extend(
            inputs
                .options
                .defaults
                .iter()
                .filter(|_| inputs.withheld.annotations)
                .map(|(key, _)| key.as_str()),
        );
        // The controller has derived a plain check itself, so it is no annotation's previous value.
        if inputs.detour.has(Detour::PLAIN_CHECK) && !inputs.has_own_check() {
            wrong.retain(|key| key.strip_prefix("health.").is_none_or(is_timing));
        }
        if let Some(running) = inputs.running {
            wrong
                .into_iter()
                .filter(|key| PERMITTED.contains(key))
                .for_each(|key| parsed.inherit(key, running));
        }
        parsed.allow =
            source_ranges(inputs.service).map(PrefixList::from).unwrap_or_else(|error| {
                errors.push(error);
                inputs
                    .running
                    .and_then(|spec| spec.listeners.first())
                    .map(|l| l.options.allow.clone())
                    .unwrap_or_default()
            });
        parsed
    }

    pub fn add(&mut self, name: &str, text: &str) -> Result<(), String> {
        let (key, fields) = match name.strip_prefix("health.") {
            _ if claim::KEYS.contains(&name) => {
                return Err("an annotation for addresses cannot have a default".into());
            }
            _ if (name, text.trim()) == ("mode", "dnat") => {
                return Err("use full-nat, dsr-l2 or dsr-tunnel".into());
            }
            Some(key) => (HEALTH.key(key), &mut self.health),
            None => (LISTENER.key(name), &mut self.listener),
        };
        let key = key.filter(|_| PERMITTED.contains(&name)).ok_or_else(|| not_permitted(name))?;
        fields.insert(key.name.to_owned(), holdfast_config::parse_flag(key, text.trim())?);
        Ok(())
    }

    /// Copies the values of the keys in `inherited` from a listener of the running service. That listener must have the
    /// same protocol, because some defaults depend on the protocol.
    pub fn restore(&self, listener: &mut ListenerSpec, running: &ServiceSpec) {
        let Some(old) = running.listeners.iter().find(|old| old.protocol == listener.protocol)
        else {
            return;
        };
        for key in self.inherited.iter().filter_map(|name| LISTENER.key(name)) {
            if listener.objection(key).is_none() {
                listener.set(key.name, old.get(key.name).as_ref());
            }
        }
    }

    fn inherit(&mut self, name: &str, running: &ServiceSpec) {
        /// The key's value in the running service. Prefers a non-default value, because a listener or group also has
        /// the default if the key does not apply to it.
        fn value<'t, T: Keys + Default + 't>(
            key: &str,
            items: impl Iterator<Item = &'t T>,
        ) -> Option<Value> {
            items.min_by_key(|item| item.same(&T::default(), key))?.get(key)
        }
        let (key, fields, old) = match name.strip_prefix("health.") {
            Some(key) => {
                // If the running health check targets kube-proxy (`/healthz`), do not inherit its type, port or path,
                // because they were derived from the Service's fields.
                let is_own = |health: &&HealthSpec| {
                    !matches!(key, "type" | "port" | "path") || health.check.path != "/healthz"
                };
                (
                    key,
                    &mut self.health,
                    value(key, running.groups.iter().map(|group| &group.health).filter(is_own)),
                )
            }
            None => {
                (name, &mut self.listener, value::<ListenerSpec>(name, running.listeners.iter()))
            }
        };
        self.inherited.push(name.to_owned());
        fields.remove(key);
        fields.extend(old.map(|old| (key.to_owned(), old)));
    }
}

fn not_permitted(name: &str) -> String {
    let remedy = match (name, closest(name, PERMITTED.iter().copied())) {
        ("allow", _) => "set loadBalancerSourceRanges instead".to_owned(),
        ("persistence", _) => "set sessionAffinity instead".to_owned(),
        (_, Some(similar)) => format!("did you mean {PREFIX}{similar}?"),
        (_, None) => {
            "remove it; docs/reference/kubernetes-reference.md lists the annotations".to_owned()
        }
    };
    format!("it is not a permitted key ({remedy})")
}

/// Parses the Service's source ranges. As in Kubernetes, a range may have non-zero host bits and may be surrounded by
/// spaces.
fn source_ranges(service: &Service) -> Result<Vec<Prefix>, String> {
    let ranges = match (
        &service.spec.load_balancer_source_ranges[..],
        service.metadata.annotations.get(SOURCE_RANGES),
    ) {
        ([], Some(text)) if !text.trim().is_empty() => text.split(',').collect(),
        (ranges, _) => ranges.iter().map(String::as_str).collect::<Vec<_>>(),
    };
    let parse = |text: &str| {
        let (address, length) = text.trim().split_once('/')?;
        let (address, length) = (address.parse().ok()?, length.parse().ok()?);
        (length <= Prefix::host(address).length())
            .then(|| Prefix::containing(address, length).unmapped())
    };
    let error = |text| {
        format!("loadBalancerSourceRanges: {text:?} is not a prefix; write it like 192.0.2.0/24")
    };
    ranges.into_iter().map(|text| parse(text).ok_or_else(|| error(text))).collect()
}

/// Applies the annotations in `fields` to `items`. Each key is set only in the items on which it has an effect, so that
/// a Service with TCP and UDP ports can use a TCP-only key. An annotation that applies to no item is an error. `table`
/// is the part of the annotation's name between the prefix and the key.
pub fn apply<T: Settings>(
    service: &Service,
    fields: &Fields,
    table: &str,
    items: Vec<&mut T>,
    errors: &mut Vec<String>,
) {
    let keys = T::section().keys().filter(|key| fields.contains_key(key.name));
    let (count, mut objections) = (items.len(), Vec::new());
    for item in items {
        let (mut trial, mut effective) = (item.clone(), fields.clone());
        trial.update(fields);
        for (key, error) in keys.clone().filter_map(|key| Some((key.name, trial.objection(key)?))) {
            effective.remove(key);
            objections.push(key);
            let name = format!("{PREFIX}{table}{key}");
            if objections.iter().filter(|other| **other == key).count() == count
                && service.metadata.annotations.contains_key(&name)
            {
                errors.push(format!("annotation {name}: it {} ({})", error.message, error.hint));
            }
        }
        item.update(&effective);
    }
}
