//! Builds a group from a pool of servers, each of which has a health check of its own.

use std::collections::HashMap;
use std::net::SocketAddr;

use holdfast_schema::config::keys::HEALTH;
use holdfast_schema::config::{
    BackendSpec, CheckType, DiscoverySpec, DiscoveryType, Fields, GroupSpec, HealthCheck,
    HealthSpec, Keys, ListenerSpec, Settings, Value, limits,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::{Addresses, Names, Origins, clamp};
use crate::context::Context;
use crate::model::{Host, Pool, SINGLE_CAUSE, Server};
use crate::{Class, Error};

/// Builds the group for a pool. Also returns whether its listeners and rules must refuse all clients until an operator
/// has reviewed them.
pub(super) fn of_pool(
    context: &mut Context<'_>,
    addresses: &mut Addresses,
    origins: &mut Origins,
    name: String,
    pool: Pool,
    listeners: &[&ListenerSpec],
) -> Result<(GroupSpec, bool), Error> {
    let Pool {
        origin,
        mut servers,
        min_healthy,
        slow_start_ms,
        single_active,
        connection,
        mut is_closed,
        ..
    } = pool;
    context.spend(origin.place, servers.len() * listeners.len() / 8)?;
    for server in &mut servers {
        if !matches!(server.host, Host::Name(_)) {
            server.host = Host::Address(addresses.of_server(context, server)?);
        }
        is_closed |= !fit_ports(context, server, listeners);
        fit_check(context, server);
    }
    let mut servers = without_duplicates(context, servers);
    if scale_weights(&mut servers) {
        context.note(
            &origin,
            Class::Approximated,
            "the weights were scaled to at most 1,000 and rounded",
        );
    }
    let mut group = GroupSpec { name, ..connection };
    group.health = shared_check(&servers);
    group.slow_start_ms =
        clamp(context, &origin, "slow-start", slow_start_ms, &limits::SLOW_START_MS);
    group.min_healthy =
        min_healthy.map(|n| clamp(context, &origin, "min-healthy", n, &limits::MIN_HEALTHY) as u16);
    match single_active {
        Some(setting) if listeners.iter().any(|listener| listener.protocol.is_proxied()) => {
            context.note_closure(&setting, SINGLE_CAUSE);
            is_closed = true;
        }
        Some(_) => (group.single_active, group.slow_start_ms) = (true, 0),
        None => {}
    }
    let mut names = Names::default();
    for server in servers {
        let Server { origin, host, port, backup, .. } = &server;
        let weight = server.weight as u16;
        let health = match server.tracks {
            Some(line) => Fields::from_iter([("track".to_owned(), Value::Text(line.to_string()))]),
            None => overrides(&group.health, &server.health),
        };
        let max_connections = server
            .max_connections
            .map(|n| clamp(context, origin, "max-connections", n, &limits::CONNECTIONS));
        let mut name = |host: &dyn std::fmt::Display| {
            let name = match (server.name.as_str(), port) {
                ("", 0) => names.unique(&host.to_string()),
                ("", port) => names.unique(&format!("{host}-{port}")),
                (name, _) => names.unique(name),
            };
            origins.groups.insert(format!("{}/{name}", group.name), origin.clone());
            name
        };
        match host {
            Host::Address(address) => {
                let backend = BackendSpec::new(name(address), SocketAddr::new(*address, *port));
                let (draining, backup) = (server.drain, *backup);
                group.backends.push(BackendSpec {
                    weight,
                    draining,
                    priority: server.priority,
                    backup,
                    max_connections,
                    health,
                    ..backend
                });
            }
            Host::Name(host) => {
                is_closed |= loses_check(context, &server, &group.health);
                let is_srv = host.starts_with('_') && *port == 0;
                group.discovery.push(DiscoverySpec {
                    name: name(host),
                    kind: if is_srv { DiscoveryType::Srv } else { DiscoveryType::Dns },
                    weight: if server.drain { 0 } else { weight },
                    host: Some(host.clone()),
                    port: Some(*port).filter(|port| *port != 0),
                    backup: *backup,
                    priority: server.priority,
                    max_connections,
                    ..Default::default()
                });
            }
            _ => unreachable!("the host was replaced by an address"),
        }
    }
    origins.groups.insert(group.name.clone(), origin);
    Ok((group, is_closed))
}

/// Writes a note if `server` loses its own health check: a server with a host name must use its group's check,
/// `shared`. Returns whether the group's check could pass while the server's own check would fail.
fn loses_check(context: &mut Context<'_>, server: &Server, shared: &HealthSpec) -> bool {
    if server.tracks.is_some() {
        context
            .note_closure(&server.origin, "a server with a host name cannot track another server");
        return true;
    }
    let own = &server.health;
    let differing =
        HEALTH.keys().filter(|key| !own.same(shared, key.name) && own.objection(key).is_none());
    let keys: Vec<_> = differing.map(|key| format!("`{}`", key.name)).collect();
    let result = match (own.check.kind, shared.check.kind) {
        (CheckType::None, CheckType::None) => return false,
        (CheckType::None, _) => "gets the group's check although it had none".to_owned(),
        (_, CheckType::None) => "loses its whole check and is not checked".to_owned(),
        _ if keys.is_empty() => return false,
        _ => format!("gets the group's check and loses its own {}", keys.join(", ")),
    };
    let reason = format!("{result}, because a host name cannot have a check of its own");
    let is_weaker = own.check.kind != CheckType::None && !own.checks().eq(shared.checks());
    if is_weaker {
        context.note_closure(&server.origin, &reason)
    } else {
        context.note(&server.origin, Class::Approximated, reason)
    }
    is_weaker
}

/// Adapts a server's port and its health checks' ports to the listeners. Returns false if a check has no port and was
/// replaced by a ping.
fn fit_ports(context: &mut Context<'_>, server: &mut Server, listeners: &[&ListenerSpec]) -> bool {
    let given_port = Some(server.port).filter(|port| *port != 0);
    let keeps_port =
        |l: &ListenerSpec| matches!(l.mode, ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel);
    if server.port != 0
        && listeners.iter().any(|l| keeps_port(l) && l.ports().only() != Some(server.port))
    {
        let reason = "the server's port is used only for checks, because direct return keeps the client's port";
        context.note(&server.origin, Class::NotNeeded, reason);
        server.port = 0;
    }
    let is_srv = matches!(&server.host, Host::Name(name) if name.starts_with('_'));
    let is_udp = listeners.iter().all(|listener| listener.transport() == Protocol::Udp);
    let mut has_ports = true;
    for check in std::iter::once(&mut server.health.check).chain(&mut server.health.also) {
        let mut checked_port = check.port.or(given_port);
        if checked_port.is_none() && !is_srv && check.kind.protocol().is_some() {
            checked_port = listeners.first().and_then(|listener| listener.ports().only());
            if checked_port.is_none() {
                context.note_closure(&server.origin, "the check has no port, so it became a ping");
                *check = HealthCheck::new(CheckType::Icmp);
                has_ports = false;
                continue;
            }
        }
        // Omit the check's port if it equals the server's port. Keep it for a TCP check of a UDP service, because the
        // cluster file requires an explicit port in that case.
        let is_explicit = is_udp && !matches!(check.kind, CheckType::Udp | CheckType::Program);
        check.port = checked_port.filter(|port| *port != server.port || is_explicit);
    }
    has_ports
}

/// Clamps the values of a server's check to Holdfast's limits.
fn fit_check(context: &mut Context<'_>, server: &mut Server) {
    let Server { origin, health, .. } = server;
    if health.check.kind == CheckType::None {
        *health = HealthSpec { check: HealthCheck::new(CheckType::None), ..Default::default() };
    }
    health.interval_ms =
        clamp(context, origin, "interval", health.interval_ms, &limits::HEALTH_INTERVAL_MS);
    health.timeout_ms =
        clamp(context, origin, "timeout", health.timeout_ms, &limits::HEALTH_TIMEOUT_MS);
    health.rise = clamp(context, origin, "rise", health.rise.into(), &limits::HEALTH_COUNT) as u8;
    health.fall = clamp(context, origin, "fall", health.fall.into(), &limits::HEALTH_COUNT) as u8;
    health.reset_ineffective(&|_| false);
    for check in &mut health.also {
        check.reset_ineffective(&|_| false);
    }
}

/// Merges the servers that have the same address. If they have the same role (primary, backup or drained), their
/// weights are summed. If their roles differ, only the server that would receive new clients first is kept.
fn without_duplicates(context: &mut Context<'_>, servers: Vec<Server>) -> Vec<Server> {
    let (mut unique, mut positions) = (Vec::<Server>::new(), HashMap::new());
    for server in servers {
        let position = *positions.entry((server.host.clone(), server.port)).or_insert(unique.len());
        let Some(first) = unique.get_mut(position) else {
            unique.push(server);
            continue;
        };
        let repeats = format!("has the address of the server in line {}", first.origin.place.line);
        if (first.backup, first.priority, first.drain)
            == (server.backup, server.priority, server.drain)
        {
            first.weight = first.weight.saturating_add(server.weight);
            context.note(
                &server.origin,
                Class::Approximated,
                format!("{repeats}, which gets its weight too"),
            );
        } else {
            let reason = format!("{repeats}, so only the role that is used first was kept");
            context.note(&server.origin, Class::LeftOut, reason);
            if (!server.is_usable(), server.backup, server.priority)
                < (!first.is_usable(), first.backup, first.priority)
            {
                *first = server;
            }
        }
    }
    unique
}

/// Brings the weights into Holdfast's range. Equal weights become the default weight, so that a backend that is added
/// later gets an equal share. Returns whether the proportions changed.
fn scale_weights(servers: &mut [Server]) -> bool {
    let weights =
        || servers.iter().map(|server| u64::from(server.weight)).filter(|weight| *weight > 0);
    let (Some(least), Some(most)) = (weights().min(), weights().max()) else { return false };
    let limit = u64::from(*limits::WEIGHT.end());
    let new_most =
        if least == most { BackendSpec::default().weight.into() } else { most.min(limit) };
    let is_rounded = weights().any(|weight| weight * new_most % most != 0);
    for server in servers.iter_mut().filter(|server| server.weight > 0) {
        server.weight = ((u64::from(server.weight) * new_most + most / 2) / most).max(1) as u32;
    }
    is_rounded
}

/// Chooses the group's health check, which individual servers then override. A server with a host name cannot have
/// overrides, so its check is preferred. Otherwise the first server with a check supplies it. A key
/// that any server lacks is omitted, because an override cannot unset it.
fn shared_check(servers: &[Server]) -> HealthSpec {
    if let Some(named) = servers.iter().find(|server| matches!(server.host, Host::Name(_))) {
        let is_complete =
            |server: &Server| HEALTH.keys().all(|key| !lacks(&server.health, &named.health, key));
        if servers.iter().all(is_complete) {
            return named.health.clone();
        }
    }
    let checked = servers.iter().find(|server| server.health.check.kind != CheckType::None);
    let Some(first) = checked.or(servers.first()) else {
        return HealthSpec { check: HealthCheck::new(CheckType::None), ..Default::default() };
    };
    let mut shared = first.health.clone();
    for key in HEALTH.keys() {
        if servers.iter().any(|server| lacks(&server.health, &shared, key)) {
            shared.set(key.name, None);
        }
    }
    shared
}

/// Whether `own` would inherit a key from `shared` that it must not have.
fn lacks(own: &HealthSpec, shared: &HealthSpec, key: &holdfast_schema::config::keys::Key) -> bool {
    let applies = || own.check.kind != CheckType::None && own.objection(key).is_none();
    !own.same(shared, key.name) && own.get(key.name).is_none() && applies()
}

/// The keys in which a server's check differs from the group's.
fn overrides(shared: &HealthSpec, own: &HealthSpec) -> Fields {
    let keys = HEALTH.keys().filter(|key| own.check.kind != CheckType::None || key.name == "type");
    // An `interval` without a `timeout` would shorten the inherited timeout.
    let is_slow = own.timeout_ms > own.interval_ms;
    let differs = |name| {
        !own.same(shared, name) || name == "timeout" && is_slow && !own.same(shared, "interval")
    };
    let differing = keys.filter(|key| differs(key.name) && own.objection(key).is_none());
    differing.filter_map(|key| Some((key.name.to_owned(), own.get(key.name)?))).collect()
}
