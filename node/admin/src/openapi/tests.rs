//! Checks that the generated files are current, and that the description agrees with the types.

use std::collections::BTreeSet;
use std::path::Path;

use holdfast_schema::config::{
    BackendSpec, CheckStep, ClusterSpec, DiscoverySpec, GroupSpec, HealthCheck, HealthSpec,
    ListenerSpec, RuleSpec, SplitSpec,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{description, entries, file_text, is_required, items, page, text};
use crate::Route;

#[test]
fn api_description_and_reference_are_up_to_date() {
    let description = description();
    let file = file_text(&description);
    assert_eq!(serde_json::from_str::<Value>(&file).unwrap(), description);
    for (name, expected) in
        [("openapi.json", file), ("admin-api-reference.md", page::markdown(&description))]
    {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(name);
        if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
            std::fs::write(&path, &expected).unwrap();
        }
        assert!(
            std::fs::read_to_string(&path).unwrap_or_default() == expected,
            "docs/{name} does not match the code; regenerate it with `make generate`"
        );
    }
}

/// Calls `visit` with every member of every object in a value.
fn walk(value: &Value, visit: &mut dyn FnMut(&str, &Value)) {
    for (key, member) in entries(value) {
        visit(key, member);
        walk(member, visit);
    }
    items(value).for_each(|item| walk(item, visit));
}

#[test]
fn every_route_is_described_with_its_role() {
    let description = description();
    let mut ids = BTreeSet::new();
    for route in Route::ALL {
        let operation = &description["paths"][route.path()][route.method().to_lowercase()];
        assert_eq!(operation["x-role"], route.role().name(), "{route:?}");
        assert!(operation["responses"]["401"].is_object(), "{route:?}");
        assert!(ids.insert(text(&operation["operationId"])), "{route:?} repeats a route");
    }
}

#[test]
fn every_ref_resolves_and_names_are_distinct() {
    let description = description();
    walk(&description, &mut |key, value| {
        assert!(key != "$ref" || description.pointer(&text(value)[1..]).is_some(), "{value}");
    });
    for (name, _) in entries(&description["components"]["schemas"]) {
        // Reject names with digits, because schemars appends a number when two types have the same name.
        assert!(name.chars().all(|c| c.is_ascii_alphabetic()), "{name}");
        // A type must not have the name of a topic, because both become headings on the same page.
        assert!(items(&description["tags"]).all(|tag| tag["name"] != **name), "{name}");
    }
}

#[test]
fn descriptions_mention_no_rust_items() {
    walk(&description(), &mut |key, value| {
        if matches!(key, "description" | "summary" | "x-enum-descriptions") && !value.is_object() {
            let text = value.to_string().replace("db8::", "");
            let found =
                ["[`", "::", "`None`", "`Some"].into_iter().find(|word| text.contains(word));
            assert_eq!(found, None, "{text}");
        }
    });
}

/// Returns sample values that `schema` permits: every alternative, every keyword and both ends of each range. Sample
/// objects contain only required fields.
fn samples(schema: &Value, description: &Value) -> Vec<Value> {
    let of = |schema: &Value| samples(schema, description);
    if let Some(target) = schema["$ref"].as_str() {
        return of(description.pointer(&target[1..]).unwrap());
    }
    if let Some(words) = schema["enum"].as_array() {
        return words.clone();
    }
    let of_type = |kind: &Value| match (text(kind), text(&schema["format"])) {
        ("null", _) => vec![Value::Null],
        ("boolean", _) => vec![json!(false), json!(true)],
        ("integer", _) => vec![schema["minimum"].clone(), schema["maximum"].clone()],
        ("string", "ip") => vec![json!("192.0.2.1"), json!("2001:db8::1")],
        ("string", "ip-port") => vec![json!("192.0.2.1:0"), json!("[2001:db8::1]:80")],
        ("string", "ip-prefix") => vec![json!("192.0.2.0/24")],
        ("string", _) => vec![json!("200-299")],
        ("array", _) if schema["minItems"] == 1 => vec![json!([80, "200-299"])],
        ("array", _) => of(&schema["items"]).into_iter().map(|item| json!([item])).collect(),
        ("object", _) => {
            let fields =
                entries(&schema["properties"]).filter(|(name, _)| is_required(schema, name));
            vec![fields.map(|(name, field)| (name.clone(), of(field).remove(0))).collect()]
        }
        other => panic!("no sample for {other:?}"),
    };
    match &schema["type"] {
        Value::Null => items(&schema["anyOf"]).flat_map(of).collect(),
        Value::Array(kinds) => kinds.iter().flat_map(of_type).collect(),
        kind => of_type(kind),
    }
}

/// Adds the defaults to an object, as a director does with a request.
fn with_defaults(name: &str, object: Value) -> Value {
    let pointer = match name {
        "ClusterSpec" => "",
        "Listener" => "/listeners/0",
        "Group" => "/groups/0",
        "Health" => "/groups/0/health",
        "Backend" => "/groups/0/backends/0",
        "DiscoverySource" => "/groups/0/discovery/0",
        _ => return object,
    };
    let mut spec =
        json!({ "listeners": [0], "groups": [{ "health": 0, "backends": [0], "discovery": [0] }] });
    *spec.pointer_mut(pointer).unwrap() = object;
    crate::json_defaults::all(&mut spec);
    spec.pointer(pointer).unwrap().clone()
}

/// Checks that a type accepts the samples of each field, and that it writes only described fields.
fn check_object<T: Default + Serialize + DeserializeOwned>(name: &str, description: &Value) {
    let schema = &description["components"]["schemas"][name];
    for (field, _) in entries(&json!(T::default())) {
        assert!(schema["properties"][field].is_object(), "{name}.{field} is not described");
    }
    let smallest = samples(schema, description).remove(0);
    for (field, property) in entries(&schema["properties"]) {
        let mut is_written = false;
        for sample in samples(property, description) {
            let mut object = smallest.clone();
            object[field] = sample.clone();
            let object = with_defaults(name, object);
            let read: T = serde_json::from_value(object)
                .unwrap_or_else(|error| panic!("{name}.{field} = {sample}: {error}"));
            let written = &json!(read)[field];
            // Skip the comparison for nested objects, because serialization adds default values that the sample lacks.
            let is_nested = sample.is_object() || sample[0].is_object();
            assert!(
                written.is_null() || is_nested || *written == sample,
                "{name}.{field}: {written}"
            );
            is_written |= !written.is_null() || sample == json!({});
        }
        assert!(is_written, "{name}.{field} is ignored");
    }
}

#[test]
fn configuration_accepts_every_described_keyword_and_limit() {
    let description = description();
    check_object::<ClusterSpec>("ClusterSpec", &description);
    check_object::<ListenerSpec>("Listener", &description);
    check_object::<RuleSpec>("Rule", &description);
    check_object::<SplitSpec>("Split", &description);
    check_object::<GroupSpec>("Group", &description);
    check_object::<HealthSpec>("Health", &description);
    check_object::<HealthCheck>("HealthCheck", &description);
    check_object::<CheckStep>("CheckStep", &description);
    check_object::<BackendSpec>("Backend", &description);
    check_object::<DiscoverySpec>("DiscoverySource", &description);
}
