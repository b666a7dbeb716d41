//! Tests full NAT in both directions, byte for byte.
//!
//! A `Lab` holds one director's packet-processing core and tables, in memory and without I/O. A local IP (LIP) is a
//! source address that directors use towards backends. A session's local endpoint is its LIP and source port.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use holdfast_director::core::{Count, DropReason, Verdict};
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::bucket::Bucket;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::SessionSink;

use super::support::packet::*;
use super::support::*;

/// Opens a session with its first packet. Returns the local endpoint and the backend that the director chose.
#[track_caller]
pub fn open(lab: &mut Lab, first: &Packet) -> (std::net::SocketAddrV4, std::net::SocketAddrV4) {
    let out = lab.sent(&first.bytes());
    let (local, backend) = verified_endpoints(&out);
    assert_eq!(out, first.forwarded(local, backend).bytes());
    (local, backend)
}

/// Like [`open`], but also lets the backend answer with this initial sequence number.
#[track_caller]
pub fn open_answered(
    lab: &mut Lab,
    first: &Packet,
    isn: u32,
) -> (std::net::SocketAddrV4, std::net::SocketAddrV4) {
    let (local, backend) = open(lab, first);
    let L4::Tcp { seq, .. } = first.l4 else { panic!("the first packet must be a TCP SYN") };
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, isn, seq + 1).bytes());
    (local, backend)
}

#[test]
fn tcp_and_udp_are_translated_in_both_directions() {
    for (udp, port) in [(false, WEB), (true, DNS)] {
        for ip_options in [&[][..], &[1, 1, 1, 0], &[7, 7, 4, 0, 0, 0, 0, 0]] {
            let mut lab = Lab::new();
            let (client, vip) = (at(CLIENT, 40_000), at(VIP, port));
            let make = |src, dst, flags, seq, ack| Packet {
                ip_options: ip_options.to_vec(),
                ..if udp { Packet::udp(src, dst) } else { Packet::tcp(src, dst, flags, seq, ack) }
            };
            let first = Packet { tos: 0xb9, ..make(client, vip, SYN, 100, 0) };
            let (local, backend) = open(&mut lab, &first);
            assert!(OWN_LIPS.contains(local.ip()), "{local}");
            assert!(BACKENDS.contains(backend.ip()) && backend.port() == BACKEND_PORT);
            let protocol = if udp { Protocol::Udp } else { Protocol::Tcp };
            let bucket = KEY.bucket(protocol, &CLIENT.into(), 40_000);
            assert_eq!(Bucket::of_local_port(local.port()), bucket);
            assert!(local.port() >= 1024);

            if !udp {
                lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
            }
            for payload in [&b""[..], b"x", b"even", b"an odd one", &[0xff; 1400]] {
                let up = make(client, vip, ACK | PSH, 101, 501).payload(payload);
                assert_eq!(lab.sent(&up.bytes()), up.forwarded(local, backend).bytes());
                let down = make(backend, local, ACK | PSH, 501, 101).payload(payload);
                assert_eq!(lab.sent(&down.bytes()), down.forwarded(vip, client).bytes());
            }
            let counters = lab.counters();
            assert_eq!(counters.count(Count::ToBackendPackets), 6);
            assert_eq!(counters.count(Count::ToClientPackets), 5 + u64::from(!udp));
            assert_eq!(counters.count(Count::SessionsOpenedTcp), u64::from(!udp));
            assert_eq!(counters.count(Count::SessionsOpenedUdp), u64::from(udp));
            assert_eq!(counters.dropped_packets(), 0);
        }
    }
}

#[test]
fn tcp_options_pass_untouched() {
    let mut lab = Lab::new();
    let options = vec![2, 4, 5, 180, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 7];
    let mut syn = Packet::tcp(at(CLIENT, 40_001), at(VIP, WEB), SYN, 1, 0);
    syn.l4 = L4::Tcp { flags: SYN, seq: 1, ack: 0, options };
    open(&mut lab, &syn);
}

#[test]
fn absent_udp_checksum_stays_absent() {
    let mut lab = Lab::new();
    let datagram = |src, dst| Packet {
        l4: L4::Udp { checksum: false },
        ..Packet::udp(src, dst).payload(b"query")
    };
    let (client, vip) = (at(CLIENT, 40_002), at(VIP, DNS));
    let (local, backend) = open(&mut lab, &datagram(client, vip));
    let down = datagram(backend, local);
    assert_eq!(lab.sent(&down.bytes()), down.forwarded(vip, client).bytes());
}

#[test]
fn zero_udp_checksum_is_sent_as_all_ones() {
    // Try payloads until the translated checksum is all ones. etherparse implements the same rule.
    let mut lab = Lab::new();
    let (client, vip) = (at(CLIENT, 40_003), at(VIP, DNS));
    let (local, backend) = open(&mut lab, &Packet::udp(client, vip));
    let mut found = false;
    for n in 0..=u16::MAX {
        let up = Packet::udp(client, vip).payload(&n.to_be_bytes());
        let expected = up.forwarded(local, backend).bytes();
        if expected[40..42] == [0xff, 0xff] {
            found = true;
            assert_eq!(lab.sent(&up.bytes()), expected);
        }
    }
    assert!(found, "one of 65536 payloads gives this checksum");
}

#[test]
fn a_damaged_checksum_stays_damaged() {
    let mut lab = Lab::new();
    let (client, vip) = (at(CLIENT, 40_004), at(VIP, WEB));
    let (local, backend) = open_answered(&mut lab, &Packet::tcp(client, vip, SYN, 1, 0), 1);
    let up = Packet::tcp(client, vip, ACK, 2, 2).payload(b"data");
    let mut damaged = up.bytes();
    *damaged.last_mut().unwrap() ^= 4;
    let mut expected = up.forwarded(local, backend).bytes();
    *expected.last_mut().unwrap() ^= 4;
    assert_eq!(lab.sent(&damaged), expected);
}

#[test]
fn ethernet_padding_is_forwarded_but_not_checksummed() {
    let mut lab = Lab::new();
    let syn = Packet::tcp(at(CLIENT, 40_005), at(VIP, WEB), SYN, 1, 0);
    let mut padded = syn.bytes();
    padded.extend_from_slice(&[0xaa; 6]);
    let out = lab.sent(&padded);
    let (local, backend) = verified_endpoints(&out[..out.len() - 6]);
    let mut expected = syn.forwarded(local, backend).bytes();
    expected.extend_from_slice(&[0xaa; 6]);
    assert_eq!(out, expected);
}

#[test]
fn sessions_spread_over_backends_lips_and_ports() {
    let mut lab = Lab::new();
    let mut locals = std::collections::BTreeSet::new();
    let mut backends = std::collections::BTreeMap::new();
    for port in 20_000..20_600 {
        let syn = Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, 1, 0);
        let (local, backend) = open(&mut lab, &syn);
        assert!(
            locals.insert((local, backend)),
            "no two sessions share a local endpoint and backend"
        );
        *backends.entry(backend).or_insert(0) += 1;
    }
    assert_eq!(backends.len(), 3);
    assert!(backends.values().all(|n| (120..=280).contains(n)), "{backends:?}");
    for lip in OWN_LIPS {
        assert!(locals.iter().filter(|(local, _)| *local.ip() == lip).count() > 200);
    }
}

#[test]
fn batch_of_many_flows_is_forwarded_in_order() {
    let mut lab = Lab::new();
    let mut packets = Vec::new();
    for port in 30_000..30_100 {
        let (client, vip) = (at(CLIENT, port), at(VIP, WEB));
        packets.push(Packet::tcp(client, vip, SYN, 7, 0));
        // No real client sends data this early, but the data must find the session that the SYN has just opened.
        packets.push(Packet::tcp(client, vip, PSH, 8, 0).payload(b"first data"));
    }
    let bytes: Vec<_> = packets.iter().map(Packet::bytes).collect();
    let out = lab.batch(&bytes);
    for (pair, sent) in packets.chunks(2).zip(out.chunks(2)) {
        assert_eq!((sent[0].0, sent[1].0), (Verdict::Transmit, Verdict::Transmit));
        let (local, backend) = verified_endpoints(&sent[0].1);
        assert_eq!(sent[0].1, pair[0].forwarded(local, backend).bytes());
        assert_eq!(sent[1].1, pair[1].forwarded(local, backend).bytes());
    }
    assert_eq!(lab.counters().count(Count::SessionsOpenedTcp), 100);
}

#[test]
fn two_workers_share_sessions() {
    let mut a = Lab::new();
    let mut b = Lab::with_table(
        a.table.clone(),
        tables_of(&cluster()),
        holdfast_director::core::CoreConfig::for_workers(10_000, 1),
    );
    (a.check_counter_slots, b.check_counter_slots) = (false, false);
    let (client, vip) = (at(CLIENT, 40_006), at(VIP, WEB));
    let (local, backend) = open(&mut a, &Packet::tcp(client, vip, SYN, 1, 0));
    // Receive side scaling gives the replies to the other worker.
    let down = Packet::tcp(backend, local, SYN | ACK, 9, 2);
    assert_eq!(b.sent(&down.bytes()), down.forwarded(vip, client).bytes());
    assert_eq!(b.counters().count(Count::SharedLookups), 1);
    assert_eq!(b.sent(&down.bytes()), down.forwarded(vip, client).bytes());
    assert_eq!(
        b.counters().count(Count::SharedLookups),
        1,
        "the second lookup hits the flow cache"
    );
}

#[test]
fn new_next_hop_applies_from_the_next_batch() {
    let mut lab = Lab::new();
    let (client, vip) = (at(CLIENT, 40_007), at(VIP, WEB));
    let (local, backend) = open_answered(&mut lab, &Packet::tcp(client, vip, SYN, 1, 0), 1);
    let moved = [2, 0, 0, 0, 0, 0xc];
    lab.tables = ForwardingTables::build(
        &cluster(),
        ME,
        &|_| true,
        next_hops_with(moved),
        Some(&lab.tables),
    );
    let up = Packet::tcp(client, vip, ACK, 2, 2);
    let expected = Packet { dst_mac: moved, ..up.forwarded(local, backend) };
    assert_eq!(lab.sent(&up.bytes()), expected.bytes());
}

/// Workers contend for the session table's locks with each other and with session replication. A packet that finds a
/// lock held is parked (kept in memory and retried). The packet is dropped only if it stays parked for too long, which
/// can happen when the lock's holder is preempted.
#[test]
fn packets_wait_and_retry_under_lock_contention() {
    const SYNS: u16 = 4_000;
    let mut source = Lab::new();
    let mut records = Vec::new();
    for port in 1..200 {
        let (client, vip) = (at(CLIENT, port), at(VIP, DROPPING_WEB));
        open(&mut source, &Packet::tcp(client, vip, SYN, 1, 0));
        let mut record = source.table.session_of(client, vip);
        record.reply.dst = FOREIGN_LIP.into();
        records.push(record);
    }
    let mut lab = Lab::new();
    let (begin, stop) = (Instant::now(), AtomicBool::new(false));
    let (mut sent, mut dropped) = (0, 0);
    std::thread::scope(|scope| {
        // Stops the other thread even on a panic. Otherwise a failing test would wait for that thread forever.
        struct Stop<'s>(&'s AtomicBool);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let table = lab.table.clone();
        let (records, stop) = (&records, &stop);
        scope.spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                for record in records {
                    table.created(record);
                }
            }
        });
        let _stop = Stop(stop);
        for port in 10_000..10_000 + SYNS {
            let syn = Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, 1, 0);
            let mut outcome = lab.process_one(&syn.bytes());
            while outcome.0 == Verdict::Parked {
                lab.now_ns = START + begin.elapsed().as_nanos() as u64;
                outcome = lab.poll().pop().unwrap_or((Verdict::Parked, Vec::new()));
            }
            match outcome {
                (Verdict::Transmit, bytes) => {
                    verified_endpoints(&bytes);
                    sent += 1;
                }
                (verdict, _) => {
                    assert_eq!(verdict, Verdict::Drop(DropReason::Contended));
                    dropped += 1;
                }
            }
        }
    });
    assert_eq!(sent + dropped, u64::from(SYNS));
    assert_eq!(lab.counters().count(Count::SessionsOpenedTcp), sent);
    assert_eq!(lab.counters().dropped(DropReason::Contended), dropped);
    assert!(sent > u64::from(SYNS) / 2, "{sent} of {SYNS}");
    assert_eq!(lab.core.parked(), 0);
}

#[test]
fn packet_for_foreign_address_is_dropped() {
    let mut lab = Lab::new();
    let stray = Packet::tcp(at(CLIENT, 1), at(std::net::Ipv4Addr::new(8, 8, 8, 8), 80), SYN, 1, 0);
    assert_eq!(lab.process_one(&stray.bytes()).0, Verdict::Drop(DropReason::NotOurs));
}
