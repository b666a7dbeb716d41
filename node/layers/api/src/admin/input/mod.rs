//! Checks the names in a request's query and body before its handler runs, so that no input is dropped unnoticed. This
//! module does no I/O.
//!
//! Every route accepts the switches `dry_run` and `strict`, in the query or at the top level of the body. This module
//! removes the switches and fills in defaults for omitted fields.
//!
//! These inputs are a `bad-request`:
//!
//! - another spelling or a near miss of a known name, such as `basic-auth`, `basicAuth` or `alow`. The error gives the
//!   right name;
//! - a body field in the query, a query parameter in the body, or `dry_run` in a nested object;
//! - an unknown name on a route with filters, in a token, or in `PATCH`;
//! - an unknown field beside `spec` in a request for an item or service, in a request to remove either, or directly in
//!   a service's `spec`.
//!
//! Any other name is ignored with a warning, including `revision` from a response.

pub mod count;
mod shapes;
#[cfg(test)]
mod tests;
mod unique;

use std::collections::HashSet;

use axum::body::Bytes;
use holdfast_admin::{ErrorCode, Route, json_defaults};
use holdfast_schema::config::closest;
use serde_json::{Map, Value};

use super::error::ApiError;
pub use shapes::DESCRIPTION;
use shapes::Shape;

/// The maximum number of different unknown fields in a request. It bounds the search for similar names.
const MAX_UNKNOWN: usize = 100;

/// Pairs of a switch's name and a word that a client may use for it. If an unknown name resembles the word, the switch
/// is suggested. The last two words are what other products' APIs call a dry run.
const SWITCHES: [(&str, &str); 4] = [
    ("strict", "strict"),
    ("dry_run", "dryrun"),
    ("dry_run", "validateonly"),
    ("dry_run", "onlyvalidate"),
];

/// A checked request.
#[derive(Debug)]
pub struct Input {
    /// The query for the handler.
    pub query: String,
    /// The body for the handler.
    pub body: Bytes,
    /// Whether the client has requested a dry run.
    pub dry_run: bool,
    /// Describes each field or parameter that is ignored. If several items of one type have the same ignored field, it
    /// is reported once.
    pub warnings: Vec<String>,
    /// Whether the body is a group without `health`.
    pub omits_check: OmitsCheck,
}

/// Tells a handler that the client omitted a group's health check, whose default depends on the group's listeners.
#[derive(Clone, Copy, Debug)]
pub struct OmitsCheck(pub bool);

fn refusal(message: impl Into<String>) -> ApiError {
    let hint = "nothing was changed; `GET /v1/openapi.json` describes the fields";
    ApiError::new(ErrorCode::BadRequest, message, hint)
}

/// Formats a name from the client's request for use in a message.
fn shown(name: &str) -> String {
    name.chars().take(64).flat_map(char::escape_default).collect()
}

impl Input {
    /// Checks a request.
    pub fn read(route: Route, query: &str, mut body: Bytes) -> Result<Input, ApiError> {
        let (mut parameters, mut fields) = (parse_query(query)?, parse_body(&body)?);
        let shapes = shapes::of(route);
        // A client may read an item and send it back. The item's `version` then serves as `expected_version`, so that
        // the request cannot undo changes that were made in between.
        let version =
            fields.get("version").filter(|_| shapes.body.fields.contains_key("expected_version"));
        if let Some(version) = version.cloned() {
            fields.entry("expected_version").or_insert(version);
        }
        let sent = fields.len();
        let dry_run = take_switch("dry_run", &mut parameters, &mut fields)?;
        let is_strict = take_switch("strict", &mut parameters, &mut fields)?;
        // This switch has no effect, but clients of earlier releases send it.
        take_switch("keep_serving", &mut parameters, &mut fields)?;
        // Generated clients send an empty string for a field that was never set, which must not waive the guards.
        fields.retain(|name, value| {
            name != "force" || value.as_str().is_none_or(|reason| !reason.trim().is_empty())
        });
        let mut walk = Walk { is_strict, ..Walk::default() };
        for name in &shapes.read_only {
            if fields.remove(name).is_some() && name != "version" {
                walk.ignore(format!("read-only field `{name}`"), false)?;
            }
        }
        walk.object(&shapes.query, &parameters, Place::Query(&shapes.body))?;
        walk.object(&shapes.body, &fields, Place::Body(&shapes.query))?;
        let warnings = walk.warnings;
        let has_check = fields.get("spec").is_some_and(|spec| spec.get("health").is_some());
        let omits_check = OmitsCheck(route == Route::PutGroup && !has_check);
        let complete = match route {
            Route::PutSite => |_: &mut Value| false,
            Route::PutListener => json_defaults::listener,
            Route::PutGroup => json_defaults::group,
            Route::PutBackend => json_defaults::backend,
            _ => json_defaults::all,
        };
        if fields.get_mut("spec").is_some_and(complete) || fields.len() != sent {
            body = serde_json::to_vec(&fields).map_err(|e| refusal(e.to_string()))?.into();
        }
        let query = serde_urlencoded::to_string(&parameters).map_err(|e| refusal(e.to_string()))?;
        Ok(Input { query, body, dry_run, warnings, omits_check })
    }
}

fn parse_query(query: &str) -> Result<Map<String, Value>, ApiError> {
    let pairs: Vec<(String, String)> =
        serde_urlencoded::from_str(query).map_err(|e| refusal(e.to_string()))?;
    let mut parameters = Map::new();
    for (name, value) in pairs {
        if parameters.insert(name.clone(), value.into()).is_some() {
            return Err(refusal(format!("duplicate parameter `{}`", shown(&name))));
        }
    }
    Ok(parameters)
}

fn parse_body(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    if body.trim_ascii().is_empty() {
        return Ok(Map::new());
    }
    match unique::parse(body).map_err(|e| refusal(format!("the body is not valid JSON: {e}")))? {
        Value::Object(fields) => Ok(fields),
        // Accept `null`, because `holdfast` sends it to the routes that take no body.
        Value::Null => Ok(Map::new()),
        _ => Err(refusal("the body must be a JSON object")),
    }
}

fn take_switch(
    name: &str,
    parameters: &mut Map<String, Value>,
    fields: &mut Map<String, Value>,
) -> Result<bool, ApiError> {
    let in_query = parameters.remove(name).map(|v| v.as_str()?.to_ascii_lowercase().parse().ok());
    match (in_query, fields.remove(name).map(|value| value.as_bool())) {
        (Some(None), _) | (_, Some(None)) => {
            Err(refusal(format!("`{name}` must be true or false")))
        }
        (Some(a), Some(b)) if a != b => {
            Err(refusal(format!("`{name}` has different values in the query and in the body")))
        }
        (a, b) => Ok(a.or(b) == Some(Some(true))),
    }
}

/// The position of a value in a request. `Query` holds the expected shape of the body, and `Body` holds that of the
/// query. This lets the check recognise a body field that was sent in the query, and vice versa.
#[derive(Clone, Copy)]
enum Place<'p> {
    Query(&'p Shape),
    Body(&'p Shape),
    Field(&'p Place<'p>, &'p str),
    Item(&'p Place<'p>, usize),
}

impl Place<'_> {
    fn path(self) -> String {
        match self {
            Place::Query(_) | Place::Body(_) => String::new(),
            Place::Field(Place::Query(_) | Place::Body(_), name) => shown(name),
            Place::Field(parent, name) => format!("{}.{}", parent.path(), shown(name)),
            Place::Item(parent, index) => format!("{}[{index}]", parent.path()),
        }
    }
}

#[derive(Default)]
struct Walk<'v> {
    is_strict: bool,
    seen: HashSet<(*const Shape, &'v str)>,
    warnings: Vec<String>,
}

impl<'v> Walk<'v> {
    /// Checks the field names in a value. A value of the wrong type is skipped, because the handler refuses it.
    fn value(&mut self, shape: &Shape, value: &'v Value, at: Place<'_>) -> Result<(), ApiError> {
        match (value, &shape.members) {
            (Value::Array(items), Some(inner)) => {
                let mut items = items.iter().enumerate();
                items.try_for_each(|(index, item)| self.value(inner, item, Place::Item(&at, index)))
            }
            (Value::Object(map), Some(inner)) => map
                .iter()
                .try_for_each(|(key, item)| self.value(inner, item, Place::Field(&at, key))),
            _ if shape.fields.is_empty() => Ok(()),
            (Value::Object(fields), None) => self.object(shape, fields, at),
            // Refuse an array in place of an object, because serde would assign its items to the fields by position.
            (Value::Array(_), None) => Err(refusal(format!("`{}` must be an object", at.path()))),
            _ => Ok(()),
        }
    }

    fn object(
        &mut self,
        shape: &Shape,
        fields: &'v Map<String, Value>,
        at: Place<'_>,
    ) -> Result<(), ApiError> {
        let Some(shape) = shape.variant(fields) else { return Ok(()) };
        for (name, value) in fields {
            let place = Place::Field(&at, name);
            if let Some(inner) = shape.fields.get(name) {
                self.value(inner, value, place)?;
            } else if self.seen.insert((shape, name)) {
                let kind = if matches!(at, Place::Query(_)) { "parameter" } else { "field" };
                let subject = format!("unknown {kind} `{}`", place.path());
                if let Some(meant) = intended(shape, name, at) {
                    return Err(refusal(format!("{subject}; did you mean {meant}?")));
                }
                self.ignore(subject, shape.is_closed)?;
            }
        }
        Ok(())
    }

    fn ignore(&mut self, subject: String, is_closed: bool) -> Result<(), ApiError> {
        if self.is_strict || is_closed {
            return Err(refusal(subject));
        }
        if self.warnings.len() == MAX_UNKNOWN {
            return Err(refusal(format!("{subject} and {MAX_UNKNOWN} others")));
        }
        self.warnings.push(subject + " is ignored");
        Ok(())
    }
}

/// Describes the known field that a client probably meant.
fn intended(shape: &Shape, name: &str, at: Place<'_>) -> Option<String> {
    let word = shapes::spelling(name);
    let word = match word.as_str() {
        "dry" => "dryrun",
        "allowlist" | "whitelist" => "allow",
        "denylist" | "blocklist" | "blacklist" => "deny",
        other => other,
    };
    let (switches, elsewhere) = match at {
        Place::Query(body) => (&SWITCHES[..], Some((body, "body"))),
        Place::Body(query) => (&SWITCHES[..], Some((query, "query"))),
        _ => (&SWITCHES[1..], None),
    };
    if let Some((switch, _)) = switches.iter().find(|(_, s)| closest(word, [*s]).is_some()) {
        return Some(format!("`{switch}`, in the query or at the top of the body"));
    }
    shape.similar(word).map(|field| format!("`{field}`")).or_else(|| {
        let (other, part) = elsewhere?;
        Some(format!("`{}` in the {part}", other.similar(word)?))
    })
}
