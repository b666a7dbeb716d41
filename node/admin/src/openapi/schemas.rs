//! Collects the schemas of the API's types, and converts them to the forms that client generators handle best.

use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, Transform};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Value, json};

use super::{is_required, items, text};

/// Request schemas describe what the daemon accepts, and response schemas describe what it sends. A type that occurs in
/// both requests and responses uses its request schema, which is more permissive.
pub(crate) struct Schemas {
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl Schemas {
    pub(super) fn new() -> Schemas {
        let mut settings = SchemaSettings::draft2020_12();
        settings.definitions_path = "/components/schemas".into();
        Schemas {
            requests: settings.clone().for_deserialize().into_generator(),
            responses: settings.for_serialize().into_generator(),
        }
    }

    pub fn query<T: JsonSchema>(&mut self) -> Value {
        simplified(T::json_schema(&mut self.requests).into())
    }

    pub fn request<T: JsonSchema>(&mut self) -> Value {
        self.requests.subschema_for::<T>().into()
    }

    pub fn response<T: JsonSchema>(&mut self) -> Value {
        self.responses.subschema_for::<T>().into()
    }

    /// The named schemas.
    pub(super) fn finish(mut self) -> Value {
        let mut all = self.responses.take_definitions(false);
        all.values_mut().for_each(describe_omissions);
        all.extend(self.requests.take_definitions(false));
        all.into_iter().map(|(name, schema)| (name, simplified(schema))).collect()
    }
}

/// A reference to a named schema.
pub(super) fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// Restricts `schema` so that it does not accept null.
pub(super) fn without_null(schema: &Value) -> Value {
    let mut object = schema.as_object().cloned().unwrap_or_default();
    if schema["anyOf"][1]["type"] == "null" {
        object.remove("anyOf");
        let inner = schema["anyOf"][0].as_object().cloned().unwrap_or_default();
        object = inner.into_iter().chain(object).collect();
    } else if schema["type"][1] == "null" {
        object["type"] = schema["type"][0].clone();
    }
    if let Some(Value::Array(words)) = object.get_mut("enum") {
        words.retain(|word| !word.is_null());
    }
    object.into()
}

/// Adapts the schema of a response, in which an optional field is omitted instead of being null.
fn describe_omissions(schema: &mut Value) {
    let object = schema.clone();
    let Some(Value::Object(properties)) = schema.get_mut("properties") else { return };
    for (name, property) in properties {
        property.as_object_mut().and_then(|property| property.remove("default"));
        if !is_required(&object, name) {
            *property = without_null(property);
            property["description"] = replace_none(text(&property["description"]), "absent").into();
        }
    }
}

/// Joins the lines of a doc comment, and replaces Rust's `None` with `word`.
fn replace_none(comment: &str, word: &str) -> String {
    let line = Vec::from_iter(comment.split_whitespace()).join(" ");
    line.replace(". `None`", &format!(". It is {word}")).replace("`None`", word)
}

fn simplified(schema: Value) -> Value {
    let mut schema = Schema::try_from(schema).unwrap();
    RecursiveTransform(simplify).transform(&mut schema);
    schema.into()
}

fn simplify(schema: &mut Schema) {
    let Some(object) = schema.as_object_mut() else { return };
    if let Some(description) = object.get_mut("description") {
        *description = replace_none(text(description), "null").into();
    }
    object.retain(|keyword, value| keyword != "default" || !value.is_null());
    match object.get("format").map(text) {
        Some("uint") => object["format"] = "uint64".into(),
        Some("uint32") => _ = object.entry("maximum").or_insert(u32::MAX.into()),
        _ => {}
    }
    // Many tools, including schemathesis, do not support `prefixItems`, so replace it with `items`. The order
    // within a pair then appears only in the description.
    if let Some(Value::Array(mut parts)) = object.remove("prefixItems") {
        parts.dedup();
        let any = if parts.len() == 1 { parts.remove(0) } else { json!({ "anyOf": parts }) };
        object.insert("items".into(), any);
    }
    // Convert a `oneOf` of keywords to an `enum`, because client generators would otherwise create a union with a
    // separate type for each keyword.
    let variants = object.get("oneOf").cloned().unwrap_or_default();
    if variants.is_array() && items(&variants).all(|variant| variant["const"].is_string()) {
        let words = items(&variants).map(|variant| variant["const"].clone());
        let texts = items(&variants).map(|v| replace_none(text(&v["description"]), "null"));
        object.remove("oneOf");
        object.insert("type".into(), "string".into());
        object.insert("enum".into(), words.collect());
        object.insert("x-enum-descriptions".into(), texts.collect());
    }
}

impl JsonSchema for crate::Blob {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Blob".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        schemars::json_schema!({
            "description": "Bytes, such as the contents of a file, in base64.",
            "type": "string",
            "contentEncoding": "base64",
        })
    }
}
