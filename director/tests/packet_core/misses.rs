//! Tests misses, which are packets of sessions that this director does not know.
//!
//! On a miss, the director parks the packet (holds it in memory) and sends a query for its session to other directors.
//! A denial is their authoritative answer that no such session exists. A director that opens a session sends a copy to
//! other directors, which is called a registration.
//!
//! A stall is a long pause of a worker thread. A `Lab` holds one director's packet-processing core and tables, in
//! memory and without I/O.

use std::net::SocketAddrV4;

use holdfast_director::core::{
    CoreConfig, Count, DropReason, MissAnswer, MissKind, MissQuery, Verdict,
};
use holdfast_schema::session::{SessionFlags, SessionRecord, SessionSink};

use super::full_nat::{open, open_answered};
use super::support::packet::*;
use super::support::*;

/// A session that another director opened: the record that it would report, and the endpoints.
pub(super) struct RemoteSession {
    pub(super) record: SessionRecord,
    pub(super) client: std::net::SocketAddrV4,
    pub(super) vip: std::net::SocketAddrV4,
    pub(super) local: std::net::SocketAddrV4,
    pub(super) backend: std::net::SocketAddrV4,
}

pub(super) fn remote_session(port: u16, udp: bool) -> RemoteSession {
    open_remotely(port, udp, true)
}

/// A connection of which another director has seen only the SYN.
pub(super) fn half_open(port: u16) -> RemoteSession {
    open_remotely(port, false, false)
}

fn open_remotely(port: u16, udp: bool, answered: bool) -> RemoteSession {
    let mut other = Lab::new();
    let mut cluster = cluster();
    for (ip, lip) in &mut cluster.lips {
        lip.owner = Some(if *ip == std::net::IpAddr::V4(FOREIGN_LIP) { ME } else { OTHER });
    }
    other.tables = tables_of(&cluster);
    let client = at(CLIENT, port);
    let vip = at(VIP, if udp { GAME } else { WEB });
    let first = if udp { Packet::udp(client, vip) } else { Packet::tcp(client, vip, SYN, 100, 0) };
    if udp {
        // The listener has `new-udp = "ask"`, and no other director has the flow.
        assert_eq!(other.process_one(&first.bytes()).0, Verdict::Parked);
        let id = other.take_queries()[0].id;
        other.answer(MissAnswer::Denied { id });
    } else {
        other.sent(&first.bytes());
    }
    let (local, backend) = endpoints(&other.table.session_of(client, vip));
    if answered && !udp {
        other.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
        other.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
    }
    let record = other.table.session_of(client, vip);
    RemoteSession { record, client, vip, local, backend }
}

/// A session's local and backend endpoints.
fn endpoints(record: &SessionRecord) -> (SocketAddrV4, SocketAddrV4) {
    let v4 = |a: std::net::SocketAddr| match a {
        std::net::SocketAddr::V4(a) => a,
        other => panic!("{other} is not IPv4"),
    };
    (v4(record.reply.destination()), v4(record.reply.source()))
}

pub(super) fn found(query: &MissQuery, record: &SessionRecord) -> MissAnswer {
    MissAnswer::Found { id: query.id, record: record.clone() }
}

/// A flow's queue of parked packets may still be full just after its session has become known, because the core checks
/// parked flows only periodically. A new packet must then be forwarded rather than dropped.
#[test]
fn packet_bypasses_full_parked_queue_once_session_is_known() {
    let remote = remote_session(44_030, false);
    let config = CoreConfig { waiting_packets_per_flow: 2, ..CoreConfig::for_workers(1_000, 1) };
    let mut lab = Lab::with_config(1_000, config);
    let data =
        |n: u32| Packet::tcp(remote.client, remote.vip, ACK, 101 + n, 501).payload(&[n as u8]);
    let to = |n: u32| data(n).forwarded(remote.local, remote.backend).bytes();
    for n in 0..2 {
        assert_eq!(lab.process_one(&data(n).bytes()).0, Verdict::Parked);
    }
    assert_eq!(lab.process_one(&data(2).bytes()).0, Verdict::Drop(DropReason::WaitingFlowFull));
    lab.table.created(&remote.record);
    assert_eq!(lab.process_one(&data(2).bytes()), (Verdict::Transmit, to(2)));
    lab.advance_ms(1);
    assert_eq!(lab.poll(), [(Verdict::Transmit, to(0)), (Verdict::Transmit, to(1))]);
    lab.check_counters();
}

#[test]
fn packets_wait_for_the_answer_and_leave_in_order() {
    for reply in [false, true] {
        let remote = remote_session(44_000, false);
        let mut lab = Lab::new();
        let packets: Vec<Packet> = (0..5u8)
            .map(|n| {
                let (src, dst) = if reply {
                    (remote.backend, remote.local)
                } else {
                    (remote.client, remote.vip)
                };
                Packet::tcp(src, dst, ACK, 101 + u32::from(n), 501).payload(&[n])
            })
            .collect();
        for packet in &packets {
            assert_eq!(lab.process_one(&packet.bytes()).0, Verdict::Parked);
        }
        let queries = lab.take_queries();
        assert_eq!(queries.len(), 1, "the packets of one flow share one query");
        assert_eq!(queries[0].kind, if reply { MissKind::LipReply } else { MissKind::Tcp });
        assert_eq!(queries[0].key, if reply { remote.record.reply } else { remote.record.key });
        let released = lab.answer(found(&queries[0], &remote.record));
        let expected: Vec<_> = packets
            .iter()
            .map(|packet| {
                if reply {
                    packet.forwarded(remote.vip, remote.client).bytes()
                } else {
                    packet.forwarded(remote.local, remote.backend).bytes()
                }
            })
            .map(|bytes| (Verdict::Transmit, bytes))
            .collect();
        assert_eq!(released, expected);
        assert_eq!(lab.core.parked(), 0);
        // From now on the session is known, in both directions.
        let up = Packet::tcp(remote.client, remote.vip, ACK, 200, 600);
        assert_eq!(lab.sent(&up.bytes()), up.forwarded(remote.local, remote.backend).bytes());
        let down = Packet::tcp(remote.backend, remote.local, ACK, 600, 200);
        assert_eq!(lab.sent(&down.bytes()), down.forwarded(remote.vip, remote.client).bytes());
        let counters = lab.counters();
        assert_eq!(counters.count(Count::Parked), 5);
        assert_eq!(counters.count(Count::Released), 5);
        assert_eq!(counters.count(Count::AnswersFound), 1);
    }
}

#[test]
fn packet_is_dropped_if_its_result_is_lost() {
    let mut lab = Lab::new();
    let packet = Packet::tcp(at(CLIENT, 44_001), at(VIP, WEB), ACK, 1, 1).bytes();
    assert_eq!(lab.process_one(&packet).0, Verdict::Parked);
    assert_eq!(lab.take_queries().len(), 1);
    lab.advance_ms(1_500);
    assert_eq!(
        (lab.poll(), lab.take_queries()),
        (vec![], vec![]),
        "only the resolver repeats queries"
    );
    lab.advance_ms(500);
    assert_eq!(lab.poll(), [(Verdict::Drop(DropReason::MissTimeout), packet)]);
}

#[test]
fn only_second_query_can_reset_the_client() {
    let mut lab = Lab::new();
    let packet = Packet::tcp(at(CLIENT, 1), at(VIP, WEB), ACK, 1, 1).bytes();
    for (kind, verdict) in [
        (MissKind::Tcp, Verdict::Drop(DropReason::DeniedOnce)),
        (MissKind::Reset, Verdict::Transmit),
    ] {
        lab.process_one(&packet);
        let query = lab.take_queries()[0];
        assert_eq!((query.kind, lab.answer(unopposed(&query))[0].0), (kind, verdict));
        lab.advance_ms(200);
    }
}

#[test]
fn late_answer_still_installs_the_session() {
    let remote = remote_session(44_002, false);
    let mut lab = Lab::new();
    let up = Packet::tcp(remote.client, remote.vip, ACK, 101, 501);
    lab.process_one(&up.bytes());
    let query = lab.take_queries()[0];
    lab.advance_ms(20);
    lab.time_out();
    assert_eq!(lab.answer(found(&query, &remote.record)), []);
    assert_eq!(lab.counters().count(Count::AnswersLate), 1);
    assert_eq!(lab.sent(&up.bytes()), up.forwarded(remote.local, remote.backend).bytes());
}

/// After a stall, the answers that a worker reads are as old as its parked packets. Other directors have taken over the
/// sessions by then, so a reset based on an old denial would end a live connection.
#[test]
fn denial_after_worker_stall_causes_no_reset() {
    let remote = remote_session(44_020, false);
    let up = Packet::tcp(remote.client, remote.vip, ACK, 101, 501);
    let mut lab = Lab::new();
    let park_and_stall = |lab: &mut Lab| {
        assert_eq!(lab.process_one(&up.bytes()).0, Verdict::Parked);
        let query = lab.take_queries()[0];
        lab.advance_ms(2_000);
        query
    };
    let id = park_and_stall(&mut lab).id;
    assert_eq!(lab.answer(MissAnswer::Denied { id }), []);
    assert_eq!(lab.poll(), [(Verdict::Drop(DropReason::MissTimeout), up.bytes())]);
    let query = park_and_stall(&mut lab);
    lab.answer(found(&query, &remote.record));
    lab.poll();
    assert_eq!(lab.counters().count(Count::AnswersLate), 2);
    // The session's record was still installed.
    assert_eq!(lab.sent(&up.bytes()), up.forwarded(remote.local, remote.backend).bytes());
}

#[test]
fn parked_packets_are_discarded_after_a_stall() {
    let mut lab = Lab::new();
    for port in 1..4 {
        let packet = Packet::tcp(at(CLIENT, port), at(VIP, WEB), ACK, 1, 1).bytes();
        assert_eq!(lab.process_one(&packet).0, Verdict::Parked);
    }
    let queries = lab.take_queries();
    lab.core.discard_waiting(DropReason::Stale);
    lab.check_counters();
    assert_eq!((lab.core.parked(), lab.counters().dropped(DropReason::Stale)), (0, 3));
    assert_eq!(lab.answer(MissAnswer::Denied { id: queries[0].id }), []);
}

/// The worker's loop runs much more often than sessions change, so a lookup in every iteration would be wasted work.
#[test]
fn parked_flows_are_looked_up_once_per_millisecond() {
    let mut remote = remote_session(44_021, false);
    remote.record.flags = SessionFlags::CLIENT_OPENED.with(SessionFlags::ESTABLISHED);
    let mut lab = Lab::new();
    let up = Packet::tcp(remote.client, remote.vip, ACK, 101, 501);
    lab.process_one(&up.bytes());
    assert_eq!(lab.poll(), []);
    lab.table.created(&remote.record);
    lab.now_ns += MS - 1;
    assert_eq!(lab.poll(), []);
    lab.now_ns += 1;
    assert_eq!(
        lab.poll(),
        [(Verdict::Transmit, up.forwarded(remote.local, remote.backend).bytes())]
    );
}

#[test]
fn datagram_too_large_to_park_opens_session_at_once() {
    let config = CoreConfig { waiting_bytes: 200, ..CoreConfig::for_workers(1_000, 1) };
    let mut lab = Lab::with_config(1_000, config);
    let game = |port, size| Packet::udp(at(CLIENT, port), at(VIP, GAME)).payload(&vec![1; size]);
    open(&mut lab, &game(1, 1_000));
    assert_eq!(lab.counters().count(Count::UdpScheduledUnasked), 1);
    // If a query for the flow is already pending, the oversized datagram is dropped instead of opening a session,
    // because the answer may arrive at any moment.
    assert_eq!(lab.process_one(&game(2, 10).bytes()).0, Verdict::Parked);
    let large = lab.process_one(&game(2, 1_000).bytes()).0;
    assert_eq!(large, Verdict::Drop(DropReason::ParkTooLarge));
}

#[test]
fn replicated_session_releases_parked_packets() {
    let mut remote = remote_session(44_003, false);
    remote.record.flags = SessionFlags::CLIENT_OPENED.with(SessionFlags::ESTABLISHED);
    let mut lab = Lab::new();
    let up = Packet::tcp(remote.client, remote.vip, ACK, 101, 501);
    assert_eq!(lab.process_one(&up.bytes()).0, Verdict::Parked);
    lab.table.created(&remote.record);
    // A new packet does not overtake the parked one.
    let second = Packet { id: 2, ..up.clone() };
    assert_eq!(lab.process_one(&second.bytes()).0, Verdict::Parked);
    let released = lab.poll();
    let expected = [up, second]
        .map(|p| (Verdict::Transmit, p.forwarded(remote.local, remote.backend).bytes()));
    assert_eq!(released, expected);
}

/// Sends a packet of an unknown session, answers the query with a denial, and returns the released packets.
pub(super) fn send_and_deny(lab: &mut Lab, packet: &[u8]) -> Vec<(Verdict, Vec<u8>)> {
    assert_eq!(lab.process_one(packet).0, Verdict::Parked);
    let id = lab.take_queries()[0].id;
    lab.answer(MissAnswer::Denied { id })
}

/// Tests the reset for each kind of denied TCP segment (RFC 9293 section 3.10.7.1).
#[test]
fn second_denial_resets_the_connection() {
    let client = at(CLIENT, 44_004);
    let vip = at(VIP, WEB);
    for (flags, seq, ack, payload, answer) in [
        (ACK, 1_000, 2_000, 0, Some((RST, 2_000, 0))),
        (ACK | PSH, 1_000, 2_000, 9, Some((RST, 2_000, 0))),
        (ACK | FIN, 1_000, 2_000, 0, Some((RST, 2_000, 0))),
        (SYN | ACK, 1_000, 2_000, 0, Some((RST, 2_000, 0))),
        (FIN, u32::MAX, 0, 3, Some((RST | ACK, 0, 3))),
        (0, 5, 0, 10, Some((RST | ACK, 0, 15))),
        (RST, 1_000, 0, 0, None),
        (RST | ACK, 1_000, 2_000, 0, None),
    ] {
        let mut lab = Lab::new();
        let packet = Packet::tcp(client, vip, flags, seq, ack).payload(&vec![5; payload]);
        let released = send_and_deny(&mut lab, &packet.bytes());
        assert_eq!(released.len(), 1);
        let direct = lab.process_one(&packet.bytes());
        match answer {
            Some((flags, seq, ack)) => {
                let once = (Verdict::Drop(DropReason::DeniedOnce), packet.bytes());
                assert_eq!(
                    (&released[0], &direct),
                    (&once, &once),
                    "the first denial causes no reset, because a registration may be in flight"
                );
                lab.advance_ms(200);
                let released = send_and_deny(&mut lab, &packet.bytes());
                let direct = lab.process_one(&packet.bytes());
                let reset = Packet {
                    src_mac: MAC_ME,
                    dst_mac: MAC_ROUTER,
                    ttl: 64,
                    id: 0,
                    window: 0,
                    ..Packet::tcp(vip, client, flags, seq, ack)
                };
                let expected = reset.bytes();
                assert_eq!(released[0], (Verdict::Transmit, expected.clone()));
                assert_eq!(direct, (Verdict::Transmit, expected), "the denial is cached");
                assert_eq!(lab.counters().count(Count::AnsweredReset), 2);
            }
            None => {
                assert_eq!(released[0].0, Verdict::Drop(DropReason::SessionDenied));
                assert_eq!(direct.0, Verdict::Drop(DropReason::SessionDenied));
            }
        }
    }
}

#[test]
fn denial_is_cached_for_100_ms_or_until_session_opens() {
    let client = at(CLIENT, 44_005);
    let vip = at(VIP, WEB);
    let packet = Packet::tcp(client, vip, ACK, 1, 1).bytes();
    let mut lab = Lab::new();
    send_and_deny(&mut lab, &packet);
    lab.advance_ms(200);
    send_and_deny(&mut lab, &packet);
    lab.advance_ms(99);
    lab.sent(&packet);
    lab.advance_ms(1);
    assert_eq!(lab.process_one(&packet).0, Verdict::Parked, "the query is repeated");
    let id = lab.take_queries()[0].id;
    lab.answer(MissAnswer::Denied { id });
    // A SYN opens a session at once, and the cached denial does not apply to that session.
    let (local, backend) = open_answered(&mut lab, &Packet::tcp(client, vip, SYN, 9, 0), 0);
    let up = Packet::tcp(client, vip, ACK, 10, 1);
    assert_eq!(lab.sent(&up.bytes()), up.forwarded(local, backend).bytes());
}

#[test]
fn registration_clears_a_cached_denial() {
    let remote = remote_session(44_014, false);
    let packet = Packet::tcp(remote.client, remote.vip, ACK, 1, 1).bytes();
    let mut lab = Lab::new();
    send_and_deny(&mut lab, &packet);
    lab.advance_ms(200);
    assert_eq!(send_and_deny(&mut lab, &packet)[0].0, Verdict::Transmit, "a reset is sent");
    lab.advance_ms(10);
    assert_eq!(lab.process_one(&packet).0, Verdict::Transmit, "the denial is cached");
    lab.table.registered(std::slice::from_ref(&remote.record));
    assert_eq!(lab.process_one(&packet).0, Verdict::Parked, "the query is repeated");
    // A denial that was in flight when the registration arrived is ignored too.
    let id = lab.take_queries()[0].id;
    lab.advance_ms(1);
    lab.table.tick(lab.now_ns / MS);
    lab.table.registered(std::slice::from_ref(&remote.record));
    assert_eq!(lab.answer(MissAnswer::Denied { id }), []);
    lab.advance_ms(5);
    assert_eq!(send_and_deny(&mut lab, &packet)[0].0, Verdict::Transmit);
}

/// A connection's first packets reach this director while the session's registration is still in flight, so the query
/// is denied although the connection is alive.
#[test]
fn single_denial_causes_no_reset() {
    let remote = remote_session(44_015, false);
    let up = Packet::tcp(remote.client, remote.vip, ACK, 101, 501).payload(b"one");
    let once = Verdict::Drop(DropReason::DeniedOnce);
    let mut lab = Lab::new();
    assert_eq!(send_and_deny(&mut lab, &up.bytes()), [(once, up.bytes())]);
    // Packets that follow closely cause no reset either, even if they are denied again.
    for ms in [1, 98, 1, 49] {
        lab.advance_ms(ms);
        let verdict = lab.process_one(&up.bytes()).0;
        if verdict == Verdict::Parked {
            let id = lab.take_queries()[0].id;
            let released = lab.answer(MissAnswer::Denied { id });
            assert_eq!(released, [(once, up.bytes())]);
        } else {
            assert_eq!(verdict, once);
        }
    }
    assert_eq!(lab.counters().count(Count::AnswersDenied), 2);
    // The client retransmits, and by now the other directors have the session.
    lab.advance_ms(100);
    assert_eq!(lab.process_one(&up.bytes()).0, Verdict::Parked);
    let query = lab.take_queries()[0];
    let to = up.forwarded(remote.local, remote.backend).bytes();
    assert_eq!(lab.answer(found(&query, &remote.record)), [(Verdict::Transmit, to)]);
    assert_eq!(lab.counters().count(Count::AnsweredReset), 0);
    lab.check_counters();
}

/// A late segment of a finished connection is denied. Then a segment of the next connection from the same port is
/// denied. The two denials must not add up to a reset.
#[test]
fn denial_does_not_carry_over_to_the_next_connection() {
    let client = at(CLIENT, 44_016);
    let vip = at(VIP, WEB);
    let last = Packet::tcp(client, vip, ACK, 1_000, 1 << 30).bytes();
    let next = Packet::tcp(client, vip, ACK, 2_000, 1 << 31).bytes();
    let once = Verdict::Drop(DropReason::DeniedOnce);
    let mut lab = Lab::new();
    assert_eq!(send_and_deny(&mut lab, &last)[0].0, once);
    lab.advance_ms(1_000);
    assert_eq!(send_and_deny(&mut lab, &next)[0].0, once);
    lab.advance_ms(200);
    assert_eq!(send_and_deny(&mut lab, &next)[0].0, Verdict::Transmit);
}

#[test]
fn denied_packet_is_dropped_if_from_backend_or_policy_is_drop() {
    for (packet, reason) in [
        (
            Packet::tcp(at(CLIENT, 44_006), at(VIP, DROPPING_WEB), ACK, 1, 1),
            DropReason::SessionDenied,
        ),
        (
            Packet::tcp(at(BACKENDS[0], 8080), at(OWN_LIPS[0], 2000), ACK, 1, 1),
            DropReason::ReplyDenied,
        ),
        (
            Packet::tcp(at(BACKENDS[0], 8080), at(FOREIGN_LIP, 2000), ACK, 1, 1),
            DropReason::ReplyDenied,
        ),
        (Packet::udp(at(BACKENDS[0], 8080), at(FOREIGN_LIP, 2000)), DropReason::ReplyDenied),
    ] {
        let mut lab = Lab::new();
        assert_eq!(lab.process_one(&packet.bytes()).0, Verdict::Parked);
        let id = lab.take_queries()[0].id;
        let released = lab.answer(MissAnswer::Denied { id });
        assert_eq!(released, [(Verdict::Drop(reason), packet.bytes())]);
    }
}

#[test]
fn inconclusive_answer_never_causes_a_reset() {
    let mut lab = Lab::new();
    let packet = Packet::tcp(at(CLIENT, 44_007), at(VIP, WEB), ACK, 1, 1).bytes();
    lab.process_one(&packet);
    let id = lab.take_queries()[0].id;
    let released = lab.answer(MissAnswer::Unknown { id });
    assert_eq!(released, [(Verdict::Drop(DropReason::MissUnknown), packet.clone())]);
    assert_eq!(lab.process_one(&packet).0, Verdict::Parked, "the answer is not cached");
}

#[test]
fn new_udp_flow_causes_query_if_configured_or_after_cluster_change() {
    let mut lab = Lab::new();
    let dns = |port| Packet::udp(at(CLIENT, port), at(VIP, DNS));
    let game = |port| Packet::udp(at(CLIENT, port), at(VIP, GAME));
    open(&mut lab, &dns(1));
    assert_eq!(lab.process_one(&game(1).bytes()).0, Verdict::Parked);
    lab.core.set_query_udp(true);
    assert_eq!(lab.process_one(&dns(2).bytes()).0, Verdict::Parked);
    let queries = lab.take_queries();
    assert_eq!(queries.len(), 2);
    for (query, packet) in queries.iter().zip([game(1), dns(2)]) {
        assert_eq!(query.kind, MissKind::Udp);
        let released = lab.answer(MissAnswer::Denied { id: query.id });
        assert_eq!(released.len(), 1);
        let (local, backend) = verified_endpoints(&released[0].1);
        assert_eq!(released[0], (Verdict::Transmit, packet.forwarded(local, backend).bytes()));
    }
    assert_eq!(lab.counters().count(Count::SessionsOpenedUdp), 3);
    // A flow that is found elsewhere keeps its backend.
    let remote = remote_session(2, true);
    let packet = Packet::udp(remote.client, remote.vip);
    assert_eq!(lab.process_one(&packet.bytes()).0, Verdict::Parked);
    let query = lab.take_queries()[0];
    let released = lab.answer(found(&query, &remote.record));
    assert_eq!(
        released,
        [(Verdict::Transmit, packet.forwarded(remote.local, remote.backend).bytes())]
    );
}

#[test]
fn exhausted_query_budget_stops_queries_but_not_new_udp_flows() {
    let config = CoreConfig {
        queries_per_second: 1_000,
        query_burst: 10,
        prefix_queries_per_second: 100,
        prefix_query_burst: 4,
        ..CoreConfig::for_workers(1_000, 1)
    };
    let mut lab = Lab::with_config(1_000, config);
    let ack = |host, port| {
        let ip = std::net::Ipv4Addr::new(198, 51, host, 9);
        Packet::tcp(at(ip, port), at(VIP, WEB), ACK, 1, 1).bytes()
    };
    let verdicts = |lab: &mut Lab, host| {
        (0..12).map(|port| lab.process_one(&ack(host, port)).0).collect::<Vec<_>>()
    };
    let first = verdicts(&mut lab, 1);
    assert_eq!(first[..4], [Verdict::Parked; 4]);
    assert_eq!(first[4..], [Verdict::Drop(DropReason::AskBudgetPrefix); 8]);
    let second = verdicts(&mut lab, 2);
    assert_eq!(second[..4], [Verdict::Parked; 4], "another prefix has its own query budget");
    let third = verdicts(&mut lab, 3);
    assert_eq!(third[..2], [Verdict::Parked; 2]);
    assert_eq!(
        third[2..4],
        [Verdict::Drop(DropReason::AskBudget); 2],
        "the total query rate is limited too"
    );
    // Further packets of a flow with a pending query use no budget.
    assert_eq!(lab.process_one(&ack(1, 0)).0, Verdict::Parked);
    // Known and new sessions are unaffected.
    open(&mut lab, &Packet::tcp(at(CLIENT, 1), at(VIP, WEB), SYN, 1, 0));
    // A UDP flow is assigned a backend rather than dropped.
    open(&mut lab, &Packet::udp(at(CLIENT, 1), at(VIP, GAME)));
    assert_eq!(lab.counters().count(Count::UdpScheduledUnasked), 1);
    lab.advance_ms(1);
    let reply = Packet::tcp(at(BACKENDS[0], 8080), at(OWN_LIPS[0], 2000), ACK, 1, 1);
    assert_eq!(
        lab.process_one(&reply.bytes()).0,
        Verdict::Parked,
        "the budget grows by one query per millisecond"
    );
}

/// The answer's record is rejected, because its local port belongs to a local session that takes precedence. The parked
/// packets then share one new query, and are dropped after the fourth query.
#[test]
fn rejected_record_is_queried_at_most_four_times() {
    let config = CoreConfig { query_burst: 2, ..CoreConfig::for_workers(1_000, 1) };
    let mut lab = Lab::with_config(1_000, config);
    let holder = Packet::tcp(at(CLIENT, 44_010), at(VIP, WEB), SYN, 1, 0);
    let (local, backend) = open(&mut lab, &holder);
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 1, 2).bytes());
    lab.sent(&Packet::tcp(at(CLIENT, 44_010), at(VIP, WEB), ACK, 2, 2).bytes());
    let mut record = remote_session(44_011, false).record;
    record.reply = lab.table.session_of(at(CLIENT, 44_010), at(VIP, WEB)).reply;
    record.incarnation.stamp = 0;
    let packet = Packet::tcp(at(CLIENT, 44_011), at(VIP, WEB), ACK, 5, 5).bytes();
    for _ in 0..5 {
        assert_eq!(lab.process_one(&packet).0, Verdict::Parked);
    }
    for dropped in [0, 0, 0, 5] {
        let [query] = lab.take_queries()[..] else { panic!("the packets must share one query") };
        let expected = vec![(Verdict::Drop(DropReason::MissUnknown), packet.clone()); dropped];
        assert_eq!(lab.answer(found(&query, &record)), expected);
        lab.advance_ms(4);
        assert!(lab.take_queries().is_empty(), "an answer does not trigger the next query at once");
        lab.advance_ms(1);
    }
}

#[test]
fn number_of_parked_packets_is_limited() {
    let config = CoreConfig {
        waiting_packets: 6,
        waiting_flows: 3,
        waiting_packets_per_flow: 3,
        waiting_bytes: 200,
        ..CoreConfig::for_workers(1_000, 1)
    };
    let mut lab = Lab::with_config(1_000, config);
    let ack = |port, payload: usize| {
        Packet::tcp(at(CLIENT, port), at(VIP, WEB), ACK, 1, 1).payload(&vec![0; payload]).bytes()
    };
    assert_eq!(lab.process_one(&ack(1, 200)).0, Verdict::Drop(DropReason::ParkTooLarge));
    for _ in 0..3 {
        assert_eq!(lab.process_one(&ack(1, 0)).0, Verdict::Parked);
    }
    assert_eq!(lab.process_one(&ack(1, 0)).0, Verdict::Drop(DropReason::WaitingFlowFull));
    assert_eq!(lab.process_one(&ack(2, 0)).0, Verdict::Parked);
    assert_eq!(lab.process_one(&ack(3, 0)).0, Verdict::Parked);
    assert_eq!(lab.process_one(&ack(4, 0)).0, Verdict::Drop(DropReason::WaitingRoomFull));
    assert_eq!(lab.process_one(&ack(3, 0)).0, Verdict::Parked);
    assert_eq!(lab.process_one(&ack(2, 0)).0, Verdict::Drop(DropReason::WaitingFlowFull));
    lab.advance_ms(20);
    assert_eq!(lab.time_out().len(), 6);
    assert_eq!(lab.core.parked(), 0);
}

#[test]
fn client_is_reset_once_its_session_stays_unreachable() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 44_007);
    let vip = at(VIP, WEB);
    let packet = Packet::tcp(client, vip, ACK, 1, 9).bytes();
    let dropped = (Verdict::Drop(DropReason::MissUnknown), packet.clone());
    let reset = Packet::tcp(vip, client, RST, 9, 0).generated_by_director(true).bytes();
    for (pause_ms, kind, expected) in [
        (0, MissKind::Tcp, dropped.clone()),
        (16_000, MissKind::Reset, dropped),
        (4_000, MissKind::Reset, (Verdict::Transmit, reset)),
    ] {
        lab.advance_ms(pause_ms);
        lab.process_one(&packet);
        let query = lab.take_queries()[0];
        assert_eq!(query.kind, kind);
        assert_eq!(lab.answer(MissAnswer::Unreachable { id: query.id }), [expected]);
    }
}
