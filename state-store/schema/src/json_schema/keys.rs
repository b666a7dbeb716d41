//! Derives the schemas of the configuration's objects from the key table.
//!
//! A key's declaration gives its type, range and description. To find out whether a field is optional or nullable, this
//! module tries to deserialise an object in which the field is absent or null. The schema therefore agrees with the
//! serde attributes.

use std::ops::RangeInclusive;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::{Name, named_schema, with_null};
use crate::config::keys::{
    BACKEND, CLUSTER, FURTHER_CHECK, HEALTH, Key, Kind, LISTENER, Only, Presence, Section,
};
use crate::config::{
    BackendSpec, CheckStep, ClusterSpec, DiscoverySpec, GroupSpec, HealthCheck, HealthSpec, Keys,
    ListenerSpec, NumberSet, OwnerSpec, RuleSpec, Settings, SiteSpec, SplitSpec, limits,
};
use crate::prefix::Prefix;

/// Defines a named JSON schema for each listed type. Each type holds the keys of one configuration section.
macro_rules! objects {
    ($($type:ty: $name:literal $description:literal;)*) => {
        $(named_schema!($type, $name, |generator| {
            let keys = Vec::from_iter(<$type>::section().keys());
            settings::<$type>($description, &keys, <$type>::section(), generator).try_into().unwrap()
        });)*

        /// A reference to the schema of a section's object.
        #[inline]
        fn section_reference(section: &Section, generator: &mut SchemaGenerator) -> Value {
            $(if section.title == <$type>::section().title {
                return generator.subschema_for::<$type>().into();
            })*
            if section.title == FURTHER_CHECK.title {
                return generator.subschema_for::<HealthCheck>().into();
            }
            assert_eq!(section.title, HEALTH.title, "this section has no object");
            generator.subschema_for::<HealthSpec>().into()
        }
    };
}

objects! {
    ListenerSpec: "Listener" "A VIP, its ports and protocol, and how their traffic is handled.";
    SiteSpec: "Site" "A web site: its names, addresses, certificates, servers and rules.";
    RuleSpec: "Rule" "Conditions on a request, and the action for the requests that meet them.";
    SplitSpec: "Split" "A group and its share of a rule's requests.";
    GroupSpec: "Group" "A set of backends.";
    BackendSpec: "Backend" "A server that receives sessions.";
    DiscoverySpec: "DiscoverySource" "A source of backends.";
    OwnerSpec: "Owner" "The addresses and the number of listeners that an owner may use.";
    CheckStep: "CheckStep" "A request of a health check, and the conditions that its reply must all meet.";
}

// The keys of the section `health` are divided between two objects.
named_schema!(HealthCheck, "HealthCheck", |generator| {
    let (text, keys) = ("What a single check sends and expects.", Vec::from_iter(HEALTH.parts[0]));
    settings::<HealthCheck>(text, &keys, &HEALTH, generator).try_into().unwrap()
});

named_schema!(HealthSpec, "Health", |generator| {
    let text = "How the backends of a group are checked.";
    let mut schema =
        settings::<HealthSpec>(text, &Vec::from_iter(HEALTH.parts[1]), &HEALTH, generator);
    schema["properties"]["check"] = generator.subschema_for::<HealthCheck>().into();
    schema["properties"]["check"]["description"] = "The check.".into();
    schema["required"] = json!(["check"]);
    schema.try_into().unwrap()
});

named_schema!(ClusterSpec, "ClusterSpec", |generator| {
    let fields = [
        ("lip_pool", "lip-pool"),
        ("lips_per_director", "lips-per-director"),
        ("listeners", "listener"),
        ("groups", "group"),
    ];
    let mut properties = json!({});
    for (field, name) in fields.into_iter().chain([
        ("sites", "site"),
        ("owners", "owner"),
        ("session_copies", "session-copies"),
    ]) {
        let key = CLUSTER.key(name).unwrap();
        properties[field] = value(&key.kind, generator);
        properties[field]["description"] = key.description.into();
        properties[field]["x-key"] = name.into();
    }
    schemars::json_schema!({
        "description": "The cluster's services.",
        "type": "object",
        "properties": properties,
        "required": fields.map(|(field, _)| field),
    })
});

/// The schema of the object that holds `keys`, which belong to `section`.
fn settings<T: Keys + Serialize + DeserializeOwned>(
    description: &str,
    keys: &[&Key],
    section: &Section,
    generator: &mut SchemaGenerator,
) -> Value {
    let accepts = |key: &Key, value: Option<Value>| {
        let Value::Object(mut object) = json!(T::default()) else { unreachable!() };
        object.remove(key.json_name());
        object.extend(value.map(|value| (key.json_name().to_owned(), value)));
        serde_json::from_value::<T>(object.into()).is_ok()
    };
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for key in keys {
        let mut schema = value(&key.kind, generator);
        let mut text = key.description.to_owned();
        let is_nullable = accepts(key, Some(Value::Null));
        // Adjust the fields whose JSON form differs from their key in the cluster file.
        match (&key.kind, key.json_name()) {
            (Kind::MillisOrNever(_), _) if is_nullable => text += " Null stands for `\"never\"`.",
            (Kind::MillisOrNever(_), _) => {
                let millis = json!({ "type": "object", "properties": { "millis": schema }, "required": ["millis"] });
                schema = json!({ "anyOf": [millis, { "type": "string", "enum": ["never"] }] });
            }
            (Kind::Endpoint, _) => text += " An address without a port has port 0.",
            (Kind::Texts, _) => schema["maxItems"] = key.max_texts().into(),
            (_, "name") if section.title == BACKEND.title => {
                schema = json!({ "type": "string" });
                text += " A discovered backend is named `SOURCE@ADDRESS`.";
            }
            (_, "port") if section.title == LISTENER.title => {
                text += " A listener with `ports` has the lowest of them here.";
            }
            (_, "group") if section.title == LISTENER.title => {
                schema = json!({ "type": "string", "maxLength": limits::NAME_CHARS });
                text += " This field is then empty.";
            }
            _ => {}
        }
        if is_nullable {
            schema = with_null(schema);
        }
        if key.has_json_default() && section.title != crate::config::keys::OWNER.title
            || accepts(key, None) && !matches!(key.presence, Presence::Required)
        {
            text.extend(key.only.iter().map(|only| condition(only, section)));
            match (&key.presence, T::default().get(key.name)) {
                (Presence::Absent(behaviour), _) => text += &format!(" If not set: {behaviour}."),
                (Presence::Optional, Some(default)) => schema["default"] = json!(default),
                _ => {}
            }
        } else {
            required.push(key.json_name());
        }
        if key.name != key.json_name() {
            schema["x-key"] = key.name.into();
        }
        schema["description"] = text.into();
        properties.insert(key.json_name().to_owned(), schema);
    }
    let mut schema = json!({
        "description": format!("{description} See docs/configuration.md."),
        "type": "object",
        "properties": properties,
    });
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    schema
}

/// A sentence that states when a key has an effect.
fn condition(only: &Only, section: &Section) -> String {
    let other = section.key(only.key()).map_or(only.key(), Key::json_name);
    match only {
        Only::Is(_, words) => format!(" Only if `{other}` is `{}`.", words.join("` or `")),
        Only::With(_) => format!(" Only with `{other}`."),
        Only::Without(_) => format!(" Not with `{other}`."),
    }
}

#[inline]
fn value(kind: &Kind, generator: &mut SchemaGenerator) -> Value {
    let text = || json!({ "type": "string", "maxLength": limits::TEXT_BYTES });
    match kind {
        Kind::Name => generator.subschema_for::<Name>().into(),
        // The first releases set no limit on the length of their texts.
        Kind::Text | Kind::Path | Kind::Interface => json!({ "type": "string" }),
        Kind::Texts => json!({ "type": "array", "items": text(), "maxItems": limits::TEXTS }),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::Integer(range) | Kind::Millis(range) | Kind::MillisOrNever(range) => integer(range),
        Kind::Numbers(_) => generator.subschema_for::<NumberSet>().into(),
        Kind::OneOf(words) => json!({ "type": "string", "enum": words }),
        Kind::Address => json!({ "type": "string", "format": "ip" }),
        Kind::Socket | Kind::Endpoint => json!({ "type": "string", "format": "ip-port" }),
        Kind::Prefixes => generator.subschema_for::<Vec<Prefix>>().into(),
        Kind::Table(section) => section_reference(section, generator),
        Kind::Tables(section) => {
            json!({ "type": "array", "items": section_reference(section, generator) })
        }
        Kind::Overrides(section) => {
            assert_eq!(section.title, HEALTH.title, "this section has no overrides");
            generator.subschema_for::<HealthOverrides>().into()
        }
    }
}

fn integer(range: &RangeInclusive<u32>) -> Value {
    // Set the format `int64` for large ranges, because client generators otherwise choose a signed 32-bit type.
    let mut schema = json!({ "type": "integer", "minimum": range.start(), "maximum": range.end() });
    if i32::try_from(*range.end()).is_err() {
        schema["format"] = "int64".into();
    }
    schema
}

struct HealthOverrides;

named_schema!(HealthOverrides, "HealthOverrides", |generator| {
    let mut schema = overrides(&HEALTH, generator);
    schema["description"] = "A backend's own values for keys of its group's health check. The fields are named as in the \
        cluster file, and durations are in milliseconds. See docs/configuration.md."
        .into();
    schema.try_into().unwrap()
});

/// The schema of a table whose JSON properties are named after the configuration keys rather than the Rust fields.
#[inline]
fn overrides(section: &Section, generator: &mut SchemaGenerator) -> Value {
    let mut properties = json!({});
    for key in section.keys() {
        properties[key.name] = match &key.kind {
            Kind::Tables(inner) => json!({ "type": "array", "items": overrides(inner, generator) }),
            kind => value(kind, generator),
        };
        properties[key.name]["description"] = key.summary().into();
    }
    json!({ "type": "object", "properties": properties })
}
