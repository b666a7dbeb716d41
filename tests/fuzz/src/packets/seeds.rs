//! Builds the initial inputs of the targets `wire` and `core`.

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{IcmpEchoHeader, Icmpv4Type};
use holdfast_schema::session::ForwardingMode;

use super::script::{self, step};
use super::setup::{Setup, VARIANTS};
use super::traffic::Spec;
use crate::support::packet::*;
use crate::support::*;

/// Returns the three-byte encoding of every listener configuration under test, combined with every pair of client and
/// backend address families that the configuration supports.
fn setups() -> impl Iterator<Item = [u8; 3]> {
    (0..).zip(VARIANTS).flat_map(|(variant, (mode, ..))| {
        let same_only = matches!(mode, ForwardingMode::Dnat | ForwardingMode::DsrL2);
        let pairings = [0, 3, 1, 2].into_iter().take(if same_only { 2 } else { 4 });
        pairings.map(move |families| [variant, families, if families == 3 { 150 } else { 0 }])
    })
}

/// Returns three fuzz scripts for one listener configuration: a TCP connection with a hostile client, a UDP flow, and a
/// connection that moves to another director.
pub fn session_seeds(setup: [u8; 3]) -> [Vec<u8>; 3] {
    use script::{ADVANCE, ANSWER, ERROR, MUTATE, OPEN, SEND, SETUP, TAKEOVER};
    let send = |spec: Spec<'_>| step(SEND, &spec.encode());
    let (client, backend) = (Spec::default(), Spec { flow_bits: Spec::BACKEND, ..Spec::default() });
    let forged = &[1, 1, 254, 8, 0, 80, 192, 0, 2, 99, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2];
    let sack = &[1, 1, 5, 10, 0, 0, 0, 40, 0, 0, 0, 90];
    let open = step(OPEN, &[0, 0xff, 0xff, 0xff, 0xf0]);
    let too_big = step(ERROR, &[0, 4, 5, 120]);
    let tcp = vec![
        open.clone(),
        send(Spec { options: forged, len: 100, ..client }),
        too_big.clone(),
        send(Spec { options: sack, len: 300, ..backend }),
        send(Spec { options: forged, len: 2_000, first_fragment: 20, ..client }),
        send(Spec { options: forged, len: 1_440, flow_bits: Spec::MAY_FRAGMENT, ..client }),
        send(Spec { len: 1_500, extension: 1, ..client }),
        send(Spec { options: forged, flags: SYN, seq: 900, ..client }),
        send(Spec { flags: FIN | ACK, ..backend }),
        step(MUTATE, &[1, 0x02]),
    ];
    let datagram = Spec { flow_bits: Spec::UDP, len: 3_000, first_fragment: 150, ..client };
    let udp = vec![
        step(OPEN, &[Spec::UDP]),
        step(ADVANCE, &[5]),
        send(Spec { order: Spec::REVERSED, ..datagram }),
        send(Spec { flow_bits: Spec::UDP | Spec::BACKEND, order: Spec::ONE_BATCH, ..datagram }),
        send(Spec {
            flow_bits: Spec::UDP | Spec::MAY_FRAGMENT | Spec::NO_CHECKSUM,
            len: 1_472,
            ..client
        }),
        too_big,
    ];
    let failover = vec![
        open,
        step(TAKEOVER, &[]),
        send(Spec { options: forged, len: 100, ..client }),
        step(ANSWER, &[2]),
        send(Spec { len: 100, ..backend }),
    ];
    [tcp, udp, failover].map(|steps| [step(SETUP, &setup), steps.concat()].concat())
}

/// Returns IPv6 packets for the parser target: plain packets, packets with extension headers, and fragments.
fn ipv6_packets() -> impl Iterator<Item = Vec<u8>> {
    let setup = Setup::decode(&[0, 3]);
    let kinds = [(0, 0, 0), (Spec::UDP, 0x01, 0), (0, 0x11, 0), (0, 0x30, 0), (Spec::UDP, 0x22, 3)];
    let frames = kinds.into_iter().flat_map(move |(flow_bits, extension, first_fragment)| {
        let spec = Spec { flow_bits, extension, first_fragment, len: 33, ..Spec::default() };
        spec.frames((setup.client(false), setup.vip()), (1, 2), 7)
    });
    frames.map(|frame| frame[14..].to_vec())
}

fn packets() -> Vec<(&'static str, Vec<u8>)> {
    let (client, vip) = (at(CLIENT, 40_000), at(VIP, WEB));
    let options = vec![2, 4, 5, 180, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 7];
    let syn = Packet {
        l4: L4::Tcp { flags: SYN, seq: 1, ack: 0, options },
        ip_options: vec![1, 1, 1, 0],
        ..Packet::tcp(client, vip, SYN, 1, 0)
    };
    let error = |quote: &Packet, dst| {
        let needed = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1300 };
        icmp(CLIENT, dst, Icmpv4Type::DestinationUnreachable(needed), &quote.ip_bytes())[14..]
            .to_vec()
    };
    let echo = Icmpv4Type::EchoRequest(IcmpEchoHeader { id: 1, seq: 1 });
    let reply = Packet::tcp(at(BACKENDS[0], 8080), at(FOREIGN_LIP, 2000), ACK, 5, 6);
    vec![
        ("syn", syn.ip_bytes()),
        ("ack", Packet::tcp(client, vip, ACK, 2, 2).payload(b"data").ip_bytes()),
        ("rst", Packet::tcp(client, vip, RST, 2, 0).ip_bytes()),
        ("fin", Packet::tcp(client, vip, FIN | ACK, 2, 2).ip_bytes()),
        ("other_syn", Packet::tcp(client, vip, SYN, 99, 0).ip_bytes()),
        ("reply", reply.payload(b"data").ip_bytes()),
        ("dns", Packet::udp(client, at(VIP, DNS)).payload(b"query").ip_bytes()),
        ("game", Packet::udp(client, at(VIP, GAME)).payload(b"move").ip_bytes()),
        ("ttl", Packet { ttl: 1, ..Packet::tcp(client, vip, ACK, 2, 2) }.ip_bytes()),
        ("narrow_syn", Packet::tcp(client, at(VIP, SMALL_MTU_WEB), SYN, 1, 0).ip_bytes()),
        (
            "narrow_big",
            Packet::tcp(client, at(VIP, SMALL_MTU_WEB), ACK, 2, 2).payload(&[7; 1400]).ip_bytes(),
        ),
        ("echo", icmp(CLIENT, VIP, echo, b"hello")[14..].to_vec()),
        ("error_to_vip", error(&Packet::tcp(vip, client, ACK, 1, 1), VIP)),
        ("error_udp", error(&Packet::udp(at(VIP, DNS), client).payload(b"x"), VIP)),
        (
            "error_to_lip",
            error(
                &Packet::tcp(at(OWN_LIPS[0], 1024), at(BACKENDS[0], 8080), ACK, 1, 1),
                OWN_LIPS[0],
            ),
        ),
    ]
}

pub fn core() -> Vec<Vec<u8>> {
    use script::{ADVANCE, ANSWER, PACKET, RAW, UDP_ASK};
    let packets = packets();
    let packet = |name: &str| {
        let (_, bytes) = packets.iter().find(|(n, _)| *n == name).expect("a packet has this name");
        step(PACKET, bytes)
    };
    let script = |names: &[&str]| -> Vec<u8> {
        names
            .iter()
            .flat_map(|name| match *name {
                "deny" => step(ANSWER, &[0]),
                "unknown" => step(ANSWER, &[1]),
                "found" => step(ANSWER, &[2]),
                "wait" => step(ADVANCE, &[6]),
                "expire" => step(ADVANCE, &[25]),
                "udp_ask" => step(UDP_ASK, &[1]),
                name => packet(name),
            })
            .collect()
    };
    let scripts = [
        &["syn", "ack", "ack", "error_to_vip", "fin", "ack"][..],
        &["syn", "syn", "rst", "other_syn", "ack"],
        &["ack", "wait", "ack", "deny", "ack"],
        &["rst", "deny", "rst"],
        &["ack", "error_to_vip", "found", "ack", "error_to_vip"],
        &["reply", "found", "reply", "ack"],
        &["ack", "unknown", "ack", "expire"],
        &["dns", "dns", "error_udp", "udp_ask", "game", "deny", "game"],
        &["game", "found", "game"],
        &["narrow_syn", "narrow_big"],
        &["syn", "ttl"],
        &["echo"],
        &["syn", "error_to_lip", "unknown"],
        &["ack", "ack", "ack", "ack", "reply", "game", "error_udp", "expire"],
    ];
    let raw = packets.iter().map(|(_, bytes)| step(RAW, &ethernet(MAC_ROUTER, MAC_ME, bytes)));
    scripts.into_iter().map(script).chain(raw).chain(setups().flat_map(session_seeds)).collect()
}

pub fn wire() -> Vec<Vec<u8>> {
    let ipv4 =
        packets().into_iter().flat_map(|(_, ip)| [ip[usize::from(ip[0] & 15) * 4..].to_vec(), ip]);
    ipv4.chain(ipv6_packets()).collect()
}

/// The seeds must get past the handshake. Otherwise the fuzzer, which starts from them, would check almost nothing.
#[test]
fn seeds_establish_sessions_in_every_listener_configuration() {
    use holdfast_schema::config::ClientAddress;
    for bytes in setups() {
        let setup = Setup::decode(&bytes);
        let [tcp, udp, failover] = session_seeds(bytes).map(|seed| script::core(&seed));
        for reached in [tcp, udp, failover] {
            assert!(reached.established, "{setup:?}: {reached:?}");
            assert_eq!(reached.tunnelled, setup.mode == ForwardingMode::DsrTunnel, "{setup:?}");
        }
        assert!(udp.reassembled && tcp.icmp, "{setup:?}: {udp:?} {tcp:?}");
        assert_eq!(tcp.toa, setup.options.client_address == ClientAddress::Toa, "{setup:?}");
    }
}
