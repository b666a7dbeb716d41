//! Tests client ACKs that arrive while no director knows the initial sequence number (ISN) of the session's backend.
//!
//! A retransmitted SYN can open a second session for one connection on another director, so such an ACK may be meant
//! for the other session's backend. To find out, the director sends its own backend a *probe*: an ACK with an old
//! sequence number and the client's acknowledgement number. A backend that does not have that connection *denies* it by
//! replying with a reset. A bare ACK is an ACK without data.

use holdfast_director::core::{DropReason, MissAnswer, Verdict};
use holdfast_schema::session::{SessionFlags, SessionRecord};

use super::super::support::Lab;
use super::super::support::packet::*;
use super::{FIRST_ISN, OWN_ISN, SecondDirector, backend_segment};

/// The director has seen no SYN-ACK, because either the SYN was lost on its way to this director's backend or the
/// SYN-ACK passed through another director.
#[test]
fn ack_for_unknown_backend_isn_triggers_a_probe() {
    for answer in ["own", "no", "unknown", "nothing"] {
        for reply_kind in ["number", "earlier", "reset", "nothing"] {
            let mut second = SecondDirector::new(46_008);
            let data = second.ack(FIRST_ISN).payload(b"data");
            let (own, id) = (second.record(), second.assert_queried(&data).id);
            let mut released = match answer {
                "own" => second.lab.answer(MissAnswer::Found { id, record: own.clone() }),
                "no" => second.lab.answer(MissAnswer::Denied { id }),
                "unknown" => second.lab.answer(MissAnswer::Unknown { id }),
                _ => vec![],
            };
            second.lab.advance_ms(20);
            released.extend(second.lab.time_out());
            // The probe carries the client's acknowledgement number. While a handshake is incomplete, Linux checks that
            // number before it checks whether the sequence number is in the window.
            let probe = Packet::tcp(second.local, second.backend, ACK, 100, FIRST_ISN + 1);
            let probe = vec![(Verdict::Transmit, probe.generated_by_director(false).bytes())];
            assert_eq!(released, probe, "{answer}");
            second.receive_probe_reply(reply_kind);
            let confirmed = reply_kind == "number";
            let bare = second.ack(FIRST_ISN);
            let dropped = vec![(Verdict::Drop(DropReason::OtherBackend), bare.bytes())];
            let released = second.process_without_answer(&bare);
            assert_eq!(
                released,
                if confirmed { second.to_own(&bare) } else { dropped },
                "{reply_kind}"
            );
            assert_eq!(
                second.record().flags.has(SessionFlags::ESTABLISHED),
                confirmed,
                "{reply_kind}"
            );
            if reply_kind == "reset" {
                // This backend's SYN-ACK may still be in flight. The client's next ACK shows which backend it chose.
                let syn_ack = backend_segment(&second, SYN | ACK, OWN_ISN, 101);
                let to_client = syn_ack.forwarded(second.first.vip, second.first.client).bytes();
                assert_eq!(second.lab.sent(&syn_ack.bytes()), to_client);
                let own = second.ack(OWN_ISN);
                assert_eq!(second.lab.sent(&own.bytes()), second.to_own(&own)[0].1);
            }
            second.lab.check_counters();
        }
    }
}

/// A backend with an incomplete handshake would have retransmitted its SYN-ACK by the time of the second probe. If the
/// director has seen no such packet, the backend's packets most likely pass through another director, so the director
/// forwards the client's data. A backend that has denied the connection never gets the data.
#[test]
fn data_is_forwarded_after_two_probes_unless_backend_resets() {
    for (early, late) in [
        ("nothing", "nothing"),
        ("earlier", "nothing"),
        ("nothing", "reset"),
        ("reset", "nothing"),
        ("reset", "reset"),
    ] {
        let mut second = SecondDirector::new(46_017);
        let data = second.ack(FIRST_ISN).payload(b"data");
        let probe = Packet::tcp(second.local, second.backend, ACK, 100, FIRST_ISN + 1);
        let probe = vec![(Verdict::Transmit, probe.generated_by_director(false).bytes())];
        assert_eq!(second.process_without_answer(&data), probe);
        second.receive_probe_reply(early);
        second.lab.advance_ms(7_500);
        assert_eq!(
            second.process_without_answer(&data),
            probe,
            "the backend is probed a second time"
        );
        assert_eq!(second.process_without_answer(&data), probe, "the reply may be in flight");
        second.receive_probe_reply(late);
        second.lab.advance_ms(600);
        let denied = [early, late].contains(&"reset");
        for _ in 0..2 {
            let released = second.process_without_answer(&data);
            let to_own = second.to_own(&data);
            assert_eq!(released, if denied { probe.clone() } else { to_own }, "{early}, {late}");
        }
        assert!(!second.record().flags.closing(), "the denied segment may be forged");
        second.lab.check_counters();
    }
}

/// The client has been retransmitting its data at growing intervals, and each retransmission triggered a probe. The
/// director must not make the client wait for yet another retransmission.
#[test]
fn data_is_forwarded_without_extra_delay_after_repeated_probes() {
    let mut second = SecondDirector::new(46_026);
    let data = second.ack(FIRST_ISN).payload(b"data");
    for pause in [200, 400, 800, 1_600, 3_200] {
        assert_ne!(second.process_without_answer(&data), second.to_own(&data));
        second.lab.advance_ms(pause);
    }
    second.lab.advance_ms(1_300);
    assert_eq!(second.process_without_answer(&data), second.to_own(&data));
    second.lab.check_counters();
}

/// The client sends two segments back to back. The first triggers a probe, and the second must not be forwarded either.
#[test]
fn data_is_not_forwarded_before_backend_can_answer_probe() {
    let mut second = SecondDirector::new(46_022);
    second.lab.advance_ms(7_500);
    let data = [b"more", b"data"].map(|bytes| second.ack(FIRST_ISN).payload(bytes));
    for verdict in second.lab.batch(&[data[0].bytes(), data[1].bytes()]) {
        assert_eq!(verdict.0, Verdict::Parked);
    }
    let id =
        second.lab.take_queries().last().expect("the segment caused a query to other directors").id;
    let mut released = second.lab.answer(MissAnswer::Unknown { id });
    second.lab.advance_ms(20);
    released.extend(second.lab.time_out());
    let probe = Packet::tcp(second.local, second.backend, ACK, 100, FIRST_ISN + 1);
    let probe = (Verdict::Transmit, probe.generated_by_director(false).bytes());
    assert_eq!(released, [probe.clone(), probe]);
    // Both probes may have been lost together.
    second.lab.advance_ms(600);
    assert_ne!(second.process_without_answer(&data[0]), second.to_own(&data[0]));
    second.receive_probe_reply("reset");
    assert!(!second.record().flags.has(SessionFlags::RESET));
    second.lab.check_counters();
}

/// The backend was silent for so long that the director forwarded the client's data to it. Only then does the backend
/// deny the connection.
#[test]
fn backend_denial_is_not_forwarded_to_client() {
    let mut second = SecondDirector::new(46_023);
    let data = second.ack(FIRST_ISN).payload(b"data");
    second.lab.advance_ms(7_500);
    for _ in 0..2 {
        assert_ne!(second.process_without_answer(&data), second.to_own(&data));
        second.lab.advance_ms(200);
    }
    second.lab.advance_ms(600);
    assert_eq!(second.process_without_answer(&data), second.to_own(&data));
    second.receive_probe_reply("reset");
    assert!(!second.record().flags.has(SessionFlags::RESET));
    let released = second.process_without_answer(&data);
    assert_ne!(released, second.to_own(&data), "no data is forwarded after the denial");
    second.lab.check_counters();
}

/// The client waits for the backend to send data first, so it sends only bare ACKs in reply to SYN-ACKs.
#[test]
fn bare_acks_trigger_only_one_probe() {
    for (reply_kind, then_ms, to_own) in
        [("nothing", 7_500, true), ("nothing", 6_000, false), ("reset", 7_500, false)]
    {
        let mut second = SecondDirector::new(46_024);
        let ack = second.ack(FIRST_ISN);
        let probe = Packet::tcp(second.local, second.backend, ACK, 100, FIRST_ISN + 1);
        let probe = vec![(Verdict::Transmit, probe.generated_by_director(false).bytes())];
        assert_eq!(second.process_without_answer(&ack), probe);
        second.receive_probe_reply(reply_kind);
        let dropped = vec![(Verdict::Drop(DropReason::OtherBackend), ack.bytes())];
        assert_eq!(
            second.process_without_answer(&ack),
            dropped,
            "a second probe would start an ACK loop"
        );
        second.lab.advance_ms(then_ms);
        let released = second.process_without_answer(&ack);
        assert_eq!(released, if to_own { second.to_own(&ack) } else { dropped }, "{reply_kind}");
        second.lab.check_counters();
    }
}

/// The router sends the client's packets to a third director, while the backend's packets still go to the director that
/// opened the session. So when the third director probes the backend, the opening director receives the denial.
#[test]
fn backend_denial_is_shared_between_directors() {
    for bare in [false, true] {
        for denial_shared in [false, true] {
            let mut second = SecondDirector::new(46_027);
            let ack = second.ack(FIRST_ISN);
            let segment = if bare { ack } else { ack.payload(b"data") };
            let early = second.record();
            second.process_without_answer(&segment);
            second.receive_probe_reply("reset");
            let denied = second.record();
            assert!(denied.flags.has(SessionFlags::DENIED));
            let mut registered = 0;
            second.lab.core.take_young(|_| {
                registered += 1;
                true
            });
            assert_eq!(
                registered, 2,
                "the session is reported to other directors when opened and when denied"
            );

            second.lab = Lab::new();
            let answer_with = |second: &mut SecondDirector, known: &SessionRecord| {
                let query = second.assert_queried(&segment);
                let mut released = second.found(&query, known);
                second.lab.advance_ms(20);
                released.extend(second.lab.time_out());
                released
            };
            let probe = Packet::tcp(second.local, second.backend, ACK, 100, FIRST_ISN + 1);
            let probe = vec![(Verdict::Transmit, probe.generated_by_director(false).bytes())];
            assert_eq!(answer_with(&mut second, &early), probe);
            second.lab.advance_ms(7_500);
            if !bare {
                assert_eq!(answer_with(&mut second, &early), probe);
                second.lab.advance_ms(600);
            }
            let released = answer_with(&mut second, if denial_shared { &denied } else { &early });
            let dropped = vec![(Verdict::Drop(DropReason::OtherBackend), segment.bytes())];
            match (denial_shared, bare) {
                (false, _) => {
                    assert_eq!(released, second.to_own(&segment), "the denial was not reported")
                }
                (true, false) => assert_eq!(released, probe),
                (true, true) => assert_eq!(released, dropped),
            }
            second.lab.check_counters();
        }
    }
}

/// The backend resets its connection. The director knows the backend's sequence number only from the reply to a probe.
#[test]
fn reset_with_probed_sequence_number_ends_the_session() {
    let mut second = SecondDirector::new(46_025);
    let data = second.ack(FIRST_ISN).payload(b"data");
    second.process_without_answer(&data);
    second.receive_probe_reply("number");
    let reset = backend_segment(&second, RST, FIRST_ISN + 1 + 700, 0);
    let to_client = reset.forwarded(second.first.vip, second.first.client).bytes();
    assert_eq!(second.lab.sent(&reset.bytes()), to_client);
    assert!(second.record().flags.has(SessionFlags::RESET));
    second.lab.check_counters();
}
