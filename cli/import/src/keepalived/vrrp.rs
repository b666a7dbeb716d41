//! Maps keepalived's VRRP instances to LAN mode, in which directors answer ARP and neighbour solicitations.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

use holdfast_schema::config::is_unicast;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;

use super::machines;
use crate::context::{Context, Explanation};
use crate::model::{Host, Lan, Model};
use crate::statement::Statement;
use crate::{Class, Error, values};

/// The reason for the note on a setting of the VRRP protocol.
pub const REASON: &str = "LAN mode replaces VRRP, and needs no such setting (docs/how-to/lan.md)";

/// The settings of an instance that LAN mode does not reproduce.
const INSTANCE: &[Explanation] = &[
    (
        "notify*",
        Class::LeftOut,
        "set `notify-program` in the node file; it receives other arguments (docs/how-to/monitoring.md)",
    ),
    (
        "track_script track_process track_file track_bfd",
        Class::LeftOut,
        "a director gives up its addresses only if it cannot forward; run `holdfast node drain` for other causes",
    ),
    (
        "virtual_routes virtual_rules",
        Class::LeftOut,
        "all directors are active, so configure these permanently in the operating system",
    ),
    (
        "preempt_delay",
        Class::LeftOut,
        "set `preferred-holder` to the master's director, and `return-after` to this delay (docs/how-to/lan.md)",
    ),
    ("use_vmac use_ipvlan", Class::Approximated, "each director answers with its own MAC address"),
];

/// An address that VRRP moves between machines.
struct Floating<'s> {
    statement: &'s Statement,
    address: IpAddr,
    /// The address's subnet. If the file does not give it, the usual size is assumed.
    subnet: Prefix,
    interface: &'s str,
}

fn floating<'s>(instance: &'s Statement, statement: &'s Statement) -> Option<Floating<'s>> {
    let text = statement.keyword();
    let address = values::address(text.split('/').next()?).filter(|a| is_unicast(*a))?;
    let usual = Prefix::containing(address, if address.is_ipv4() { 24 } else { 64 });
    let subnet = values::prefix(text).filter(|prefix| prefix.size() > 1).unwrap_or(usual);
    let device = statement.words_from(1).skip_while(|word| *word != "dev").nth(1);
    let interface = device.or(instance.last("interface").map(|s| s.word(1))).unwrap_or_default();
    Some(Floating { statement, address, subnet, interface })
}

/// Whether an interface name can appear in a shell command without quoting.
fn is_plain_name(name: &str) -> bool {
    name.len() <= 15
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

/// Reads the instances, and sets [`Model::lan`] if they have addresses. Call this after the virtual servers were read.
pub fn read(
    context: &mut Context<'_>,
    statements: &[Statement],
    model: &mut Model,
) -> Result<(), Error> {
    let (mut all, mut first_instance, pools) = (Vec::new(), None, model.pools.len());
    // The addresses that move together, keyed by their sync group, or by their instance if it is in no sync group.
    let mut together: BTreeMap<(&str, &str), Vec<IpAddr>> = BTreeMap::new();
    let mut sync_groups = BTreeMap::new();
    for sync_group in statements.iter().filter(|s| s.keyword() == "vrrp_sync_group") {
        context.explain_known(&sync_group.children, INSTANCE);
        let members = sync_group.all("group").flat_map(|group| &group.children);
        sync_groups
            .extend(members.flat_map(|line| line.words_from(0)).map(|name| (name, sync_group)));
    }
    for instance in statements.iter().filter(|s| s.keyword() == "vrrp_instance") {
        let unit = sync_groups.get(instance.word(1)).copied().unwrap_or(instance);
        let before = all.len();
        for block in instance.all("virtual_ipaddress virtual_ipaddress_excluded") {
            for statement in &block.children {
                let Some(address) = floating(instance, statement) else {
                    context.explain(statement, Class::LeftOut, "is not a routable unicast address");
                    continue;
                };
                together.entry((unit.keyword(), unit.word(1))).or_default().push(address.address);
                all.push(address);
                first_instance.get_or_insert(instance);
            }
        }
        machines::serve(
            context,
            instance,
            all[before..].iter().map(|f| (f.statement, f.address)),
            model,
        )?;
        context.explain_known(&instance.children, INSTANCE);
        if instance.last("nopreempt preempt_delay").is_none() && all.len() > before {
            let reason =
                "an address returns to a recovered director only if that is its `preferred-holder`";
            context.note_default(instance.place, "preempt", reason);
        }
    }
    if model.pools.len() == pools && !context.options.ports.is_empty() {
        let message = "the file has no floating address without a virtual server";
        return Err(context.error(Default::default(), message, "omit `--ports` and `--udp-ports`"));
    }
    let Some(instance) = first_instance else { return Ok(()) };
    let (lan, interfaces) = assign_roles(context, &all, model);
    let mut reason =
        "LAN mode replaces VRRP; on the first director, run `holdfast setup --lan".to_owned();
    if let Some(interface) = interfaces.first().filter(|name| is_plain_name(name)) {
        reason += &format!(" --interface {interface}");
    }
    context.explain(instance, Class::Network, reason + "` (docs/how-to/import.md#keepalived)");
    note_services(context, &all, &lan, model);
    model.lan = Some(Lan { together: together.into_values().collect(), ..lan });
    Ok(())
}

fn address_of(host: &Host) -> Option<IpAddr> {
    if let Host::Address(address) = host { Some(*address) } else { None }
}

/// Decides whether each address is a VIP, the gateway of NAT servers or unused. Returns the interfaces in use, beginning
/// with that of the first VIP.
fn assign_roles<'s>(
    context: &mut Context<'_>,
    all: &[Floating<'s>],
    model: &Model,
) -> (Lan, Vec<&'s str>) {
    let fronts = model.services.iter().flat_map(|service| &service.fronts);
    let marked = context.options.marks.iter().map(|mark| mark.vip);
    let vips: HashSet<IpAddr> = fronts.filter_map(|f| address_of(&f.host)).chain(marked).collect();
    let nat = model.services.iter().filter(|service| service.mode == ForwardingMode::Dnat);
    let servers =
        |pool: usize| model.pools[pool].servers.iter().filter_map(|s| address_of(&s.host));
    let mut nat_servers: Vec<IpAddr> = nat.filter_map(|s| s.pool).flat_map(servers).collect();
    nat_servers.sort_unstable();
    let all_servers: HashSet<IpAddr> = (0..model.pools.len()).flat_map(servers).collect();
    let is_gateway = |floating: &Floating<'_>| {
        let first = nat_servers.partition_point(|server| *server < floating.subnet.address());
        nat_servers.get(first).is_some_and(|server| floating.subnet.contains(*server))
            && !all_servers.contains(&floating.address)
    };
    let (mut lan, mut interfaces) = (Lan::default(), Vec::new());
    let (used, others): (Vec<_>, Vec<_>) = all.iter().partition(|f| vips.contains(&f.address));
    for floating in used.into_iter().chain(others) {
        let (address, origin) = (floating.address, floating.statement.origin());
        if !vips.contains(&address) {
            let has_gateway =
                lan.gateways.iter().any(|gateway| gateway.is_ipv4() == address.is_ipv4());
            if has_gateway || !is_gateway(floating) {
                let reason = "no virtual server has this address; if the machines serve it themselves, name their ports with `--ports`";
                context.note(&origin, Class::LeftOut, reason);
                continue;
            }
            let reason = "is taken to be the gateway of the NAT servers, so it is part of `lip-pool`; directors forward \
                          only the servers' replies, so other traffic needs another gateway";
            context.note(&origin, Class::Approximated, reason);
            lan.gateways.push(address);
        }
        if !interfaces.contains(&floating.interface) {
            let reason = match interfaces.len() {
                0 => None,
                1 => Some(
                    "is on another interface; name it as `second-interface` in the node file (docs/how-to/interfaces.md)",
                ),
                _ => Some(
                    "is on a further interface; add it to `extra-interfaces` in the node file (docs/how-to/interfaces.md)",
                ),
            };
            if let Some(reason) = reason {
                context.note(&origin, Class::Network, reason);
            }
            interfaces.extend((interfaces.len() < 2).then_some(floating.interface));
        }
    }
    (lan, interfaces)
}

/// Writes notes for the VIPs that VRRP does not move, and for NAT services without a known gateway.
fn note_services(context: &mut Context<'_>, all: &[Floating<'_>], lan: &Lan, model: &Model) {
    let floating: HashSet<IpAddr> = all.iter().map(|floating| floating.address).collect();
    let is_host =
        |f: &&Floating<'_>| values::prefix(f.statement.keyword()).is_none_or(|p| p.size() == 1);
    let subnets: Vec<Prefix> =
        all.iter().filter(|f| !is_host(f)).map(|f| f.subnet).take(64).collect();
    for host in all.iter().filter(is_host).filter(|f| f.statement.keyword().ends_with("/32")) {
        let mut of_family = subnets.iter().filter(|subnet| subnet.address().is_ipv4());
        if of_family.clone().next().is_some()
            && !of_family.any(|subnet| subnet.contains(host.address))
        {
            let reason = "if this address is outside the directors' subnet, set `outside-subnet = true` on its listeners";
            context.note(&host.statement.origin(), Class::Network, reason);
        }
    }
    for service in &model.services {
        for front in &service.fronts {
            if address_of(&front.host).is_some_and(|vip| !floating.contains(&vip)) {
                let reason = "the VIP is not a VRRP address; LAN mode needs a free address of the directors' subnet, and \
                              other VIPs need BGP (docs/how-to/routers.md)";
                context.note(&front.origin, Class::Network, reason);
            }
        }
        if service.mode == ForwardingMode::Dnat && lan.gateways.is_empty() {
            let reason = "the servers must route their replies through the first address of `lip-pool`; with \
                          `mode = \"full-nat\"` they need no route, but do not see the client's address";
            context.note(&service.origin, Class::Network, reason);
        }
    }
}
