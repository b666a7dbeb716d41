//! Tests revalidation. A director's record of a session may be stale, because the client may have reused its port for a
//! later connection. When a packet does not match the record, the director therefore queries the other directors.
//!
//! An incarnation distinguishes successive sessions with the same addresses and ports. A parked packet is held in
//! memory, usually while the director queries other directors for the packet's session. A probe is an empty ACK from
//! the director, to which the backend replies with its current sequence numbers.
//!
//! Invariant: A stale session record is not used for a later connection whose session is on another director. Silent
//! peers never cause a director to stop forwarding. Also checked by `later_session_is_found_at_any_round_trip` and
//! `stale_record_does_not_capture_new_connection_on_same_port`.

use std::net::SocketAddrV4;

use holdfast_director::core::{CoreConfig, Count, DropReason, MissAnswer, MissKind, Verdict};
use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_schema::session::{
    DirectionState, SessionChange, SessionFlags as F, SessionRecord, SessionSink,
};

use super::misses::{RemoteSession, found, remote_session};
use super::support::packet::*;
use super::support::*;

/// A director that has learned the record of an open session from another director. The client has since reused its
/// port for a new connection, of which this director has no record.
struct StaleRecord {
    lab: Lab,
    remote: RemoteSession,
    new: SessionRecord,
    new_local: SocketAddrV4,
}

/// The next sequence numbers (client, backend) of the old and of the new connection.
const OLD: (u32, u32) = (101, 501);
const NEW: (u32, u32) = (0x9000_0001, 0x5000_0001);

fn opened(record: &SessionRecord, (client, backend): (u32, u32)) -> SessionRecord {
    let flags = record.flags.with(F::BACKEND_ANSWERED).with(F::ESTABLISHED);
    let mut open = SessionRecord { flags, ..record.clone() };
    (open.client, open.backend_seen) =
        (direction_state(client, backend), direction_state(backend, client));
    open
}

fn direction_state(seq: u32, ack: u32) -> DirectionState {
    DirectionState { age_ms: 5_000, seq, ack }
}

impl StaleRecord {
    fn new(port: u16) -> StaleRecord {
        StaleRecord::with(port, CoreConfig::for_workers(1_000, 1))
    }

    fn with(port: u16, config: CoreConfig) -> StaleRecord {
        let mut remote = remote_session(port, false);
        let mut new = opened(&remote.record, NEW);
        (new.incarnation.stamp, new.incarnation.isn) = (new.incarnation.stamp + 1, NEW.0 - 1);
        new.reply.dst_port ^= 64;
        remote.record = opened(&remote.record, OLD);
        let new_local = at(*remote.local.ip(), new.reply.dst_port);
        let lab = Lab::with_config(1_000, config);
        lab.table.tick(lab.now_ns / MS);
        lab.table.created(&remote.record);
        StaleRecord { lab, remote, new, new_local }
    }

    /// Builds a data segment from the client with the given sequence and acknowledgement numbers.
    fn data(&self, (seq, ack): (u32, u32)) -> Packet {
        Packet::tcp(self.remote.client, self.remote.vip, ACK, seq, ack).payload(b"data")
    }

    /// The probe that asks the old connection's backend for its sequence numbers.
    fn probe(&self) -> Vec<u8> {
        let old = (OLD.0.wrapping_sub(1), OLD.1);
        Packet::tcp(self.remote.local, self.remote.backend, ACK, old.0, old.1)
            .generated_by_director(false)
            .bytes()
    }

    /// Runs one sweep over the session table, and returns the changes that the sweep proposes for replication.
    fn updates(&mut self) -> Vec<SessionChange> {
        let policy = SweepPolicy::STEADY;
        let mut changes = Vec::new();
        let mut sweeper = Sweeper::new(&self.lab.table);
        sweeper.step(
            &self.lab.table,
            &self.lab.tables,
            self.lab.now_ns / MS,
            &policy,
            10_000,
            &mut changes,
        );
        changes.into_iter().map(|(_, change)| change).collect()
    }

    /// Asserts that the packet is forwarded at once to the old connection's backend.
    #[track_caller]
    fn assert_forwarded(&mut self, packet: &Packet) {
        let sent = self.lab.sent(&packet.bytes());
        assert_eq!(sent, packet.forwarded(self.remote.local, self.remote.backend).bytes());
    }

    /// Asserts that data of the new connection causes a query, and is then forwarded according to the record that the
    /// answer to the query contains.
    #[track_caller]
    fn assert_follows_new_record(&mut self) {
        let data = self.data(NEW);
        assert_eq!(self.lab.process_one(&data.bytes()).0, Verdict::Parked);
        let query = self.lab.take_queries()[0];
        let expected = data.forwarded(self.new_local, self.remote.backend).bytes();
        assert_eq!(self.lab.answer(found(&query, &self.new)), [(Verdict::Transmit, expected)]);
    }

    /// Answers the query with "don't know", and returns the released packets.
    fn answer_unknown(&mut self) -> Vec<(Verdict, Vec<u8>)> {
        let id = self.lab.take_queries()[0].id;
        self.lab.answer(MissAnswer::Unknown { id })
    }
}

#[test]
fn only_segments_within_the_window_skip_revalidation() {
    const WINDOW: u32 = 1 << 24;
    for (seq, ack) in [
        OLD,
        (OLD.0 - 1, OLD.1),
        (OLD.0 + WINDOW, OLD.1 + WINDOW),
        (OLD.0.wrapping_sub(WINDOW), OLD.1.wrapping_sub(WINDOW)),
    ] {
        let mut stale = StaleRecord::new(44_200);
        stale.assert_forwarded(&stale.data((seq, ack)));
    }
    for numbers in [NEW, (OLD.0, NEW.1), (NEW.0, OLD.1), (OLD.0 + WINDOW + 1, OLD.1)] {
        let mut stale = StaleRecord::new(44_200);
        let data = stale.data(numbers).bytes();
        assert_eq!(stale.lab.process_one(&data).0, Verdict::Parked, "{numbers:?}");
    }
}

/// A director that was cut off from the cluster still has an open session for the previous connection on the client's
/// port.
#[test]
fn mismatching_segment_triggers_revalidation() {
    type Answer = fn(u64) -> MissAnswer;
    let negative_answers: [Option<Answer>; 3] =
        [Some(|id| MissAnswer::Unknown { id }), Some(|id| MissAnswer::Denied { id }), None];
    let later = |stale: &StaleRecord| stale.new.clone();
    let same = |stale: &StaleRecord| stale.remote.record.clone();
    let records = [Some(later as fn(&StaleRecord) -> SessionRecord), Some(same), None, None, None];
    for (n, answer_record) in records.into_iter().enumerate() {
        let mut stale = StaleRecord::new(44_201);
        let data = stale.data(NEW);
        assert_eq!(stale.lab.process_one(&data.bytes()).0, Verdict::Parked);
        let query = stale.lab.take_queries()[0];
        assert_eq!(query.known, Some(stale.remote.record.incarnation));
        assert_eq!((query.key, query.kind), (stale.remote.record.key, MissKind::Tcp));
        stale.lab.advance_ms(2);
        assert_eq!(stale.lab.poll(), [], "the old record does not release the packet");
        let released = match (answer_record, n.checked_sub(2).and_then(|n| negative_answers[n])) {
            (Some(make_record), _) => stale.lab.answer(found(&query, &make_record(&stale))),
            (None, Some(answer)) => stale.lab.answer(answer(query.id)),
            (None, None) => {
                stale.lab.advance_ms(18);
                stale.lab.time_out()
            }
        };
        if n == 0 {
            let expected = data.forwarded(stale.new_local, stale.remote.backend).bytes();
            assert_eq!(released, [(Verdict::Transmit, expected)]);
            // Later packets need no query.
            let more = stale.data((NEW.0 + 4, NEW.1));
            let expected = more.forwarded(stale.new_local, stale.remote.backend).bytes();
            assert_eq!(stale.lab.sent(&more.bytes()), expected);
        } else {
            // The old backend would answer the segment with a reset, so the director sends that backend a probe
            // instead. When the client retransmits the segment, the director queries again.
            assert_eq!(released, [(Verdict::Transmit, stale.probe())], "{n}");
            stale.lab.advance_ms(100);
            assert_eq!(stale.lab.poll()[0].0, Verdict::Drop(DropReason::MissUnknown), "{n}");
            assert_eq!(stale.lab.process_one(&data.bytes()).0, Verdict::Parked);
            // A director with more recent sequence numbers confirms that the segment matches.
            let id = stale.lab.take_queries()[0].id;
            let mut fresh = stale.remote.record.clone();
            (fresh.client, fresh.backend_seen) =
                (direction_state(NEW.0, NEW.1), direction_state(NEW.1, NEW.0));
            (fresh.client.age_ms, fresh.backend_seen.age_ms) = (0, 0);
            let expected = data.forwarded(stale.remote.local, stale.remote.backend).bytes();
            let released = stale.lab.answer(MissAnswer::Found { id, record: fresh });
            assert_eq!(released, [(Verdict::Transmit, expected)], "{n}");
        }
        assert_eq!(stale.lab.core.parked(), 0);
        stale.lab.check_counters();
    }
}

/// A fast connection has sent a lot of data since its record was last updated, so it is possible that no director
/// knows its current sequence numbers.
#[test]
fn fast_connection_continues_when_query_is_unanswered() {
    const FAR: u32 = 1 << 25;
    for (upload, reverse_bytes, forwarded) in [
        (true, 0, true),
        (true, 1 << 19, true),
        (true, 1 << 21, false),
        (true, u32::MAX, false),
        (false, 0, true),
        (false, 1 << 19, true),
        (false, 1 << 21, false),
        // The client retransmits lost data.
        (false, u32::MAX - 1_000, true),
    ] {
        let mut stale = StaleRecord::new(44_208);
        let (up, down) = if upload { (FAR, reverse_bytes) } else { (reverse_bytes, FAR) };
        let data = stale.data((OLD.0.wrapping_add(up), OLD.1.wrapping_add(down)));
        assert_eq!(stale.lab.process_one(&data.bytes()).0, Verdict::Parked);
        let released = stale.answer_unknown();
        let forwarded_frame = data.forwarded(stale.remote.local, stale.remote.backend).bytes();
        let expected = if forwarded { forwarded_frame } else { stale.probe() };
        assert_eq!(released, [(Verdict::Transmit, expected)], "{upload} {reverse_bytes}");
        if !forwarded {
            // The backend answers the probe with its sequence numbers. Unlike the client's segment, a backend's segment
            // is forwarded even if it does not match the record and no director can confirm it.
            let reply = (OLD.1.wrapping_add(down), OLD.0.wrapping_add(up));
            let reply =
                Packet::tcp(stale.remote.backend, stale.remote.local, ACK, reply.0, reply.1);
            assert_eq!(stale.lab.process_one(&reply.bytes()).0, Verdict::Parked);
            let released = stale.answer_unknown();
            let expected = reply.forwarded(stale.remote.vip, stale.remote.client).bytes();
            assert_eq!(released, [(Verdict::Transmit, expected)]);
            stale.lab.advance_ms(1);
            assert_eq!(
                stale.lab.poll(),
                [(
                    Verdict::Transmit,
                    data.forwarded(stale.remote.local, stale.remote.backend).bytes()
                )],
                "the segment has waited"
            );
            // The director proposes the new sequence numbers for replication at once, because the client's
            // retransmission may reach another director.
            let changes = stale.updates();
            let [SessionChange::Update(update)] = &changes[..] else { panic!("{changes:?}") };
            let half = update.backend_seen.as_ref().map(|half| (half.seq, half.ack));
            assert_eq!(half, Some((OLD.1.wrapping_add(down), OLD.0.wrapping_add(up))));
            assert_eq!(stale.updates(), [], "the update is proposed only once");
            stale.assert_forwarded(&data);
        }
        stale.lab.check_counters();
    }
}

#[test]
fn mismatching_backend_segment_triggers_revalidation() {
    let mut stale = StaleRecord::new(44_202);
    let reply =
        Packet::tcp(stale.remote.backend, stale.remote.local, ACK, NEW.1, NEW.0).payload(b"reply");
    assert_eq!(stale.lab.process_one(&reply.bytes()).0, Verdict::Parked);
    let query = stale.lab.take_queries()[0];
    assert_eq!((query.key, query.kind), (stale.remote.record.reply, MissKind::LipReply));
    // The local port was reused for another client.
    let other = at(*stale.remote.client.ip(), 999);
    let mut new = stale.new.clone();
    (new.key.src_port, new.reply) = (other.port(), stale.remote.record.reply);
    let released = stale.lab.answer(found(&query, &new));
    assert_eq!(released, [(Verdict::Transmit, reply.forwarded(stale.remote.vip, other).bytes())]);
}

#[test]
fn session_with_recent_local_traffic_is_not_revalidated() {
    let mut stale = StaleRecord::new(44_203);
    stale.assert_forwarded(&stale.data(OLD));
    stale.lab.advance_ms(199);
    stale.lab.process_one(&stale.data(NEW).bytes());
    assert!(stale.lab.take_queries().is_empty());
    stale.lab.advance_ms(5_000);
    assert_eq!(
        stale.lab.process_one(&stale.data(OLD).bytes()).0,
        Verdict::Transmit,
        "the jump in sequence numbers must not be recorded"
    );
    stale.lab.advance_ms(5_000);
    let far = (OLD.0 + (1 << 30), OLD.1 + (1 << 30));
    assert_eq!(stale.lab.process_one(&stale.data(far).bytes()).0, Verdict::Parked);
}

#[test]
fn syn_with_new_isn_is_revalidated_then_forwarded() {
    for is_found in [true, false] {
        let mut stale = StaleRecord::new(44_204);
        let again = Packet::tcp(stale.remote.client, stale.remote.vip, SYN, OLD.0 - 1, 0);
        stale.assert_forwarded(&again);
        let mut stale = StaleRecord::new(44_204);
        let syn = Packet::tcp(stale.remote.client, stale.remote.vip, SYN, NEW.0 - 1, 0);
        assert_eq!(stale.lab.process_one(&syn.bytes()).0, Verdict::Parked);
        let query = stale.lab.take_queries()[0];
        let answer =
            if is_found { found(&query, &stale.new) } else { MissAnswer::Unknown { id: query.id } };
        let released = stale.lab.answer(answer);
        let local = if is_found { stale.new_local } else { stale.remote.local };
        let expected = syn.forwarded(local, stale.remote.backend).bytes();
        assert_eq!(released, [(Verdict::Transmit, expected)]);
    }
}

/// The old connection was closed through another director, so its backend can accept a new connection on the same
/// ports.
#[test]
fn new_connection_accepted_by_old_backend_gets_new_record() {
    let mut stale = StaleRecord::new(44_207);
    let remote = &stale.remote;
    let syn = Packet::tcp(remote.client, remote.vip, SYN, NEW.0 - 1, 0);
    let syn_ack = Packet::tcp(remote.backend, remote.local, SYN | ACK, NEW.1 - 1, NEW.0);
    let ack = Packet::tcp(remote.client, remote.vip, ACK, NEW.0, NEW.1);
    let (there, back) = (
        syn.forwarded(remote.local, remote.backend).bytes(),
        syn_ack.forwarded(remote.vip, remote.client).bytes(),
    );
    for (packet, expected) in [(&syn, there), (&syn_ack, back)] {
        assert_eq!(stale.lab.process_one(&packet.bytes()).0, Verdict::Parked);
        assert_eq!(stale.answer_unknown(), [(Verdict::Transmit, expected)]);
    }
    let record =
        |stale: &StaleRecord| stale.lab.table.session_of(stale.remote.client, stale.remote.vip);
    let reopened = record(&stale);
    assert_eq!((reopened.incarnation.isn, reopened.reply), (NEW.0 - 1, stale.remote.record.reply));
    assert!(
        reopened.incarnation > stale.remote.record.incarnation && !reopened.flags.established()
    );
    assert_eq!(stale.lab.table.stats().sessions, 1);
    stale.assert_forwarded(&ack);
    assert!(record(&stale).flags.established());
    let mut young = Vec::new();
    stale.lab.core.take_young(|slot| {
        young.push(slot);
        true
    });
    assert_eq!(young.len(), 3, "the session is reported when opened, answered and established");
    // The same SYN also opened a duplicate session at another director, before that director was stopped.
    let mut duplicate = stale.new.clone();
    (duplicate.incarnation.stamp, duplicate.flags) =
        (reopened.incarnation.stamp + 1, F::CLIENT_OPENED);
    stale.lab.table.created(&duplicate);
    stale.assert_forwarded(&stale.data(NEW));
    // A late expiry of the old connection does not affect the new one.
    stale.lab.table.expired(&stale.remote.record.key, &stale.remote.record.incarnation);
    stale.assert_forwarded(&stale.data(NEW));
    assert_eq!(stale.lab.table.room().class_used(&stale.remote.record.reply), 1);
}

/// A backend's SYN-ACK has the addresses and ports of a session, but acknowledges a different SYN. Tests in which cases
/// such a SYN-ACK starts a new incarnation of the session.
#[test]
fn syn_ack_for_another_syn_can_signal_port_reuse() {
    let closed = [F::CLIENT_FIN, F::BACKEND_FIN];
    for (flags, seen_here, foreign_syn, reopens_at_once) in [
        (&[][..], true, false, false),
        (&[][..], true, true, true),
        (&[][..], false, false, true),
        (&[F::BACKEND_FIN][..], true, false, true),
        (&closed[..], true, false, true),
        (&[F::RESET][..], true, false, true),
    ] {
        let mut stale = StaleRecord::new(44_209);
        let remote = &stale.remote;
        let reply = Packet::tcp(remote.backend, remote.local, ACK, OLD.1, OLD.0);
        let syn = Packet::tcp(remote.client, remote.vip, SYN, NEW.0 - 1, 0);
        let syn_ack = Packet::tcp(remote.backend, remote.local, SYN | ACK, NEW.1 - 1, NEW.0);
        let (expected, there) = (
            syn_ack.forwarded(remote.vip, remote.client),
            syn.forwarded(remote.local, remote.backend),
        );
        if seen_here {
            let expected = reply.forwarded(remote.vip, remote.client).bytes();
            assert_eq!(stale.lab.sent(&reply.bytes()), expected);
        }
        if foreign_syn {
            assert_eq!(stale.lab.process_one(&syn.bytes()).0, Verdict::Parked);
            let released = stale.answer_unknown();
            assert_eq!(released, [(Verdict::Transmit, there.bytes())]);
        }
        let mut now = stale.remote.record.clone();
        now.flags = flags.iter().fold(now.flags, |all, flag| all.with(*flag));
        stale.lab.table.created(&now);
        let case = format!("{flags:?} {seen_here} {foreign_syn}");
        if !reopens_at_once {
            let verdict = stale.lab.process_one(&syn_ack.bytes()).0;
            assert_eq!(verdict, Verdict::Drop(DropReason::OtherBackend));
            let record = stale.lab.table.session_of(stale.remote.client, stale.remote.vip);
            assert_eq!((record.incarnation, record.backend_seen.seq), (now.incarnation, OLD.1));
            stale.lab.advance_ms(1_000);
        }
        match stale.lab.process_one(&syn_ack.bytes()) {
            (Verdict::Parked, _) => {
                let released = stale.answer_unknown();
                assert_eq!(released, [(Verdict::Transmit, expected.bytes())], "{case}");
            }
            sent => assert_eq!(sent, (Verdict::Transmit, expected.bytes()), "{case}"),
        }
        let record = stale.lab.table.session_of(stale.remote.client, stale.remote.vip);
        assert_ne!(record.incarnation, now.incarnation, "{case}");
    }
}

/// The SYN-ACK for a SYN with data (RFC 7413) may acknowledge the data as well.
#[test]
fn syn_ack_acknowledging_syn_data_keeps_the_session() {
    let mut lab = Lab::new();
    let syn = Packet::tcp(at(CLIENT, 44_210), at(VIP, WEB), SYN, 100, 0).payload(b"early");
    let (local, backend) = super::full_nat::open(&mut lab, &syn);
    let before = lab.table.session_of(at(CLIENT, 44_210), at(VIP, WEB)).incarnation;
    for acknowledged in [101, 106] {
        let syn_ack = Packet::tcp(backend, local, SYN | ACK, 500, acknowledged);
        let expected = syn_ack.forwarded(at(VIP, WEB), at(CLIENT, 44_210));
        assert_eq!(lab.sent(&syn_ack.bytes()), expected.bytes());
        let now = lab.table.session_of(at(CLIENT, 44_210), at(VIP, WEB)).incarnation;
        assert_eq!(now, before);
    }
    lab.check_counters();
}

#[test]
fn stale_record_is_not_used_when_newer_record_is_rejected() {
    let mut stale = StaleRecord::new(44_205);
    let mut cluster = cluster();
    let backends = &mut cluster.groups.get_mut("web").unwrap().backends;
    let removed =
        backends.values().map(|b| b.id).find(|id| *id != stale.remote.record.backend).unwrap();
    backends.retain(|_, backend| backend.id != removed);
    stale.lab.install(&cluster);
    stale.new.backend = removed;
    let data = stale.data(NEW).bytes();
    stale.lab.process_one(&data);
    let query = stale.lab.take_queries()[0];
    let dropped = [(Verdict::Drop(DropReason::MissUnknown), data)];
    assert_eq!(stale.lab.answer(found(&query, &stale.new)), dropped);
}

/// Queries are rate-limited. The last part of the budget is reserved for packets whose session is completely unknown.
#[test]
fn plausible_segments_are_forwarded_when_query_budget_is_low() {
    let config =
        CoreConfig { query_burst: 4, queries_per_second: 1, ..CoreConfig::for_workers(1_000, 1) };
    let mut stale = StaleRecord::with(44_206, config);
    for port in 1..4 {
        let miss = Packet::tcp(at(CLIENT, port), stale.remote.vip, ACK, 1, 1).bytes();
        assert_eq!(stale.lab.process_one(&miss).0, Verdict::Parked);
    }
    let refuted = stale.data(NEW).bytes();
    assert_eq!(stale.lab.sent(&refuted), stale.probe());
    // The refuted segment waits for the backend's reply, which does not come.
    stale.lab.advance_ms(200);
    stale.lab.poll();
    stale.lab.check_counters();
    stale.assert_forwarded(&stale.data((NEW.0, OLD.1)));
    // A packet that is too large to be parked is also forwarded without a query.
    let config = CoreConfig { waiting_bytes: 200, ..CoreConfig::for_workers(1_000, 1) };
    let mut stale = StaleRecord::with(44_206, config);
    stale.assert_forwarded(&Packet { payload: vec![1; 1_000], ..stale.data((NEW.0, OLD.1)) });
    assert_eq!(stale.lab.counters().count(Count::Parked), 0);
}

/// The client reused its port through another director, which died before it could report the new connection. If the
/// old connection's record were used, the new connection's packets would go to a backend that answers with a reset.
#[test]
fn closed_record_is_not_used_for_new_connection() {
    let remote = remote_session(44_100, false);
    let mut old = remote.record.clone();
    for flag in [F::BACKEND_ANSWERED, F::ESTABLISHED, F::CLIENT_FIN, F::BACKEND_FIN] {
        old.flags = old.flags.with(flag);
    }
    let mut new = remote.record.clone();
    (new.incarnation.stamp, new.incarnation.isn) = (old.incarnation.stamp + 1, 9_000);
    new.reply.dst_port ^= 64;
    new.flags = remote.record.flags.with(F::BACKEND_ANSWERED).with(F::ESTABLISHED);
    (old.client, old.backend_seen) = (direction_state(OLD.0, OLD.1), direction_state(OLD.1, OLD.0));
    (new.client, new.backend_seen) = (direction_state(NEW.0, NEW.1), direction_state(NEW.1, NEW.0));
    let new_local = at(*remote.local.ip(), new.reply.dst_port);
    for answer_record in [&new, &old] {
        let mut lab = Lab::new();
        lab.table.tick(lab.now_ns / MS);
        lab.table.created(&old);
        let data = Packet::tcp(remote.client, remote.vip, ACK, NEW.0, NEW.1).payload(b"new");
        assert_eq!(lab.process_one(&data.bytes()).0, Verdict::Parked);
        let query = lab.take_queries()[0];
        assert_eq!(query.known, Some(old.incarnation), "the query is for a later incarnation");
        lab.advance_ms(2);
        assert_eq!(lab.poll(), [], "the old record does not release the packet");
        let released = lab.answer(found(&query, answer_record));
        if answer_record == &old {
            // An answer that contains the same old record does not show that the packet belongs to the old connection.
            assert_eq!(released, [(Verdict::Drop(DropReason::MissUnknown), data.bytes())]);
            continue;
        }
        assert_eq!(
            released,
            [(Verdict::Transmit, data.forwarded(new_local, remote.backend).bytes())]
        );
        // Later packets need no query.
        let more = Packet::tcp(remote.client, remote.vip, ACK, NEW.0 + 3, NEW.1).payload(b"more");
        assert_eq!(lab.sent(&more.bytes()), more.forwarded(new_local, remote.backend).bytes());
    }
}

/// Within milliseconds of closing, a client reuses its port through another director. The packets of the new connection
/// then arrive at this director.
#[test]
fn port_reuse_right_after_close_is_revalidated() {
    let mut stale = StaleRecord::new(44_211);
    stale.assert_forwarded(&stale.data(OLD));
    let mut closed = stale.remote.record.clone();
    closed.flags = closed.flags.with(F::CLIENT_FIN).with(F::BACKEND_FIN);
    stale.lab.table.created(&closed);
    stale.assert_forwarded(&stale.data((OLD.0 + 4, OLD.1)));
    stale.assert_follows_new_record();
}

/// This director sees the FIN of one endpoint, and another director sees the FIN of the other endpoint.
#[test]
fn port_reuse_right_after_half_close_is_revalidated() {
    for client_closes in [true, false] {
        let half_closed = |port| {
            let mut stale = StaleRecord::new(port);
            stale.assert_forwarded(&stale.data(OLD));
            let (remote, next) = (&stale.remote, OLD.0 + 4);
            let (client, vip, local, backend) =
                (remote.client, remote.vip, remote.local, remote.backend);
            if client_closes {
                stale.assert_forwarded(&Packet::tcp(client, vip, FIN | ACK, next, OLD.1));
            } else {
                let fin = Packet::tcp(backend, local, FIN | ACK, OLD.1, next);
                assert_eq!(stale.lab.sent(&fin.bytes()), fin.forwarded(vip, client).bytes());
            }
            stale
        };
        let mut stale = half_closed(44_212);
        stale.assert_follows_new_record();
        // The data does not go to the old backend even if no director knows the new connection.
        let mut stale = half_closed(44_213);
        assert_eq!(stale.lab.process_one(&stale.data(NEW).bytes()).0, Verdict::Parked);
        let released = stale.answer_unknown();
        assert_eq!(released.len(), 1);
        assert_ne!(verified_endpoints(&released[0].1).1, stale.remote.client);
        assert!(
            released[0].1.len() < stale.data(NEW).bytes().len(),
            "the sent frame carries no data"
        );
        stale.lab.check_counters();
    }
}

#[test]
fn reset_of_new_connection_passes_a_closed_record() {
    let mut stale = StaleRecord::new(44_215);
    let RemoteSession { client, vip, backend, .. } = stale.remote;
    let flags = stale.remote.record.flags.with(F::RESET);
    stale.lab.table.created(&SessionRecord { flags, ..stale.remote.record.clone() });
    let reset = Packet::tcp(client, vip, RST | ACK, NEW.0, NEW.1);
    assert_eq!(stale.lab.process_one(&reset.bytes()).0, Verdict::Parked);
    let query = stale.lab.take_queries()[0];
    let expected = reset.forwarded(stale.new_local, backend).bytes();
    assert_eq!(stale.lab.answer(found(&query, &stale.new)), [(Verdict::Transmit, expected)]);
}

/// A connection stays alive as long as one side still sends.
#[test]
fn half_closed_connection_keeps_forwarding() {
    const FAR: u32 = (1 << 24) + 1;
    let mut stale = StaleRecord::new(44_214);
    let (client, vip) = (stale.remote.client, stale.remote.vip);
    stale.assert_forwarded(&stale.data(OLD));
    stale.assert_forwarded(&Packet::tcp(client, vip, FIN | ACK, OLD.0 + 4, OLD.1));
    let acked = |ack| Packet::tcp(client, vip, ACK, OLD.0 + 5, ack);
    // The backend's segments are forwarded at once, however much data passed through other directors meanwhile.
    let (local, backend) = (stale.remote.local, stale.remote.backend);
    for seq in [OLD.1, OLD.1 + 1_000, OLD.1 + 1_000 + FAR] {
        let down = Packet::tcp(backend, local, ACK, seq, OLD.0 + 5).payload(b"more");
        assert_eq!(stale.lab.sent(&down.bytes()), down.forwarded(vip, client).bytes());
        stale.assert_forwarded(&acked(seq + 4));
    }
    // The client acknowledges data that no director reported. The ACK causes one query and is then forwarded.
    let far = acked(OLD.1 + 1_000 + 3 * FAR);
    assert_eq!(stale.lab.process_one(&far.bytes()).0, Verdict::Parked);
    let expected = far.forwarded(local, backend).bytes();
    assert_eq!(stale.answer_unknown(), [(Verdict::Transmit, expected)]);
    stale.assert_forwarded(&far);
    stale.lab.check_counters();
}

/// A client's late ACK for the data that came with the backend's FIN is forwarded even if no director answers queries.
#[test]
fn final_ack_is_not_revalidated() {
    let remote = remote_session(44_101, false);
    let mut closed = opened(&remote.record, OLD);
    closed.flags = closed.flags.with(F::CLIENT_FIN).with(F::BACKEND_FIN);
    let mut lab = Lab::new();
    lab.table.tick(lab.now_ns / MS);
    lab.table.created(&closed);
    let last = Packet::tcp(remote.client, remote.vip, ACK, OLD.0 + 1, OLD.1 + 1_000);
    assert_eq!(lab.sent(&last.bytes()), last.forwarded(remote.local, remote.backend).bytes());
    // Without sequence numbers in the record, the segment cannot be matched to the connection.
    (closed.client, closed.backend_seen) = (direction_state(0, 0), direction_state(0, 0));
    closed.flags = remote.record.flags.with(F::CLIENT_FIN).with(F::BACKEND_FIN);
    let mut lab = Lab::new();
    lab.table.tick(lab.now_ns / MS);
    lab.table.created(&closed);
    assert_eq!(lab.process_one(&last.bytes()).0, Verdict::Parked);
}

#[test]
fn full_queue_of_a_revalidated_flow_drops_nothing() {
    let config = CoreConfig { waiting_packets_per_flow: 2, ..CoreConfig::for_workers(1_000, 1) };
    let mut stale = StaleRecord::with(40_000, config);
    for _ in 0..2 {
        assert_eq!(stale.lab.process_one(&stale.data(NEW).bytes()).0, Verdict::Parked);
    }
    stale.assert_forwarded(&stale.data(OLD));
}

/// The router moves a client away and back within 200 ms, and the client reconnects from the same port in between.
#[test]
fn quick_reconnection_does_not_reach_the_old_backend() {
    let mut stale = StaleRecord::new(44_230);
    stale.assert_forwarded(&stale.data(OLD));
    stale.lab.advance_ms(50);
    let verdict = stale.lab.process_one(&stale.data(NEW).bytes()).0;
    assert_eq!(verdict, Verdict::Drop(DropReason::OtherBackend));
    stale.lab.advance_ms(200);
    stale.assert_follows_new_record();
}
