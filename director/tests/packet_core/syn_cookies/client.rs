//! Tests the client's handshake: which SYNs get a cookie, and which segments open a session.

use holdfast_director::core::{Count, Resolution};
use holdfast_schema::cluster::ListenerId;
use holdfast_schema::config::ClientAddress;

use super::*;
use crate::support::packet::RST;

#[test]
fn syn_is_answered_without_state() {
    for (ipv6, client_address, limit, mss) in [
        ((false, false), ClientAddress::None, None, 1_460u16),
        ((false, true), ClientAddress::Toa, None, 1_432),
        ((true, false), ClientAddress::ProxyV2, None, 1_388),
        ((true, true), ClientAddress::None, Some(1_300), 1_300),
    ] {
        let mut rig = Rig::with(ipv6, |o| (o.client_address, o.mss) = (client_address, limit));
        let [frame] = &rig.client((SYN, 100, 0), b"early data", &LINUX)[..] else { panic!() };
        let (reply, [high, low]) = (read(frame), mss.to_be_bytes());
        assert_eq!((reply.dst, reply.tcp.0, reply.tcp.2), (rig.case.client, SYN | ACK, 101));
        assert_eq!(window_and_options(frame).1, [2, 4, high, low, 1, 1, 4, 2, 1, 3, 3, 7]);
        assert!(rig.case.session(Tcp).is_none() && rig.claimed.is_empty());
    }
}

#[test]
fn backend_receives_the_clients_options_rounded_down() {
    for (sent, received) in [
        (&LINUX[..], [2, 4, 5, 180, 1, 1, 4, 2, 1, 3, 3, 9]),
        (&[2, 4, 5, 179, 3, 3, 200, 0], [2, 4, 5, 100, 1, 1, 1, 1, 1, 3, 3, 14]),
        (&[], [2, 4, 2, 24, 1, 1, 1, 1, 1, 1, 1, 1]),
    ] {
        let mut rig = Rig::new();
        let expected = rig.cookie(sent);
        let syn = rig.client((ACK, CLIENT_FIRST, expected), b"", &[]);
        assert_eq!(window_and_options(&syn[0]).1, received);
    }
}

#[test]
fn cookie_is_valid_only_unchanged_and_for_its_own_connection() {
    let mut rig = Rig::new();
    let (expected, client) = (rig.cookie(&LINUX), rig.case.client);
    for bit in 0..32 {
        assert!(rig.client((ACK, CLIENT_FIRST, expected ^ 1 << bit), b"", &[]).is_empty());
        assert!(rig.client((ACK, CLIENT_FIRST ^ 1 << bit, expected), b"", &[]).is_empty());
    }
    for other in [(client.ip(), 9).into(), ([198, 51, 100, 8], client.port()).into()] {
        rig.case.client = other;
        assert!(rig.client((ACK, CLIENT_FIRST, expected), b"", &[]).is_empty());
    }
    let counts = rig.case.lab.tables.listener_by_id(ListenerId(20)).unwrap().flood.counts();
    assert_eq!((counts.stateless, counts.accepted, counts.rejected), (1, 0, 66));
}

#[test]
fn any_director_accepts_a_cookie_until_its_key_is_replaced() {
    let expected = Rig::new().cookie(&LINUX);
    for (first_key, syns) in [([1, 2], 1), ([5, 6], 0)] {
        let mut other = Rig::new();
        let keys = CookieKeys { keys: [first_key, [3, 4]], issues_second: true };
        other.case.lab.table.cookie_keys.set(&keys);
        assert_eq!(other.client((ACK, CLIENT_FIRST, expected), b"GET", &[]).len(), syns);
    }
}

#[test]
fn cookie_is_accepted_only_for_a_minute_after_a_defence() {
    let expected = Rig::new().cookie(&LINUX);
    for (defended_ms_ago, syns) in [(None, 0), (Some(59_000), 1), (Some(61_000), 0)] {
        let mut other = Rig::with((false, false), |options| options.syn_cookies = SynCookies::Auto);
        if let Some(ms) = defended_ms_ago {
            let lab = &mut other.case.lab;
            lab.tables.review_defences(lab.now_ns / 1_000_000, &[ListenerId(20)].into(), true);
            lab.advance_ms(ms);
        }
        assert_eq!(other.client((ACK, CLIENT_FIRST, expected), b"GET", &[]).len(), syns);
    }
}

#[test]
fn claim_is_repeated_only_if_the_daemon_did_not_receive_it() {
    let mut rig = Rig::new();
    let ack = (ACK, CLIENT_FIRST, rig.cookie(&LINUX));
    let frame = write_with(&rig.case.to_vip(Tcp, ack, b""), &[]);
    let lab = &mut rig.case.lab;
    lab.process_one(&frame);
    let claim = lab.take_queries()[0];
    lab.advance_ms(100);
    assert_eq!(lab.take_queries(), []);
    lab.core.query_refused(lab.now_ns, &claim);
    lab.advance_ms(100);
    assert_eq!(lab.take_queries(), [claim]);
}

#[test]
fn flood_reaches_the_backend_only_up_to_the_threshold() {
    for (setting, passed) in
        [(SynCookies::Auto, 513), (SynCookies::Always, 0), (SynCookies::Never, 600)]
    {
        let mut rig = Rig::with((false, false), |options| options.syn_cookies = setting);
        rig.case.lab.skip_counter_slot_checks();
        let is_forwarded = |port: &u16| {
            rig.case.client.set_port(*port);
            numbers(&rig.client((SYN, CLIENT_FIRST - 1, 0), b"", &[]))[0].0 == SYN
                && !rig.syn_ack(&[]).is_empty()
        };
        assert_eq!((1..=600).filter(is_forwarded).count(), passed);
    }
}

#[test]
fn replayed_request_opens_no_second_connection() {
    let mut rig = Rig::new();
    let expected = rig.establish();
    let mut other = Rig { claimed: rig.claimed.clone(), ..Rig::new() };
    assert!(other.client((ACK, CLIENT_FIRST, expected), b"GET", &[]).is_empty());
    assert_eq!(other.case.lab.counters().count(Count::CookiesRepeated), 1);
    assert_eq!(other.claimed.last(), Some(&MissKind::Tcp), "the director queries for the session");

    // The client closes, and opens its next connection from the same port.
    rig.client((RST, CLIENT_FIRST, 0), b"", &[]);
    let next = numbers(&rig.client((SYN, 5_000, 0), b"", &LINUX))[0].1 + 1;
    assert_eq!(numbers(&rig.client((ACK, 5_001, next), b"", &[])), [(SYN, 5_000, 0)]);
    rig.backend((SYN | ACK, 7, 5_001), b"", &[]);
    rig.after_ms(1_000);
    rig.client((ACK, CLIENT_FIRST, expected), b"GET", &[]);
    assert_eq!(rig.case.session(Tcp).unwrap().incarnation.isn, 5_000);
}

#[test]
fn new_connection_replaces_the_open_session_of_a_restarted_client() {
    let mut issuer = Rig::new();
    let next = numbers(&issuer.client((SYN, 5_000, 0), b"", &LINUX))[0].1 + 1;
    let mut rig = Rig::new();
    rig.establish();
    assert_eq!(numbers(&rig.client((ACK, 5_001, next), b"", &[])), [(SYN, 5_000, 0)]);
}

#[test]
fn damaged_segment_does_not_spend_the_cookie() {
    let mut rig = Rig::new();
    let expected = rig.cookie(&LINUX);
    let mut frame = write_with(&rig.case.to_vip(Tcp, (ACK, CLIENT_FIRST, expected), b"GET"), &[]);
    *frame.last_mut().unwrap() ^= 1;
    assert!(rig.process(&[frame]).is_empty());
    rig.establish();
}

#[test]
fn client_beyond_a_limit_waits_and_is_then_reset() {
    let mut rig = Rig::with((false, false), |options| options.max_connections = Some(1));
    rig.establish();
    rig.case.client.set_port(9);
    let expected = rig.cookie(&LINUX);
    assert!(rig.client((ACK, CLIENT_FIRST, expected), b"", &[]).is_empty());
    assert!(rig.client((ACK, CLIENT_FIRST, expected), b"GET", &[]).is_empty());
    let mut sent: Vec<_> = (0..70).flat_map(|_| numbers(&rig.after_ms(1_000))).collect();
    sent.dedup();
    assert_eq!(sent, [(ACK, expected - 1, CLIENT_FIRST), (RST, expected, CLIENT_FIRST)]);
}

#[test]
fn client_waits_for_a_spent_rate() {
    let mut rig = Rig::with((false, false), |options| options.max_new_connections = Some(2));
    let syns = [1, 2, 3].map(|port| {
        rig.case.client.set_port(port);
        let expected = rig.cookie(&LINUX);
        rig.client((ACK, CLIENT_FIRST, expected), b"", &[]).len()
    });
    assert_eq!(syns, [1, 1, 0]);
    rig.after_ms(600);
    assert!(rig.case.session(Tcp).is_some());
}

#[test]
fn claim_that_takes_seconds_still_opens_the_session() {
    let mut rig = Rig::new();
    let ack = (ACK, CLIENT_FIRST, rig.cookie(&LINUX));
    rig.case.lab.process_one(&write_with(&rig.case.to_vip(Tcp, ack, b""), &[]));
    let query = rig.case.lab.take_queries()[0];
    rig.after_ms(5_000);
    rig.case.lab.answer(unopposed(&query));
    assert_eq!(numbers(&rig.after_ms(0)), [(SYN, 100, 0)]);
}

#[test]
fn forged_acks_cause_fewer_queries_while_these_time_out() {
    let [answered, unanswered] = [true, false].map(|is_answered| {
        let Rig { mut case, .. } = Rig::new();
        case.lab.skip_counter_slot_checks();
        for round in 0..30 {
            let ack = case.to_vip(Tcp, (ACK, 1, 1), b"");
            let from = |n| PacketSpec { src: ([198, 18, round, n], 9).into(), ..ack };
            case.lab.batch(&(0..100).map(|n| write_with(&from(n), &[])).collect::<Frames>());
            for query in case.lab.take_queries().iter().filter(|_| is_answered) {
                case.lab.answer(unsuccessful(query));
            }
            case.lab.advance_ms(25);
            case.lab.time_out();
        }
        case.lab.counters().count(Count::Questions)
    });
    assert!(4 * unanswered < answered, "{unanswered} {answered}");
}

#[test]
fn undecided_claim_resets_the_client_only_after_all_answers() {
    for is_answered in [false, true] {
        let mut rig = Rig::new();
        let (ack, lab) = (first_ack(&mut rig), &mut rig.case.lab);
        lab.process_one(&ack);
        assert!(lab.time_out().is_empty(), "the session is looked up first");
        let query = lab.take_queries()[0];
        assert_eq!(query.kind, MissKind::Reset);
        let id = query.id;
        let answer =
            if is_answered { MissAnswer::Unknown { id } } else { MissAnswer::Unanswered { id } };
        let (verdict, frame) = lab.answer(answer).remove(0);
        assert_eq!((verdict == Verdict::Transmit, lab.table.sessions()), (is_answered, 0));
        assert!(!is_answered || numbers(&vec![frame])[0].0 == RST);
    }
}

#[test]
fn granted_cookie_outlasts_its_key() {
    let mut rig = Rig::new();
    let (ack, lab) = (first_ack(&mut rig), &mut rig.case.lab);
    lab.process_one(&ack);
    let query = lab.take_queries()[0];
    lab.table.cookie_keys.set(&CookieKeys { keys: [[5, 6], [7, 8]], issues_second: false });
    lab.answer(crate::support::unopposed(&query));
    assert_eq!(lab.table.sessions(), 1);
}

#[test]
fn own_cookie_stays_valid_only_at_its_issuer() {
    let (mut issuer, own) =
        (Rig::new(), CookieKeys { keys: [[5, 6], [7, 8]], issues_second: false });
    issuer.case.lab.table.cookie_keys.set_own(Some(&own), true);
    let ack = first_ack(&mut issuer);
    issuer.case.lab.table.cookie_keys.set_own(Some(&own), false);
    let kinds = [issuer, Rig::new()].map(|mut rig| {
        rig.case.lab.process_one(&ack);
        rig.case.lab.take_queries()[0].kind
    });
    assert!(matches!(kinds, [MissKind::OwnCookie(_), MissKind::Tcp]), "{kinds:?}");
}

pub(super) fn first_ack(rig: &mut Rig) -> Vec<u8> {
    let ack = (ACK, CLIENT_FIRST, rig.cookie(&LINUX));
    write_with(&rig.case.to_vip(Tcp, ack, b""), &[])
}

/// Sends `ack`, lets the claim of its cookie go unanswered for `ms`, and answers the following lookup with "unknown".
/// Returns the segment's verdict.
fn fail_claim(rig: &mut Rig, ack: &[u8], ms: u64) -> Verdict {
    let lab = &mut rig.case.lab;
    lab.process_one(ack);
    let claim = lab.take_queries()[0];
    lab.advance_ms(ms);
    lab.answer(Resolution::unanswered(&claim));
    let id = lab.take_queries()[0].id;
    lab.answer(MissAnswer::Unknown { id })[0].0
}

#[test]
fn unanswered_claim_is_repeated_instead_of_reset() {
    let mut rig = Rig::new();
    let ack = first_ack(&mut rig);
    assert_ne!(fail_claim(&mut rig, &ack, 5_000), Verdict::Transmit);
    rig.process(&[ack]);
    assert_eq!(rig.case.lab.table.sessions(), 1);
}

#[test]
fn failed_cookie_does_not_replace_the_next_connection() {
    let (mut rig, isn) = (Rig::new(), CLIENT_FIRST ^ 1 << 30);
    let expected = numbers(&rig.client((SYN, isn, 0), b"", &LINUX))[0].1 + 1;
    let ack = write_with(&rig.case.to_vip(Tcp, (ACK, isn + 1, expected), b""), &[]);
    assert_eq!(fail_claim(&mut rig, &ack, 0), Verdict::Transmit);
    rig.establish();
    assert!(rig.after_ms(3_000).is_empty(), "the failed handshake is not probed");
    rig.process(&[ack]);
    assert_eq!(rig.case.session(Tcp).unwrap().incarnation.isn, CLIENT_FIRST - 1);
}
