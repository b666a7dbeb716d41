//! Reads keepalived.conf, including the dialect of DPVS.
//!
//! Each item below has a setting of keepalived and its translation. docs/how-to/import.md lists the most common ones.
//!
//! - `virtual_server_group` -> one listener for each VIP, with `ports`, and one group
//! - `daddr_group_name`, `waddr_group_name` (DPVS) -> `deny`, `allow`
//! - `uthreshold` -> the backend's `max-connections`
//! - `delay_loop`, `connect_timeout` -> `interval`, `timeout`
//! - `connect_ip`, `connect_port`, `virtualhost` -> the check's `address`, `port`, `host`
//! - `status_code`, `digest`, a literal `regex` -> `status`, `digest`, `expect`
//!
//! The listeners of a `virtual_server_group` have separate persistence tables, but the ports of one VIP share a table.

mod access;
mod checks;
mod machines;
mod syntax;
mod vrrp;

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use holdfast_schema::config::Tunnel;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::context::{Context, Explanation};
use super::ipvs::{self, Method, VirtualService};
use super::model::{
    Front, Host, IDLE_REASON, MONITORING_REASON, Model, PROCESS_REASON, Server, Service,
};
use super::statement::Statement;
use super::values::{self, number, prefix_length, seconds};
use super::{Class, Error};
use checks::{Inherited, Programs};
pub use syntax::parse;

/// The spellings that are suggested for an unknown keyword.
pub const KEYWORDS: &str = "virtual_server virtual_server_group real_server sorry_server weight delay_loop lb_algo \
    lb_kind lvs_sched lvs_method protocol persistence_timeout persistence_granularity nat_mask virtualhost quorum \
    hysteresis inhibit_on_failure uthreshold lthreshold TCP_CHECK HTTP_GET SSL_GET SMTP_CHECK MISC_CHECK DNS_CHECK \
    UDP_CHECK PING_CHECK url path digest status_code connect_ip connect_port connect_timeout retry nb_get_retry \
    delay_before_retry misc_path misc_timeout global_defs vrrp_instance";

const STAYING_REASON: &str =
    "connections stay with an unhealthy backend unless you set `reset-dead-after`";

const TOP: &[Explanation] = &[
    (
        "vrrp_* garp_group bfd_instance track_* interface_up_down_delays",
        Class::Network,
        vrrp::REASON,
    ),
    (
        "static_* net_namespace* linkbeat_*",
        Class::Network,
        "configure this in the operating system",
    ),
    (
        "local_address_group",
        Class::Network,
        "`lip-pool` holds the local addresses of all directors",
    ),
    (
        "virtual_server_group deny_address_group allow_address_group",
        Class::NotNeeded,
        "no virtual server uses this group",
    ),
    ("instance use_pid_dir child_wait_time", Class::NotNeeded, PROCESS_REASON),
    (
        "@*",
        Class::LeftOut,
        "the line applies only to some hosts; remove the condition to import it",
    ),
];

const GLOBAL: &[Explanation] = &[
    ("vrrp_* nftables* default_interface dynamic_interfaces bfd_*", Class::Network, vrrp::REASON),
    ("lvs_sync_daemon*", Class::NotNeeded, "directors always share their sessions"),
    ("notification_email", Class::LeftOut, MONITORING_REASON),
    (
        "notification_email* smtp_* enable_snmp* snmp_* enable_traps enable_dbus no_checker_emails no_email_faults",
        Class::NotNeeded,
        MONITORING_REASON,
    ),
    (
        "router_id lvs_id script_user enable_script_security checker_* lvs_flush* lvs_netlink_* max_auto_priority \
      process_name* umask",
        Class::NotNeeded,
        PROCESS_REASON,
    ),
];

const SERVICE: &[Explanation] = &[
    (
        "nat_mask ha_suspend laddr_group_name",
        Class::Network,
        "routes and `lip-pool` replace this setting",
    ),
    ("omega smtp_alert warmup snmp_name", Class::NotNeeded, MONITORING_REASON),
    (
        "notify_up notify_down quorum_up quorum_down",
        Class::LeftOut,
        "set `notify-program` in the node file; it receives other arguments (docs/how-to/monitoring.md)",
    ),
];

pub fn read(context: &mut Context<'_>, statements: &[Statement]) -> Result<Model, Error> {
    let with = |keyword| statements.iter().filter(move |statement| statement.keyword() == keyword);
    let mut timeouts = [None; 2];
    for global in with("global_defs") {
        global.take(0);
        if let Some(statement) = global.last("lvs_timeouts") {
            for index in (1..statement.len()).step_by(2) {
                if let Some(slot) =
                    ["tcp", "udp"].iter().position(|name| *name == statement.word(index))
                {
                    timeouts[slot] = statement.option(index, seconds).filter(|ms| *ms > 0);
                }
            }
            if timeouts[0].is_some() {
                context.note(&statement.origin(), Class::Approximated, IDLE_REASON);
            }
        }
        context.explain_known(&global.children, GLOBAL);
    }
    let groups: HashMap<&str, &Statement> =
        with("virtual_server_group").map(|group| (group.word(1), group)).collect();
    let (mut model, mut programs) = (Model::default(), Programs::new());
    let lists = access::Lists::new(context, statements)?;
    for block in with("virtual_server") {
        if let Some(mut service) = virtual_server(context, block, &groups, &mut programs)? {
            lists.apply(block, &mut service.service);
            access::close_for_losses(context, block, &mut service.service);
            service.finish(context, &mut model, timeouts);
        }
    }
    vrrp::read(context, statements, &mut model)?;
    context.explain_known(statements, TOP);
    Ok(model)
}

/// Parses `ADDRESS [PORT]` or `fwmark MARK`, starting at word `first`. An address may be a range.
fn fronts(
    context: &Context<'_>,
    statement: &Statement,
    first: usize,
    protocol: Protocol,
    ipv6: bool,
) -> Vec<Front> {
    let front = |host, port| Front::new(statement.origin(), host, port, protocol);
    if statement.word(first) == "fwmark" {
        let mark = statement.option(first, values::mark);
        return mark.map(|mark| front(Host::Mark { mark, ipv6 }, 0)).into_iter().collect();
    }
    let Some(port) = port_after(context, statement, first) else { return Vec::new() };
    let text = statement.take(first);
    let range =
        text.split_once('-').and_then(|(start, end)| address_range(values::address(start)?, end));
    match range {
        Some(addresses) => {
            addresses.into_iter().map(|address| front(Host::Address(address), port)).collect()
        }
        None => vec![front(Host::parse(text), port)],
    }
}

/// Parses the port that follows the address at word `index`. Returns 0 if no port is given. `None` if the address is
/// missing or the port is invalid.
fn port_after(context: &Context<'_>, statement: &Statement, index: usize) -> Option<u16> {
    match (statement.word(index), statement.word(index + 1)) {
        ("", _) => None,
        (_, "") => Some(0),
        _ => statement.value(index + 1, |text| context.port(text)),
    }
}

/// Expands a range of at most 256 addresses, whose end is the last part of an address or a whole IPv4 address.
fn address_range(start: IpAddr, end: &str) -> Option<Vec<IpAddr>> {
    let addresses: Vec<IpAddr> = match start {
        IpAddr::V4(start) => {
            let [a, b, c, first] = start.octets();
            let last = end.strip_prefix(&format!("{a}.{b}.{c}.")).unwrap_or(end).parse().ok()?;
            (first..=last).map(|d| Ipv4Addr::new(a, b, c, d).into()).collect()
        }
        IpAddr::V6(start) => {
            let (base, last) = (u128::from(start) & !0xffff, u16::from_str_radix(end, 16).ok()?);
            (start.segments()[7]..=last)
                .take(257)
                .map(|n| Ipv6Addr::from(base | u128::from(n)).into())
                .collect()
        }
    };
    (1..=256).contains(&addresses.len()).then_some(addresses)
}

fn method(context: &mut Context<'_>, block: &Statement) -> Option<Method> {
    let statement = block.last("lb_kind lvs_method")?;
    let mut method = statement.value(1, |word| match word.to_ascii_uppercase().as_str() {
        "NAT" => Some((ForwardingMode::Dnat, Tunnel::Ipip)),
        "DR" => Some((ForwardingMode::DsrL2, Tunnel::Ipip)),
        "TUN" => Some((ForwardingMode::DsrTunnel, Tunnel::Ipip)),
        "FNAT" | "FULLNAT" => Some((ForwardingMode::FullNat, Tunnel::Ipip)),
        _ => ipvs::tunnel(word).map(|tunnel| (ForwardingMode::DsrTunnel, tunnel)),
    })?;
    for index in (2..statement.len()).filter(|_| method.0 == ForwardingMode::DsrTunnel) {
        match statement.word(index) {
            "type" => method.1 = statement.option(index, ipvs::tunnel).unwrap_or(method.1),
            "port" => context.explain_words(
                statement,
                index..=index + 1,
                Class::Network,
                ipvs::GUE_REASON,
            ),
            "nocsum" => _ = statement.take(index),
            _ => {}
        }
    }
    Some(method)
}

fn virtual_server(
    context: &mut Context<'_>,
    block: &Statement,
    groups: &HashMap<&str, &Statement>,
    programs: &mut Programs,
) -> Result<Option<VirtualService>, Error> {
    let protocol =
        match block.setting("protocol", |word| Some(word.to_ascii_uppercase())).as_deref() {
            Some("TCP") => Protocol::Tcp,
            None | Some("UDP") => Protocol::Udp,
            Some(_) => {
                context.explain(block, Class::LeftOut, "its protocol is neither TCP nor UDP");
                return Ok(None);
            }
        };
    let family = block
        .setting("ip_family", |word| matches!(word, "inet" | "inet6").then_some(word == "inet6"));
    let ipv6 = family
        .unwrap_or_else(|| block.all("real_server").any(|server| server.word(1).contains(':')));
    let mut result = VirtualService::new(block.origin(), "");
    let service = &mut result.service;
    if block.word(1) != "group" {
        service.fronts = fronts(context, block, 1, protocol, ipv6);
        context.spend(block.place, service.fronts.len() * 8)?;
    } else if let Some(group) = block.option(1, |name| groups.get(name)) {
        service.name = group.take(1).to_owned();
        for member in &group.children {
            let added = fronts(context, member, 0, protocol, ipv6);
            context.spend(block.place, member.len() + added.len() * 8)?;
            service.fronts.extend(added);
        }
    }
    if service.fronts.is_empty() {
        context.explain(
            block,
            Class::LeftOut,
            "has no valid address and port, or its group does not exist",
        );
        return Ok(None);
    }
    if block.word(3) == "dev" {
        context.explain_words(
            block,
            3..=4,
            Class::Network,
            "the node file names the data interfaces",
        );
    }
    if let (Host::Mark { mark, .. }, "fwmark") = (&service.fronts[0].host, block.word(1)) {
        service.name = format!("fwmark-{mark}");
        service.options.persistence_table = Some(service.name.clone());
    }
    if let Some(statement) = block.last("persistence_timeout") {
        let timeout = if statement.len() == 1 {
            statement.value(0, |_| Some(ipvs::PERSISTENCE_MS))
        } else {
            statement.value(1, seconds)
        };
        service.options.persistence_ms = timeout.filter(|ms| *ms > 0);
    }
    apply_defaults(context, block, service);
    service.persistence_prefix = block.setting("persistence_granularity", prefix_length);
    if let Some(statement) = block.last("lb_algo lvs_sched") {
        result.scheduler = (statement.take(1).to_owned(), statement.origin());
    }
    for flag in block.all("sh-port mh-port flag-2 sh-fallback mh-fallback flag-1 alpha") {
        // Only the flags that hash the port need a translation. The others request behaviour that Holdfast always has:
        // skipping unavailable backends (the fallback flags), and checking a backend before using it (`alpha`).
        result.hashes_port |= matches!(flag.take(0), "sh-port" | "mh-port" | "flag-2");
    }
    for statement in block.all("ops") {
        if result.service.fronts.iter().any(|front| front.protocol == Protocol::Udp) {
            statement.take(0);
            result.service.options.udp_replies = Some(0);
        } else {
            context.explain(statement, Class::NotNeeded, "applies only to UDP");
        }
    }
    servers(context, block, programs, &mut result)?;
    quorum(context, block, &mut result);
    context.explain_known(&block.children, SERVICE);
    Ok(Some(result))
}

/// Applies keepalived's implicit protocols and persistence.
fn apply_defaults(context: &mut Context<'_>, block: &Statement, service: &mut Service) {
    let marks = service.fronts.iter().filter(|front| matches!(front.host, Host::Mark { .. }));
    let other = |protocol| if protocol == Protocol::Tcp { Protocol::Udp } else { Protocol::Tcp };
    let added: Vec<_> =
        marks.map(|front| Front { protocol: other(front.protocol), ..front.clone() }).collect();
    match block.last("protocol") {
        Some(statement) if !added.is_empty() => {
            let reason = "keepalived ignores it for a firewall mark, so TCP and UDP get listeners";
            context.note(&statement.origin(), Class::NotNeeded, reason);
        }
        None if added.len() < service.fronts.len() => {
            let reason =
                "has no `protocol`, so it uses UDP, as in keepalived 2; older releases use TCP";
            context.note(&service.origin, Class::Approximated, reason);
        }
        _ => {}
    }
    let has_all_ports =
        |front: &Front| matches!(front.host, Host::Address(_)) && front.ports.only().is_none();
    if service.options.persistence_ms.is_none() && service.fronts.iter().any(has_all_ports) {
        service.options.persistence_ms = Some(ipvs::PERSISTENCE_MS);
        let reason = "has no port, so keepalived makes it persistent for 6 minutes";
        context.note(&service.origin, Class::Approximated, reason);
    }
    service.fronts.extend(added);
}

fn servers(
    context: &mut Context<'_>,
    block: &Statement,
    programs: &mut Programs,
    result: &mut VirtualService,
) -> Result<(), Error> {
    let default_method = method(context, block).unwrap_or((ForwardingMode::Dnat, Tunnel::Ipip));
    let inherited = Inherited::default().with(block);
    let default_weight = block.setting("weight", number).unwrap_or(1);
    let has_persistence = result.service.options.persistence_ms.is_some();
    let vips: HashSet<&Host> = result.service.fronts.iter().map(|front| &front.host).collect();
    let mut seen = HashSet::new();
    inhibit_on_failure(context, block, has_persistence);
    let fails_hard = |real: &Statement| {
        real.last("inhibit_on_failure").is_none() && real.last("HTTP_GET SSL_GET TCP_CHECK UDP_CHECK DNS_CHECK SMTP_CHECK PING_CHECK MISC_CHECK").is_some()
    };
    if block.last("inhibit_on_failure").is_none() && block.all("real_server").any(fails_hard) {
        context.note_default(block.place, "no `inhibit_on_failure`", STAYING_REASON);
    }
    for real in block.all("real_server").chain(block.last("sorry_server")) {
        let Some(port) = port_after(context, real, 1) else { continue };
        let mut server = Server::new(real.origin(), Host::parse(real.take(1)), port);
        server.backup = real.keyword() == "sorry_server";
        if !seen.insert((server.host.clone(), port, server.backup)) {
            context.explain(
                real,
                Class::NotNeeded,
                "repeats an earlier server, so keepalived ignores it too",
            );
            continue;
        }
        server.weight = real.setting("weight", number).unwrap_or(default_weight);
        if server.backup {
            server.weight =
                result.pool.servers.iter().map(|server| server.weight).max().unwrap_or(1).max(1);
        }
        server.max_connections = real.setting("uthreshold", number).filter(|limit| *limit > 0);
        if let Some(lower) = real.last("lthreshold") {
            context.explain(lower, Class::Approximated, ipvs::LOWER_THRESHOLD_REASON);
        }
        inhibit_on_failure(context, real, has_persistence);
        context.spend_bytes(real.place, inherited.virtual_host.as_ref().map_or(0, String::len))?;
        if let Some(health) =
            checks::read(context, real, &inherited.clone().with(real), &vips, programs)
        {
            server.health = health;
        }
        result.methods.push(method(context, real).unwrap_or(default_method));
        result.pool.servers.push(server);
        context.explain_known(&real.children, SERVICE);
    }
    if result.methods.is_empty() {
        result.methods.push(default_method);
    }
    Ok(())
}

/// Reads `inhibit_on_failure`. Holdfast's default already keeps the connections of an unhealthy backend.
fn inhibit_on_failure(context: &mut Context<'_>, block: &Statement, has_persistence: bool) {
    for statement in block.all("inhibit_on_failure") {
        statement.take(0);
        statement.value(1, |word| matches!(word, "true" | "on" | "yes").then_some(()));
        if matches!(statement.word(1), "false" | "off" | "no") {
            context.explain(statement, Class::Approximated, STAYING_REASON);
        } else if has_persistence {
            let reason = "connections stay with an unhealthy backend, but its persistent clients are released";
            context.explain(statement, Class::Approximated, reason);
        }
    }
}

/// Translates `quorum`, which is a sum of weights, into a number of backends.
fn quorum(context: &mut Context<'_>, block: &Statement, result: &mut VirtualService) {
    let pool = &mut result.pool;
    let weights: Vec<u32> =
        pool.servers.iter().filter(|s| !s.backup && s.weight > 0).map(|s| s.weight).collect();
    for statement in ["quorum", "hysteresis"].into_iter().filter_map(|keyword| block.last(keyword))
    {
        let Some(value) = statement.value(1, number) else { continue };
        if !pool.servers.last().is_some_and(|server| server.backup) {
            context.explain(
                statement,
                Class::NotNeeded,
                "does not affect traffic without a `sorry_server`",
            );
        } else if statement.keyword() == "hysteresis" {
            if value > 0 {
                let cause =
                    "the servers would take over from the backup too early; set `failback-delay`";
                pool.close(context, &statement.origin(), cause);
            }
        } else if let Some(most) = weights.iter().max() {
            pool.min_healthy = Some(value.div_ceil(*most)).filter(|count| *count > 1);
            if weights.iter().any(|weight| value.div_ceil(*weight) != value.div_ceil(*most)) {
                let cause = "`min-healthy` counts backends instead of weights";
                pool.close(context, &statement.origin(), cause);
            }
        }
    }
}
