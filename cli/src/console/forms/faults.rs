//! Finds the field that has caused a director's refusal.

use holdfast_schema::config::keys::GROUP;
use holdfast_schema::config::{ClusterSpec, Location, validate};

use super::{HEALTH_PREFIX, OWN_PREFIX};
use crate::console::problem::Problem;

/// The field of a form that sets the key at `location`.
fn field(form: &str, location: Location) -> Option<String> {
    use Location::{Backend, Cluster, Discovery, Group, LipPool, Listener, Rule, Site, SiteRule};
    let field = match (form, location) {
        ("new-site", Site(_, "host")) => "hosts",
        ("new-site", Site(_, "address") | Listener(_, "vip" | "port")) => "address",
        ("new-site", Group(_, "path")) => "check",
        ("new-site", LipPool(_) | Cluster("lip-pool")) => "pool",
        ("new-site" | "servers", Backend(..) | Discovery(..)) => "servers",
        ("rule", Rule(_, _, "") | SiteRule(_, _, "")) => "position",
        ("group", Group(_, key)) if GROUP.key(key).is_none() => {
            return Some(format!("{HEALTH_PREFIX}{key}"));
        }
        ("site", Site(_, key))
        | ("listener", Listener(_, key))
        | ("rule", Rule(_, _, key) | SiteRule(_, _, key))
        | ("group", Group(_, key))
        | ("backend", Backend(_, _, key))
        | ("source", Discovery(_, _, key)) => return Some(format!("{OWN_PREFIX}{key}")),
        _ => return None,
    };
    Some(field.to_owned())
}

/// Adds the field to a refusal of `spec`, which the form at `path` has produced. The API reports only the messages, so
/// the validation is repeated here for their locations.
pub fn locate(problem: Problem, path: &str, spec: &ClusterSpec) -> Problem {
    let form = path.trim_start_matches("/review/");
    let mut reported =
        validate(spec).into_iter().filter(|error| problem.message.contains(&error.text()));
    let field = reported.find_map(|error| field(form, error.location));
    Problem { field, ..problem }
}
