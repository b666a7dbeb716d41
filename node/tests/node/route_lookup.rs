//! Compares the workers' next hops with the kernel's own lookup, while routes, links and addresses change at random.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_director::tables::{NextHops, Route};
use holdfast_node_os::netlink::network::Network;
use holdfast_node_os::netlink::{Netlink, watch};
use rand::prelude::*;
use tokio::sync::watch::Receiver;

use super::netlink::in_namespace;

/// Nested prefixes of each family. Each prefix comes with an address that lies inside it but outside the next prefix.
const PREFIXES: [[(&str, &str); 3]; 2] = [
    [("0.0.0.0/0", "192.0.2.1"), ("172.16.0.0/12", "172.17.0.1"), ("172.16.0.1/32", "172.16.0.1")],
    [("::/0", "3fff::1"), ("2001:db8::/32", "2001:db8::2"), ("2001:db8::1/128", "2001:db8::1")],
];

/// Runs `ip` commands, and continues if the kernel refuses one.
fn batch(commands: &str) -> String {
    let script = ["-c", "echo \"$0\" | ip -oneline -force -batch -", commands];
    String::from_utf8(Command::new("sh").args(script).output().unwrap().stdout).unwrap()
}

fn sysctl(name: &str, value: &str) {
    std::fs::write(format!("/proc/sys/net/{name}"), value).unwrap();
}

/// Brings up a link with two gateways. A gateway's MAC address and IP addresses all end in the same byte.
fn repair(n: u8) -> String {
    let mut commands =
        format!("link set eth{n} up\nlink set far{n} up\naddress add 10.{n}.0.9/24 dev eth{n}");
    for (host, network) in
        [1, 2].into_iter().flat_map(|h| [(h, format!("10.{n}.0.")), (h, "fe80::".into())])
    {
        commands += &format!("\nneigh replace {network}{host} dev eth{n} lladdr 2:0:0:0:0:{host}");
    }
    commands
}

/// Creates three links. Only eth0 and eth1 are data interfaces.
async fn start() -> Receiver<Arc<Network>> {
    for family in ["ipv4", "ipv6"] {
        sysctl(&format!("{family}/fib_multipath_hash_policy"), "1");
        // Make the kernel avoid a link without a carrier, as directors always do.
        sysctl(&format!("{family}/conf/default/ignore_routes_with_linkdown"), "1");
    }
    for n in 0..3 {
        batch(&format!("link add eth{n} type veth peer name far{n}\n{}", repair(n)));
    }
    let interfaces = (vec!["eth0".into(), "eth1".into()], 0);
    watch::start(Netlink::open().unwrap(), interfaces, (false, false), Default::default())
        .await
        .unwrap()
}

/// Returns the commands for a random change. They never add an IPv4 route with an IPv6 gateway on a link in `down`. The
/// kernel would use such a route despite the missing carrier, whereas directors avoid the link.
fn change(random: &mut StdRng, down: &mut BTreeSet<u8>) -> String {
    let (family, link) = (random.random_range(0..2), random.random_range(0..2));
    let prefix = PREFIXES[family].choose(random).unwrap().0;
    let [a, b] = [link, random.random_range(0..2)].map(|n| {
        let network = if family == 1 || random.random_bool(0.3) && !down.contains(&n) {
            "inet6 fe80::".into()
        } else {
            format!("10.{n}.0.")
        };
        format!("via {network}{} dev eth{n}", random.random_range(1..=2))
    });
    let verb = ["add", "replace", "append", "prepend"].choose(random).unwrap();
    let (metric, id) = (10 * random.random_range(1..=2), random.random_range(1..=2));
    let kind = random.random_range(0..20);
    down.retain(|n| *n != link || kind < 15);
    down.extend((kind == 14).then_some(link));
    match kind {
        0..3 => format!("route {verb} {prefix} metric {metric} {a}"),
        3..5 => format!("route {verb} {prefix} metric {metric} nexthop {a} weight 2 nexthop {b}"),
        5 => format!("route replace {prefix} metric {} mtu 1400 {b}", metric + 1),
        6 => format!("route replace {prefix} metric {} dev eth{}", metric + 2, link + id - 1),
        7 => {
            let kind = ["blackhole", "unreachable", "prohibit", "throw"].choose(random).unwrap();
            format!("route replace {kind} {prefix} metric {}", metric + 3)
        }
        8..10 => format!(
            "nexthop replace id {id} via fe80::{id} dev eth{link}\nnexthop replace id 3 group 1/2\n\
             route replace {prefix} metric 5 nhid {id}\nroute replace {prefix} metric 5 nhid 3"
        ),
        10 => format!("nexthop delete id {id}"),
        11..13 => format!("route delete {prefix}"),
        13 => format!("route delete {prefix} {a}"),
        14 => format!("link set {}{link} down", ["eth", "far"].choose(random).unwrap()),
        15 => format!("address delete 10.{link}.0.9/24 dev eth{link}\n{}", repair(link)),
        _ => repair(link),
    }
}

/// Route lookup results: the destination, the interface, the last byte of the gateway, and the MTU. The last three are
/// zero for an on-link destination.
type Lookups = BTreeSet<(IpAddr, u8, u8, u16)>;

fn kernel_lookups(first_port: u16) -> Lookups {
    let flows = (first_port..first_port + 40).flat_map(|port| {
        PREFIXES
            .as_flattened()
            .iter()
            .map(move |(_, ip)| format!("route get {ip} ipproto tcp sport {port} dport 80\n"))
    });
    let parse = |line: &str| {
        let words = || line.split_whitespace().filter(|word| *word != "inet6");
        let after = |key| words().skip_while(|word| *word != key).nth(1);
        let digit = |word: &str| word[word.len() - 1..].parse::<u8>().ok();
        let (ip, port) = (words().next()?.parse().ok()?, digit(after("dev")?).filter(|n| *n < 2)?);
        let mtu = after("mtu").map_or(1500, |mtu| mtu.parse().unwrap());
        Some(after("via").and_then(digit).map_or((ip, 0, 0, 0), |host| (ip, port, host, mtu)))
    };
    // IPv6 routes that share a nexthop object also share its cached lookup result. If the route that filled the cache is
    // deleted, `route get` fails for the others. Writing a route of another table clears that cache, and does not make the
    // watcher reread any routes.
    let clear_cache = "route replace blackhole 100::/64 table 9";
    batch(&format!("{clear_cache}\n{}", flows.collect::<String>()))
        .lines()
        .filter_map(parse)
        .collect()
}

fn own_lookups(network: &Network) -> Lookups {
    let (table, mut found) =
        (NextHops::from_routes(network.hops.table.clone(), None), Lookups::new());
    for ip in PREFIXES.as_flattened().iter().map(|(_, ip)| ip.parse().unwrap()) {
        match network.hops.route(ip) {
            Route::OnLink(_) => found.extend([(ip, 0, 0, 0)]),
            _ => found
                .extend(table.get(&ip.into()).iter().map(|h| (ip, h.port(), h.dst_mac[5], h.mtu))),
        }
    }
    found
}

#[test]
fn next_hops_agree_with_the_kernel() {
    for seed in 0..6 {
        in_namespace(move || async move {
            let (network, mut random) = (start().await, StdRng::seed_from_u64(seed));
            let (mut distinct, mut down) = (BTreeSet::new(), BTreeSet::new());
            for step in 0..80 {
                let (commands, started) = (change(&mut random, &mut down), Instant::now());
                batch(&commands);
                for first_port in (1..60_000).step_by(40).cycle() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    let (kernel, own) =
                        (kernel_lookups(first_port), own_lookups(&network.borrow()));
                    if kernel == own {
                        distinct.extend(own);
                        break;
                    }
                    assert!(
                        started.elapsed() < Duration::from_secs(20),
                        "seed {seed}, step {step}: {commands}\nkernel: {kernel:?}\nown: {own:?}\n{}",
                        batch("route show table all")
                    );
                }
            }
            assert!(distinct.len() > 6, "seed {seed} produced few routes: {distinct:?}");
        });
    }
}

async fn wait_for(network: &mut Receiver<Arc<Network>>, holds: impl Fn(&Network) -> bool) {
    let waited =
        tokio::time::timeout(Duration::from_secs(20), network.wait_for(|n| holds(n))).await.is_ok();
    assert!(waited, "{:?}", network.borrow());
}

#[test]
fn weighted_route_survives_lost_notifications() {
    in_namespace(|| async {
        let mut network = start().await;
        let many =
            (0..2_000).map(|n| format!("route add 10.9.{}.{} via 10.0.0.1\n", n >> 8, n & 255));
        batch(
            &(many.collect::<String>()
                + "route add default nexthop via 10.0.0.1 weight 3 nexthop via 10.1.0.1"),
        );
        let ports = |n: &Network| {
            Vec::from_iter(n.hops.route([192, 0, 2, 1].into()).hops().iter().map(|h| h.port()))
        };
        wait_for(&mut network, |network| ports(network) == [0, 0, 0, 1]).await;
    });
}

#[test]
fn routes_and_rules_that_cannot_be_followed_are_reported() {
    in_namespace(|| async {
        let mut network = start().await;
        sysctl("ipv4/nexthop_compat_mode", "0");
        for (commands, text) in [
            ("route add 10.9.0.0/24 tos 0x10 via 10.0.0.1", "type of service"),
            (
                "nexthop add id 1 via 10.0.0.1 dev eth0\nroute add 10.8.0.0/24 nhid 1",
                "nexthop_compat_mode",
            ),
            (
                "rule add pref 6 from 203.0.113.0/24 table 7\nrule add pref 7 from 203.0.113.0/24 sport 80 table 7",
                "rule 7",
            ),
        ] {
            batch(commands);
            wait_for(&mut network, |n| {
                n.warnings(&[[203, 0, 113, 10].into()]).concat().contains(text)
            })
            .await;
        }
    });
}

#[test]
fn routing_rules_are_followed_by_source() {
    in_namespace(|| async {
        let mut network = start().await;
        let (first, second) = (IpAddr::from([203, 0, 113, 1]), IpAddr::from([203, 0, 113, 129]));
        network.borrow().demand.set_sources([first, second].into());
        batch(
            "route add default via 10.2.0.1\nroute add 172.16.0.0/12 via 10.0.0.2\nroute add 198.18.0.0/15 via 10.0.0.2
            rule add pref 5 table 5\nroute add default via 10.2.0.2 table 5
            rule add pref 6 from 203.0.113.128/25 table main suppress_prefixlength 0
            rule add pref 7 from 203.0.113.0/24 to 192.0.2.128/25 table 7\nroute add default via 10.1.0.2 table 7
            rule add pref 8 from 203.0.113.0/24 table 8\nroute add default via 10.1.0.1 table 8
            route add throw 198.18.0.0/16 table 8",
        );
        // The port and the last byte of the gateway.
        let hop = |network: &Network, from: IpAddr, to: &str| {
            let (_, table) =
                network.hops.by_source.iter().find(|(sources, _)| sources.contains(from))?;
            let (_, route) =
                table.iter().find(|(prefix, _)| prefix.contains(to.parse().unwrap()))?;
            route.hop().map(|hop| (hop.port(), hop.dst_mac[5]))
        };
        for (from, to, expected) in [
            (first, "192.0.2.1", (1, 1)),
            (first, "192.0.2.200", (1, 2)),
            (first, "172.16.0.1", (1, 1)),
            (second, "172.16.0.1", (0, 2)),
            (first, "198.18.0.1", (0, 2)),
        ] {
            wait_for(&mut network, |network| hop(network, from, to) == Some(expected)).await;
        }
        batch("route replace default via 10.0.0.1 table 8");
        wait_for(&mut network, |network| hop(network, first, "192.0.2.1") == Some((0, 1))).await;
    });
}

#[test]
fn other_interfaces_are_usable_while_the_kernel_forwards() {
    in_namespace(|| async {
        let (mut network, to) = (start().await, IpAddr::from([10, 2, 0, 1]));
        sysctl("ipv4/ip_forward", "1");
        wait_for(&mut network, |network| matches!(network.hops.route(to), Route::Kernel(_))).await;
        sysctl("ipv4/ip_forward", "0");
        wait_for(&mut network, |n| {
            n.hops.route(to) == Route::Unusable && n.hops.needs_forwarding(to)
        })
        .await;
    });
}
