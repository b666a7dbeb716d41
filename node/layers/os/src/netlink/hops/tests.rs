//! Tests the choice of next hops. `node/tests/node/route_lookup.rs` compares it with the kernel's.

use super::super::fib::Fib;
use super::*;

/// Parses `ADDRESS%INDEX`.
pub fn key(text: &str) -> NeighbourKey {
    let (ip, index) = text.split_once('%').unwrap();
    (index.parse().unwrap(), ip.parse().unwrap())
}

/// Parses routes of the form `PREFIX METRIC [GATEWAY]%INDEX...`.
fn fib(routes: &[&str]) -> Fib {
    let mut fib = Fib::default();
    for route in routes {
        let words: Vec<_> = route.split(' ').collect();
        let via =
            words[2..].iter().map(|hop| hop.split_once('%').unwrap()).map(|(ip, index)| Via {
                ifindex: index.parse().unwrap(),
                gateway: ip.parse().ok(),
                weight: 1,
                is_dead: false,
            });
        let (metric, via) = (words[1].parse().unwrap(), via.collect());
        fib.insert(words[0].parse().unwrap(), RouteEntry { metric, via, ..RouteEntry::default() });
    }
    fib
}

/// A machine with the data interfaces 1 and 2. Each neighbour's MAC address repeats one byte.
pub fn inputs(routes: &[&str], neighbours: &[(&str, u8)]) -> Inputs {
    let link = |index| Link { index, mac: [2; 6], mtu: 1500, up: true, carrier: true };
    Inputs {
        links: vec![link(1), link(2)],
        routes: Arc::new(fib(routes).routes()),
        cached: neighbours.iter().map(|(at, mac)| (key(at), ([*mac; 6], false))).collect(),
        ..Inputs::default()
    }
}

fn macs(hops: &Hops, ip: &str) -> Vec<u8> {
    hops.route(ip.parse().unwrap()).hops().iter().map(|hop| hop.dst_mac[0]).collect()
}

#[test]
fn on_link_next_hop_depends_on_neighbour_state() {
    let key = |host: u8| (1, IpAddr::from([10, 0, 0, host]));
    let mut fib = fib(&[
        "0.0.0.0/0 0 10.0.0.1%1",
        "10.0.0.0/24 0 %1",
        "10.0.0.8/32 0 10.0.0.1%1",
        "10.0.0.16/28 0 10.0.0.1%1",
    ]);
    fib.own_addresses.insert(key(2).1);
    let mut inputs = Inputs { routes: Arc::new(fib.routes()), ..inputs(&[], &[("10.0.0.7%2", 7)]) };
    inputs.cached.extend([1, 3, 5, 6, 8, 17].map(|host| (key(host), ([host; 6], host == 6))));
    inputs.tracked = [(key(3), Some([3; 6])), (key(4), None), (key(9), Some([9; 6]))].into();
    let hops = inputs.compute(&Hops::default());
    let to = |mac| Hop { src_mac: port::alias(0), dst_mac: [mac; 6], mtu: 1500 };
    let routed = || Route::Gateway([to(1)].into());
    for (host, expected, case) in [
        (1, Route::Neighbour(to(1)), "the gateway"),
        (2, routed(), "this machine"),
        (3, Route::Neighbour(to(3)), "tracked"),
        (4, Route::Unusable, "a backend that does not answer"),
        (5, Route::Cached(to(5)), "only in the kernel's cache"),
        (6, Route::Neighbour(to(6)), "static"),
        (7, Route::OnLink(Some(to(1))), "known only on the wrong interface"),
        (8, routed(), "a host route beats a cached neighbour"),
        (9, Route::Neighbour(to(9)), "evicted from the kernel's cache"),
        (17, routed(), "a longer route beats a cached neighbour"),
    ] {
        assert_eq!(hops.route(key(host).1), expected, "{case}");
    }
    assert_eq!([2, 7, 8].map(|host| inputs.locate(key(host).1)), [None, Some(key(7)), None]);
}

#[test]
fn failed_gateway_is_used_only_as_last_resort() {
    let (a, b) = ("10.0.1.1%1", "10.0.2.1%2");
    let equal = ["0.0.0.0/0 0 10.0.1.1%1 10.0.2.1%2"];
    let floating = ["0.0.0.0/0 1 10.0.1.1%1", "0.0.0.0/0 2 10.0.2.1%2"];
    let faults: [fn(&mut Inputs, NeighbourKey); 3] = [
        |inputs, key| inputs.links[key.0 as usize - 1].carrier = false,
        |inputs, key| inputs.cached.retain(|other, _| *other != key),
        |inputs, key| inputs.sessions.extend([(key, false)]),
    ];
    for (routes, usual) in [(&equal[..], &[1, 2][..]), (&floating, &[1])] {
        for fault in faults {
            let mut inputs = inputs(routes, &[(a, 1), (b, 2)]);
            inputs.sessions = [(key(a), true), (key(b), true)].into();
            let mut hops = inputs.compute(&Hops::default());
            assert_eq!(macs(&hops, "192.0.2.1"), usual);
            for (failed, expected) in [(a, &[2][..]), (b, usual)] {
                fault(&mut inputs, key(failed));
                hops = inputs.compute(&hops);
                assert_eq!(macs(&hops, "192.0.2.1"), expected, "{inputs:?}");
            }
        }
    }
}

#[test]
fn ipv4_session_also_covers_the_ipv6_gateway() {
    let neighbours = [("10.0.0.1%1", 1), ("fe80::1%1", 1), ("10.0.0.2%1", 2), ("fe80::2%1", 2)];
    let mut inputs = inputs(&["::/0 1 fe80::1%1 fe80::2%1"], &neighbours);
    inputs.sessions = [(key("10.0.0.1%1"), false), (key("10.0.0.2%1"), true)].into();
    assert_eq!(macs(&inputs.compute(&Hops::default()), "2001:db8::1"), [2]);
}

#[test]
fn data_interface_wins_among_equal_metrics() {
    let inputs = inputs(&["::/0 1024 fe80::3%3", "::/0 1024 fe80::1%1"], &[("fe80::1%1", 1)]);
    assert_eq!(macs(&inputs.compute(&Hops::default()), "2001:db8::1"), [1]);
}

#[test]
fn equal_gateways_share_the_smallest_mtu() {
    let mut inputs = inputs(&["::/0 1 fe80::1%1 fe80::1%2"], &[("fe80::1%1", 1), ("fe80::1%2", 2)]);
    inputs.links[0].mtu = 9000;
    let route = inputs.compute(&Hops::default()).route("2001:db8::1".parse().unwrap());
    assert!(route.hops().iter().map(|hop| (hop.port(), hop.mtu)).eq([(0, 1500), (1, 1500)]));
}

#[test]
fn kernel_gets_what_only_it_can_reach() {
    let mut fib = fib(&[
        "10.0.1.0/24 0 %1",
        "10.0.2.0/24 0 %2",
        "172.17.0.0/16 0 %3",
        "172.18.0.0/16 0",
        "fd00::/64 0 %3",
    ]);
    fib.own_addresses.extend(["10.0.2.2", "172.17.0.1"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    let inputs = Inputs {
        routes: Arc::new(fib.routes()),
        is_lan: true,
        forwards: [true, false],
        ..inputs(&[], &[])
    };
    let hops = inputs.compute(&Hops::default());
    for (ip, port, case) in [
        ("10.0.2.2", Some(1), "this machine, in a data interface's subnet"),
        ("172.17.0.1", Some(0), "this machine, on another interface"),
        ("172.17.0.2", Some(0), "a container"),
        ("172.18.0.2", None, "a blackhole"),
        ("fd00::2", None, "a family without forwarding"),
    ] {
        assert_eq!(
            hops.route(ip.parse().unwrap()).hop().map(|hop| hop.port()),
            port.map(port::kernel_at),
            "{case}"
        );
    }
}

#[test]
fn routes_like_the_default_route_change_nothing() {
    let default = "0.0.0.0/0 32 10.0.0.1%1";
    assert_eq!(fib(&[default, "10.9.0.0/24 32 10.0.0.1%1"]).routes(), fib(&[default]).routes());
}

#[test]
fn backend_uses_its_next_hop_only_if_that_is_a_neighbour() {
    let mut fib = fib(&["0.0.0.0/0 0 10.0.0.1%1", "10.0.0.0/24 0 %1"]);
    fib.own_addresses.insert([10, 0, 0, 2].into());
    let mut inputs = Inputs {
        routes: Arc::new(fib.routes()),
        translates_vips: true,
        ..inputs(&[], &[("10.0.0.1%1", 1), ("10.0.0.3%1", 3), ("10.0.0.5%1", 5)])
    };
    inputs.tracked = [(key("10.0.0.4%1"), None)].into();
    let hops = inputs.compute(&Hops::default());
    for (backend, via, mac, case) in [
        ("10.244.0.1", "10.0.0.3", Some(3), "a neighbour"),
        ("fd44::1", "10.0.0.3", Some(3), "a neighbour of the other family"),
        ("10.244.0.1", "10.0.0.4", None, "a neighbour that does not answer"),
        ("10.244.0.1", "10.0.0.9", None, "an unresolved neighbour"),
        ("10.244.0.1", "10.0.0.2", Some(1), "this machine"),
        ("10.244.0.1", "10.9.0.1", Some(1), "another subnet"),
        ("10.0.0.5", "10.0.0.3", Some(5), "the backend is a neighbour"),
    ] {
        let backend: IpAddr = backend.parse().unwrap();
        let table = hops.index(&[(backend, via.parse().unwrap())].into(), None);
        assert_eq!(table.get(&backend.into()).first().map(|hop| hop.dst_mac[0]), mac, "{case}");
    }
}
