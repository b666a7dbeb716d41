//! Imitates the routes with which a director reads and changes its configuration, as a whole or one item at a time.

use holdfast_admin::ErrorCode;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{ClusterSpec, validate};
use serde_json::{Value, json};

use super::{Reply, Request, done, error, ok, read_item};

/// The configuration of a fake director.
pub struct Stored {
    pub spec: ClusterSpec,
    revision: u64,
    /// The number of further writes that lose against a concurrent change.
    conflicts: u32,
}

impl Stored {
    pub fn new(spec: ClusterSpec, conflicts: u32) -> Stored {
        Stored { spec, revision: 7, conflicts }
    }

    pub fn answer(&mut self, request: &Request) -> Reply {
        let body = &request.body;
        match request.line().as_str() {
            "GET /v1/config" => {
                ok(&json!({ "revision": self.revision, "spec": self.spec, "key_level": KEY_LEVEL }))
            }
            "GET /v1/config/history" => ok(&json!({ "revisions": [] })),
            "POST /v1/config/check" => done(self.revision, "valid"),
            "PUT /v1/config" if body["expected_revision"] != self.revision => self.conflict(),
            "PUT /v1/config" => self.write(body["spec"].clone(), body),
            _ if request.method == "GET" => read_item(&self.spec, request).unwrap_or_else(missing),
            _ => edit(json!(self.spec), request).map_or_else(missing, |new| self.write(new, body)),
        }
    }

    fn write(&mut self, spec: Value, options: &Value) -> Reply {
        let spec = serde_json::from_value(spec).unwrap();
        if validate(&spec).len() > validate(&self.spec).len() {
            return error(ErrorCode::Invalid, "the configuration is invalid", "");
        }
        if options["dry_run"] == true {
            return done(self.revision, "valid");
        }
        self.revision += 1;
        if self.conflicts > 0 {
            self.conflicts -= 1;
            return self.conflict();
        }
        self.spec = spec;
        done(self.revision, "configuration changed")
    }

    fn conflict(&self) -> Reply {
        let message = format!("the configuration is at revision {}", self.revision);
        error(ErrorCode::RevisionConflict, &message, "read it again")
    }
}

fn missing() -> Reply {
    error(ErrorCode::NotFound, "there is no such item", "")
}

fn named<'a>(list: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    list.as_array_mut()?.iter_mut().find(|item| item["name"] == name)
}

/// Applies a request for a single item. Returns `None` if the request names something that does not exist.
fn edit(mut spec: Value, request: &Request) -> Option<Value> {
    let path: Vec<&str> = request.path.strip_prefix("/v1/")?.split('/').collect();
    let (list, name) = match path[..] {
        [kind @ ("listeners" | "groups"), name] => (&mut spec[kind], name),
        ["groups", group, "backends", name] => {
            (&mut named(&mut spec["groups"], group)?["backends"], name)
        }
        ["groups", group, "backends"] => {
            let backends = &mut named(&mut spec["groups"], group)?["backends"];
            for (name, adjustment) in request.body["backends"].as_object()? {
                let backend = named(backends, name)?.as_object_mut()?;
                backend.extend(adjustment.as_object()?.clone());
            }
            return Some(spec);
        }
        _ => return None,
    };
    let list = list.as_array_mut()?;
    let position = list.iter().position(|item| item["name"] == name);
    if request.method == "DELETE" {
        list.remove(position?);
    } else if let Some(position) = position {
        list[position] = request.body["spec"].clone();
    } else {
        list.push(request.body["spec"].clone());
    }
    Some(spec)
}
