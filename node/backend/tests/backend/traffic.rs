//! Tests how the BPF programs process packets.
//!
//! With full NAT, connections come from a LIP, and TOA carries the client's address.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use etherparse::IpNumber;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::client::{Connection, Port, Reply};
use crate::support::server::{DUAL_PORT, IPV4_PORT};
use crate::support::tunnel::{KINDS, Kind, datagram, header, wrap};
use crate::support::world::{
    BACKEND4, BACKEND6, CLIENT4, CLIENT6, DIRECTOR4, DIRECTOR6, VIP4, VIP6, World, wait_for,
};
use crate::support::{at, ip, ipip, plain};

/// A TOA option with port 12346 and the address `CLIENT4`.
const TOA4: [u8; 8] = [254, 8, 0x30, 0x3a, 198, 51, 100, 7];
const TOA6: [u8; 20] =
    [254, 20, 0x30, 0x3a, 0x20, 0x01, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x77];

/// Opens a connection with the given TCP options, and returns the server's report of the client address that it sees.
fn server_view(port: &mut Port, from: SocketAddr, to: SocketAddr, options: &[u8]) -> String {
    let mut connection = Connection::open(port, &plain, from, to, options);
    connection.acknowledge(port, &plain);
    connection.query_peer(port, &plain)
}

#[test]
fn full_nat_server_sees_client_address() {
    let Some(mut world) = World::new() else { return };
    // Use only full-NAT listeners.
    world.write_facts("full-nat");
    world.start();
    world.serve();
    let mut port = world.port();

    let text = server_view(&mut port, at("10.50.0.1", 2001), at(BACKEND4, IPV4_PORT), &TOA4);
    let kgwttm = format!("0200303ac6336407{}", "0".repeat(24));
    let client = "198.51.100.7:12346";
    assert_eq!(text, format!("accept={client};peer={client};1345={kgwttm};4096=error 92"));

    // An IPv4 socket cannot return an IPv6 peer, so applications have to use getsockopt().
    let address6 = "20010db8000000000000000000000077";
    let text = server_view(&mut port, at("10.50.0.1", 2002), at(BACKEND4, IPV4_PORT), &TOA6);
    let (lip, dpvs) = ("10.50.0.1:2002", format!("{address6}303a0000"));
    assert_eq!(text, format!("accept={lip};peer={lip};1345=0a00303a{address6};4096={dpvs}"));

    let text = server_view(&mut port, at("10.50.0.1", 2003), at(BACKEND4, DUAL_PORT), &TOA4);
    assert!(
        text.starts_with("accept=[::ffff:198.51.100.7]:12346;peer=[::ffff:198.51.100.7]:12346;"),
        "{text}"
    );
    for (lip, backend) in [("10.50.0.1", BACKEND4), ("fd50::1", BACKEND6)] {
        let text = server_view(&mut port, at(lip, 2004), at(backend, DUAL_PORT), &TOA6);
        assert!(
            text.starts_with("accept=[2001:db8::77]:12346;peer=[2001:db8::77]:12346;"),
            "{text}"
        );
    }

    // Simulate the loss of the handshake's last segment, so that a data segment completes the handshake.
    let (from, to) = (at("10.50.0.1", 2005), at(BACKEND4, IPV4_PORT));
    let options = [&[1, 1][..], &TOA4, &[1, 1]].concat();
    let text =
        Connection::open(&mut port, &plain, from, to, &options).query_peer(&mut port, &plain);
    assert!(text.starts_with("accept=198.51.100.7:12346;"), "{text}");

    assert_eq!(world.counter("connections.known"), 6);
    assert_eq!(
        world.status()["interfaces"].as_object().unwrap().len(),
        0,
        "full NAT needs no interface programs"
    );
}

#[test]
fn toa_is_trusted_only_from_lips() {
    let Some(mut world) = World::new() else { return };
    world.start();
    world.serve();
    let mut port = world.port();
    for (n, (from, backend)) in
        [("10.51.0.1", BACKEND4), (CLIENT4, BACKEND4), ("fd51::1", BACKEND6)]
            .into_iter()
            .enumerate()
    {
        let text = server_view(&mut port, at(from, 3000), at(backend, DUAL_PORT), &TOA4);
        let own_address =
            if from.contains(':') { format!("[{from}]") } else { format!("[::ffff:{from}]") };
        assert_eq!(
            text,
            format!(
                "accept={own_address}:3000;peer={own_address}:3000;1345=error 92;4096=error 92"
            )
        );
        assert_eq!(world.counter("connections.refused"), n as u64 + 1);
    }
    // Truncated options and options with a length of zero are ignored.
    for (n, options) in [&[254, 20, 1, 2][..], &[254, 0, 1, 2], &[3, 0, 0, 0], &[1, 1, 1, 254]]
        .into_iter()
        .enumerate()
    {
        let text = server_view(
            &mut port,
            at("10.50.0.1", 3001 + n as u16),
            at(BACKEND4, IPV4_PORT),
            options,
        );
        assert!(text.starts_with("accept=10.50.0.1:"), "{options:?}: {text}");
        assert_eq!(world.counter("connections.unknown"), n as u64 + 1);
    }
}

#[test]
fn toa_is_ignored_outside_full_nat_handshake() {
    let Some(mut world) = World::new() else { return };
    world.start();
    world.serve();
    let mut port = world.port();
    // With direct server return, the client controls the source address and can therefore forge a LIP.
    for (lip, vip) in [("10.50.0.1", VIP4), ("fd50::1", VIP6)] {
        let mut connection =
            Connection::open(&mut port, &ipip, at(lip, 3100), at(vip, DUAL_PORT), &TOA4);
        let text = connection.query_peer(&mut port, &ipip);
        assert!(text.contains(&format!("{lip}]:3100;peer=")), "{text}");
    }
    assert_eq!(world.counter("connections.refused"), 2);

    // Neither a second TOA option nor a TOA option in a later segment changes the peer address.
    let forged = [254, 8, 0, 99, 192, 0, 2, 99];
    let both = [TOA4, forged].concat();
    for (source_port, options, peer) in
        [(3101, &both[..], "198.51.100.7:12346"), (3102, &[], "10.50.0.1:3102")]
    {
        let (from, to) = (at("10.50.0.1", source_port), at(BACKEND4, IPV4_PORT));
        let mut connection = Connection::open(&mut port, &plain, from, to, options);
        connection.acknowledge(&mut port, &plain);
        connection.set_options(&forged);
        let text = connection.query_peer(&mut port, &plain);
        assert!(text.starts_with(&format!("accept={peer};peer={peer};")), "{text}");
    }
}

/// The tunnel endpoints and the inner addresses, for every combination of address families.
fn families() -> [(IpAddr, IpAddr, &'static str, &'static str); 4] {
    let (outer4, outer6) = ((ip(DIRECTOR4), ip(BACKEND4)), (ip(DIRECTOR6), ip(BACKEND6)));
    [
        (outer4.0, outer4.1, CLIENT4, VIP4),
        (outer4.0, outer4.1, CLIENT6, VIP6),
        (outer6.0, outer6.1, CLIENT4, VIP4),
        (outer6.0, outer6.1, CLIENT6, VIP6),
    ]
}

#[test]
fn tunnels_of_every_kind_and_family_are_decapsulated() {
    let Some(mut world) = World::new() else { return };
    world.start();
    world.serve();
    let mut port = world.port();
    let mut number = 4000;
    for kind in KINDS {
        for (from, to, client, vip) in families() {
            number += 1;
            let case = format!("{kind:?} {from} {vip}");
            let tunnel = |packet: Vec<u8>| wrap(kind, from, to, 0, &packet);
            let (client, server) = (at(client, number), at(vip, DUAL_PORT));
            let mut connection = Connection::open(&mut port, &tunnel, client, server, &[]);
            // 1500 bytes, minus 64 for the largest tunnel overhead, minus the IP and TCP headers.
            assert_eq!(connection.mss, if vip == VIP4 { 1396 } else { 1376 }, "{case}");
            let text = connection.query_peer(&mut port, &tunnel);
            assert!(text.contains(&format!("{}]:{number};peer=", client.ip())), "{case}: {text}");

            // UDP replies come from the VIP, although the servers are not configured to use the VIP.
            for to in [DUAL_PORT, IPV4_PORT] {
                if to == IPV4_PORT && vip == VIP6 {
                    continue;
                }
                let (from, to) = ((client.ip(), number), (ip(vip), to));
                port.send(&tunnel(datagram(from, to, b"?")));
                let is_match = |reply: &Reply| reply.tcp.is_none() && reply.to == client;
                let reply = port.receive(Duration::from_secs(5), is_match).expect(&case);
                assert_eq!(reply.from, SocketAddr::from(to), "{case}");
            }
        }
    }
    for kind in ["ipip", "gre", "gue"] {
        assert!(world.counter(&format!("tunnel_packets.{kind}")) > 0);
    }
    // The count can be higher, because a SYN-ACK may have been retransmitted.
    assert!(world.counter("mss_clamped") >= 24);
    assert_eq!(world.counter("udp_answers"), 36);
}

#[test]
fn decapsulation_requires_director_source_and_vip_destination() {
    let Some(mut world) = World::new() else { return };
    world.write_config("tunnels = [\"gre\", \"gue\"]");
    world.start();
    world.serve();
    let mut port = world.port();
    let inner = |vip| datagram((ip(CLIENT4), 5000), (ip(vip), IPV4_PORT), b"?");
    let (director, backend) = (ip(DIRECTOR4), ip(BACKEND4));
    let valid = wrap(Kind::Gre, director, backend, 0, &inner(VIP4));
    let changed = |at: usize, to: u8| {
        let mut packet = valid.clone();
        packet[at] = to;
        // Recompute the outer header's checksum, as a sender would.
        packet[10] = 0;
        packet[11] = 0;
        let sum: u32 = packet[..20].chunks(2).map(|w| u32::from(w[0]) << 8 | u32::from(w[1])).sum();
        let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
        packet
    };
    let mapped = |address: &str| ip(&format!("::ffff:{address}"));
    let inner6 = |from, to| datagram((from, 5000), (to, DUAL_PORT), b"?");
    for (packet, reason) in [
        (wrap(Kind::Gre, mapped("10.50.0.1"), ip(BACKEND6), 0, &inner(VIP4)), "not_director"),
        (wrap(Kind::Gue1, mapped(DIRECTOR4), ip(BACKEND6), 0, &inner(VIP4)), "not_director"),
        (wrap(Kind::Gre, director, backend, 0, &inner6(mapped(CLIENT4), ip(VIP6))), "malformed"),
        (wrap(Kind::Gre, director, backend, 0, &inner6(ip(CLIENT6), mapped(VIP4))), "malformed"),
        (wrap(Kind::Gre, ip("10.2.0.9"), backend, 0, &inner(VIP4)), "not_director"),
        (wrap(Kind::Gre, director, backend, 0, &inner("203.0.113.11")), "not_vip"),
        (wrap(Kind::Gre, director, backend, 0, &inner(BACKEND4)), "not_vip"),
        (wrap(Kind::Ipip, director, backend, 0, &inner(VIP4)), "switched_off"),
        (changed(6, 0x20), "fragment"),
        (changed(20, 0x40), "malformed"),
        (changed(24, 0x65), "malformed"),
        (valid[..30].to_vec(), "malformed"),
        (wrap(Kind::Gue0, director, backend, 0, b"\x60"), "malformed"),
    ] {
        let name = format!("tunnel_refused.{reason}");
        let before = world.counter(&name);
        port.send(&packet);
        wait_for(reason, || (world.counter(&name) == before + 1).then_some(()));
    }
    let udp = |reply: &Reply| reply.tcp.is_none() && reply.to.port() == 5000;
    assert_eq!(port.receive(Duration::from_millis(100), udp), None);
    port.send(&valid);
    assert!(
        port.receive(Duration::from_secs(5), udp).is_some(),
        "the unmodified packet must be answered"
    );
}

/// Routers mark congestion in the outer header, but the receiver reads the inner header (RFC 6040).
#[test]
fn outer_congestion_mark_is_copied_to_inner_header() {
    let Some(mut world) = World::new() else { return };
    world.start();
    world.serve();
    let mut port = world.port();
    let marked = |world: &World| {
        let text = world.shell("nstat -asz IpExtInCEPkts Ip6InCEPkts");
        let numbers = text.lines().filter_map(|line| line.split_whitespace().nth(1));
        numbers.filter_map(|number| number.parse::<u64>().ok()).sum::<u64>()
    };
    for (n, (from, to, client, vip)) in families().into_iter().enumerate() {
        let (client, server) = ((ip(client), 6000 + n as u16), (ip(vip), DUAL_PORT));
        let plain = datagram(client, server, b"a question");
        let body = &plain[if vip == VIP4 { 20 } else { 40 }..];
        let inner = |class| {
            [header(client.0, server.0, IpNumber::UDP, class, body.len()), body.to_vec()].concat()
        };
        let is_reply = |reply: &Reply| reply.tcp.is_none() && reply.to == client.into();

        port.send(&wrap(Kind::Gre, from, to, 3, &inner(2)));
        assert!(port.receive(Duration::from_secs(5), is_reply).is_some(), "{from} {vip}");
        assert_eq!(marked(&world), n as u64 + 1, "{from} {vip}");
        // If the inner packet is not ECN-capable, it has to be dropped instead.
        port.send(&wrap(Kind::Gre, from, to, 3, &inner(0)));
        wait_for("a drop", || {
            (world.counter("tunnel_refused.malformed") == n as u64 + 1).then_some(())
        });
    }
}

/// The BPF verifier already keeps the programs within a packet's bounds. This test shows that the programs also
/// interpret the right bytes.
#[test]
fn toa_among_random_options_is_used_only_if_complete() {
    let Some(mut world) = World::new() else { return };
    world.start();
    world.serve();
    let (mut port, mut random) = (world.port(), StdRng::seed_from_u64(1));
    for number in 6000..6300 {
        // Build options of a kind that the kernel skips. Bytes inside them that look like a TOA must be ignored.
        let mut options = Vec::new();
        for _ in 0..random.random_range(0..4) {
            let length = random.random_range(2..=10);
            options.extend([99, length]);
            options.extend((2..length).map(|_| [254, 8, 1, 0, 20][random.random_range(0..5)]));
        }
        let kept = if random.random() { TOA4.len() } else { random.random_range(0..TOA4.len()) };
        options.extend(&TOA4[..kept]);
        options.splice(..0, vec![1; options.len().next_multiple_of(4) - options.len()]);

        let lip = at("10.50.0.1", number);
        let text = server_view(&mut port, lip, at(BACKEND4, IPV4_PORT), &options);
        let client = if kept == TOA4.len() { at(CLIENT4, 12346) } else { lip };
        assert!(text.starts_with(&format!("accept={client};")), "{options:?}: {text}");
    }
}

#[test]
fn tunnels_still_work_after_corrupted_and_forged_packets() {
    let Some(mut world) = World::new() else { return };
    world.start();
    world.serve();
    let mut random = StdRng::seed_from_u64(2);
    let mut send_damaged = |from_attacker: bool| {
        let mut port = world.port();
        for _ in 0..10_000 {
            let (director, to, client, vip) = families()[random.random_range(0..4)];
            let (attacker, outer) = if to.is_ipv4() { ("10.2.0.9", 20) } else { ("fd51::1", 40) };
            let from = if from_attacker { ip(attacker) } else { director };
            let inner = datagram((ip(client), 7000), (ip(vip), DUAL_PORT), b"?");
            let kind = KINDS[random.random_range(0..KINDS.len())];
            let mut packet = wrap(kind, from, to, random.random(), &inner);
            for _ in 0..random.random_range(1..4) {
                let at = random.random_range(outer..packet.len());
                packet[at] = random.random();
            }
            packet.truncate(random.random_range(outer..4 * packet.len()));
            port.send(&packet);
        }
    };
    let decapsulated =
        || ["ipip", "gre", "gue"].map(|kind| world.counter(&format!("tunnel_packets.{kind}")));
    send_damaged(true);
    assert_eq!(decapsulated(), [0; 3]);
    send_damaged(false);
    for reason in ["not_director", "not_vip", "malformed"] {
        assert!(world.counter(&format!("tunnel_refused.{reason}")) > 0, "{reason}");
    }
    let mut port = world.port();
    let tunnel = |packet: Vec<u8>| wrap(Kind::Gre, ip(DIRECTOR4), ip(BACKEND4), 0, &packet);
    let (client, server) = (at(CLIENT4, 7001), at(VIP4, IPV4_PORT));
    let text =
        Connection::open(&mut port, &tunnel, client, server, &[]).query_peer(&mut port, &tunnel);
    assert!(text.starts_with(&format!("accept={client};")), "{text}");
}
