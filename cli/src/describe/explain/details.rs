//! Formats the facts behind an explanation: the listener, and tables of backends, connections, sessions, next hops and
//! drops.

use std::collections::BTreeMap;
use std::fmt::Write;

use holdfast_admin::{
    AccessDecision, ClientPersistence, Exclusion, ExplainedListener, Explanation, LimitUse,
    Prediction,
};

use super::verdict::method_name;
use super::{age, shown, wrap};
use crate::describe::syn_floods;
use crate::describe::yes_no;
use crate::table::Table;

/// The maximum number of backends in the table. `--output json` has all.
const MAX_BACKENDS: usize = 20;

pub fn sections(explanation: &Explanation) -> Vec<String> {
    let mut sections = Vec::new();
    if let Some(listener) = &explanation.listener {
        sections.extend([facts(explanation, listener), backends(explanation, listener)]);
        let syns = explanation.directors.iter().filter_map(|v| Some((&v.name, v.syns.as_ref()?)));
        sections.extend(syn_floods::table("DIRECTOR", &Vec::from_iter(syns)));
        sections.extend(connections(explanation));
        sections.extend(sessions(explanation));
        sections.push(next_hops(explanation));
    }
    sections.push(drops(explanation));
    sections
}

fn facts(explanation: &Explanation, listener: &ExplainedListener) -> String {
    let mut out = String::new();
    let mut line = |key: &str, value: String| {
        let _ = writeln!(out, "{key:<12} {value}");
    };
    let (protocol, mode, scheduler) =
        (listener.protocol.word(), listener.mode.word(), listener.scheduler.word());
    let forwarding = if listener.protocol.is_proxied() {
        "served by proxies".to_owned()
    } else {
        format!("{mode}, scheduler {scheduler}, group {}", listener.groups.join(", "))
    };
    line("listener", format!("{}: {protocol}, {forwarding}", listener.name));
    line("lists", listener.access.map_or("none".to_owned(), access));
    if listener.limits.is_empty() {
        line("limits", "none".to_owned());
    }
    listener.limits.iter().for_each(|used| line("limit", limit(used)));
    line("persistence", listener.persistence.as_ref().map_or("none".to_owned(), persistence));
    let revisions =
        explanation.directors.iter().filter_map(|view| Some((view.revision?, &view.name)));
    let revisions: Vec<_> = revisions.collect();
    if revisions.iter().any(|(revision, _)| *revision != revisions[0].0) {
        let each: Vec<_> =
            revisions.iter().map(|(revision, name)| format!("{revision} on {name}")).collect();
        line("revisions", format!("differ: {}", each.join(", ")));
    }
    out
}

fn access(decision: AccessDecision) -> String {
    match (decision.admitted, decision.prefix) {
        (true, Some(prefix)) => format!("admitted by {prefix} in `allow`"),
        (true, None) => "admitted, because no prefix in `deny` contains the client".to_owned(),
        (false, Some(prefix)) => format!("denied by {prefix} in `deny`"),
        (false, None) => "denied, because no prefix in `allow` contains the client".to_owned(),
    }
}

fn limit(LimitUse { key, limit, used, reached }: &LimitUse) -> String {
    let used = used.map_or(format!("{limit} a second"), |used| format!("{used} of {limit}"));
    format!("{key}: {used}, {}", if *reached { "reached" } else { "not reached" })
}

fn persistence(
    ClientPersistence { clients, backend, ttl_ms, applies }: &ClientPersistence,
) -> String {
    let Some(backend) = backend else { return format!("{clients} has no entry") };
    let effect = if *applies { "" } else { "; the listener cannot use that backend" };
    format!("{clients} is bound to {backend} for {} more{effect}", age(ttl_ms.unwrap_or(0).into()))
}

fn backends(explanation: &Explanation, listener: &ExplainedListener) -> String {
    let kind = if listener.protocol.is_proxied() { "PROXY" } else { "BACKEND" };
    let mut table = Table::new(&[kind, "ADDRESS", ">WEIGHT", ">SHARE", ">SESSIONS", "ELIGIBLE"]);
    let mut all: Vec<_> = listener.backends.iter().collect();
    if all.len() > MAX_BACKENDS {
        let is_used = |name: &String| explanation.connections.iter().any(|c| c.backend == *name);
        all.sort_by_key(|backend| (!is_used(&backend.name), backend.excluded.is_none()));
    }
    for backend in all.iter().take(MAX_BACKENDS) {
        let eligible = match backend.excluded {
            None => "yes",
            Some(Exclusion::Unhealthy) => "no: it has not passed its health check",
            Some(Exclusion::Draining) => "no: it is draining",
            Some(Exclusion::Standby) => "no: it is a backup, and the primary backends serve",
            Some(Exclusion::BackupsServe) => "no: the backups serve",
            Some(Exclusion::OtherPriority) => "no: backends of another priority serve",
            Some(Exclusion::NotActive) => "no: it is not the active backend",
            Some(Exclusion::ZeroWeight) => "no: its weight is 0",
            Some(Exclusion::Full) => "no: it has reached its max-connections",
            Some(Exclusion::IsClient) => "no: with dnat, it cannot serve its own address",
        };
        table.row([
            shown(&backend.name),
            backend.address.to_string(),
            backend.weight.to_string(),
            format!("{:.0}%", backend.share * 100.0),
            backend.sessions.map(|sessions| sessions.to_string()).unwrap_or_default(),
            eligible.to_owned(),
        ]);
    }
    match all.len().saturating_sub(MAX_BACKENDS) {
        0 => table.print(),
        more => format!("{}and {more} more; `--output json` lists all\n", table.print()),
    }
}

/// The table of connections, unless the first paragraph has described the only one.
fn connections(explanation: &Explanation) -> Option<String> {
    explanation.connections.get(1)?;
    let mut table =
        Table::new(&["CONNECTION", ">AGE", "STATE", "WENT TO", "CHOSEN ON", "CHOSEN BY"]);
    for connection in &explanation.connections {
        let method = connection.choice.map(|choice| {
            let later = if choice.skipped || choice.retried { " (later choice)" } else { "" };
            format!("{}{later}", method_name(choice))
        });
        table.row([
            connection.client.to_string(),
            age(connection.age_ms),
            connection.state.clone(),
            shown(&connection.backend),
            connection.opened_by.clone(),
            method.unwrap_or_default(),
        ]);
    }
    Some(match explanation.omitted_connections {
        0 => table.print(),
        more => format!(
            "{}and at least {more} older ones; give CLIENT:PORT to see one\n",
            table.print()
        ),
    })
}

/// The last connection's session on each director, if any director has it.
fn sessions(explanation: &Explanation) -> Option<String> {
    let client =
        explanation.connections.first().filter(|connection| connection.state != "ended")?.client;
    let mut table = Table::new(&[
        "DIRECTOR",
        "SESSION",
        "GOES TO",
        "FROM LIP",
        "REPLICATED",
        "FAST LANE",
        "CLIENT SEEN",
    ]);
    for view in &explanation.directors {
        let Some(session) = view.sessions.iter().find(|session| session.client == client) else {
            let cells = [&*view.name, "none", "", "", "", "", ""];
            table.row(cells.map(str::to_owned));
            continue;
        };
        table.row([
            view.name.clone(),
            session.state.clone(),
            shown(&session.backend),
            session.local.map(|local| local.to_string()).unwrap_or_default(),
            yes_no(Some(session.replicated)),
            // A director that reports only its sessions has no revision, and does not report the fast lane either.
            view.revision.map(|_| yes_no(Some(session.fast_lane))).unwrap_or_default(),
            session
                .client_seen_ms
                .map(|seen| format!("{} ago", age(seen.into())))
                .unwrap_or_default(),
        ]);
    }
    Some(table.print())
}

/// The next hops to the client and to the last connection's backend, or else to the predicted backend. Any other
/// backend is listed only if it has no next hop.
fn next_hops(explanation: &Explanation) -> String {
    let last = explanation.connections.first();
    let mut table = Table::new(&["DIRECTOR", "NEXT HOP TO", "ADDRESS", "ROUTE", "MAC", ">MTU"]);
    for view in &explanation.directors {
        let predicted = match &view.prediction {
            Some(Prediction::Backend { backend, .. }) => Some(backend),
            _ => None,
        };
        let backend = last.map(|last| &last.backend).or(predicted);
        for hop in &view.next_hops {
            if hop.to == "client" || backend == Some(&hop.to) || hop.mac.is_none() {
                table.row([
                    view.name.clone(),
                    shown(&hop.to),
                    hop.address.to_string(),
                    hop.route.clone(),
                    hop.mac.clone().unwrap_or_default(),
                    hop.mtu.map(|mtu| mtu.to_string()).unwrap_or_default(),
                ]);
            }
        }
    }
    table.print()
}

fn drops(explanation: &Explanation) -> String {
    let mut table = Table::new(&["DIRECTOR", "DROPPED AS", "SENDER", ">PACKETS", "LAST"]);
    let mut descriptions = BTreeMap::new();
    for view in &explanation.directors {
        for drop in &view.drops {
            descriptions.insert(&drop.reason, &drop.description);
            table.row([
                view.name.clone(),
                drop.reason.clone(),
                if drop.from_backend { "backend" } else { "client" }.to_owned(),
                drop.packets.to_string(),
                format!("{} ago, client port {}", age(drop.age_ms), drop.client_port),
            ]);
        }
    }
    let mut out = if descriptions.is_empty() { String::new() } else { table.print() };
    out.extend(
        descriptions.iter().map(|(reason, description)| wrap(&format!("{reason}: {description}"))),
    );
    let access = explanation.listener.as_ref().and_then(|listener| listener.access);
    if access.is_some_and(|access| !access.admitted) {
        let denied: u64 = explanation.directors.iter().filter_map(|view| view.denied_packets).sum();
        out += &wrap(&format!(
            "The XDP program drops the packets of denied clients without recording their addresses. Packets of all \
             clients that this listener's lists have dropped: {denied}."
        ));
    }
    if out.is_empty() { "No recent drops of this client are recorded.\n".to_owned() } else { out }
}
