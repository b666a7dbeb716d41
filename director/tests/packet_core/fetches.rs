//! Tests failovers on a director that does not store the session's shard.

use std::net::SocketAddrV4;

use holdfast_director::core::{CoreConfig, Count, DropReason, MissAnswer, Verdict};
use holdfast_schema::bucket::ShardSet;
use holdfast_schema::config::NewUdp;
use holdfast_schema::session::{ForwardingMode, SessionFlags, SessionRecord, SessionSink};

use super::forged_misses::forged;
use super::misses::{RemoteSession, found, remote_session};
use super::support::packet::*;
use super::support::*;

/// Returns a director that stores no shard and has the default limits. Its cluster has not changed for a long time.
fn outsider() -> Lab {
    let config = CoreConfig { unix_ms_at_zero: 1_000, ..CoreConfig::for_workers(40_000, 1) };
    let mut lab = Lab::with_config(40_000, config);
    let mut cluster = cluster();
    cluster.listeners.get_mut("game").unwrap().spec.new_udp = NewUdp::Schedule;
    lab.install(&cluster);
    lab.skip_counter_slot_checks();
    lab.table.set_cluster(&cluster.bucket_key, &cluster.shards);
    lab.table.shards().set_stored(ShardSet::NONE);
    lab
}

fn replicated(udp: bool) -> RemoteSession {
    let mut session = remote_session(40_000, udp);
    let record = &mut session.record;
    record.flags =
        record.flags.with(SessionFlags::BACKEND_ANSWERED).with(SessionFlags::ESTABLISHED);
    (record.created_age_ms, record.owner, record.incarnation.creator) = (60_000, OTHER, OTHER);
    session
}

fn request(from: SocketAddrV4, udp: bool) -> Vec<u8> {
    if udp {
        Packet::udp(from, at(VIP, GAME)).bytes()
    } else {
        Packet::tcp(from, at(VIP, WEB), ACK, 101, 501).bytes()
    }
}

#[test]
fn slow_fetch_keeps_backend_and_local_port() {
    for udp in [false, true] {
        let mut lab = outsider();
        let real = replicated(udp);
        assert_eq!(lab.process_one(&request(real.client, udp)).0, Verdict::Parked);
        let query = lab.take_queries()[0];
        lab.advance_ms(200);
        assert!(lab.poll().is_empty());
        let released = lab.answer(found(&query, &real.record));
        assert_eq!(verified_endpoints(&released[0].1), (real.local, real.backend));
    }
}

#[test]
fn only_queries_for_other_shards_are_fetches() {
    let real = replicated(false);
    let reply = Packet::tcp(real.backend, real.local, ACK, 501, 101).bytes();
    let shard = cluster().shards.shard(real.record.bucket(&KEY));
    for (stored, fetches) in [(ShardSet::NONE.with(shard), 0), (ShardSet::ALL.without(shard), 2)] {
        let mut lab = outsider();
        lab.table.shards().set_stored(stored);
        lab.batch(&[request(real.client, false), reply.clone()]);
        assert_eq!(lab.take_queries().iter().filter(|query| query.is_fetch).count(), fetches);
    }
}

#[test]
fn successful_fetches_use_no_budget() {
    for udp in [false, true] {
        let mut lab = outsider();
        let mut record = replicated(udp).record;
        // If fetches counted against the query budget, this loop would exhaust it, because all flows come from one
        // address and no time passes.
        for first in (2_000..12_000).step_by(2_000) {
            let ports = first..first + 2_000;
            lab.batch(&ports.map(|port| request(at(CLIENT, port), udp)).collect::<Vec<_>>());
            for query in lab.take_queries() {
                (record.key, record.reply.dst_port) = (query.key, query.key.src_port);
                lab.answer(found(&query, &record));
            }
        }
        let counts = [Count::ToBackendPackets, Count::SessionsOpenedUdp];
        assert_eq!(counts.map(|count| lab.counters().count(count)), [10_000, 0]);
    }
}

#[test]
fn busy_flows_leave_room_for_other_fetches() {
    let mut lab = outsider();
    lab.table.shards().set_with_quorum(ShardSet::ALL);
    for port in 1..=200 {
        lab.batch(&vec![request(at(CLIENT, port), true); 32]);
    }
    lab.batch(&(201..=2_048).map(|port| request(at(CLIENT, port), true)).collect::<Vec<_>>());
    assert_eq!(lab.core.parked(), 4_096);
    assert_eq!(lab.take_queries().len(), 2_048);
    let excess = lab.process_one(&request(at(CLIENT, 3_000), true));
    assert_eq!(excess.0, Verdict::Drop(DropReason::WaitingRoomFull));
}

#[test]
fn floods_cause_a_bounded_number_of_fetches() {
    for (udp, limit, forwarded) in [(false, 2_000, 0), (true, 4_096, 8_000)] {
        let mut lab = outsider();
        for first in (0..8_000).step_by(100) {
            lab.batch(&(first..first + 100).map(|n| request(forged(n), udp)).collect::<Vec<_>>());
            for query in lab.take_queries() {
                lab.answer(MissAnswer::Denied { id: query.id });
            }
        }
        lab.advance_ms(25);
        for query in lab.take_queries() {
            lab.answer(MissAnswer::Denied { id: query.id });
        }
        assert!(lab.counters().count(Count::Questions) <= limit);
        assert_eq!(lab.counters().count(Count::ToBackendPackets), forwarded);
    }
}

#[test]
fn flow_keeps_its_session_during_a_flood_of_datagrams() {
    let mut lab = outsider();
    let real = replicated(true);
    let mut urgent = 0;
    for ms in 0..3_000 {
        lab.advance_ms(1);
        lab.batch(&(ms * 4..ms * 4 + 4).map(|n| request(forged(n), true)).collect::<Vec<_>>());
        let queries = lab.take_queries();
        urgent += queries.iter().filter(|query| ms >= 2_000 && !query.is_bulk).count();
        for query in queries.iter() {
            lab.answer(MissAnswer::Denied { id: query.id });
        }
    }
    assert!(urgent <= 1, "the fetches leave in bulk, unless two keys have the same hash");
    assert_eq!(lab.process_one(&request(real.client, true)).0, Verdict::Parked);
    lab.advance_ms(25);
    let query = lab.take_queries().pop().unwrap();
    let released = lab.answer(found(&query, &real.record));
    assert_eq!(verified_endpoints(&released[0].1), (real.local, real.backend));
}

#[test]
fn fetch_timeouts_shed_only_the_flood() {
    let mut lab = outsider();
    let real = replicated(true);
    lab.table.shards().set_with_quorum(ShardSet::ALL);
    let flood = |lab: &mut Lab, batches: std::ops::Range<u32>, answer_ms| {
        for first in batches.map(|batch| batch * 100) {
            lab.batch(&(first..first + 100).map(|n| request(forged(n), true)).collect::<Vec<_>>());
            lab.advance_ms(answer_ms);
            for query in lab.take_queries() {
                lab.answer(MissAnswer::Denied { id: query.id });
            }
        }
        lab.counters().count(Count::SessionsOpenedUdp)
    };
    assert_eq!(flood(&mut lab, 0..60, 25), 6_000);
    assert_eq!(flood(&mut lab, 60..70, 100), 7_000, "slow fetches shed nothing");
    lab.process_one(&request(forged(30_000), true));
    lab.advance_ms(250);
    lab.time_out();
    let before = flood(&mut lab, 70..130, 10);
    assert!(
        flood(&mut lab, 130..140, 10) - before <= 50,
        "only the allowance of 100 ms opens sessions"
    );
    flood(&mut lab, 140..141, 0);
    let datagram = request(real.client, true);
    assert_eq!(lab.process_one(&datagram).0, Verdict::Drop(DropReason::AskBudget));
    lab.advance_ms(200);
    // A flow's retransmissions may cause only two queries. Fetches that time out do not count towards this limit, so
    // all three attempts are parked.
    for n in 0..3 {
        flood(&mut lab, 210 + 2 * n..212 + 2 * n, 0);
        assert_eq!(lab.process_one(&datagram).0, Verdict::Parked);
        lab.advance_ms(250);
        lab.time_out();
    }
    lab.batch(&[request(forged(20_000), true), datagram]);
    lab.advance_ms(25);
    let query = lab.take_queries().pop().unwrap();
    let released = lab.answer(found(&query, &real.record));
    assert_eq!(verified_endpoints(&released[0].1), (real.local, real.backend));
}

#[test]
fn late_fetch_opens_a_session_only_if_the_shard_is_unreachable() {
    for (quorum, sessions) in [(ShardSet::ALL, 0), (ShardSet::NONE, 1)] {
        let mut lab = outsider();
        let real = replicated(true);
        lab.table.shards().set_with_quorum(quorum);
        lab.process_one(&request(real.client, true));
        lab.time_out();
        assert_eq!((lab.core.parked(), lab.table.sessions()), (0, sessions));
    }
}

#[test]
fn inconclusive_fetch_opens_a_session() {
    let mut lab = outsider();
    lab.process_one(&request(at(CLIENT, 1), true));
    let id = lab.take_queries()[0].id;
    assert!(matches!(lab.answer(MissAnswer::Unknown { id })[..], [(Verdict::Transmit, _)]));
}

#[test]
fn provisional_session_yields_only_to_replicated_session() {
    let real = replicated(true);
    let young = SessionRecord { created_age_ms: 300, ..real.record.clone() };
    for (record, by_witness, yields) in
        [(&real.record, false, true), (&real.record, true, true), (&young, true, false)]
    {
        let mut lab = outsider();
        let datagram = request(real.client, true);
        lab.process_one(&datagram);
        let query = lab.take_queries()[0];
        lab.advance_ms(250);
        let (local, backend) = verified_endpoints(&lab.time_out()[0].1);
        lab.sent(&Packet::udp(backend, local).bytes());
        if by_witness {
            lab.table.duplicate_found(record)
        } else {
            drop(lab.answer(found(&query, record)))
        }
        let expected = if yields { (real.local, real.backend) } else { (local, backend) };
        assert_eq!(verified_endpoints(&lab.sent(&datagram)), expected);
    }
}

#[test]
fn spent_budget_drops_a_moved_flow_but_not_a_new_one() {
    for (is_new, verdict) in
        [(false, Verdict::Drop(DropReason::AskBudgetPrefix)), (true, Verdict::Transmit)]
    {
        let mut lab = outsider();
        lab.table.shards().set_with_quorum(ShardSet::ALL);
        // Exhaust the query budget. If `is_new`, use UDP packets: their queries find no session, so the director infers
        // that unknown UDP flows are new. Otherwise use TCP packets, which permit no such inference.
        lab.batch(&(1..=1_500).map(|port| request(at(CLIENT, port), is_new)).collect::<Vec<_>>());
        lab.take_queries().iter().for_each(|query| drop(lab.answer(unopposed(query))));
        assert_eq!(lab.process_one(&request(at(CLIENT, 3_000), true)).0, verdict);
    }
}

/// Returns a director from `outsider()` after it has forwarded a forged SYN. That SYN has the same addresses and ports
/// as the replicated connection `real`. Also returns the source and destination of the forwarded SYN.
fn with_syn_over(real: &RemoteSession) -> (Lab, (SocketAddrV4, SocketAddrV4)) {
    let mut lab = outsider();
    let syn = lab.sent(&Packet::tcp(real.client, real.vip, SYN, 1 << 30, 0).bytes());
    let (local, backend) = verified_endpoints(&syn);
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 1 << 29, (1 << 30) + 1).bytes());
    lab.table.duplicate_found(&real.record);
    (lab, (local, backend))
}

#[test]
fn moved_connection_survives_a_forged_syn() {
    let real = replicated(false);
    let (mut lab, _) = with_syn_over(&real);
    let forged = lab.table.session_of(real.client, real.vip);
    lab.advance_ms(200);
    let sent = lab.sent(&request(real.client, false));
    assert_eq!(verified_endpoints(&sent), (real.local, real.backend));
    assert!(lab.table.duplicates().next_reset().is_some(), "the forged handshake ends");
    lab.table.duplicates().learn(&forged, lab.now_ns / MS);
    assert_eq!(lab.table.session_of(real.client, real.vip).incarnation, real.record.incarnation);
}

#[test]
fn dnat_upload_continues_without_the_syn_ack() {
    let mut lab = outsider();
    let mut cluster = cluster();
    cluster.listeners.get_mut("web").unwrap().spec.mode = ForwardingMode::Dnat;
    lab.install(&cluster);
    let segment =
        |flags, seq, ack| Packet::tcp(at(CLIENT, 1), at(VIP, WEB), flags, seq, ack).bytes();
    lab.process_one(&segment(SYN, 100, 0));
    lab.time_out();
    for sent in (0..1 << 22).step_by(1 << 19) {
        assert_eq!(lab.process_one(&segment(ACK, 101 + sent, 501)).0, Verdict::Transmit);
    }
}

#[test]
fn reused_port_survives_late_and_forged_segments() {
    let real = replicated(false);
    let (mut lab, endpoints) = with_syn_over(&real);
    let late = lab.process_one(&request(real.client, false));
    assert_eq!(late.0, Verdict::Drop(DropReason::OtherBackend));
    lab.advance_ms(200);
    lab.process_one(&Packet::tcp(real.client, real.vip, ACK, 3 << 30, 3 << 30).bytes());
    while !lab.time_out().is_empty() {}
    let ack = Packet::tcp(real.client, real.vip, ACK, (1 << 30) + 1, (1 << 29) + 1);
    assert_eq!(verified_endpoints(&lab.sent(&ack.bytes())), endpoints);
}
