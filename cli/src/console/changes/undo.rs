//! Plans to undo one revision, and keeps the changes of later revisions.
//!
//! The plan is refused if a later revision has changed the same setting, or the same list of rules.

use std::collections::BTreeSet;

use holdfast_admin::{ConfigDocument, RevisionList};
use holdfast_schema::config::ClusterSpec;
use serde_json::{Map, Value, json};

use super::Plan;
use super::draft::{self, Draft};
use crate::console::problem::Problem;
use crate::console::visit::Visit;

/// The lists whose items are identified by their names. Any other list, such as that of rules, counts as one value.
const NAMED_LISTS: [&str; 6] = ["sites", "listeners", "groups", "backends", "discovery", "owners"];

pub async fn plan(visit: &Visit) -> Result<Plan, Problem> {
    let revision: u64 = visit.parameters.parse("revision")?.unwrap_or_default();
    let draft = Draft::begin(visit, None).await?;
    let revisions = visit.get::<RevisionList>("/v1/config/history").await?.revisions;
    let previous = revisions.iter().map(|info| info.revision).filter(|r| *r < revision).max();
    let previous = previous.ok_or_else(|| {
        let message = format!("the history has no revision before {revision}");
        Problem::new("not-found", message, "it keeps only the last revisions")
    })?;
    if draft.revision() == revision {
        return draft::roll_back(visit, draft, previous).await;
    }
    let fetch = async |revision: u64| {
        let document = visit.get::<ConfigDocument>(&format!("/v1/config/history/{revision}")).await;
        document.map(|document| json!(document.spec))
    };
    let before = fetch(previous).await?;
    let after = fetch(revision).await?;
    let edit = move |spec: &mut ClusterSpec| {
        let reverted = revert("", [&before, &after, &json!(spec)]);
        *spec = reverted.and_then(|value| serde_json::from_value(value).ok()).ok_or_else(|| {
            Problem::new(
                "precondition",
                format!("a later revision has changed a setting of revision {revision} again"),
                "undo the later revision first, or edit the setting",
            )
        })?;
        Ok(())
    };
    let title = format!("Undo revision {revision}");
    let plan = draft.replace(visit, title, Box::new(edit), ClusterSpec::clone).await?;
    Ok(plan.then("/history".to_owned()))
}

/// Removes the change from `before` to `after` from `current`. These are values of the field `key`, and null stands for an
/// absent value. Returns `None` if the same value has changed again.
fn revert(key: &str, versions: [&Value; 3]) -> Option<Value> {
    let [before, after, current] = versions;
    if before == after || before == current {
        return Some(current.clone());
    }
    if after == current {
        return Some(before.clone());
    }
    if NAMED_LISTS.contains(&key) {
        let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
        let lists = versions.map(|list| {
            Map::from_iter(items(list).into_iter().map(|item| (item["name"].to_string(), item)))
        });
        let mut reverted = revert_fields(lists.each_ref())?;
        let ordered = items(current).into_iter().chain(items(before));
        return Some(
            ordered.filter_map(|item| reverted.remove(&item["name"].to_string())).collect(),
        );
    }
    revert_fields([before.as_object()?, after.as_object()?, current.as_object()?])
        .map(Value::Object)
}

fn revert_fields(versions: [&Map<String, Value>; 3]) -> Option<Map<String, Value>> {
    let mut reverted = Map::new();
    for key in BTreeSet::from_iter(versions.iter().flat_map(|fields| fields.keys())) {
        let value = revert(key, versions.map(|fields| fields.get(key).unwrap_or(&Value::Null)))?;
        // An omitted field takes its default, which may differ from null.
        if !value.is_null() || versions.iter().any(|fields| fields.get(key) == Some(&Value::Null)) {
            reverted.insert(key.clone(), value);
        }
    }
    Some(reverted)
}
