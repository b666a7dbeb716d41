//! Builds the listeners of a service.

use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use holdfast_schema::config::{
    ClientAddress, ListenerProtocol, ListenerSpec, NumberSet, RuleSpec, Settings, limits,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::{Addresses, Claims, Names, access, check_count, clamp, owned, valid_name};
use crate::context::Context;
use crate::model::{Front, Service, TLS_REASON, pool_label};
use crate::statement::Origin;
use crate::{Class, Error};

/// Whether a listener can reproduce the original use of TLS, both towards the clients and towards the servers. Writes a
/// note if TLS is passed through, or if only one side uses TLS and the listener cannot convert it.
fn carries_application(context: &mut Context<'_>, service: &Service, front: &Front) -> bool {
    if matches!(service.protocol, Some(ListenerProtocol::Http | ListenerProtocol::Https))
        || !service.options.http.certificates.is_empty()
    {
        return true;
    }
    if front.tls != service.server_tls {
        let side = if front.tls { "clients" } else { "servers" };
        let reason = format!("has no listener, because only the {side} use TLS, and {TLS_REASON}");
        context.note(&front.origin, Class::LeftOut, reason);
        return false;
    }
    if front.tls {
        let reason =
            "TLS is passed through, so the servers need the certificate that clients expect";
        context.note(&front.origin, Class::Approximated, reason);
    }
    true
}

const ACME_REASON: &str = "forwards the challenges of an ACME client, but that client's renewals do not reach the \
    cluster; store the certificate with `--acme`, or let the client run `holdfast certificate replace` \
    (docs/how-to/certificates.md)";

fn forwards_acme_challenges(rule: &RuleSpec) -> bool {
    let mut paths = [&rule.path_prefix, &rule.path_start].into_iter().flatten();
    rule.group.is_some() && paths.any(|path| path.starts_with("/.well-known/acme-challenge"))
}

/// Returns one listener for each VIP and protocol of the service. The listeners name their groups by [`pool_label`].
pub(super) fn of_service(
    context: &mut Context<'_>,
    addresses: &mut Addresses,
    claims: &Claims,
    names: &mut Names,
    service: &Service,
) -> Result<Vec<(Origin, ListenerSpec)>, Error> {
    let mut merged: Vec<(&Front, IpAddr, Vec<RangeInclusive<u16>>)> = Vec::new();
    let mut positions = HashMap::new();
    for front in &service.fronts {
        if !carries_application(context, service, front) {
            continue;
        }
        for (vip, ports) in addresses.of_front(context, front)? {
            let Some(ports) = claims.remaining(context, front, vip, &ports)? else { continue };
            let position = *positions.entry((vip, front.protocol)).or_insert(merged.len());
            if position == merged.len() {
                merged.push((front, vip, Vec::new()));
            }
            merged[position].2.extend_from_slice(ports.ranges());
        }
        check_count(context, "listeners", merged.len(), limits::LISTENERS)?;
    }
    if service.rules.iter().filter(|rule| rule.negated).count() > access::MAX_NEGATED {
        let message =
            format!("the service has more than {} negated access rules", access::MAX_NEGATED);
        return Err(context.error(service.origin.place, &message, "merge the rules"));
    }
    let mut listeners: Vec<(Origin, ListenerSpec)> = Vec::new();
    for (front, vip, ranges) in merged {
        let Some(ports) = NumberSet::new(ranges) else { continue };
        let protocol = service.protocol.unwrap_or(front.protocol.into());
        let name = match (service.name.as_str(), ports.only()) {
            ("", Some(port)) => format!("{protocol}-{vip}-{port}"),
            ("", None) => format!("{protocol}-{vip}"),
            (name, _) => name.to_owned(),
        };
        let group = service.pool.map(pool_label).unwrap_or_default();
        let mut listener =
            ListenerSpec::new(names.unique(&name), vip, ports.first(), protocol, group);
        context.spend(service.origin.place, service.options.http.rules.len() * 16)?;
        listener.options = service.options.clone();
        listener.options.ports = ports.only().is_none().then_some(ports);
        apply_settings(context, service, &mut listener)?;
        owned::check(context, &service.origin, &mut listener);
        if listener.options.http.rules.iter().any(forwards_acme_challenges) {
            context.note(&service.origin, Class::LeftOut, ACME_REASON);
        }
        listeners.push((front.origin.clone(), listener));
    }
    if listeners.len() > 1
        && service.options.max_connections.or(service.options.max_new_connections).is_some()
    {
        let reason =
            "became several listeners, and its connection limits apply to each of them separately";
        context.note(&service.origin, Class::Approximated, reason);
    }
    Ok(listeners)
}

fn apply_settings(
    context: &mut Context<'_>,
    service: &Service,
    listener: &mut ListenerSpec,
) -> Result<(), Error> {
    let origin = &service.origin;
    let is_tcp = listener.transport() == Protocol::Tcp;
    listener.mode = service.mode;
    let can_retry =
        listener.protocol == ListenerProtocol::Tcp && listener.mode == ForwardingMode::FullNat;
    if let Some(idle) = if is_tcp { service.tcp_idle_ms } else { service.udp_idle_ms } {
        listener.idle_timeout_ms =
            clamp(context, origin, "idle-timeout", idle, &limits::IDLE_TIMEOUT_MS);
    }
    let options = &mut listener.options;
    if let Some(length) = service.persistence_prefix.map(u32::from) {
        let (field, range) = match listener.vip {
            IpAddr::V4(_) => (&mut options.persistence_prefix, limits::PREFIX_LENGTH),
            IpAddr::V6(_) => (&mut options.persistence_prefix6, limits::PREFIX6_LENGTH),
        };
        let length = clamp(context, origin, "persistence-prefix", length, &range);
        *field = (length != *range.end()).then_some(length as u8);
    }
    for (key, value, range) in [
        ("persistence", &mut options.persistence_ms, limits::PERSISTENCE_MS),
        ("cookie-lifetime", &mut options.http.cookie_lifetime_ms, limits::PERSISTENCE_MS),
        ("header-timeout", &mut options.http.header_timeout_ms, limits::HTTP_TIMEOUT_MS),
        ("connect-timeout", &mut options.http.connect_timeout_ms, limits::HTTP_TIMEOUT_MS),
        ("response-timeout", &mut options.http.response_timeout_ms, limits::HTTP_TIMEOUT_MS),
        ("max-connections", &mut options.max_connections, limits::CONNECTIONS),
        (
            "max-connections-per-client",
            &mut options.max_connections_per_client,
            limits::CONNECTIONS,
        ),
        ("max-new-connections", &mut options.max_new_connections, limits::NEW_CONNECTIONS),
        (
            "max-new-connections-per-client",
            &mut options.max_new_connections_per_client,
            limits::NEW_CONNECTIONS,
        ),
    ] {
        *value = value.map(|value| clamp(context, origin, key, value, &range));
    }
    for rule in &mut options.http.rules {
        for (key, value, range) in [
            ("idle-timeout", &mut rule.idle_timeout_ms, limits::IDLE_TIMEOUT_MS),
            ("connect-timeout", &mut rule.connect_timeout_ms, limits::HTTP_TIMEOUT_MS),
            ("response-timeout", &mut rule.response_timeout_ms, limits::HTTP_TIMEOUT_MS),
        ] {
            *value = value.map(|value| clamp(context, origin, key, value, &range));
        }
    }
    let is_behind_proxies = !options.http.trusted_proxies.is_empty();
    if is_behind_proxies
        && options
            .max_connections_per_client
            .take()
            .or(options.max_new_connections_per_client.take())
            .is_some()
    {
        let reason = "has no connection limits for each client, because directors count a trusted proxy as one client";
        context.note(origin, Class::LeftOut, reason);
    }
    // Apply per-client limits to /128 prefixes, because the source programs count each IPv6 address as a separate
    // client.
    let per_client = options.max_connections_per_client.or(options.max_new_connections_per_client);
    options.client_prefix6 = (listener.vip.is_ipv6() && per_client.is_some()).then_some(128);
    // The source programs retry only if configured to, so the value is written even if it is 0.
    let retries = options.retries.unwrap_or(0).into();
    let retries = clamp(context, origin, "retries", retries, &limits::RETRIES) as u8;
    options.retries = can_retry.then_some(retries);
    options.persistence_table = options.persistence_table.as_deref().map(valid_name);
    options.udp_replies = options.udp_replies.filter(|_| !is_tcp);
    if !is_tcp && options.client_address != ClientAddress::None {
        context.note(origin, Class::LeftOut, "the PROXY protocol is not available for UDP");
    }
    context.spend(origin.place, service.rules.iter().map(|rule| 1 + rule.prefixes.len()).sum())?;
    let (allow, deny) = if is_behind_proxies {
        access::dual_lists(&service.rules)
    } else {
        access::lists(&service.rules, listener.vip)
    };
    (options.allow, options.deny) = (allow.into(), deny.into());
    // Reset the keys that have no effect on this listener. Skip the keys that were introduced with HTTP listeners or
    // later (`since >= 5`), because resetting them could admit more clients. If a skipped key has no effect, the
    // listener fails validation and is removed.
    listener.reset_ineffective(&|key| key.name == "port" || key.since >= 5);

    let requirement = match service.mode {
        ForwardingMode::FullNat => return Ok(()),
        ForwardingMode::Dnat => {
            "mode `dnat` needs routes that lead the servers' replies to the directors (docs/how-to/forwarding.md#dnat)"
        }
        ForwardingMode::DsrL2 => {
            "mode `dsr-l2` needs the servers on the directors' link, with the VIP (docs/how-to/forwarding.md#direct-server-return)"
        }
        ForwardingMode::DsrTunnel => {
            "mode `dsr-tunnel` needs servers that accept tunnels from the LIPs (docs/how-to/forwarding.md#direct-server-return)"
        }
    };
    context.note(origin, Class::Network, requirement);
    Ok(())
}
