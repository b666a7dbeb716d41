//! Plans the changes of the rules of a site or listener.

use std::hash::{DefaultHasher, Hash, Hasher};

use holdfast_schema::config::RuleSpec;
use serde_json::json;

use super::draft::Draft;
use super::{Plan, index_of, site};
use crate::console::forms::{Edits, OWN_PREFIX};
use crate::console::problem::Problem;
use crate::console::visit::{Parameters, Visit, child};

/// Identifies a rule by its content, because a rule need not have a name and its position changes when other rules are
/// added.
pub fn rule_version(rule: &RuleSpec) -> String {
    let mut hasher = DefaultHasher::new();
    rule.to_inline().hash(&mut hasher);
    format!("{:x}", hasher.finish())
}

/// The index of the rule that the parameters select, or `None` for a new rule.
pub fn rule_index(parameters: &Parameters, rules: &[RuleSpec]) -> Result<Option<usize>, Problem> {
    let Some(position) = parameters.parse::<usize>("rule")? else { return Ok(None) };
    let is_same = |index: &usize| {
        rules.get(*index).is_some_and(|rule| rule_version(rule) == parameters.text("version"))
    };
    position.checked_sub(1).filter(is_same).map(Some).ok_or_else(|| {
        Problem::new(
            "not-found",
            format!("rule {position} has been changed or moved"),
            "open it again from the list of rules",
        )
    })
}

/// Applies the form to a list of rules. Returns the flags that set the resulting list.
fn apply(
    form: &Parameters,
    rules: &mut Vec<RuleSpec>,
    keeps: bool,
) -> Result<Vec<String>, Problem> {
    let index = rule_index(form, rules)?;
    let mut rule = index.map(|index| rules.remove(index)).unwrap_or_default();
    if keeps {
        Edits::read::<RuleSpec>(form, OWN_PREFIX, index.is_none())?.apply(&mut rule)?;
        let wanted = form.parse::<usize>("position")?.map(|position| position.saturating_sub(1));
        rules.insert(wanted.or(index).unwrap_or(usize::MAX).min(rules.len()), rule);
    }
    if rules.is_empty() {
        return Ok(vec!["--unset".to_owned(), "rule".to_owned()]);
    }
    Ok(rules.iter().flat_map(|rule| ["--rule".to_owned(), rule.to_inline()]).collect())
}

/// Adds, changes or moves a rule if `keeps` is true, and otherwise removes the rule.
pub async fn change(visit: &Visit, keeps: bool) -> Result<Plan, Problem> {
    let form = &visit.parameters;
    let name = visit.text("site");
    if !name.is_empty() {
        let title = format!("Change the rules of site {name}");
        return site::change(visit, name, title, |site| apply(form, &mut site.http.rules, keeps))
            .await;
    }
    let name = visit.text("listener");
    let path = child("/v1/listeners", name);
    let mut draft = Draft::begin(visit, Some(&path)).await?;
    let index = index_of(&draft.spec.listeners, "listener", name)?;
    let listener = &mut draft.spec.listeners[index];
    let flags = apply(form, &mut listener.options.http.rules, keeps)?;
    let item = json!(listener);
    let plan = draft.put(visit, format!("Change the rules of listener {name}"), path, item).await?;
    Ok(plan.command(&["listener", "set", name], &flags).then(child("/listeners", name)))
}
