//! Tests the verdicts on a machine that is a `dsr-l2` backend.

use super::*;
use crate::tables::DirectTraffic;

const OTHER_DIRECTOR: [u8; 6] = [2, 0, 0, 0, 0, 0xd1];
const ROUTER: [u8; 6] = [2, 0, 0, 0, 0, 1];
const LIP: u8 = 5;
const TC_ACT_SHOT: u32 = 2;

fn steering(frame_bytes: u32) -> Steering {
    let wiring = Wiring { interfaces: 1, pair: 99, workers: 1, translates_vips: true };
    let mut steering =
        Steering::load(16, FrameLayout { chunk_bytes: 4_096, frame_bytes }, wiring).unwrap();
    steering.fast_lane.set_port(0, PortEntry { index: LOOPBACK, mac: MAC, accepts_xdp: false });
    let vips = [false, true].map(|is_v6| Addr::from(address(VIP, is_v6)));
    steering.set_addresses(vips, [false, true].map(|is_v6| address(LIP, is_v6).into())).unwrap();
    let ports = vips.map(|vip| (vip, Protocol::Udp, 53, 60)).into();
    steering
        .set_direct(&DirectTraffic {
            directors: [OTHER_DIRECTOR].into(),
            is_incomplete: false,
            ports,
        })
        .unwrap();
    steering
}

fn frame(source: [u8; 6], to: u8, is_v6: bool, kind: &str) -> Vec<u8> {
    let (mut frame, packet, payload) = (Vec::new(), packet(CLIENT, to, is_v6), &[7; 48]);
    let unreachable = Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Port);
    match (kind, is_v6) {
        ("query", _) => packet.udp(40_000, 59).write(&mut frame, payload),
        ("other port" | "fragment", _) => packet.udp(40_000, 61).write(&mut frame, payload),
        ("other protocol", _) => packet.tcp(40_000, 53, 1, 512).write(&mut frame, payload),
        ("ping", false) => packet.icmpv4_echo_request(1, 1).write(&mut frame, payload),
        ("ping", true) => packet.icmpv6_echo_request(1, 1).write(&mut frame, payload),
        (_, false) => packet.icmpv4(unreachable).write(&mut frame, payload),
        (_, true) => {
            packet.icmpv6(Icmpv6Type::PacketTooBig { mtu: 1_400 }).write(&mut frame, payload)
        }
    }
    .unwrap();
    match (kind, is_v6) {
        ("fragment", false) => frame[20..22].copy_from_slice(&[0, 185]),
        ("fragment", true) => {
            frame[20] = 44;
            frame[54..58].copy_from_slice(&[17, 0, 0x05, 0xa8]);
        }
        _ => {}
    }
    frame[6..12].copy_from_slice(&source);
    frame
}

#[test]
fn only_forwarded_packets_reach_local_backend() {
    if !privileged() {
        return;
    }
    for (frame_bytes, name, passed) in
        [(4_096, AT_XDP, XDP_PASS), (9_274, AT_XDP, XDP_PASS), (4_096, AT_TC, TC_ACT_UNSPEC)]
    {
        let mut steering = steering(frame_bytes);
        let (_socket, program) = (steering.add_idle_socket(), steering.program_fd(name));
        let passes = |source, is_v6, kind| {
            let frame = frame(source, VIP, is_v6, kind);
            run(&program, &frame, frame.len()).unwrap() == passed
        };
        for is_v6 in [false, true] {
            for kind in ["query", "fragment", "error"] {
                assert!(
                    passes(OTHER_DIRECTOR, is_v6, kind) && passes(MAC, is_v6, kind),
                    "{name}: {kind}"
                );
                assert!(!passes(ROUTER, is_v6, kind), "{name}: {kind}");
            }
            for kind in ["other port", "other protocol", "ping"] {
                // XDP leaves all frames of directors to tc.
                assert_eq!(passes(OTHER_DIRECTOR, is_v6, kind), name == AT_XDP, "{name}: {kind}");
            }
        }
        steering.set_direct(&DirectTraffic::default()).unwrap();
        assert!(!passes(OTHER_DIRECTOR, false, "query"));
    }
}

#[test]
fn drop_filter_stops_clients_until_its_deadline() {
    if !privileged() {
        return;
    }
    let mut steering = steering(4_096);
    steering.set_direct(&DirectTraffic { is_incomplete: true, ..Default::default() }).unwrap();
    let program = steering.program_fd("holdfast_drop");
    let drops = |source, to, is_v6, kind| {
        let mut frame = frame(source, to, is_v6, kind);
        // The packet arrives on the loopback interface, whose address is zero.
        frame[..6].fill(0);
        run(&program, &frame, frame.len()).unwrap() == TC_ACT_SHOT
    };
    assert!(!drops(ROUTER, VIP, false, "query"), "the deadline has passed");
    steering.programs.lock().extend_drop().unwrap();
    drop(steering.addresses);
    for is_v6 in [false, true] {
        assert!(drops(ROUTER, VIP, is_v6, "query") && drops(ROUTER, VIP, is_v6, "other protocol"));
        assert!(drops(OTHER_DIRECTOR, LIP, is_v6, "query"));
        assert!(!drops(OTHER_DIRECTOR, VIP, is_v6, "other port"));
        assert!(!drops(ROUTER, DIRECTOR, is_v6, "query") && !drops(ROUTER, VIP, is_v6, "ping"));
    }
}
