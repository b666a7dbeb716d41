//! Tests routes, rules and next hops against a real kernel. Each test runs in a network namespace that exists as long
//! as the test's thread. The tests need root.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::time::Duration;

use holdfast_director::tables::Route;
use holdfast_node_os::guard::tun::Tun;
use holdfast_node_os::netlink::network::Network;
use holdfast_node_os::netlink::resolver::Limits;
use holdfast_node_os::netlink::routes::{Announcements, DesiredRoutes};
use holdfast_node_os::netlink::rules::{Rules, blackhole_prefixes};
use holdfast_node_os::netlink::{Netlink, NetlinkError, watch};
use holdfast_test_support::netns::{Namespace, ip};
use holdfast_test_support::poll::until;
use holdfast_test_support::privileged;

pub fn in_namespace<F: Future<Output = ()>>(test: impl FnOnce() -> F + Send + 'static) {
    if !privileged() {
        return;
    }
    Namespace::unnamed().run(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime can be built");
        ip("link set lo up");
        runtime.block_on(test());
    });
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
fn kernel_routes_match_desired_routes() {
    in_namespace(|| async {
        let tun = Tun::create("hf0").unwrap();
        let routes = Announcements::new(Netlink::open().unwrap(), 4242);
        let mut desired: DesiredRoutes =
            [(address("203.0.113.10"), 100), (address("198.51.100.1"), 200)].into();
        assert_eq!(routes.apply(tun.ifindex(), &desired).await.unwrap(), 2);
        assert_eq!(routes.apply(tun.ifindex(), &desired).await.unwrap(), 0);
        desired.insert(address("203.0.113.10"), 900);
        desired.remove(&address("198.51.100.1"));
        desired.insert(address("2001:db8::1"), 100);
        routes.apply(tun.ifindex(), &desired).await.unwrap();
        let ipv4_routes = ip("-4 route show table 4242");
        assert_eq!(ipv4_routes.lines().count(), 1, "{ipv4_routes}");
        assert!(
            ipv4_routes.contains("203.0.113.10") && ipv4_routes.contains("metric 900"),
            "{ipv4_routes}"
        );
        assert!(ip("-6 route show table 4242").contains("2001:db8::1"));
        // A route that another program deletes is restored by the next call of `apply`.
        ip("route del 203.0.113.10 table 4242");
        assert_eq!(routes.apply(tun.ifindex(), &desired).await.unwrap(), 1);
        drop(tun);
        // A process that another test is starting holds a copy of the descriptor until it executes its program.
        until(Duration::from_secs(20), "the route disappears with the device", || {
            ip("-4 route show table all 203.0.113.10").is_empty()
        });
    });
}

#[test]
fn disabled_ipv6_error_includes_remedy() {
    in_namespace(|| async {
        std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();
        let tun = Tun::create("hf0").unwrap();
        let routes = Announcements::new(Netlink::open().unwrap(), 4242);
        let desired: DesiredRoutes = [(address("2001:db8::1"), 100)].into();
        let error = routes.apply(tun.ifindex(), &desired).await.unwrap_err().to_string();
        assert!(error.contains("2001:db8::1") && error.contains("disable_ipv6"), "{error}");
    });
}

#[test]
fn thousand_routes_are_installed_in_paced_batches() {
    in_namespace(|| async {
        let tun = Tun::create("hf0").unwrap();
        let routes = Announcements::new(Netlink::open().unwrap(), 4242);
        let desired: DesiredRoutes =
            (0..1000u32).map(|n| (IpAddr::from((0x0a00_0000 + n).to_be_bytes()), 100)).collect();
        let from = std::time::Instant::now();
        assert_eq!(routes.apply(tun.ifindex(), &desired).await.unwrap(), 1000);
        assert!(from.elapsed() >= Duration::from_millis(90), "ten batches need nine pauses");
        assert_eq!(ip("route show table 4242").lines().count(), 1000);
        routes.apply(tun.ifindex(), &BTreeMap::new()).await.unwrap();
        assert_eq!(ip("-4 route show table 4242"), "");
    });
}

#[test]
fn missing_rules_are_reported_with_commands_that_install_them() {
    in_namespace(|| async {
        ip("link add eth0 type veth peer name eth1");
        let netlink = Netlink::open().unwrap();
        let rules = Rules { interfaces: vec!["eth0".to_owned()], table: 4243 };
        for (vip, lip) in [("203.0.113.10", "198.51.100.1"), ("2001:db8:1::10", "2001:db8:2::1")] {
            missing_rules(&netlink, &rules, address(vip), address(lip)).await;
        }
        rules.install(&netlink).await.unwrap();
        rules.install(&netlink).await.unwrap();
        for family in ["-4", "-6"] {
            let shown = ip(&format!("{family} rule show table 4243"));
            assert_eq!(
                shown.lines().count(),
                1,
                "installing the rules twice must not add a second rule"
            );
        }
        // Each interface has a rule of its own.
        let both = Rules { interfaces: vec!["eth0".to_owned(), "eth1".to_owned()], table: 4243 };
        let missing = both.missing(&netlink, &Default::default()).await.unwrap();
        assert!(missing.len() == 1 && missing[0].contains("iif eth1"), "{missing:?}");
        both.install(&netlink).await.unwrap();
        assert_eq!(ip("-4 rule show table 4243").lines().count(), 2);
        // The blackhole route of a removed address is deleted, but the route that an operator added stays.
        ip("route add blackhole 198.51.100.0/24 table 4243");
        let vip = blackhole_prefixes(&[address("203.0.113.10")], std::iter::empty());
        rules.sync_blackholes(&netlink, &vip).await.unwrap();
        let routes = ip("route show table 4243");
        assert!(routes.contains("203.0.113.10") && routes.contains("198.51.100.0/24"), "{routes}");
        assert!(!routes.contains("198.51.100.1 "), "{routes}");
        assert_eq!(ip("-6 route show table 4243"), "");
    });
}

async fn missing_rules(netlink: &Netlink, rules: &Rules, vip: IpAddr, lip: IpAddr) {
    let needed = blackhole_prefixes(&[vip], [lip].into_iter());
    let missing = rules.missing(netlink, &needed).await.unwrap();
    assert_eq!(missing.len(), 2, "{missing:?}");
    // Each message contains a command in backticks that repairs the problem.
    for sentence in &missing {
        let command = sentence.split('`').nth(1).unwrap().strip_prefix("ip ").unwrap();
        ip(command);
    }
    let left = rules.missing(netlink, &needed).await.unwrap();
    assert_eq!(left.len(), 1, "one blackhole route is still missing: {left:?}");
    rules.sync_blackholes(netlink, &needed).await.unwrap();
    assert_eq!(rules.missing(netlink, &needed).await.unwrap(), Vec::<String>::new());
}

#[test]
fn large_address_pool_is_covered_by_few_blackhole_routes() {
    in_namespace(|| async {
        let netlink = Netlink::open().unwrap();
        let rules = Rules { interfaces: vec!["lo".to_owned()], table: 4243 };
        rules.install(&netlink).await.unwrap();
        let pool = |n: u32| {
            let lips = (0..n).map(|i| IpAddr::from((0xc612_0000 + i).to_be_bytes()));
            blackhole_prefixes(&[address("203.0.113.10")], lips)
        };
        rules.sync_blackholes(&netlink, &pool(6_000)).await.unwrap();
        let lines = ip("-4 route show table 4243").lines().count();
        assert!(lines < 20, "{lines} routes");
        assert_eq!(rules.missing(&netlink, &pool(6_000)).await.unwrap(), Vec::<String>::new());
        let last = ip("-4 route show table 4243 match 198.18.23.111");
        assert!(!last.is_empty(), "the last address of the pool is covered");
        // A single missing blackhole route is detected.
        ip("route del blackhole 198.18.0.0/20 table 4243");
        let missing = rules.missing(&netlink, &pool(6_000)).await.unwrap();
        assert!(missing.len() == 1 && missing[0].contains("198.18.0.0/20"), "{missing:?}");
        // Whether the pool of local IPs shrinks or grows, the table holds exactly the blackhole routes that are needed.
        for n in [3, 4_096, 5_000] {
            rules.sync_blackholes(&netlink, &pool(n)).await.unwrap();
            assert_eq!(rules.missing(&netlink, &pool(n)).await.unwrap(), Vec::<String>::new());
            let installed = ip("-4 route show table 4243");
            assert_eq!(installed.lines().count(), pool(n).len(), "{installed}");
        }
    });
}

#[test]
fn rule_after_main_table_counts_as_missing() {
    in_namespace(|| async {
        let netlink = Netlink::open().unwrap();
        let rules = Rules { interfaces: vec!["lo".to_owned()], table: 4243 };
        let nothing = Default::default();
        let missing_count = || async { rules.missing(&netlink, &nothing).await.unwrap().len() };
        for useless in ["iif lo lookup 4243 pref 40000", "not iif lo lookup 4243 pref 100"] {
            ip(&format!("rule add {useless}"));
            assert_eq!(missing_count().await, 1, "{useless}");
        }
        rules.install(&netlink).await.unwrap();
        assert_eq!(missing_count().await, 0);
    });
}

#[test]
fn watcher_resolves_gateway_and_tracks_changes() {
    in_namespace(|| with_router("gateway", follow_gateway));
}

#[test]
fn forged_sources_leave_neighbours_and_kernel_table_intact() {
    in_namespace(|| with_router("flood", flood));
}

/// Runs a test after connecting the current namespace to a router. The router has a namespace of its own.
async fn with_router(test: &str, work: impl AsyncFnOnce(&str)) {
    let namespace = Namespace::named(&format!("node-{test}"));
    let router = namespace.name();
    ip(&format!("link add eth0 type veth peer name eth0 netns {router}"));
    ip("addr add 10.7.0.2/24 dev eth0");
    ip("link set eth0 up");
    ip(&format!("-n {router} addr add 10.7.0.1/24 dev eth0"));
    ip(&format!("-n {router} link set eth0 up"));
    ip("route add default via 10.7.0.1");
    ip("addr add fd00:7::2/64 dev eth0 nodad");
    ip(&format!("-n {router} addr add fd00:7::1/64 dev eth0 nodad"));
    ip("-6 route add default via fd00:7::1");
    work(router).await;
}

async fn flood(router: &str) {
    let [backend, client, late_backend] = ["fd00:7::b", "fd00:7::c", "fd00:7::d"].map(address);
    for neighbour in [backend, client, late_backend] {
        ip(&format!("-n {router} addr add {neighbour}/64 dev eth0 nodad"));
    }
    let network = watch::start(
        Netlink::open().unwrap(),
        (vec!["eth0".to_owned()], 0),
        (false, false),
        Default::default(),
    )
    .await
    .unwrap();
    let demand = network.borrow().demand.clone();
    let resolved = |to| matches!(network.borrow().hops.route(to), Route::Neighbour(_));
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    let tick = async || {
        assert!(
            tokio::time::Instant::now() < deadline,
            "timed out; neighbours: {}",
            ip("neigh show")
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    demand.set_backends([backend].into());
    while !(resolved(backend) && resolved(client)) {
        demand.requests.add(&client.into());
        tick().await;
    }
    // `pending` is the maximum number of unresolved clients. It has this value if the kernel's neighbour table has
    // the default size or any larger size.
    let pending = Limits::for_table_size(usize::MAX).pending;
    let mut forged = (0..).map(|n: u128| IpAddr::V6((0xfd00_0007 << 96 | 1 << 32 | n).into()));
    let forged_entries = || ip("neigh show nud all to fd00:7::1:0:0/96");
    let mut seen = std::collections::BTreeSet::new();
    // Keep requesting the resolution of forged source addresses until their first neighbour entries have timed out and
    // been replaced by new ones.
    while seen.len() <= pending || !resolved(late_backend) {
        forged.by_ref().take(5_000).for_each(|source| demand.requests.add(&source.into()));
        tick().await;
        let entries = forged_entries();
        assert!(entries.lines().count() <= 2 * pending, "{entries}");
        assert!(resolved(backend) && resolved(client));
        seen.extend(entries.lines().filter_map(|line| line.split(' ').next().map(str::to_owned)));
        if !seen.is_empty() {
            demand.set_backends([backend, late_backend].into());
        }
    }
    while !forged_entries().is_empty() {
        tick().await;
    }
    // The kernel resolves the subnet's broadcast address without ARP, but that address must not count as a neighbour.
    let broadcast = address("10.7.0.255");
    while !ip("neigh show nud noarp").contains("10.7.0.255") {
        demand.requests.add(&broadcast.into());
        tick().await;
    }
    ip("link set eth0 mtu 1400");
    while network.borrow().links[0].1.mtu != 1400 {
        tick().await;
    }
    assert!(matches!(network.borrow().hops.route(broadcast), Route::OnLink(_)));
}

async fn follow_gateway(_router: &str) {
    let netlink = Netlink::open().unwrap();
    assert!(matches!(netlink.link("eth9").await, Err(NetlinkError::NoInterface(_))));
    let mut network = watch::start(
        netlink.clone(),
        (vec!["eth0".to_owned()], 0),
        (false, false),
        Default::default(),
    )
    .await
    .unwrap();
    let limit = Duration::from_secs(10);
    // No packet has been sent, so the gateway is resolved only if the network watcher triggers the resolution itself.
    let vips = [address("203.0.113.10"), address("2001:db8::10")];
    let resolved = network.wait_for(|n| n.problems(&vips, 1).is_empty());
    let seen = tokio::time::timeout(limit, resolved)
        .await
        .expect("the gateway is resolved in time")
        .unwrap()
        .clone();
    let hop = |n: &Network, ip: &str| n.hops.route(address(ip)).hop();
    let to_world = hop(&seen, "192.0.2.1").expect("there is an IPv4 next hop");
    assert_eq!((to_world.mtu, to_world.src_mac), (1500, holdfast_director::port::alias(0)));
    assert_eq!(hop(&seen, "10.7.0.1").unwrap().dst_mac, to_world.dst_mac);
    let to_world_6 = hop(&seen, "2001:db8:9::1").expect("there is an IPv6 next hop");
    assert_eq!(to_world_6.dst_mac, to_world.dst_mac);
    let connected = ["10.7.0.0/24", "10.7.0.2/32", "fd00:7::/64", "fd00:7::2/128"]
        .map(|prefix| prefix.parse().unwrap());
    assert_eq!(netlink.connected(&[]).await.unwrap(), connected);
    // The watcher picks up a smaller MTU on the interface, and then a new MAC address of the router.
    ip("link set eth0 mtu 1400");
    let smaller = network.wait_for(|n| hop(n, "192.0.2.1").is_some_and(|h| h.mtu == 1400));
    tokio::time::timeout(limit, smaller).await.expect("the new MTU is seen in time").unwrap();
    ip("neigh replace 10.7.0.1 lladdr 02:00:00:00:00:99 nud permanent dev eth0");
    let moved = network
        .wait_for(|n| hop(n, "192.0.2.1").is_some_and(|h| h.dst_mac == [2, 0, 0, 0, 0, 0x99]));
    tokio::time::timeout(limit, moved).await.expect("the new MAC address is seen in time").unwrap();
    ip("route del default");
    let lost = network.wait_for(|n| n.problems(&vips, 1).iter().any(|p| p.contains("gateway")));
    tokio::time::timeout(limit, lost).await.expect("the lost route is noticed in time").unwrap();
    let now = network.borrow();
    assert_eq!(now.problems(&vips, 1).len(), 1, "only IPv4 has lost its router");
    assert_eq!(now.problems(&vips[1..], 1), Vec::<String>::new());
    assert_eq!(now.problems(&[], 1), Vec::<String>::new(), "without VIPs, one router is enough");
}
