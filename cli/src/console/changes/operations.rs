//! Plans drains and confirmations. The admin API has no dry run for them, so the director validates them only when they
//! are applied.

use holdfast_admin::{DEFAULT_DRAIN_DEADLINE_MS, ProxyStatus};
use holdfast_schema::config::{ReplicateAfter, format_millis};
use hyper::Method;
use serde_json::json;

use super::{Force, Plan};
use crate::console::html::count;
use crate::console::problem::Problem;
use crate::console::view::director_state;
use crate::console::visit::{Visit, child};
use crate::diff::{Change, ChangeKind};

pub fn change(change: ChangeKind, what: &'static str, name: &str, details: Vec<String>) -> Change {
    Change { change, what, name: name.to_owned(), details }
}

fn state_change(what: &'static str, name: &str, state: &str, drains: bool) -> Change {
    let details =
        vec![format!("state: {state} -> {}", if drains { "drained" } else { "in service" })];
    change(ChangeKind::Changed, what, name, details)
}

/// Plans to drain or undrain a director or proxy. `noun` is the `holdfast` subcommand for that kind of member.
fn drain(title: &str, (noun, collection): (&str, &str), name: &str, drains: bool) -> Plan {
    let (heading, verb) = if drains { ("Drain", "drain") } else { ("Undrain", "undrain") };
    let path = format!("{}/{verb}", child(collection, name));
    let plan = Plan::new(format!("{heading} {title} {name}"), Method::POST, path, json!({}));
    Plan { force: if drains { Force::IfRefused } else { Force::Never }, ..plan }
        .command(&[noun, verb, name], &[])
}

fn closing_text(proxy: &ProxyStatus) -> Option<String> {
    let open = count(proxy.connections.filter(|open| *open > 0)? as usize, "connection");
    let deadline = format_millis(DEFAULT_DRAIN_DEADLINE_MS);
    Some(format!(
        "proxy {} has {open}; it closes those that are still open after {deadline}",
        proxy.name
    ))
}

pub async fn drain_director(visit: &Visit, drains: bool) -> Result<Plan, Problem> {
    let (cluster, name) = (visit.cluster()?, visit.text("name"));
    let node = cluster
        .nodes
        .iter()
        .find(|node| node.name == name)
        .ok_or_else(|| Problem::missing("director", name))?;
    let mut plan = drain("director", ("node", "/v1/nodes"), name, drains);
    plan.changes.push(state_change("director", name, director_state(node).1, drains));
    if !drains {
        return Ok(plan);
    }
    for proxy in cluster.proxies.iter().filter(|proxy| proxy.director.as_deref() == Some(name)) {
        plan.changes.push(state_change("proxy", &proxy.name, &proxy.state.to_string(), true));
        plan.effects.extend(closing_text(proxy));
    }
    let (config, counters) = (visit.config().await?, visit.view.counters.get(name));
    let unreplicated =
        config.spec.listeners.iter().filter(|l| l.replicate_after == ReplicateAfter::Never);
    plan.ended =
        unreplicated.filter_map(|l| Some(counters?.listeners.get(&l.name)?.sessions)).sum();

    Ok(plan)
}

pub fn drain_proxy(visit: &Visit, drains: bool) -> Result<Plan, Problem> {
    let (proxies, name) = (&visit.cluster()?.proxies, visit.text("name"));
    let proxy = proxies
        .iter()
        .find(|proxy| proxy.name == name)
        .ok_or_else(|| Problem::missing("proxy", name))?;
    let mut plan = drain("proxy", ("proxy", "/v1/proxies"), name, drains);
    plan.changes.push(state_change("proxy", name, &proxy.state.to_string(), drains));
    plan.effects.extend(closing_text(proxy).filter(|_| drains));
    Ok(plan)
}

pub fn confirm(visit: &Visit) -> Result<Plan, Problem> {
    let revision: u64 = visit.parameters.parse("revision")?.unwrap_or_default();
    let (path, number) = ("/v1/config/confirm".to_owned(), revision.to_string());
    let mut plan = Plan::new(
        format!("Keep revision {revision}"),
        Method::POST,
        path,
        json!({ "revision": revision }),
    );
    plan.changes.push(change(
        ChangeKind::Changed,
        "revision",
        &number,
        vec!["state: pending -> confirmed".to_owned()],
    ));
    Ok(plan.command(&["config", "confirm", &number], &[]))
}
