//! Validates the configuration and new members of a cluster in LAN mode, in which the VIPs and local IPs (LIPs) are
//! free addresses of the directors' subnet.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use holdfast_schema::cluster::{ClusterState, MAX_LAN_DIRECTORS, is_lan_marker};
use holdfast_schema::config::{ClusterSpec, ListenerSpec, NoBackend};
use holdfast_schema::format::Format;
use holdfast_schema::prefix::Prefix;

use super::past;

/// Whether the rules of LAN mode apply to a director with these connected prefixes.
pub(super) fn applies(format: Format, connected: &[Prefix]) -> bool {
    past::has_lan_mode(format) && connected.iter().any(is_lan_marker)
}

fn subnets(connected: &[Prefix]) -> impl Iterator<Item = &Prefix> {
    connected.iter().filter(|prefix| prefix.size() > 1)
}

/// The network and broadcast addresses of a subnet. The first address of an IPv6 subnet belongs to its routers.
fn reserved_in(subnet: &Prefix) -> Vec<IpAddr> {
    match subnet.address() {
        _ if subnet.size() <= 2 => Vec::new(),
        IpAddr::V4(network) => {
            let broadcast = Ipv4Addr::from_bits(network.to_bits() | (u32::MAX >> subnet.length()));
            vec![network.into(), broadcast.into()]
        }
        network => vec![network],
    }
}

/// The addresses that are never assigned as LIPs, even if the pool contains them.
pub(super) fn reserved(cluster: &ClusterState) -> BTreeSet<IpAddr> {
    let members = cluster.members.values().filter(|m| applies(cluster.format, &m.connected));
    members.flat_map(|member| subnets(&member.connected)).flat_map(reserved_in).collect()
}

/// Checks that a director in LAN mode can answer for all VIPs and LIPs.
pub(super) fn check_addresses(
    spec: &ClusterSpec,
    director: &str,
    connected: &[Prefix],
    invalid: &mut Vec<String>,
) {
    let outside = || {
        let subnets: Vec<String> = subnets(connected).map(Prefix::to_string).collect();
        format!(
            "is not in a subnet of director {director} ({}), as LAN mode requires",
            subnets.join(", ")
        )
    };
    for listener in &spec.listeners {
        let (name, vip) = (&listener.name, listener.vip);
        if listener.options.no_backend == NoBackend::Withdraw {
            invalid.push(format!(
                "listener {name}: `no-backend = \"withdraw\"` needs BGP, because no other site can take over an \
                 address of a LAN"
            ));
        }
        let problem = match subnets(connected).find(|subnet| subnet.contains(vip)) {
            _ if connected.contains(&Prefix::host(vip)) => format!(
                "is an address of director {director}: remove it from that machine, or choose a free address"
            ),
            None if listener.options.outside_subnet => continue,
            None => outside() + " without `outside-subnet = true`",
            Some(subnet) if reserved_in(subnet).contains(&vip) => {
                format!("is the network or broadcast address of {subnet}")
            }
            Some(_) => continue,
        };
        invalid.push(format!("listener {name}: VIP {vip} {problem}"));
    }
    for group in spec.address_groups().iter().filter(|group| group.preferred.len() > 1) {
        let vips: Vec<String> = group.vips.iter().map(IpAddr::to_string).collect();
        invalid.push(format!(
            "the listeners at {} have one holder, but different values of `preferred-holder`: choose one, or separate \
             their VIPs with `address-group`",
            vips.join(", ")
        ));
    }
    for (kind, pool) in spec.pools() {
        let covers = |subnet: &Prefix| subnet.overlaps(pool) && subnet.length() <= pool.length();
        if !subnets(connected).any(covers) {
            invalid.push(format!("{kind} pool {pool} {}", outside()));
        }
        for own in connected.iter().filter(|own| own.size() == 1 && pool.contains(own.address())) {
            invalid.push(format!(
                "{kind} pool {pool} contains {}, an address of director {director}",
                own.address()
            ));
        }
    }
}

/// Refuses the keys that apply only to LAN mode and have no effect with BGP.
pub(super) fn refuse_keys(spec: &ClusterSpec, invalid: &mut Vec<String>) {
    for ListenerSpec { name, options, .. } in &spec.listeners {
        let keys = [
            ("preferred-holder", options.preferred_holder.is_some()),
            ("address-group", options.address_group.is_some()),
            ("outside-subnet", options.outside_subnet),
        ];
        let problems = keys.into_iter().filter(|(_, is_set)| *is_set);
        invalid
            .extend(problems.map(|(key, _)| {
                format!("listener {name}: `{key}` has an effect only in LAN mode")
            }));
    }
}

/// Returns the reason why a director cannot join because of its mode, with the remedy.
pub(super) fn join_problem(
    cluster: &ClusterState,
    director: &str,
    connected: &[Prefix],
) -> Option<(String, &'static str)> {
    let is_lan = connected.iter().any(is_lan_marker);
    if !cluster.members.values().any(|member| member.is_lan() == is_lan) {
        let (message, hint) = if is_lan {
            ("is in LAN mode, but the cluster is not", "remove `mode = \"lan\"` from its node file")
        } else {
            (
                "is not in LAN mode, but the cluster is",
                "set `mode = \"lan\"` in `[announce]` of its node file",
            )
        };
        return Some((format!("director {director} {message}"), hint));
    }
    (is_lan && cluster.members.len() >= MAX_LAN_DIRECTORS).then(|| {
        (
            format!("a cluster in LAN mode has at most {MAX_LAN_DIRECTORS} directors"),
            "remove one first",
        )
    })
}
