//! Plans the changes of backends.

use std::collections::BTreeMap;

use holdfast_admin::BackendAdjustment;
use holdfast_schema::config::keys::BACKEND;
use holdfast_schema::config::{BackendSpec, HealthSpec, endpoint_text, parse_endpoint};
use hyper::Method;
use serde_json::json;

use super::items::{Submission, within_group};
use super::{Plan, index_of};
use crate::console::forms::fields::Fieldset;
use crate::console::forms::{Edits, HEALTH_PREFIX};
use crate::console::problem::Problem;
use crate::console::visit::Visit;
use crate::operations::edit::BackendId;

pub async fn edit(visit: &Visit) -> Result<Plan, Problem> {
    let form = Submission::read::<BackendSpec>(visit, "backend")?;
    let health = Edits::read::<HealthSpec>(&visit.parameters, HEALTH_PREFIX, form.is_new)?;
    let (mut draft, index, path) = within_group(visit, Some(&form.name)).await?;
    let group = &mut draft.spec.groups[index];
    let backend = form.apply(&mut group.backends)?;
    Fieldset::overrides(&group.health, Some(&backend.health))
        .require_unchanged(&visit.parameters)?;
    backend.health.retain(|key, _| !health.reset.contains(&key.as_str()));
    backend.health.extend(health.set.clone());
    let backend = backend.clone();
    health.check(&group.health_of(&backend))?;
    let mut arguments = Vec::from_iter(form.is_new.then(|| endpoint_text(backend.address)));
    arguments.extend(form.edits.flags.iter().chain(&health.flags).cloned());
    let (plan, group) =
        (draft.put(visit, form.title(), path, json!(backend)).await?, visit.text("group"));
    Ok(plan
        .command(&["backend", form.verb(), group, &form.name], &arguments)
        .then(visit.page_of_group()))
}

pub async fn remove(visit: &Visit) -> Result<Plan, Problem> {
    let (group, name) = (visit.text("group"), visit.text("name"));
    let (mut draft, index, path) = within_group(visit, Some(name)).await?;
    let backends = &mut draft.spec.groups[index].backends;
    let at = index_of(backends, "backend", name)?;
    backends.remove(at);
    let plan = draft.remove(visit, format!("Remove backend {group}/{name}"), path).await?;
    Ok(plan.command(&["backend", "remove", group, name], &[]))
}

fn adjustment(
    title: String,
    group_path: &str,
    backends: &BTreeMap<&str, BackendAdjustment>,
) -> Plan {
    Plan::new(
        title,
        Method::PATCH,
        format!("{group_path}/backends"),
        json!({ "backends": backends }),
    )
}

pub async fn weights(visit: &Visit) -> Result<Plan, Problem> {
    let group = visit.text("group");
    let (mut draft, index, path) = within_group(visit, None).await?;
    let (backends, mut changed) = (&mut draft.spec.groups[index].backends, BTreeMap::new());
    for (field, text) in &visit.parameters.0 {
        let (Some(name), Some(key)) = (field.strip_prefix("weight."), BACKEND.key("weight")) else {
            continue;
        };
        let weight = key
            .number(text.trim())
            .map_err(|cause| Problem::in_field(field, format!("the weight of {name}: {cause}")))?;
        let index = index_of(backends, "backend", name)?;
        visit.parameters.require_unchanged(field, &backends[index].weight.to_string())?;
        backends[index].weight = weight as u16;
        changed
            .insert(name, BackendAdjustment { weight: Some(weight as u16), ..Default::default() });
    }
    let mut plan = draft
        .finish(visit, adjustment(format!("Change weights in group {group}"), &path, &changed))
        .await?;
    for (name, change) in &changed {
        plan = plan.command(
            &["backend", "set", group, name, "--weight", &change.weight.unwrap_or(0).to_string()],
            &[],
        );
    }
    Ok(plan)
}

/// Plans to drain a backend if `draining` is true, and otherwise to undrain it.
pub async fn drain(visit: &Visit, draining: bool) -> Result<Plan, Problem> {
    let (group_name, name) = (visit.text("group"), visit.text("name"));
    let (mut draft, index, path) = within_group(visit, None).await?;
    let group = &mut draft.spec.groups[index];
    if let Some((source, address)) = name.split_once('@') {
        let address = parse_endpoint(address).map_err(|_| Problem::missing("backend", name))?;
        let index = index_of(&group.discovery, "source", source)?;
        let source = &mut group.discovery[index];
        if source.draining {
            let message = format!("the whole source {} is draining", source.name);
            return Err(Problem::new(
                "precondition",
                message,
                "edit the source, and clear its key `drain`",
            ));
        }
        if draining { source.drain(address, None) } else { source.undrain(address) }
    } else {
        let index = index_of(&group.backends, "backend", name)?;
        (group.backends[index].draining, group.backends[index].drain_deadline_ms) =
            (draining, None);
    }
    let (title, verb) = if draining { ("Drain", "drain") } else { ("Undrain", "undrain") };
    let change =
        [(name, BackendAdjustment { draining: Some(draining), ..Default::default() })].into();
    let plan = draft
        .finish(visit, adjustment(format!("{title} backend {group_name}/{name}"), &path, &change))
        .await?;
    let is_checked =
        plan.forecast.as_ref().is_some_and(|f| f.passed_checks > 0 || !f.failed_checks.is_empty());
    let undrained = (is_checked && !draining)
        .then(|| BackendId { group: group_name.to_owned(), name: name.to_owned() });
    Ok(Plan { undrained, ..plan }.command(&["backend", verb, group_name, name], &[]))
}
