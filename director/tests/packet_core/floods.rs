//! Tests that floods of SYNs and of packets without a session do not affect existing sessions.
//!
//! A packet without a session is parked (held in memory) while the director queries other directors for the session.
//! Queries are rate-limited. A `Lab` holds one director's packet-processing core and tables, in memory and without I/O.
//!
//! Invariant: A flood of new sessions or unknown packets delays no known session.

use std::net::SocketAddrV4;

use holdfast_director::core::{BATCH, CoreConfig, Count, DropReason, Verdict};

use super::support::packet::*;
use super::support::*;

/// Returns a lab with an established session, and the next packet of that session's client.
fn with_session(config: CoreConfig) -> (Lab, Vec<u8>) {
    let mut lab = Lab::with_config(4_000, config);
    let client = at(CLIENT, 40_000);
    let vip = at(VIP, WEB);
    let sent = lab.sent(&Packet::tcp(client, vip, SYN, 1, 0).bytes());
    let (local, backend) = verified_endpoints(&sent);
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 7, 2).bytes());
    let known = Packet::tcp(client, vip, ACK, 2, 8).bytes();
    lab.sent(&known);
    (lab, known)
}

/// Processes a batch of flood packets plus one packet of the known session. Returns the flood packets' verdicts.
fn batch_with(lab: &mut Lab, known: &[u8], other: impl Fn(u16) -> Vec<u8>) -> Vec<Verdict> {
    let mut packets: Vec<Vec<u8>> = (1..BATCH as u16).map(other).collect();
    packets.push(known.to_vec());
    let mut verdicts: Vec<Verdict> = lab.batch(&packets).into_iter().map(|(v, _)| v).collect();
    assert_eq!(verdicts.pop(), Some(Verdict::Transmit), "the known session's packet is forwarded");
    verdicts
}

#[test]
fn unknown_packet_flood_is_rate_limited_and_spares_known_sessions() {
    let config = CoreConfig {
        waiting_packets: 256,
        waiting_flows: 256,
        queries_per_second: 1_000,
        query_burst: 100,
        prefix_queries_per_second: 200,
        prefix_query_burst: 20,
        ..CoreConfig::for_workers(4_000, 1)
    };
    let record = super::misses::remote_session(1, false).record;
    for (one_prefix, budget, reason) in [
        (true, 200..=220, DropReason::AskBudgetPrefix),
        (false, 1_000..=1_100, DropReason::AskBudget),
    ] {
        let (mut lab, known) = with_session(config.clone());
        for step in 0..1_000u16 {
            lab.advance_ms(1);
            let table = lab.table.clone();
            batch_with(&mut lab, &known, |n| {
                let number = step.wrapping_mul(BATCH as u16).wrapping_add(n);
                let [a, b] = number.to_be_bytes();
                let ip = if one_prefix {
                    std::net::Ipv4Addr::new(198, 51, 100, b)
                } else {
                    std::net::Ipv4Addr::new(11, a, b, 1)
                };
                // Register each key, so that only the query budget limits these queries. Unregistered keys would also
                // be subject to a second limit, on queries that find no session.
                let from = at(ip, 1_024 + number % 60_000);
                let mut record = record.clone();
                (record.key.src, record.key.src_port) =
                    (std::net::IpAddr::from(ip).into(), from.port());
                holdfast_schema::session::SessionSink::registered(&*table, &[record]);
                Packet::tcp(from, at(VIP, WEB), ACK, 1, 1).bytes()
            });
            assert!(lab.take_queries().len() <= 256, "each parked flow causes at most one query");
            lab.time_out();
            assert!(lab.core.parked() <= 256);
        }
        // The flood lasts one second, so the number of queries is at most the rate limit plus the allowed burst.
        let counters = lab.counters();
        let queries = counters.count(Count::Questions);
        assert!(budget.contains(&queries), "{queries} queries");
        assert!(counters.dropped(reason) > 50_000, "{}", counters.dropped(reason));
        assert_eq!(
            counters.count(Count::ToBackendPackets),
            1_002,
            "all packets of the known session were forwarded"
        );
    }
}

#[test]
fn syn_flood_does_not_delay_known_sessions() {
    let (mut lab, known) = with_session(CoreConfig::for_workers(4_000, 1));
    let mut queued = 0;
    let mut room = 500;
    for step in 0..200u16 {
        lab.advance_ms(1);
        let verdicts = batch_with(&mut lab, &known, |n| {
            let number = step.wrapping_mul(BATCH as u16).wrapping_add(n);
            let ip = std::net::Ipv4Addr::new(11, (number >> 8) as u8, number as u8, 1);
            Packet::tcp(at(ip, 1_024 + n), at(VIP, WEB), SYN, 1, 0).bytes()
        });
        let not_sent = verdicts.iter().find(|v| !matches!(v, Verdict::Transmit));
        assert_eq!(not_sent, None);
        lab.table.reclaim(1_024); // The periodic scan of the session table normally does this.
        // New sessions are queued to be registered with other directors, which keep a copy. Simulate a registration
        // queue that fills up after 500 entries.
        lab.core.take_young(|_| {
            let fits = room > 0;
            queued += u64::from(fits);
            room -= usize::from(fits);
            fits
        });
    }
    let counters = lab.counters();
    let opened = counters.count(Count::SessionsOpenedTcp);
    assert_eq!(opened, 12_600 + 1, "new sessions evict older ones");
    assert_eq!(lab.table.stats().half_open, 2_000);
    // The known session was queued three times: when it was opened, answered and established.
    let counted = queued + counters.count(Count::RegistrationsDropped);
    assert_eq!(counted, opened + 2, "every registration is queued or counted as dropped");
    assert_eq!(counters.count(Count::ToBackendPackets), 12_600 + 202);
}

/// The endpoints, flags and sequence numbers of the segments that the director sends to end half-open connections.
fn generated(lab: &mut Lab) -> Vec<((SocketAddrV4, SocketAddrV4), u8, u32)> {
    let mut sent = Vec::new();
    lab.core.reset_half_open(&lab.tables, lab.now_ns, &mut |frame, _| {
        let tcp = etherparse::TcpHeaderSlice::from_slice(&frame.packet()[34..]).unwrap();
        sent.push((verified_endpoints(frame.packet()), tcp.slice()[13], tcp.sequence_number()));
    });
    sent
}

/// A session that is half-open on this director may be established at the backend, because the client's ACK may have
/// passed through another director. Evicting the session must not reset an established connection.
#[test]
fn eviction_resets_backend_only_if_still_half_open() {
    for is_established in [false, true] {
        let mut lab = Lab::with_config(3, CoreConfig::for_workers(3, 1));
        lab.skip_counter_slot_checks();
        let syn = |port| Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, 100, 0).bytes();
        let (local, backend) = verified_endpoints(&lab.sent(&syn(1)));
        let syn_ack = Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes();
        lab.sent(&syn_ack);
        lab.sent(&syn(2));
        assert_eq!(generated(&mut lab), [((local, backend), SYN, 100)]);
        if is_established {
            lab.process_one(&Packet::tcp(backend, local, ACK, 501, 101).bytes());
            assert_eq!(generated(&mut lab), []);
        } else {
            lab.process_one(&syn_ack);
            assert_eq!(generated(&mut lab), [((local, backend), RST, 101)]);
        }
        assert_eq!(lab.take_queries().len(), usize::from(is_established));
    }
}
