//! Plans drains and confirmations. The admin API has no dry run for them, so a drain's refusals are derived from the
//! cluster's status.
//!
//! The review detects the last serving director or proxy, and the loss of the majority among the directors. Only
//! applying the drain detects rarer obstacles, such as impaired routes of the other directors.

use holdfast_admin::{ClusterStatus, NodeStatus, ProxyStatus};
use holdfast_schema::cluster::MemberState;
use holdfast_schema::config::{ClusterSpec, ReplicateAfter};
use hyper::Method;
use serde_json::json;

use super::{Force, Plan};
use crate::console::html::count;
use crate::console::problem::Problem;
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
    proxy.connections.filter(|open| *open > 0)?;
    let transfers = count(proxy.transfers as usize, "transfer");
    let streams = count(proxy.streams as usize, "endless stream");
    Some(format!(
        "proxy {} waits for {transfers}, and closes {streams} within a minute",
        proxy.name
    ))
}

/// The refusal of a drain that takes the last serving proxies from a listener.
fn last_proxy(
    cluster: &ClusterStatus,
    spec: &ClusterSpec,
    leaves: impl Fn(&ProxyStatus) -> bool,
) -> Option<String> {
    let listener = spec.listeners.iter().find(|listener| listener.protocol.is_proxied())?;
    let mut serving = cluster.proxies.iter().filter(|proxy| proxy.state.receives_connections());
    let first = serving.next()?;
    (leaves(first) && serving.all(leaves)).then(|| {
        format!(
            "{} is the last serving proxy, and listener {} needs one",
            first.name, listener.name
        )
    })
}

/// The refusal of a drain that leaves no serving director, or no majority once the director is switched off.
fn needed_director(cluster: &ClusterStatus, node: &NodeStatus) -> Option<String> {
    let name = &node.name;
    let mut others = cluster.nodes.iter().filter(|other| other.id != node.id);
    if !others
        .any(|other| other.up && other.state == MemberState::Active && other.ready != Some(false))
    {
        return Some(format!("director {name} is the last serving director"));
    }
    let all = cluster.nodes.len();
    let running = cluster.nodes.iter().filter(|node| node.up).count();
    (running < all && running == 2).then(|| {
        format!(
            "switching {name} off would leave no majority, because only 2 of {all} directors are up"
        )
    })
}

pub async fn drain_director(visit: &Visit, drains: bool) -> Result<Plan, Problem> {
    let (cluster, name) = (visit.cluster()?, visit.text("name"));
    let node = cluster
        .nodes
        .iter()
        .find(|node| node.name == name)
        .ok_or_else(|| Problem::missing("director", name))?;
    let mut plan = drain("director", ("node", "/v1/nodes"), name, drains);
    plan.changes.push(state_change("director", name, &visit.view.director_state(node).1, drains));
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
    let proxy = last_proxy(cluster, &config.spec, |proxy| proxy.director.as_deref() == Some(name));
    for refusal in needed_director(cluster, node).into_iter().chain(proxy) {
        plan.refuse(refusal);
    }
    Ok(plan)
}

pub async fn drain_proxy(visit: &Visit, drains: bool) -> Result<Plan, Problem> {
    let (proxies, name) = (&visit.cluster()?.proxies, visit.text("name"));
    let proxy = proxies
        .iter()
        .find(|proxy| proxy.name == name)
        .ok_or_else(|| Problem::missing("proxy", name))?;
    let mut plan = drain("proxy", ("proxy", "/v1/proxies"), name, drains);
    plan.changes.push(state_change("proxy", name, &proxy.state.to_string(), drains));
    if drains {
        plan.effects.extend(closing_text(proxy));
        let config = visit.config().await?;
        if let Some(refusal) =
            last_proxy(visit.cluster()?, &config.spec, |proxy| proxy.name == name)
        {
            plan.refuse(refusal);
        }
    }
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
