//! Tests new UDP flows in the period after a cluster change. In that period an unknown flow may have moved from another
//! director, so a director asks the others for the flow's session (a query) before it chooses a backend.
//!
//! A `Lab` holds one director's packet-processing core and tables, in memory and without I/O.
//!
//! Invariant: A new UDP flow is served regardless of the result of its query, except for a failed fetch.

use std::net::SocketAddrV4;

use holdfast_director::core::{Count, MissAnswer, Verdict};
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::{NewUdp, ReplicateAfter};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{SessionFlags, SessionSink};

use super::support::packet::Packet;
use super::support::*;

fn datagram(from: u16, to: u16) -> Vec<u8> {
    Packet::udp(SocketAddrV4::new(CLIENT, from), SocketAddrV4::new(VIP, to)).bytes()
}

/// Returns a director just after a cluster change. At other times, both of its UDP listeners would choose a backend for
/// a new flow without a query.
fn after_a_change(change: impl FnOnce(&mut ClusterState)) -> Lab {
    let (mut lab, mut cluster) = (Lab::new(), cluster());
    cluster.listeners.get_mut("game").unwrap().spec.new_udp = NewUdp::Schedule;
    change(&mut cluster);
    lab.install(&cluster);
    lab.skip_counter_slot_checks();
    lab.core.set_query_udp(true);
    lab
}

#[test]
fn new_flow_is_forwarded_for_every_query_outcome() {
    type Reply = fn(u64) -> Option<MissAnswer>;
    let replies: [Reply; 3] =
        [|_| None, |id| Some(MissAnswer::Unknown { id }), |id| Some(MissAnswer::Denied { id })];
    for (reply, delay_ms) in replies.into_iter().flat_map(|r| [(r, 1), (r, 500)]) {
        let mut lab = after_a_change(|_| {});
        assert_eq!(lab.process_one(&datagram(1, DNS)).0, Verdict::Parked);
        let id = lab.take_queries()[0].id;
        lab.advance_ms(delay_ms);
        let mut released = reply(id).map(|answer| lab.answer(answer)).unwrap_or_default();
        lab.advance_ms(20);
        released.extend(lab.time_out());
        assert!(matches!(released[..], [(Verdict::Transmit, _)]), "{:?}, {delay_ms}", reply(id));
    }
}

#[test]
fn registered_flow_is_looked_up_at_any_time() {
    let mut lab = after_a_change(|_| {});
    lab.core.set_query_udp(false);
    lab.table.registered(&[super::misses::remote_session(1, true).record]);
    let verdicts = [1, 2].map(|port| lab.process_one(&datagram(port, GAME)).0);
    assert_eq!(verdicts, [Verdict::Parked, Verdict::Transmit]);
}

/// Sends 4,000 new flows within half a second, and answers every query with "no such session".
fn flood_with_new_flows(lab: &mut Lab) {
    for port in 1..=4_000 {
        lab.process_one(&datagram(port, DNS));
        for query in lab.take_queries() {
            lab.answer(MissAnswer::Denied { id: query.id });
        }
        lab.now_ns += 125_000;
    }
}

#[test]
fn listener_stops_querying_when_queries_find_no_sessions() {
    let mut lab = after_a_change(|_| {});
    flood_with_new_flows(&mut lab);
    let count = |count| lab.counters().count(count);
    // The bound of 2,250 comes from the token bucket for queries that find no session. That bucket starts with 2,000
    // tokens, and gains 500 a second.
    assert!(count(Count::Questions) <= 2_250, "{} queries", count(Count::Questions));
    assert_eq!(count(Count::ToBackendPackets), 4_000);
    assert_eq!(
        lab.process_one(&datagram(1, GAME)).0,
        Verdict::Parked,
        "other listeners still query"
    );
}

#[test]
fn moved_flows_keep_sessions_during_flood_of_new_flows() {
    let (mut lab, mut previous) = (after_a_change(|_| {}), Lab::new());
    previous.skip_counter_slot_checks();
    for port in 1..=4_000 {
        let frame = datagram(port, DNS);
        let expected = (port % 4 == 0).then(|| previous.sent(&frame));
        assert_eq!(lab.process_one(&frame).0, Verdict::Parked, "port {port}");
        let id = lab.take_queries()[0].id;
        let key = FlowKey::new(Protocol::Udp, (CLIENT, port).into(), (VIP, DNS).into());
        let released = lab.answer(match previous.table.find(&key).session() {
            Some(mut record) => {
                // Both directors in this test use the same source addresses towards backends, so give the record a
                // different address to tell the sessions apart.
                record.reply.dst = std::net::IpAddr::from(FOREIGN_LIP).into();
                record.reply.dst_port = port;
                record.flags = record.flags.with(SessionFlags::ESTABLISHED);
                MissAnswer::Found { id, record }
            }
            None => MissAnswer::Denied { id },
        });
        assert_eq!(released[0].1[26..30] == FOREIGN_LIP.octets(), expected.is_some());
        lab.now_ns += 250_000;
    }
}

#[test]
fn listener_without_replication_never_queries() {
    let never = |cluster: &mut ClusterState| {
        cluster.listeners.get_mut("dns").unwrap().spec.replicate_after = ReplicateAfter::Never;
    };
    after_a_change(never).sent(&datagram(1, DNS));
}
