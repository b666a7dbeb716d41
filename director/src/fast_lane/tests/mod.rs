//! Compares the XDP program with its model: both must give each packet the same verdict and the same bytes.
//!
//! The XDP program forwards packets of established sessions inside the kernel (the *fast lane*), and passes other
//! packets to a worker thread. The *model* implements the same logic in Rust. A *flow entry* holds the key to match and
//! the rewrite to apply for one direction of a session. A *ticket* is a serial number that the program prepends to a
//! packet that it passes to the worker. Tickets keep later packets from overtaking that packet.

mod run;
mod speed;

use std::os::fd::AsFd;

use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::steering::Steering;
use crate::tables::NextHop;
use crate::xdp::{FrameLayout, monotonic_ns};
use run::{RunResult, run};

const SESSIONS: u32 = 64;
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 0xd0];
const XDP_PASS: u32 = 2;
const XDP_TX: u32 = 3;
const XDP_REDIRECT: u32 = 4;

/// A TOA option (the TCP option that carries a client's address) that a client has written itself.
const CLIENT_TOA: [u8; 8] = [254, 8, 0, 80, 192, 0, 2, 99];

fn privileged() -> bool {
    // SAFETY: `geteuid` takes no arguments and cannot fail.
    #[allow(unsafe_code)]
    let root = unsafe { libc::geteuid() } == 0;
    assert!(
        root || std::env::var_os("HOLDFAST_SKIP_PRIVILEGED").is_some(),
        "this test needs root: run it as root, or set HOLDFAST_SKIP_PRIVILEGED=1 to skip all such tests"
    );
    root
}

fn key(n: u32, protocol: Protocol) -> [FlowKey; 2] {
    let address = |a, b| Addr::from_v4_octets([10, a, 0, b]);
    let client = FlowKey {
        src: address(1, n as u8),
        dst: address(9, 9),
        src_port: 1_000 + n as u16,
        dst_port: 443,
        protocol,
    };
    let backend = FlowKey {
        src: address(2, n as u8 % 4),
        dst: address(3, 1),
        src_port: 8_080,
        dst_port: 2_000 + n as u16,
        protocol,
    };
    [client, backend]
}

fn protocol_of(n: u32) -> Protocol {
    if n.is_multiple_of(3) { Protocol::Udp } else { Protocol::Tcp }
}

/// The length of a session's PROXY header, or 0. The lengths include those of both versions, and odd ones.
fn proxy_header_len(n: u32) -> u8 {
    let has_header = n % 4 == 1 && protocol_of(n) == Protocol::Tcp;
    if has_header { [28, 33, 47, 56][n as usize / 4 % 4] } else { 0 }
}

/// Builds a valid frame for a flow. It uses `etherparse`, which is independent of the code under test.
fn frame(key: &FlowKey, rng: &mut SmallRng, numbers: (u32, u32)) -> Vec<u8> {
    let (src, dst) = (key.src.v4_octets().unwrap(), key.dst.v4_octets().unwrap());
    let packet = etherparse::PacketBuilder::ethernet2([2, 0, 0, 0, 0, 1], MAC).ipv4(
        src,
        dst,
        rng.random_range(1..=64),
    );
    let payload: Vec<u8> = (0..rng.random_range(0..40u8)).collect();
    let mut bytes = Vec::new();
    let timestamps = &[1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2][..];
    let sack = &[1, 1, 5, 10, 0, 0, 0, 7, 0, 0, 0, 9][..];
    let options = match rng.random_range(0..12) {
        0 | 1 => timestamps.to_vec(),
        2 => sack.to_vec(),
        3 => [timestamps, sack].concat(),
        4 => [[timestamps, sack, &[]][rng.random_range(0..3)], &CLIENT_TOA].concat(),
        _ => Vec::new(),
    };
    match key.protocol {
        Protocol::Tcp => packet
            .tcp(key.src_port, key.dst_port, numbers.0, 512)
            .ack(numbers.1)
            .options_raw(&options)
            .unwrap()
            .write(&mut bytes, &payload),
        Protocol::Udp => packet.udp(key.src_port, key.dst_port).write(&mut bytes, &payload),
    }
    .unwrap();
    bytes
}

/// Truncates the frame or flips a random bit.
fn corrupt(frame: &mut Vec<u8>, rng: &mut SmallRng) {
    let at = match rng.random_range(0..6) {
        0 => rng.random_range(0..14),
        1 | 2 => rng.random_range(14..34),
        3 => 47, // TCP's flags
        4 => return frame.truncate(rng.random_range(14..=frame.len())),
        _ => rng.random_range(34..frame.len()),
    };
    if let Some(byte) = frame.get_mut(at) {
        *byte ^= 1 << rng.random_range(0..8);
    }
}

/// Returns a distinct counter slot (an index into the traffic counters) for each session. Even sessions get the lowest
/// indexes, and odd sessions get the highest.
fn counter_slot_of(n: u32) -> CounterSlot {
    CounterSlot(if n.is_multiple_of(2) { n as u16 } else { (COUNTER_SLOTS as u32 - n) as u16 })
}

/// Returns the initial last-packet time of session `n`. Odd sessions get a time in the future, as if a worker whose
/// clock is ahead had written it.
fn seen_by_worker(n: u32) -> u64 {
    if n.is_multiple_of(2) { 0 } else { u64::from(u32::MAX) << 8 }
}

/// A tombstone marks a removed flow entry, and lookups continue past it. If tombstones were never cleared, then after a
/// few days every lookup would scan its whole hash group, even if the group were empty.
#[test]
fn removed_entries_leave_no_tombstones() {
    let fast_lane = FastLane::simulated_group();
    let mut rng = SmallRng::seed_from_u64(2);
    for _ in 0..100 {
        let mut indexes: Vec<u32> = (0..10)
            .map(|n| {
                let [key, other] = key(n, protocol_of(n));
                fast_lane
                    .insert(&FlowEntrySpec {
                        key,
                        other,
                        from_backend: false,
                        proxy_header_len: 0,
                        hop: (0, 1),
                        counter_slot: CounterSlot::OVERFLOW,
                        last_packet: LastPacket::default(),
                        none_in_flight: false,
                    })
                    .unwrap()
            })
            .collect();
        while !indexes.is_empty() {
            fast_lane.remove(indexes.swap_remove(rng.random_range(0..indexes.len())));
        }
        for entry in 0..GROUP as u32 {
            let state = fast_lane.entry(entry).unwrap()[word::STATE].load(Ordering::Relaxed);
            assert_eq!(state & state::MASK, state::NEVER_USED, "flow entry {entry}");
        }
    }
}

#[test]
fn xdp_program_matches_its_model() {
    if !privileged() {
        return;
    }
    let room = FrameLayout { chunk_bytes: 2_048, frame_bytes: 2_048 };
    let mut steering = Steering::load(SESSIONS, room, None).unwrap();
    // Only packets that are redirected to a socket get a ticket.
    let _socket = steering.add_idle_socket();
    steering.set_addresses([], (0..2).map(|side| key(0, Protocol::Tcp)[side].dst)).unwrap();
    let program = steering.program_fd().unwrap();
    let real = steering.fast_lane().clone();
    let model = FastLane::simulated_as(&real);
    let hop = |n| NextHop { src_mac: MAC, dst_mac: [n; 6], mtu: 60 + u16::from(n) };
    let hops: Vec<NextHop> = (0..4).map(hop).collect();
    let now_ms = monotonic_ns() / 1_000_000;
    let mut rng = SmallRng::seed_from_u64(1);
    let mut entries = std::collections::BTreeMap::new();
    for fast_lane in [&*real, &model] {
        fast_lane.set_hops(7, hops.iter());
        fast_lane.set_generation(7);
        fast_lane.set_mac_address(0, MAC);
        fast_lane.renew_lease(now_ms + 3_600_000);
    }
    let mut forwarded = 0;
    let mut ticketed = 0;
    for round in 0..1_000_000u32 {
        let n = rng.random_range(0..SESSIONS);
        let keys = key(n, protocol_of(n));
        // Add and remove sessions during the test.
        if round % 16 == 0 {
            match entries.remove(&n) {
                Some(indexes) => {
                    for entry in indexes {
                        let last_packets =
                            [&*real, &model].map(|fast_lane| fast_lane.remove(entry));
                        assert_eq!(last_packets[0].seq_ack, last_packets[1].seq_ack);
                        assert_eq!(last_packets[0].seen_ms == 0, last_packets[1].seen_ms == 0);
                        let seen = last_packets
                            .map(|last_packets| last_packets.seen_ms >= seen_by_worker(n));
                        assert_eq!(seen, [true; 2], "the last-packet time went backwards");
                    }
                }
                None => {
                    let none_in_flight = rng.random();
                    let old = rng.random_ratio(1, 8);
                    let enter = |fast_lane: &FastLane, side: usize| {
                        fast_lane.insert(&FlowEntrySpec {
                            key: keys[side],
                            other: keys[1 - side],
                            from_backend: side == 1,
                            proxy_header_len: proxy_header_len(n),
                            hop: (n as u16 % 4, if old { 6 } else { 7 }),
                            counter_slot: counter_slot_of(n),
                            last_packet: LastPacket {
                                seen_ms: seen_by_worker(n),
                                seq_ack: (n << 20, 5),
                            },
                            none_in_flight,
                        })
                    };
                    let indexes = [0, 1].map(|side| {
                        let index = enter(&real, side);
                        assert_eq!(index, enter(&model, side));
                        index
                    });
                    entries.insert(n, indexes.into_iter().flatten().collect::<Vec<u32>>());
                }
            }
        }
        let far = if rng.random_ratio(1, 16) { 1 << 25 } else { 0 };
        let side = rng.random_range(0..2);
        let numbers = ((n << 20).wrapping_add(rng.random_range(0..2_000) + far), 5);
        let mut sent = frame(&keys[side], &mut rng, numbers);
        if rng.random_ratio(1, 4) {
            corrupt(&mut sent, &mut rng);
        }
        let RunResult { verdict, frame: output, .. } = run(program.as_fd(), &sent, 1);
        let mut expected = sent.clone();
        let is_steered = |key: &FlowKey| sent.get(30..34) == Some(&key.dst.v4_octets().unwrap());
        let outcome = match keys.iter().any(is_steered) {
            true => model.run_model(0, &mut expected, now_ms),
            false => XdpOutcome::ToWorker(None),
        };
        match outcome {
            XdpOutcome::Forwarded => {
                assert_eq!((verdict, &output), (XDP_TX, &expected), "{sent:02x?}");
                if side == 0 && protocol_of(n) == Protocol::Tcp {
                    let tcp = crate::wire::Tcp::parse(&output[34..]).unwrap();
                    assert!(tcp.options().all(|o| o.is_ok_and(|o| o.kind != 254)), "{sent:02x?}");
                }
                forwarded += 1;
            }
            XdpOutcome::ToWorker(ticket) => {
                assert!(verdict <= XDP_PASS || verdict == XDP_REDIRECT, "{sent:02x?}: {verdict}");
                let (before, frame) = output.split_at(output.len() - sent.len());
                assert_eq!(frame, sent);
                assert_eq!(super::ticket(before).map(|(ticket, _)| ticket), ticket, "{sent:02x?}");
                ticketed += u32::from(ticket.is_some());
                if let Some(ticket) = ticket.filter(|_| rng.random()) {
                    let parked = rng.random();
                    [&*real, &model]
                        .iter()
                        .for_each(|fast_lane| fast_lane.report_done(0, ticket, parked));
                }
            }
        }
    }
    assert_eq!(real.forwarded(), model.forwarded());
    let mut sum = [0; SLOT_WORDS];
    for counter_slot in (0..SESSIONS).map(counter_slot_of) {
        let [real, model] =
            [&*real, &model].map(|fast_lane| fast_lane.traffic().totals(counter_slot));
        assert_eq!(real, model, "{counter_slot:?}");
        assert!(real.iter().all(|n| *n > 0), "{counter_slot:?}: {real:?}");
        sum.iter_mut().zip(real).for_each(|(sum, n)| *sum += n);
    }
    let all = real.forwarded();
    let [client_packets, client_bytes, backend_packets, backend_bytes] = sum;
    assert_eq!((client_packets, client_bytes), (all.to_backend_packets, all.to_backend_bytes));
    assert_eq!((backend_packets, backend_bytes), (all.to_client_packets, all.to_client_bytes));
    assert!(
        forwarded > 100_000 && ticketed > 100_000,
        "only {forwarded} packets were forwarded and {ticketed} got a ticket"
    );
}
