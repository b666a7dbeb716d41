//! Tests duplicate sessions, which arise when a retransmitted SYN opens a session on a second director.
//!
//! The tests run the second director. Its session and backend are called "local" or "own", and the first director's
//! session is "the duplicate". A session is "answered" once its backend has sent a SYN-ACK. The client's ACK shows
//! which session is in use, because it acknowledges the initial sequence number (ISN) of one of the backends.
//!
//! A query asks other directors for a packet's session. The packet is parked (held in memory) in the meantime.
//!
//! Invariant: Of two duplicate sessions, one remains, and no packet goes to the other session's backend. Also checked
//! by `duplicate_registration_adopts_the_first_session`, `later_duplicate_loses_unless_established` and
//! `duplicate_resolution_is_independent_of_comparison_order`.

mod backend_probes;

use std::net::SocketAddrV4;

use holdfast_director::core::{Count, DropReason, MissAnswer, MissQuery, Verdict};
use holdfast_schema::session::{DirectionState, SessionFlags, SessionRecord, SessionSink};

use super::full_nat::open;
use super::misses::{RemoteSession, half_open};
use super::support::packet::*;
use super::support::*;

/// The initial sequence numbers of this director's backend and of the first director's backend.
const OWN_ISN: u32 = 5_000;
const FIRST_ISN: u32 = 0x9000_0000;

/// The director that received the retransmitted SYN.
struct SecondDirector {
    lab: Lab,
    first: RemoteSession,
    local: SocketAddrV4,
    backend: SocketAddrV4,
}

impl SecondDirector {
    fn new(port: u16) -> SecondDirector {
        let mut first = half_open(port);
        let mut lab = Lab::new();
        (first.record.incarnation.creator, first.record.owner) = (OTHER, OTHER);
        first.record.incarnation.stamp -= 1_000;
        let syn = Packet::tcp(first.client, first.vip, SYN, 100, 0);
        let (local, backend) = open(&mut lab, &syn);
        assert_ne!(local, first.local);
        SecondDirector { lab, first, local, backend }
    }

    fn answered(port: u16) -> SecondDirector {
        let mut second = SecondDirector::new(port);
        let syn_ack = Packet::tcp(second.backend, second.local, SYN | ACK, OWN_ISN, 101);
        second.lab.sent(&syn_ack.bytes());
        second
    }

    /// Processes a segment, and returns the resulting verdicts and frames. Any query is answered with `Unknown`.
    fn process_without_answer(&mut self, segment: &Packet) -> Vec<(Verdict, Vec<u8>)> {
        let sent = self.lab.process_one(&segment.bytes());
        if sent.0 != Verdict::Parked {
            return vec![sent];
        }
        let id = self.lab.take_queries().last().expect("the segment caused a query").id;
        let mut released = self.lab.answer(MissAnswer::Unknown { id });
        self.lab.advance_ms(20);
        released.extend(self.lab.time_out());
        released
    }

    /// Delivers the local backend's reply to a probe (an ACK that the director sends to make the backend reply).
    /// `reply_kind` selects the kind of reply.
    fn receive_probe_reply(&mut self, reply_kind: &str) {
        let reply = match reply_kind {
            // The backend has sent data since the handshake.
            "number" => backend_segment(self, ACK, FIRST_ISN + 1 + 700, 101),
            // The backend's port is in TIME_WAIT.
            "earlier" => backend_segment(self, ACK, 0x3000_0000, 0x4000_0000),
            // The reset has the sequence number that the client expects from the other backend.
            "reset" => backend_segment(self, RST, FIRST_ISN + 1, 0),
            _ => return,
        };
        let to_client = reply.forwarded(self.first.vip, self.first.client).bytes();
        let [(verdict, sent)] = &self.process_without_answer(&reply)[..] else {
            panic!("{reply_kind}")
        };
        match reply_kind {
            "reset" => assert_eq!(*verdict, Verdict::Drop(DropReason::OtherBackend)),
            _ => assert_eq!((verdict, sent), (&Verdict::Transmit, &to_client)),
        }
    }

    /// A client segment that acknowledges this initial sequence number of a backend.
    fn ack(&self, isn: u32) -> Packet {
        Packet::tcp(self.first.client, self.first.vip, ACK, 101, isn + 1)
    }

    fn record(&self) -> SessionRecord {
        self.lab.table.session_of(self.first.client, self.first.vip)
    }

    /// The first director's record after its backend has answered.
    fn first_answered(&self) -> SessionRecord {
        let mut first = self.first.record.clone();
        first.flags = first.flags.with(SessionFlags::BACKEND_ANSWERED);
        first.backend_seen = DirectionState { age_ms: 0, seq: FIRST_ISN + 1, ack: 101 };
        first
    }

    fn resets(&mut self) -> Vec<Vec<u8>> {
        let mut sent = Vec::new();
        let Lab { core, tables, now_ns, .. } = &mut self.lab;
        core.reset_half_open(tables, *now_ns, &mut |frame, _| sent.push(frame.packet().to_vec()));
        sent
    }

    /// Asserts that the local backend's half-open connection is reset, and that nothing else is sent.
    fn assert_own_backend_reset(&mut self) {
        let resets = self.resets();
        assert_eq!(resets.len(), 1);
        assert_eq!(verified_endpoints(&resets[0]), (self.local, self.backend));
        let expected = Packet {
            ttl: 65,
            id: 0,
            window: 0,
            ..Packet::tcp(self.local, self.backend, RST, 101, 0)
        };
        assert_eq!(resets[0], expected.forwarded(self.local, self.backend).bytes());
        assert_eq!(self.lab.counters().count(Count::TwinsReset), 1);
        self.lab.check_counters();
    }

    /// Asserts that the client's segment is parked and causes exactly one query.
    fn assert_queried(&mut self, segment: &Packet) -> MissQuery {
        assert_eq!(self.lab.process_one(&segment.bytes()).0, Verdict::Parked);
        let queries = self.lab.take_queries();
        assert_eq!(queries.len(), 1);
        assert_eq!(queries[0].key, self.first.record.key);
        queries[0]
    }

    fn found(&mut self, query: &MissQuery, record: &SessionRecord) -> Vec<(Verdict, Vec<u8>)> {
        self.lab.answer(MissAnswer::Found { id: query.id, record: record.clone() })
    }

    fn to_first(&self, segment: &Packet) -> Vec<(Verdict, Vec<u8>)> {
        let forwarded = segment.forwarded(self.first.local, self.first.backend);
        vec![(Verdict::Transmit, forwarded.bytes())]
    }

    fn to_own(&self, segment: &Packet) -> Vec<(Verdict, Vec<u8>)> {
        vec![(Verdict::Transmit, segment.forwarded(self.local, self.backend).bytes())]
    }

    fn reregisters(&self) -> bool {
        self.lab.table.duplicates().next_reregistration().is_some()
    }
}

#[test]
fn older_duplicate_replaces_unanswered_session_at_once() {
    let mut second = SecondDirector::new(46_000);
    second.lab.table.duplicate_found(&second.first.record);
    assert_eq!(second.record().incarnation, second.first.record.incarnation);
    second.assert_own_backend_reset();
    // The client's packets now use the first director's session, provided that they acknowledge its backend's ISN.
    let ack = second.ack(FIRST_ISN);
    let id = second.assert_queried(&ack).id;
    let answered = second.first_answered();
    let sent = second.lab.answer(MissAnswer::Found { id, record: answered });
    assert_eq!(sent, second.to_first(&ack));
    let to = ack.forwarded(second.first.local, second.first.backend);
    assert_eq!(second.lab.sent(&ack.bytes()), to.bytes());
    assert_eq!((second.lab.table.stats().duplicates_adopted, second.reregisters()), (1, false));
    assert_eq!(
        second.lab.table.stats().half_open,
        0,
        "only locally opened sessions count as half-open"
    );
    // A second notification of the same duplicate has no effect.
    second.lab.table.duplicate_found(&second.first.record);
    assert!(second.resets().is_empty());
}

/// If the expired duplicate replaced the local session, the duplicate would soon be freed as well, and the client's
/// next segment would find no session.
#[test]
fn expired_duplicate_does_not_replace_the_session() {
    let mut second = SecondDirector::new(46_020);
    let local_incarnation = second.record().incarnation;
    let mut expired = second.first.record.clone();
    expired.client.age_ms = expired.idle_limit_ms();
    expired.backend_seen.age_ms = expired.idle_limit_ms();
    second.lab.table.duplicate_found(&expired);
    second.lab.table.duplicates().learn(&expired, second.lab.now_ns / 1_000_000);
    assert_eq!(second.record().incarnation, local_incarnation);
    assert!(second.resets().is_empty());
    // A duplicate that is about to expire does not replace the local session either.
    expired.client.age_ms -= 1_000;
    second.lab.table.duplicate_found(&expired);
    assert_eq!(second.record().incarnation, local_incarnation);
    // The time left is computed from the half-open timeout and the latest packet of either side. With one more
    // millisecond left, the duplicate replaces the local session.
    expired.client.age_ms -= 1;
    second.lab.table.duplicate_found(&expired);
    assert_eq!(second.record().incarnation, expired.incarnation);
    second.assert_own_backend_reset();
}

/// The director does not remember an expired duplicate as a session that the client's ACK could select later.
#[test]
fn expired_duplicate_is_ignored_when_client_ack_arrives() {
    let mut second = SecondDirector::answered(46_021);
    let local_incarnation = second.record().incarnation;
    let mut expired = second.first.record.clone();
    expired.client.age_ms = expired.idle_limit_ms();
    expired.backend_seen.age_ms = expired.idle_limit_ms();
    second.lab.table.duplicate_found(&expired);
    let ack = second.ack(OWN_ISN);
    let to = second.to_own(&ack);
    assert_eq!(vec![(Verdict::Transmit, second.lab.sent(&ack.bytes()))], to);
    assert_eq!(second.record().incarnation, local_incarnation);
    assert_eq!((second.lab.table.stats().duplicates_rejected, second.reregisters()), (0, false));
}

#[test]
fn client_ack_selects_session_when_both_backends_answered() {
    for local_incarnation in [true, false] {
        let mut second = SecondDirector::answered(46_001);
        let before = second.record().incarnation;
        second.lab.table.duplicate_found(&second.first_answered());
        assert_eq!(
            second.record().incarnation,
            before,
            "the local session is kept until the client's ACK arrives"
        );
        // A retransmitted SYN selects neither session.
        let syn = Packet::tcp(second.first.client, second.first.vip, SYN, 100, 0);
        let to = syn.forwarded(second.local, second.backend);
        assert_eq!(second.lab.sent(&syn.bytes()), to.bytes());
        let ack = second.ack(if local_incarnation { OWN_ISN } else { FIRST_ISN });
        let sent = second.lab.sent(&ack.bytes());
        if local_incarnation {
            assert_eq!(sent, ack.forwarded(second.local, second.backend).bytes());
            assert!(second.record().flags.has(SessionFlags::ESTABLISHED));
            assert!(second.reregisters(), "other directors still prefer the first session");
            assert!(second.resets().is_empty());
        } else {
            let to = ack.forwarded(second.first.local, second.first.backend);
            assert_eq!(sent, to.bytes(), "no packet goes to the wrong backend");
            assert_eq!(second.record().incarnation, second.first.record.incarnation);
            second.assert_own_backend_reset();
        }
        let stats = second.lab.table.stats();
        assert_eq!(
            (stats.duplicates_rejected, stats.duplicates_adopted),
            (u64::from(local_incarnation), u64::from(!local_incarnation))
        );
    }
}

/// The duplicate's backend has denied the connection by answering with a reset. An ACK that does not match the local
/// session must not select that duplicate, because the client may be using a third session.
#[test]
fn unmatched_ack_does_not_select_duplicate_denied_by_its_backend() {
    let mut second = SecondDirector::answered(46_028);
    let local_incarnation = second.record().incarnation;
    let mut denied = second.first.record.clone();
    denied.flags = denied.flags.with(SessionFlags::DENIED);
    second.lab.table.duplicate_found(&denied);
    let ack = second.ack(FIRST_ISN);
    let dropped = vec![(Verdict::Drop(DropReason::OtherBackend), ack.bytes())];
    assert_eq!(second.process_without_answer(&ack), dropped);
    assert_eq!(second.record().incarnation, local_incarnation);
    let ack = second.ack(OWN_ISN);
    assert_eq!(second.lab.sent(&ack.bytes()), second.to_own(&ack)[0].1);
    second.lab.check_counters();
}

#[test]
fn forged_segment_does_not_select_unanswered_duplicate() {
    for (seq, is_selected) in [(0x5000_0000, false), (101, true)] {
        let mut second = SecondDirector::answered(46_029);
        let duplicate = second.first.record.clone();
        second.lab.table.duplicate_found(&duplicate);
        let segment = Packet::tcp(second.first.client, second.first.vip, ACK, seq, FIRST_ISN + 1);
        second.process_without_answer(&segment);
        assert_eq!(second.record().incarnation == duplicate.incarnation, is_selected);
        assert_eq!(second.resets().len(), usize::from(is_selected));
    }
}

/// A client sends its request directly after its ACK, and both arrive in one batch.
#[test]
fn next_segment_in_batch_uses_session_selected_by_ack() {
    let mut second = SecondDirector::answered(46_013);
    second.lab.table.duplicate_found(&second.first_answered());
    let ack = second.ack(FIRST_ISN);
    let request = Packet { payload: b"GET /".to_vec(), ..second.ack(FIRST_ISN) };
    let sent = second.lab.batch(&[ack.bytes(), request.bytes()]);
    assert_eq!(sent, [second.to_first(&ack), second.to_first(&request)].concat());
    second.assert_own_backend_reset();
}

#[test]
fn established_session_is_kept_and_registered_again() {
    let mut second = SecondDirector::answered(46_002);
    second.lab.sent(&second.ack(OWN_ISN).bytes());
    let local_incarnation = second.record().incarnation;
    second.lab.table.duplicate_found(&second.first.record);
    assert_eq!(second.record().incarnation, local_incarnation);
    assert!(second.reregisters() && second.resets().is_empty());
}

#[test]
fn half_open_session_yields_to_established_duplicate() {
    let mut second = SecondDirector::answered(46_003);
    let mut established = second.first.record.clone();
    established.flags =
        established.flags.with(SessionFlags::BACKEND_ANSWERED).with(SessionFlags::ESTABLISHED);
    second.lab.table.duplicate_found(&established);
    assert_eq!(second.record().incarnation, established.incarnation);
    second.assert_own_backend_reset();
}

#[test]
fn session_with_different_client_isn_is_not_a_duplicate() {
    let mut second = SecondDirector::new(46_004);
    let local_incarnation = second.record().incarnation;
    let mut other = second.first.record.clone();
    other.incarnation.isn += 1;
    second.lab.table.duplicate_found(&other);
    assert_eq!(second.record().incarnation, local_incarnation);
    assert!(second.resets().is_empty() && !second.reregisters());
}

#[test]
fn ack_for_another_backend_is_parked_until_its_session_is_found() {
    let mut second = SecondDirector::answered(46_005);
    let ack = second.ack(FIRST_ISN);
    let query = second.assert_queried(&ack);
    let first = second.first_answered();
    assert_eq!(second.found(&query, &first), second.to_first(&ack));
    assert_eq!(second.record().incarnation, first.incarnation);
    second.assert_own_backend_reset();
    assert_eq!(second.lab.core.parked(), 0);
    // Later packets need no query.
    assert_eq!(second.lab.sent(&ack.bytes()), second.to_first(&ack)[0].1);
    // The client's ACK decides even if the first director's session has the newer timestamp.
    let mut second = SecondDirector::answered(46_006);
    second.first.record.incarnation.stamp += 5_000;
    let ack = second.ack(FIRST_ISN);
    let query = second.assert_queried(&ack);
    let first = second.first_answered();
    assert_eq!(second.found(&query, &first), second.to_first(&ack));
    second.assert_own_backend_reset();
}

#[test]
fn ack_for_another_backend_is_not_sent_to_local_backend() {
    for answer in ["own", "no", "unknown", "nothing"] {
        let mut second = SecondDirector::answered(46_007);
        let ack = second.ack(FIRST_ISN);
        let local_incarnation = second.record();
        let id = second.assert_queried(&ack).id;
        let released = second.lab.answer(match answer {
            "own" => MissAnswer::Found { id, record: local_incarnation.clone() },
            "no" => MissAnswer::Denied { id },
            "unknown" => MissAnswer::Unknown { id },
            _ => MissAnswer::Unanswered { id },
        });
        let dropped = (Verdict::Drop(DropReason::OtherBackend), ack.bytes());
        assert_eq!(released, [dropped], "{answer}");
        assert_eq!(second.lab.core.parked(), 0);
        assert_eq!(second.record().incarnation, local_incarnation.incarnation);
        // A segment that matches the local session is forwarded.
        let ack = second.ack(OWN_ISN);
        assert_eq!(second.lab.sent(&ack.bytes()), second.to_own(&ack)[0].1);
        assert!(second.record().flags.has(SessionFlags::ESTABLISHED));
        second.lab.check_counters();
    }
}

fn backend_segment(second: &SecondDirector, bits: u8, seq: u32, ack: u32) -> Packet {
    Packet::tcp(second.backend, second.local, bits, seq, ack)
}

/// The handshake was completed at another director, which died before it could report the completion. The client's ACK
/// number may therefore be somewhat ahead of the local backend's ISN.
#[test]
fn ack_slightly_past_local_isn_is_accepted_if_no_duplicate_exists() {
    const SENT: u32 = 100_000;
    for (isn, local_incarnation) in
        [(OWN_ISN + SENT, true), (OWN_ISN - 1, false), (OWN_ISN + (1 << 21), false)]
    {
        let mut second = SecondDirector::answered(46_014);
        let ack = second.ack(isn);
        let id = second.assert_queried(&ack).id;
        let record = second.record();
        let mut released = second.lab.answer(MissAnswer::Found { id, record });
        second.lab.advance_ms(20);
        released.extend(second.lab.time_out());
        if local_incarnation {
            assert_eq!(released, second.to_own(&ack));
            assert!(
                second.record().flags.has(SessionFlags::ESTABLISHED),
                "the client's ACK matches the local backend"
            );
            let more = second.ack(isn + 1_000);
            assert_eq!(second.lab.sent(&more.bytes()), second.to_own(&more)[0].1);
        } else {
            assert_eq!(released, [(Verdict::Drop(DropReason::OtherBackend), ack.bytes())]);
            assert!(!second.record().flags.has(SessionFlags::ESTABLISHED));
        }
    }
}

/// A single segment with a guessed acknowledgement number must not decide which of the two sessions survives.
#[test]
fn segment_matching_neither_duplicate_selects_neither() {
    let mut second = SecondDirector::answered(46_015);
    let local_incarnation = second.record().incarnation;
    second.lab.table.duplicate_found(&second.first_answered());
    let stray = second.ack(0x7000_0000);
    second.assert_queried(&stray);
    assert_eq!(second.record().incarnation, local_incarnation);
    assert!(second.resets().is_empty());
    second.lab.advance_ms(20);
    assert_eq!(second.lab.time_out(), [(Verdict::Drop(DropReason::OtherBackend), stray.bytes())]);
    let ack = second.ack(FIRST_ISN);
    assert_eq!(second.lab.sent(&ack.bytes()), second.to_first(&ack)[0].1);
}

/// In one of 4,096 cases, the ISNs of two backends are so close that one ACK is plausible for both backends.
#[test]
fn ack_matching_duplicate_exactly_selects_it_despite_close_local_isn() {
    let mut second = SecondDirector::answered(46_018);
    let mut first = second.first_answered();
    first.backend_seen.seq = OWN_ISN + 500;
    second.lab.table.duplicate_found(&first);
    let ack = second.ack(OWN_ISN + 499);
    assert_eq!(second.lab.sent(&ack.bytes()), second.to_first(&ack)[0].1);
}

/// The client's ACK for the local backend's SYN-ACK was lost, and the client has received that backend's first data.
#[test]
fn ack_slightly_past_local_isn_does_not_select_unanswered_duplicate() {
    let mut second = SecondDirector::answered(46_016);
    second.lab.table.duplicate_found(&second.first.record);
    let later = second.ack(OWN_ISN + 500);
    assert_eq!(second.process_without_answer(&later), second.to_own(&later));
    assert!(second.resets().is_empty());
}

#[test]
fn answered_duplicate_is_adopted_before_local_backend_answers() {
    let mut second = SecondDirector::new(46_009);
    let ack = second.ack(FIRST_ISN);
    let query = second.assert_queried(&ack);
    let first = second.first_answered();
    assert_eq!(second.found(&query, &first), second.to_first(&ack));
    second.assert_own_backend_reset();
}

#[test]
fn duplicate_notification_releases_parked_packets() {
    let mut second = SecondDirector::answered(46_010);
    let ack = second.ack(FIRST_ISN);
    second.assert_queried(&ack);
    second.lab.table.duplicate_found(&second.first_answered());
    second.lab.advance_ms(1);
    assert_eq!(second.lab.poll(), second.to_first(&ack));
    second.assert_own_backend_reset();
}

/// Two directors that notify each other at the same time must not adopt each other's session.
#[test]
fn older_session_does_not_yield_before_client_ack() {
    for answered in [false, true] {
        let mut older =
            if answered { SecondDirector::answered(46_011) } else { SecondDirector::new(46_011) };
        older.first.record.incarnation.stamp += 5_000;
        let local_incarnation = older.record().incarnation;
        older.lab.table.duplicate_found(&older.first.record);
        assert_eq!(older.record().incarnation, local_incarnation);
        assert!(older.resets().is_empty());
        if !answered {
            let syn_ack = Packet::tcp(older.backend, older.local, SYN | ACK, OWN_ISN, 101);
            older.lab.sent(&syn_ack.bytes());
        }
        let ack = older.ack(FIRST_ISN);
        assert_eq!(older.process_without_answer(&ack), older.to_first(&ack));
        older.assert_own_backend_reset();
    }
}

#[test]
fn ack_selects_duplicate_when_local_backend_is_silent() {
    let mut older = SecondDirector::new(46_012);
    older.first.record.incarnation.stamp += 5_000;
    older.lab.table.duplicate_found(&older.first_answered());
    let ack = older.ack(FIRST_ISN);
    assert_eq!(older.lab.sent(&ack.bytes()), older.to_first(&ack)[0].1);
    older.assert_own_backend_reset();
}

/// The client's ACK reaches a third director, which has no session. Its first query returns the older of the two
/// sessions, but the client chose the newer one.
#[test]
fn third_director_queries_again_with_the_ack_number() {
    let mut second = SecondDirector::answered(46_030);
    let older = second.first_answered();
    let newer = second.record();
    let ack = second.ack(OWN_ISN);
    second.lab = Lab::new();
    assert_eq!(second.lab.process_one(&ack.bytes()).0, Verdict::Parked);
    let [plain] = second.lab.take_queries()[..] else { panic!("expected exactly one query") };
    assert_eq!(plain.ack, None, "only a query without an ACK number can be answered with `Denied`");
    assert_eq!(second.found(&plain, &older), []);
    second.lab.advance_ms(5);
    let [by_ack] = second.lab.take_queries()[..] else { panic!("expected exactly one query") };
    assert_eq!(by_ack.ack, Some(OWN_ISN + 1));
    assert_eq!(second.found(&by_ack, &newer), second.to_own(&ack));
    assert!(second.record().flags.established());
}

/// The client's ACK may reach a third director, which needs the backend's sequence number from the witnesses.
#[test]
fn non_owner_registers_the_syn_ack() {
    let mut first = half_open(40_000);
    let mut lab = Lab::new();
    (first.record.incarnation.creator, first.record.owner) = (OTHER, OTHER);
    let now_ms = lab.now_ns / MS;
    let slot = lab.table.remote().install(&first.record, now_ms).unwrap();
    assert_eq!(lab.table.registrations().young_record(slot, now_ms), None);
    lab.sent(&Packet::tcp(first.backend, first.local, SYN | ACK, FIRST_ISN, 101).bytes());
    let mut registered = Vec::new();
    lab.core.take_young(|slot| {
        registered.extend(lab.table.registrations().young_record(slot, now_ms));
        true
    });
    let [record] = &registered[..] else { panic!("{registered:?}") };
    assert_eq!((record.owner, record.backend_seen.seq), (OTHER, FIRST_ISN + 1));
}

/// A record from the store can have `BACKEND_ANSWERED` set, but only a placeholder for the backend's sequence number.
/// This happens when the store merges the records of two directors, of which only one has seen the SYN-ACK.
#[test]
fn placeholder_from_the_store_does_not_hide_the_backend_isn() {
    let first = half_open(40_000);
    let mut lab = Lab::new();
    let mut stored = first.record.clone();
    (stored.incarnation.creator, stored.owner) = (OTHER, OTHER);
    stored.flags = stored.flags.with(SessionFlags::BACKEND_ANSWERED);
    lab.advance_ms(1_000);
    lab.table.created(&stored);
    let ack = Packet::tcp(first.client, first.vip, ACK, 101, FIRST_ISN + 1);
    assert_eq!(lab.process_one(&ack.bytes()).0, Verdict::Parked);
    let backend_seen = DirectionState { age_ms: 20, seq: FIRST_ISN + 1, ack: 101 };
    let id = lab.take_queries()[0].id;
    let record = SessionRecord { backend_seen, ..stored };
    let forwarded = ack.forwarded(first.local, first.backend).bytes();
    assert_eq!(lab.answer(MissAnswer::Found { id, record }), [(Verdict::Transmit, forwarded)]);
}

/// Three directors each opened a session. This director knows of one duplicate, whose backend has sent no SYN-ACK. The
/// client chose the third session, which only a query can find.
#[test]
fn unanswered_duplicate_is_not_selected_during_query() {
    let mut second = SecondDirector::answered(46_031);
    let mut unanswered = second.first.record.clone();
    unanswered.incarnation.stamp -= 1_000;
    unanswered.reply.dst_port ^= 1 << 10;
    second.lab.table.duplicate_found(&unanswered);
    let ack = second.ack(FIRST_ISN);
    let query = second.assert_queried(&ack);
    assert_eq!(query.ack, Some(FIRST_ISN + 1));
    let chosen = second.first_answered();
    assert_eq!(second.found(&query, &chosen), second.to_first(&ack));
    second.assert_own_backend_reset();
}

#[test]
fn segments_that_fit_no_duplicate_share_one_query() {
    let mut second = SecondDirector::answered(46_032);
    second.lab.table.duplicate_found(&second.first_answered());
    let mut ids = std::collections::BTreeSet::new();
    for n in 0..19 {
        second.lab.process_one(&second.ack(0x7000_0000 + n).bytes());
        ids.extend(second.lab.take_queries().iter().map(|query| query.id));
        second.lab.advance_ms(1);
        assert_eq!(second.lab.poll(), []);
    }
    assert_eq!(ids.len(), 1);
}
