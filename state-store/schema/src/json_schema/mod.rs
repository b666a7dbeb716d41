//! Defines the schemas of the values whose JSON form cannot be derived from their types.
//!
//! Only the tests of `holdfast-admin` call this module. Its functions are `#[inline]`, so that only those tests generate
//! their machine code.

mod keys;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use crate::config::{NumberSet, limits};
use crate::endpoint::Endpoint;
use crate::flow::{FlowKey, Protocol};
use crate::prefix::Prefix;

/// Gives a type a named schema.
macro_rules! named_schema {
    ($type:ty, $name:expr, |$generator:pat_param| $schema:expr) => {
        impl JsonSchema for $type {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                $name.into()
            }

            #[inline]
            fn json_schema($generator: &mut SchemaGenerator) -> Schema {
                $schema
            }
        }
    };
}
use named_schema;

/// A text that passes [`crate::config::check_name`].
struct Name;

named_schema!(Name, "Name", |_| json_schema!({
    "description": format!(
        "A name. It has 1 to {} letters, digits, `.`, `_` or `-`, and begins with a letter or digit.",
        limits::NAME_CHARS
    ),
    "type": "string",
    "pattern": format!("^[A-Za-z0-9][A-Za-z0-9._-]{{0,{}}}$", limits::NAME_CHARS - 1),
}));

named_schema!(Endpoint, "Endpoint", |_| json_schema!({
    "description": "An address with or without a port: `192.0.2.1`, `192.0.2.1:40000` or `[2001:db8::1]:40000`.",
    "type": "string",
    "format": "ip-endpoint",
}));

named_schema!(Prefix, "Prefix", |_| json_schema!({
    "description": "A prefix without host bits, such as `192.0.2.0/24`. A request may also give a single address.",
    "type": "string",
    "format": "ip-prefix",
}));

named_schema!(NumberSet, "NumberSet", |_| {
    let number = json_schema!({ "type": "integer", "minimum": 1, "maximum": u16::MAX });
    let range = json_schema!({ "type": "string", "pattern": "^(all|[0-9]{1,5}(-[0-9]{1,5})?)$" });
    json_schema!({
        "description": "A number, a range such as `\"8000-8100\"`, a list of both, or `\"all\"`.",
        "anyOf": [number, range, { "type": "array", "minItems": 1, "items": { "anyOf": [number, range] } }],
    })
});

named_schema!(FlowKey, "FlowKey", |generator| {
    let mut protocol = generator.subschema_for::<Protocol>();
    protocol.insert("description".into(), "The transport protocol.".into());
    json_schema!({
        "description": "One direction of a session.",
        "type": "object",
        "properties": {
            "protocol": protocol,
            "src": { "type": "string", "description": "The source address and port." },
            "dst": { "type": "string", "description": "The destination address and port." },
        },
        "required": ["protocol", "src", "dst"],
    })
});

/// Extends `schema` so that it also accepts null.
fn with_null(mut schema: Value) -> Value {
    if !schema["type"].is_string() {
        return json!({ "anyOf": [schema, { "type": "null" }] });
    }
    schema["type"] = json!([schema["type"], "null"]);
    if let Some(Value::Array(words)) = schema.get_mut("enum") {
        words.push(Value::Null);
    }
    schema
}
