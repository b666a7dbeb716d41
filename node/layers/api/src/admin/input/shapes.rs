//! Extracts the known fields of each route's requests from the API's OpenAPI description.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use holdfast_admin::Route;
use holdfast_schema::config::{closest, keys};
use serde_json::{Map, Value};

/// A test of the crate `holdfast-admin` generates this file from the API's types, and fails if it is outdated.
pub const DESCRIPTION: &str = include_str!("../../../../../../docs/openapi.json");

/// The names that a JSON value may contain.
#[derive(Clone, Default)]
pub struct Shape {
    /// The fields of an object.
    pub fields: BTreeMap<String, Shape>,
    /// The shape of a list's items, or of a map's values.
    pub members: Option<Box<Shape>>,
    /// Whether every unknown field is an error. This is set where ignoring a misspelt filter or restriction would widen
    /// the request's effect.
    pub is_closed: bool,
    /// The forms of a tagged object, each with the name and the value of its tag.
    pub variants: Vec<(String, Value, Shape)>,
    /// Looks up a field by the normalized [`spelling`] of its name, either in the API or in the cluster file.
    spellings: BTreeMap<String, String>,
    /// Like `spellings`, for the fields of required nested objects. For example, it maps `path` to `check.path`.
    nested: BTreeMap<String, String>,
}

/// The input of a route.
pub struct Shapes {
    pub query: Shape,
    pub body: Shape,
    /// The fields that appear only in `GET` responses. A client includes them if it sends that response back.
    pub read_only: Vec<String>,
}

pub fn of(route: Route) -> &'static Shapes {
    static ALL: LazyLock<Vec<Shapes>> = LazyLock::new(|| {
        let mut description = serde_json::from_str(DESCRIPTION).expect("the description is JSON");
        add_declared_keys(&mut description);
        Route::ALL.iter().map(|route| Shapes::new(*route, &description)).collect()
    });
    &ALL[route as usize]
}

/// Adds the keys of the key table, so that a new key is known before the description is regenerated.
fn add_declared_keys(description: &mut Value) {
    let schemas = &mut description["components"]["schemas"];
    for (object, parts) in [
        ("Listener", keys::LISTENER.parts),
        ("Site", keys::SITE.parts),
        ("Rule", keys::RULE.parts),
        ("Split", keys::SPLIT.parts),
        ("Group", keys::GROUP.parts),
        ("Backend", keys::BACKEND.parts),
        ("DiscoverySource", keys::DISCOVERY.parts),
        ("Owner", keys::OWNER.parts),
        ("CheckStep", keys::STEP.parts),
        ("HealthCheck", &keys::HEALTH.parts[..1]),
        ("Health", &keys::HEALTH.parts[1..]),
        ("HealthOverrides", keys::HEALTH.parts),
    ] {
        let Value::Object(fields) = &mut schemas[object]["properties"] else { continue };
        for key in parts.iter().copied().flatten() {
            let name = if object == "HealthOverrides" { key.name } else { key.json_name() };
            fields.entry(name).or_insert(Value::Null);
        }
    }
}

/// Normalizes a name for comparison: converts it to lower case, and removes separators and the suffix `_ms` or `_s`.
pub fn spelling(name: &str) -> String {
    let name = name.strip_suffix("_ms").or(name.strip_suffix("_s")).unwrap_or(name);
    name.chars().filter(|c| c.is_alphanumeric()).take(64).flat_map(char::to_lowercase).collect()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema["properties"].as_object().into_iter().flatten()
}

impl Shapes {
    fn new(route: Route, description: &Value) -> Shapes {
        let operation = |r: Route| &description["paths"][r.path()][r.method().to_lowercase()];
        let content = |message: &Value| {
            Shape::default().with(&message["content"]["application/json"]["schema"], description)
        };
        let mut query = Shape::default();
        for parameter in items(&operation(route)["parameters"]).filter(|p| p["in"] == "query") {
            query.add(parameter["name"].as_str().unwrap_or_default(), Shape::default());
            query.is_closed = true;
        }
        let mut body = content(&operation(route)["requestBody"]);
        body.is_closed |= query.is_closed;
        let source = match route {
            Route::PutConfig | Route::CheckConfig => Some(Route::Config),
            Route::PutSite | Route::PutListener | Route::PutGroup | Route::PutBackend => {
                Some(Route::Backend)
            }
            Route::PutService => Some(route),
            _ => None,
        };
        let document = source.map(|source| content(&operation(source)["responses"]["200"]));
        let returned = document.unwrap_or_default().fields.into_keys();
        let read_only = returned.filter(|name| !body.fields.contains_key(name)).collect();
        Shapes { query, body, read_only }
    }
}

impl Shape {
    fn add(&mut self, name: &str, shape: Shape) {
        self.spellings.insert(spelling(name), name.to_owned());
        self.fields.insert(name.to_owned(), shape);
    }

    /// Adds the field names that a JSON schema declares.
    fn with(mut self, schema: &Value, description: &Value) -> Shape {
        let target = schema["$ref"].as_str().and_then(|target| description.pointer(&target[1..]));
        for part in target.into_iter().chain(items(&schema["anyOf"])) {
            self = self.with(part, description);
        }
        for (name, property) in properties(schema) {
            let inner = Shape::default().with(property, description);
            if items(&schema["required"]).any(|required| required == name) {
                let paths = inner.spellings.iter().map(|(s, f)| (s.clone(), format!("{name}.{f}")));
                self.nested.extend(paths);
            }
            self.spellings.extend(property["x-key"].as_str().map(|k| (spelling(k), name.clone())));
            self.add(name, inner);
        }
        let members = [&schema["items"], &schema["additionalProperties"]];
        if let Some(members) = members.into_iter().find(|members| members.is_object()) {
            self.members = Some(Box::new(Shape::default().with(members, description)));
        }
        self.is_closed |= schema["additionalProperties"] == false;
        let variants = Vec::from_iter(items(&schema["oneOf"]).filter_map(|variant| {
            let (tag, field) = properties(variant).find(|(_, field)| field["const"].is_string())?;
            Some((tag.clone(), field["const"].clone(), self.clone().with(variant, description)))
        }));
        self.variants.extend(variants);
        self
    }

    /// The shape that applies to an object, or `None` if the object lacks a valid tag.
    pub fn variant(&self, object: &Map<String, Value>) -> Option<&Shape> {
        let found = self.variants.iter().find(|(tag, word, _)| object.get(tag) == Some(word));
        found.map(|(.., shape)| shape).or(self.variants.is_empty().then_some(self))
    }

    /// The field whose [`spelling`] equals or resembles `word`.
    pub fn similar(&self, word: &str) -> Option<&String> {
        let near = || self.spellings.get(closest(word, self.spellings.keys().map(String::as_str))?);
        self.spellings.get(word).or(self.nested.get(word)).or_else(near)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_key_is_known_without_its_description() {
        let current: Value = serde_json::from_str(DESCRIPTION).unwrap();
        let mut description = current.clone();
        add_declared_keys(&mut description);
        assert!(description == current, "the description and the key table disagree");
        description["components"]["schemas"]["Backend"]["properties"] = Map::new().into();
        add_declared_keys(&mut description);
        let body = Shapes::new(Route::PutBackend, &description).body;
        assert!(body.fields["spec"].fields.contains_key("weight"));
    }
}
