//! Tests that on a lossy network all data arrives, every connection ends, and no false fault is reported.

use super::*;
use crate::endpoint::{PlanParams, Target, Transport};

fn target(address: &str, port: u16, transport: Transport) -> Target {
    let address = std::net::SocketAddr::new(address.parse().unwrap(), port);
    Target { address, transport, idle_timeout_us: 5_000_000 }
}

/// Returns the network, and the client ports of the connections that the client abandons by resetting them or by going
/// silent. Such a connection can stay open on the backend forever, for example if the reset is lost or overtakes the
/// last request. In a cluster, the wait would end at the idle timeout.
fn world(seed: u64) -> (Network, Vec<u16>) {
    let v6 = seed % 2 == 1;
    let (client, first, second) = if v6 {
        ("2001:db8::10", "2001:db8:1::1", "2001:db8:1::2")
    } else {
        (CLIENT, BACKEND, "198.51.100.2")
    };
    let mut network = Network::lossy(seed);
    let params = PlanParams {
        address: client.parse().unwrap(),
        targets: vec![
            target(first, 80, Transport::Tcp),
            target(second, 80, Transport::Tcp),
            target(second, 53, Transport::Udp),
        ],
        connections: 12,
        first_id: seed << 16,
        begin_us: (0, 3_000_000),
        tcp: TcpConfig { retransmit_max_us: 5_000_000, ..TcpConfig::default() },
        stall_timeout_us: 300_000_000,
    };
    let plan = ClientPlan::draw(&params, seed);
    let ports = plan.connections.iter().filter_map(|plan| {
        let ending = plan.dialogue.ending;
        let gives_up = ending.client_resets() || ending == Ending::Vanish;
        gives_up.then_some(plan.dialogue.client.port())
    });
    let abandoned = ports.collect();
    network.add_client(plan, seed);
    for (identity, address) in [(1, first), (2, second)] {
        network.add_backend(backend_config(identity, address), seed);
    }
    (network, abandoned)
}

#[test]
fn lossy_network_delivers_all_data_and_ends_every_connection() {
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for seed in 0..200 {
        let (mut network, abandoned) = world(seed);
        network.run(HOUR_US);
        assert_eq!(network.faults(), [""; 0], "seed {seed}:\n{}", network.trace());
        let mut closed = 0;
        for host in network.hosts.values() {
            let (summary, open) = match host {
                Host::Client(client) => (client.summary(), client.open()),
                Host::Backend(backend) => (backend.summary(), backend.open()),
            };
            assert_eq!(summary.opened, summary.ended() + open.len() as u64, "seed {seed}");
            assert!(open.iter().all(|open| abandoned.contains(&open.remote.port())), "{open:?}");
            assert_eq!(summary.reset + summary.timed_out + summary.forgotten, 0);
            if matches!(host, Host::Client(_)) {
                assert_eq!((summary.opened, open.len()), (12, 0), "seed {seed}");
                closed = summary.closed;
            }
        }
        // On a cleanly closed connection, every request was answered once and in order.
        let mut delivered: BTreeMap<ConnectionId, Vec<u32>> = BTreeMap::new();
        let (mut ended, mut responses) = (0, 0);
        let clients = network.hosts.keys().next().copied().unwrap();
        for event in network.events.iter().filter(|event| event.local.ip() == clients) {
            let name = format!("{:?}", event.kind);
            let name = name.split([' ', '(']).next().unwrap_or("").to_owned();
            *counts.entry(name).or_default() += 1;
            let Some(id) = event.connection else { continue };
            match event.kind {
                EventKind::Delivered { number, .. } => {
                    delivered.entry(id).or_default().push(number);
                    responses += 1;
                }
                EventKind::Closed => ended += 1,
                _ => {}
            }
        }
        assert_eq!(ended, closed);
        assert!(responses > 0);
        for numbers in delivered.values() {
            assert!(numbers.iter().copied().eq(0..numbers.len() as u32), "{numbers:?}");
        }
        for event in &network.events {
            if event.local.ip() != clients {
                let name = format!("backend {:?}", event.kind);
                let name = name.split(['{', '(']).next().unwrap_or("").trim().to_owned();
                *counts.entry(name).or_default() += 1;
            }
        }
    }
    // Check that the rare cases were covered.
    for name in [
        "Closed",
        "Aborted",
        "Vanished",
        "Late",
        "DatagramRepeated",
        "backend Closed",
        "backend Reset",
        "backend TimedOut",
        "backend HalfOpenEnded",
        "backend TimeWaitReused",
        "backend Late",
        "backend SynOnLiving",
    ] {
        assert!(counts.contains_key(name), "{name} never happened: {counts:#?}");
    }
}

#[test]
fn same_seed_gives_same_events() {
    for seed in [3, 4] {
        let traces = [(); 2].map(|()| {
            let (mut network, _) = world(seed);
            network.run(HOUR_US);
            network.trace()
        });
        assert_eq!(traces[0], traces[1]);
    }
}

#[test]
fn client_told_to_finish_completes_its_open_connections() {
    let (mut network, abandoned) = world(6);
    network.run(2_000_000);
    let now_us = network.now_us;
    network.client(CLIENT).finish(now_us);
    network.run(HOUR_US);
    assert_eq!(network.faults(), [""; 0], "{}", network.trace());
    let summary = network.client(CLIENT).summary();
    assert!(summary.opened > 3 && summary.opened == summary.ended(), "{summary:?}");
    assert!(network.client(CLIENT).open().is_empty());
    let open = network.backend(BACKEND).open();
    assert!(open.iter().all(|open| abandoned.contains(&open.remote.port())), "{open:?}");
}
