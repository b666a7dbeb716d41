//! Tests the expiry of an idle connection when several directors are involved.
//!
//! The store is the set of Raft groups (shards) that replicate sessions. When the store expires a
//! session, the session's owner (the director that forwards the client's packets) sends a probe to both endpoints. A
//! probe is an ACK with an old sequence number, which a live endpoint answers with an ACK. The connection is kept if
//! both endpoints answer, but their answers may arrive at other directors. A query asks other directors for a session,
//! and the packet that caused the query is parked (held in memory) in the meantime.

use super::*;

/// The director that created the session has died, so this director, as the shard's leader, sends the probes. It knows
/// the session only from the store, where the sequence numbers may be one packet out of date.
#[test]
fn shard_leader_probes_both_endpoints_after_owner_departs() {
    let mut case = Case::new((100, 5_000));
    let mut remote = case.record();
    remote.owner = OTHER;
    let mut other = Lab::new();
    let stats = other.table.stats();
    other.table.tick(other.now_ns / MS);
    other.table.created(&remote);
    assert_eq!(stats.sessions, 0);
    let (c, b) = (case.client_next, case.backend_next);
    let ends = (case.client, case.vip, case.local, case.backend);
    other.advance_ms(1);
    case = Case::with_lab(other, ends.0, ends.1, ends.2, ends.3, (c, b));
    assert_eq!(case.expire_and_probe(), Vec::<Vec<u8>>::new(), "only the owner probes");
    case.departed = vec![OTHER];
    case.lab.advance_ms(1_000);
    assert_eq!(case.sweep().len(), 2);
    let [from_client, from_backend] = case.answers();
    case.assert_forwarded(&from_client);
    case.assert_forwarded(&from_backend);
    assert!(!case.expiring());
}

#[test]
fn probe_answer_is_accepted_at_another_director() {
    let mut case = Case::new((100, 5_000));
    case.expire_and_probe();
    // This director has the same record, but is not the owner and has sent no probe.
    let mut other = Lab::new();
    let mut remote = case.record_while_expiring();
    remote.owner = OTHER;
    other.now_ns = case.lab.now_ns;
    other.table.tick(other.now_ns / MS - 2_000);
    other.table.created(&remote);
    other.table.expired(&remote.key, &remote.incarnation);
    let [from_client, _] = case.answers();
    assert_no_reset(&other.process_one(&from_client.bytes()));
    // The backend's answer may have arrived at another director, so the client is reset only at its second answer.
    other.advance_ms(1_000);
    let reset =
        Packet::tcp(case.vip, case.client, RST, case.backend_next, 0).generated_by_director(true);
    assert_eq!(sent_after_unknown_answer(&mut other, &from_client), reset.bytes());
}

/// The router sends the client's packets to one director and the backend's packets to another director.
#[test]
fn connection_survives_answers_at_different_directors() {
    let mut case = Case::new((100, 5_000));
    let mut remote = case.record();
    remote.owner = OTHER;
    case.expire_and_probe();
    let mut other = Lab::new();
    other.now_ns = case.lab.now_ns;
    other.table.tick(other.now_ns / MS - 2_000);
    other.table.created(&remote);
    other.table.expired(&remote.key, &remote.incarnation);
    let [from_client, from_backend] = case.answers();
    case.assert_forwarded(&from_client);
    assert_no_reset(&other.process_one(&from_backend.bytes()));
    case.lab.advance_ms(1_000);
    other.advance_ms(1_000);
    // Each director queries the other.
    let query_from = |lab: &mut Lab, answer: &Packet| {
        assert_eq!(lab.process_one(&answer.bytes()).0, Verdict::Parked);
        let query = lab.take_queries()[0];
        assert_eq!(query.known, Some(remote.incarnation));
        lab.table.tick(lab.now_ns / MS);
        (
            query.id,
            lab.table.find(&remote.key).session().expect("the lookup returns the expiring session"),
        )
    };
    let (client_query, client_idle) = query_from(&mut case.lab, &from_client);
    let (backend_query, backend_idle) = query_from(&mut other, &from_backend);
    for (lab, id, record) in
        [(&mut case.lab, client_query, backend_idle), (&mut other, backend_query, client_idle)]
    {
        let released = lab.answer(MissAnswer::Found { id, record });
        assert_no_reset(&released[0]);
        assert_eq!(lab.counters().count(Count::IdleKept), 1);
        assert_eq!(lab.counters().count(Count::ExpiredClientsReset), 0);
        assert_eq!(lab.counters().count(Count::ExpiredBackendsReset), 0);
        assert_eq!(lab.table.unreplicated(), 1, "the session must be proposed to the store again");
    }
    assert!(!case.expiring());
}

/// The record that a query returns shows that the session is still expiring, and which endpoint has already answered a
/// probe at the other director.
#[test]
fn remote_and_local_probe_answers_are_combined() {
    for from_other_end in [true, false] {
        let mut case = Case::new((100, 5_000));
        case.expire_and_probe();
        let [from_client, from_backend] = case.answers();
        case.assert_forwarded(&from_client);
        case.lab.advance_ms(500);
        case.sweep();
        let record = case
            .lab
            .table
            .find(&case.key())
            .session()
            .expect("the lookup returns the expiring session");
        let mut other = Lab::new();
        other.now_ns = case.lab.now_ns;
        let packet = if from_other_end { &from_backend } else { &from_client };
        assert_eq!(other.process_one(&packet.bytes()).0, Verdict::Parked);
        let id = other.take_queries()[0].id;
        let released = other.answer(MissAnswer::Found { id, record });
        assert_no_reset(&released[0]);
        assert_eq!(other.counters().count(Count::IdleKept), u64::from(from_other_end));
        assert_eq!(other.table.unreplicated(), u64::from(from_other_end));
    }
}

/// A director that missed the expiry has to query for the session. It then handles the packet in the same way as a
/// director that knew of the expiry.
#[test]
fn expiring_session_found_by_query_is_handled_like_a_local_one() {
    for active in [true, false] {
        let mut case = Case::new((100, 5_000));
        case.expire();
        case.lab.advance_ms(1_000);
        case.sweep();
        let record = case
            .lab
            .table
            .find(&case.key())
            .session()
            .expect("the lookup returns the expiring session");
        let mut other = Lab::new();
        other.now_ns = case.lab.now_ns;
        let [mut packet, _] = case.answers();
        if active {
            packet = packet.payload(b"still here");
        }
        assert_eq!(other.process_one(&packet.bytes()).0, Verdict::Parked);
        let id = other.take_queries()[0].id;
        let released = other.answer(MissAnswer::Found { id, record });
        if active {
            let forwarded = packet.forwarded(case.local, case.backend).bytes();
            assert_eq!(released, [(Verdict::Transmit, forwarded)]);
            assert_eq!(
                other.table.unreplicated(),
                1,
                "the session must be proposed to the store again"
            );
            continue;
        }
        assert_no_reset(&released[0]);
        // The same packet now arrives as the answer to a later probe, and the client is reset.
        other.advance_ms(1_000);
        let reset = Packet::tcp(case.vip, case.client, RST, case.backend_next, 0)
            .generated_by_director(true);
        assert_eq!(sent_after_unknown_answer(&mut other, &packet), reset.bytes());
    }
}

#[track_caller]
fn assert_no_reset((verdict, frame): &(Verdict, Vec<u8>)) {
    assert_eq!((*verdict, crate::dual_stack::read(frame).tcp.0), (Verdict::Transmit, ACK));
}

#[test]
fn unanswered_query_keeps_the_idle_connection() {
    let mut case = Case::new((100, 5_000));
    case.expire_and_probe();
    let [from_client, _] = case.answers();
    case.assert_forwarded(&from_client);
    case.lab.advance_ms(1_000);
    assert_eq!(case.lab.process_one(&from_client.bytes()).0, Verdict::Parked);
    assert_no_reset(&case.lab.time_out()[0]);
    assert!(!case.expiring() && case.exists());
}
