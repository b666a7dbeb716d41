//! Generates the admin API's OpenAPI 3.1 description (docs/openapi.json) from the table of routes, the serde types and
//! the key table. The reference page (docs/admin-api-reference.md) is then generated from that description.
//!
//! Only tests compile this module. The daemon serves the generated file, and takes the known fields of requests from it.
//!
//! The description's extensions give an operation's lowest role (`x-role`), its treatment of dry runs (`x-dry-run`), a
//! field's key in the cluster file (`x-key`), and the meanings of keywords (`x-enum-descriptions`). Rules that involve
//! several fields appear only as text, so a request that matches its schema can still fail with `invalid`.

mod page;
mod schemas;
mod tests;

pub(crate) use schemas::Schemas;
use serde_json::{Map, Value, json};

use crate::{DryRun, ErrorBody, ErrorCode, Route};

const INTRODUCTION: &str = "\
Every director serves this API on its Unix socket, and over TLS at its `admin-address` if it has one. An operation's \
`x-role` is the lowest role that may use it. Later releases may add fields and keywords to responses, so clients must \
ignore those that they do not know. The descriptions of the configuration's fields name other fields by their keys in \
the cluster file, which `x-key` gives where the two differ. See docs/how-to/remote-access.md#admin-api.";

/// A row of the table of routes.
pub(crate) struct Operation {
    pub route: Route,
    pub topic: &'static str,
    /// The row's doc comment.
    pub text: &'static str,
    /// The schema of an object whose properties are the query's parameters.
    pub query: Option<Value>,
    pub body: Option<Value>,
    pub status: u16,
    pub response: Value,
}

impl Operation {
    fn describe(&self) -> Value {
        let (name, text) = (format!("{:?}", self.route), self.text.trim());
        let summary = first_sentence(text);
        let mut operation = json!({
            "operationId": name[..1].to_lowercase() + &name[1..],
            "tags": [self.topic],
            "summary": summary,
            "x-role": self.route.role(),
            "x-dry-run": self.route.dry_run().name(),
            "parameters": self.parameters(),
            "security": [{ "token": [] }],
            "responses": self.responses(),
        });
        if summary != text {
            operation["description"] = text[summary.len()..].trim().into();
        }
        if let Some(body) = &self.body {
            let schema = schemas::without_null(body);
            operation["requestBody"] =
                json!({ "required": schema == *body, "content": json_content(&schema) });
        }
        operation
    }

    fn parameters(&self) -> Vec<Value> {
        let segments = self.route.path().split('/');
        let in_path = segments.filter_map(|s| s.strip_prefix('{')?.strip_suffix('}')).map(|name| {
            let schema = match name {
                "revision" => json!({ "type": "integer", "format": "uint64", "minimum": 1 }),
                // The schema `Name` is too strict here, because the name of a discovered backend contains its address.
                "name" if self.route == Route::Backend => {
                    json!({ "type": "string", "minLength": 1 })
                }
                _ => schemas::reference("Name"),
            };
            json!({ "name": name, "in": "path", "required": true, "schema": schema })
        });
        let in_query = self.query.iter().flat_map(|query| {
            entries(&query["properties"]).map(move |(name, property)| {
                let mut schema = schemas::without_null(property);
                let description = schema.as_object_mut().and_then(|s| s.remove("description"));
                json!({
                    "name": name,
                    "in": "query",
                    "required": is_required(query, name),
                    "description": description,
                    "schema": schema,
                })
            })
        });
        let dry_run = (self.route.dry_run() == DryRun::Honoured).then_some("DryRun");
        let common = dry_run.into_iter().chain(["Strict"]);
        let common =
            common.map(|name| json!({ "$ref": format!("#/components/parameters/{name}") }));
        in_path.chain(in_query).chain(common).collect()
    }

    fn responses(&self) -> Value {
        let content = match &self.response {
            Value::Bool(_) => json_content(&json!({ "type": "object" })),
            text if text["type"] == "string" => json!({ "text/plain": { "schema": text } }),
            schema => json_content(schema),
        };
        let description = if self.status == 202 { "Accepted." } else { "Success." };
        let mut responses = json!({});
        responses[self.status.to_string()] =
            json!({ "description": description, "content": content });
        for code in self.errors() {
            responses[code.http_status().to_string()] =
                json!({ "$ref": format!("#/components/responses/{code:?}") });
        }
        responses
    }

    /// The errors that the operation may return.
    fn errors(&self) -> Vec<ErrorCode> {
        use ErrorCode::*;
        let route = self.route;
        let writes = route.method() != "GET";
        let has_input = writes || self.query.is_some() || route.path().contains('{');
        let changes_configuration =
            matches!(route, Route::Confirm | Route::PutService | Route::RemoveService)
                || self.response == schemas::reference("EditResponse");
        let errors = [
            (BadRequest, true),
            (Unauthenticated, true),
            (NotAllowed, route != Route::Identity),
            (NotFound, has_input),
            (RevisionConflict, changes_configuration),
            // Reading the history can fail a precondition too, if the cluster's format is too old to serve.
            (Precondition, writes || matches!(route, Route::History | Route::Revision)),
            (Invalid, writes),
            (Internal, true),
            (Unsupported, writes),
            (Unavailable, true),
        ];
        errors.into_iter().filter_map(|(code, applies)| applies.then_some(code)).collect()
    }
}

/// The OpenAPI description.
fn description() -> Value {
    let mut schemas = Schemas::new();
    let (mut paths, mut tags) = (json!({}), Vec::new());
    for route in Route::ALL {
        let operation = route.operation(&mut schemas);
        paths[route.path()][route.method().to_lowercase()] = operation.describe();
        tags.push(json!({ "name": operation.topic }));
    }
    tags.dedup();
    let error = schemas.response::<ErrorBody>();
    let schemas = schemas.finish();
    let responses: Map<String, Value> = keywords(&schemas["ErrorCode"])
        .map(|(word, description)| {
            let code: ErrorCode = serde_json::from_value(word.into()).unwrap();
            let response = json!({ "description": description, "content": json_content(&error) });
            (format!("{code:?}"), response)
        })
        .collect();
    let switch = |name: &str, text: &str| json!({ "name": name, "in": "query", "description": text, "schema": { "type": "boolean" } });
    let dry_run = "Validates the change without making it.";
    let strict = "Refuses unknown fields and parameters, instead of listing them in the response's `request_warnings`.";
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Holdfast admin API", "version": "1", "description": INTRODUCTION },
        "tags": tags,
        "paths": paths,
        "components": {
            "schemas": schemas,
            "parameters": {
                "DryRun": switch("dry_run", dry_run),
                "Strict": switch("strict", strict),
            },
            "responses": responses,
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "A token from `holdfast token add`. The Unix socket needs none.",
                },
            },
        },
    })
}

/// Formats the description with one line for each field of a type, which keeps the file and its diffs small.
fn file_text(description: &Value) -> String {
    fn write(value: &Value, depth: usize) -> String {
        const DEEPEST_LINE: usize = 5;
        let compact = value.to_string();
        if !value.is_object() || depth == DEEPEST_LINE || compact.len() <= 100 {
            return compact;
        }
        let indent = " ".repeat(depth);
        let lines: Vec<_> = entries(value)
            .map(|(key, value)| format!("{indent} {}: {}", json!(key), write(value, depth + 1)))
            .collect();
        format!("{{\n{}\n{indent}}}", lines.join(",\n"))
    }
    write(description, 0) + "\n"
}

fn json_content(schema: &Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

fn first_sentence(text: &str) -> &str {
    text.find(". ").map_or(text, |end| &text[..=end])
}

/// The members of a JSON object, or an empty iterator if `value` is not an object.
fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// The items of a JSON array, or an empty iterator if `value` is not an array.
fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The text of a string, or an empty string for any other value.
fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn is_required(object: &Value, property: &str) -> bool {
    items(&object["required"]).any(|name| name == property)
}

/// The keywords of an enumeration, each with its description.
fn keywords(schema: &Value) -> impl Iterator<Item = (&str, &str)> {
    items(&schema["enum"]).map(text).zip(items(&schema["x-enum-descriptions"]).map(text))
}
