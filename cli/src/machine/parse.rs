//! Parses the output of `ip -json` and of ethtool. This module does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use holdfast_schema::prefix::Prefix;
use serde_json::Value;

use super::{Address, Link, Offload, Route};

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn number(value: &Value) -> u32 {
    value.as_u64().and_then(|n| u32::try_from(n).ok()).unwrap_or(0)
}

fn ip(value: &Value) -> Option<IpAddr> {
    value.as_str()?.parse().ok()
}

/// Parses `ip -json -details address`.
pub fn links(json: &Value) -> Vec<Link> {
    items(json).filter_map(link).collect()
}

fn link(json: &Value) -> Option<Link> {
    let has_flag = |flag: &str| items(&json["flags"]).any(|value| value == flag);
    let info = &json["linkinfo"];
    let kind = text(&info["info_kind"]);
    let mut addresses: Vec<Address> = items(&json["addr_info"]).filter_map(address).collect();
    addresses.sort_by_key(|address| (address.ip.is_ipv6(), address.is_dynamic));
    Some(Link {
        name: text(&json["ifname"])?,
        index: number(&json["ifindex"]),
        master: text(&json["master"]),
        bond_mode: text(&info["info_data"]["mode"]).filter(|_| kind.as_deref() == Some("bond")),
        is_ethernet: json["link_type"] == "ether" && kind.as_deref() != Some("dummy"),
        is_up: has_flag("UP"),
        has_carrier: has_flag("LOWER_UP"),
        has_xdp_program: json.get("xdp").is_some(),
        mtu: number(&json["mtu"]),
        queues: 1,
        kind,
        addresses,
        ..Link::default()
    })
}

fn address(json: &Value) -> Option<Address> {
    let is_unstable = ["temporary", "deprecated", "dadfailed"].iter().any(|key| json[key] == true);
    let is_global = json["scope"] == "global" || json["scope"] == "site";
    let ip = ip(&json["local"]).filter(|_| is_global && !is_unstable)?;
    let subnet = Prefix::containing(ip, u8::try_from(number(&json["prefixlen"])).ok()?);
    Some(Address { ip, subnet, is_dynamic: json["dynamic"] == true })
}

/// Parses `ip -json route`. `default` is the prefix of the family's default route.
pub fn routes(json: &Value, default: &str) -> Vec<Route> {
    let mut routes = Vec::new();
    for route in items(json).filter(|route| route.get("type").is_none()) {
        let destination = route["dst"].as_str().map(|d| if d == "default" { default } else { d });
        let Some(Ok(destination)) = destination.map(str::parse) else { continue };
        for hop in std::iter::once(route).chain(items(&route["nexthops"])) {
            let Some(interface) = text(&hop["dev"]) else { continue };
            let gateway = ip(&hop["gateway"]).or_else(|| ip(&hop["via"]["host"]));
            let metric = route["metric"].as_u64().unwrap_or(0);
            routes.push(Route { destination, gateway, interface, metric });
        }
    }
    routes
}

/// The value of the first line of the form `KEY: VALUE`.
pub fn field<'t>(text: &'t str, key: &str) -> Option<&'t str> {
    text.lines().find_map(|line| Some(line.strip_prefix(key)?.strip_prefix(':')?.trim()))
}

/// Parses `ethtool -k`.
pub fn offloads(text: &str) -> BTreeMap<String, Offload> {
    let offload = |line: &str| {
        let (name, state) = line.trim().split_once(": ")?;
        let fixed = state.contains("[fixed]") || state.contains("[requested");
        Some((name.to_owned(), Offload { on: state.starts_with("on"), fixed }))
    };
    text.lines().filter_map(offload).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::example;
    use super::*;

    #[test]
    fn static_ipv4_address_comes_first() {
        let address = |ip: &str, length: u8, flag: &str| json!({ "local": ip, "prefixlen": length, "scope": "global", flag: true });
        let parsed = links(&json!([{
            "ifname": "bond0", "flags": ["UP"], "mtu": 9000, "link_type": "ether",
            "linkinfo": { "info_kind": "bond", "info_data": { "mode": "802.3ad" } },
            "addr_info": [
                address("2001:db8::9", 64, "temporary"),
                address("2001:db8::5", 64, "nodad"),
                address("192.0.2.7", 24, "dynamic"),
                address("192.0.2.8", 24, "secondary"),
                { "local": "fe80::1", "prefixlen": 64, "scope": "link" },
            ],
        }]));
        let bond = &parsed[0];
        let addresses = super::super::list(bond.addresses.iter().map(|a| a.ip));
        assert_eq!(addresses, "192.0.2.8, 192.0.2.7, 2001:db8::5");
        assert_eq!(bond.bond_mode.as_deref(), Some("802.3ad"));
        assert!(bond.is_up && !bond.has_carrier && bond.addresses[1].is_dynamic);
    }

    #[test]
    fn multipath_route_yields_every_next_hop() {
        let json = json!([
            { "dst": "default", "nexthops": [
                { "gateway": "192.0.2.1", "dev": "a" }, { "gateway": "192.0.2.2", "dev": "b" },
            ] },
            { "type": "blackhole", "dst": "10.0.0.0/8", "dev": "lo" },
            { "dst": "192.0.2.9", "dev": "a" },
        ]);
        let expected = [
            example::route("0.0.0.0/0", "192.0.2.1", "a"),
            example::route("0.0.0.0/0", "192.0.2.2", "b"),
            example::route("192.0.2.9/32", "", "a"),
        ];
        assert_eq!(routes(&json, "0.0.0.0/0"), expected);
    }
}
