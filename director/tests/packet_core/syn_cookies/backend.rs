//! Tests the backend's handshake, and the translation between the two handshakes.

use std::sync::Arc;

use etherparse::{Icmpv4Type, icmpv4::DestUnreachableHeader};
use holdfast_director::core::{CoreConfig, Frame, HEADROOM};
use holdfast_director::session::SessionTable;

use super::*;
use crate::dual_stack::family_pairs;
use crate::no_allocation::counting;
use crate::support::packet::{RST, icmp};
use crate::support::{CLIENT, Lab, MS, OTHER, tables_of};

#[test]
fn cookies_announce_the_smallest_mss_of_any_backend() {
    for setting in [SynCookies::Always, SynCookies::Auto] {
        let mut rig = Rig::with((false, false), |options| options.syn_cookies = setting);
        match setting {
            SynCookies::Always => _ = rig.open(),
            _ => _ = rig.client((SYN, CLIENT_FIRST - 1, 0), b"", &LINUX),
        }
        rig.syn_ack(&[2, 4, 5, 80]);
        let tables = &rig.case.lab.tables;
        let listener = tables.listener_by_id(holdfast_schema::cluster::ListenerId(20)).unwrap();
        assert_eq!(tables.cookie_mss(listener), 1_360);
    }
}

#[test]
fn old_syn_does_not_reach_the_backend_during_its_handshake() {
    let mut rig = Rig::new();
    rig.open();
    assert!(rig.client((SYN, 7_000, 0), b"", &LINUX).is_empty());
    rig.syn_ack(&[]);
    assert!(rig.case.session(Tcp).unwrap().flags.established());
}

#[test]
fn request_waits_for_the_backend_and_numbers_are_translated() {
    for ipv6 in family_pairs() {
        let mut rig = Rig::with(ipv6, |_| ());
        let expected = rig.open();
        assert!(rig.client((ACK, CLIENT_FIRST, expected), b"GET", &[]).is_empty());
        let sent = rig.syn_ack(&[]);
        let held = (ACK, CLIENT_FIRST, BACKEND_FIRST);
        assert_eq!(numbers(&sent), [(ACK, expected, CLIENT_FIRST), held, held]);
        assert_eq!(read(&sent[2]).payload, b"GET");
        for offset in [0, 2, 4] {
            let sent = rig.backend((ACK, BACKEND_FIRST + offset, 104), b"OK", &[]);
            assert_eq!(numbers(&sent), [(ACK, expected + offset, 104)]);
        }
        let sack = |first: u32| {
            [[1, 1, 5, 10], (first + 2).to_be_bytes(), (first + 6).to_be_bytes()].concat()
        };
        let sent = rig.client((ACK, 104, expected), b"", &sack(expected));
        assert_eq!(numbers(&sent), [(ACK, 104, BACKEND_FIRST)]);
        assert_eq!(window_and_options(&sent[0]).1, sack(BACKEND_FIRST));
    }
}

/// In every case, the client and the backend both put 5,000 in the window field.
#[test]
fn windows_are_converted_to_the_scale_that_their_receiver_assumes() {
    for (client, backend, windows) in [
        (Some(9), Some(7), [5_000, 5_000]),
        (Some(9), Some(10), [5_000, 40_000]),
        (Some(9), Some(14), [5_000, 65_535]),
        (Some(9), Some(0), [5_000, 40]),
        (Some(2), None, [20_000, 40]),
        (None, None, [5_000, 5_000]),
    ] {
        let option = |scale: Option<u8>| scale.map_or([1; 4], |scale| [1, 3, 3, scale]);
        let mut rig = Rig::new();
        let ack = (ACK, CLIENT_FIRST, rig.cookie(&option(client)));
        rig.client(ack, b"", &[]);
        rig.syn_ack(&option(backend));
        let sent = [rig.client(ack, b"x", &[]), rig.backend((ACK, BACKEND_FIRST, 102), b"", &[])];
        assert_eq!(
            sent.map(|sent| window_and_options(&sent[0]).0),
            windows,
            "{client:?} {backend:?}"
        );
    }
}

#[test]
fn syn_is_repeated_until_the_client_of_a_silent_backend_is_reset() {
    let mut rig = Rig::new();
    let expected = rig.open();
    let sent: Vec<_> = (0..68).flat_map(|_| numbers(&rig.after_ms(250))).collect();
    assert_eq!(sent, [&[(SYN, 100, 0); 10][..], &[(RST, expected, 0)]].concat());
    assert_eq!(numbers(&rig.syn_ack(&[])), [(RST, CLIENT_FIRST, 0)]);
}

#[test]
fn refusal_is_retried_and_then_resets_the_client() {
    let mut rig = Rig::with((false, false), |options| options.retries = Some(1));
    rig.case.cluster.listeners.get_mut("modes-tcp").unwrap().spec.group = "web".into();
    rig.case.lab.install(&rig.case.cluster);
    let expected = rig.open();
    let first = rig.connection.unwrap().1;
    let retry = rig.backend((RST | ACK, 0, CLIENT_FIRST), b"", &[]);
    assert_eq!(window_and_options(&retry[0]).1, [2, 4, 5, 180, 1, 1, 4, 2, 1, 3, 3, 9]);
    assert_ne!(rig.connection.unwrap().1, first);
    let refusal = rig.backend((RST | ACK, 0, CLIENT_FIRST), b"", &[]);
    assert_eq!(numbers(&refusal), [(RST | ACK, expected, CLIENT_FIRST)]);
}

#[test]
fn earlier_connection_on_the_backend_is_reset() {
    let mut rig = Rig::new();
    rig.open();
    assert_eq!(numbers(&rig.backend((ACK, 77, 1 << 30), b"", &[])), [(RST, 1 << 30, 0)]);
    assert_eq!(numbers(&rig.after_ms(250)), [(SYN, 100, 0)]);
}

#[test]
fn earlier_connection_with_similar_numbers_is_reset_only_after_a_denial() {
    let mut rig = Rig::new();
    let tcp = (ACK, 77, CLIENT_FIRST + 900);
    rig.open();
    assert!(rig.backend(tcp, b"", &[]).is_empty());
    let (dst, src) = rig.connection.unwrap();
    let lab = &mut rig.case.lab;
    lab.process_one(&write_with(&PacketSpec { src, dst, protocol: Tcp, tcp, payload: b"" }, &[]));
    let query = lab.take_queries()[0];
    assert_eq!(read(&lab.answer(unopposed(&query))[0].1).tcp, (RST, tcp.2, 0));
}

#[test]
fn repeated_syn_ack_makes_the_client_repeat_its_ack() {
    let mut rig = Rig::new();
    let expected = rig.establish();
    assert_eq!(numbers(&rig.syn_ack(&[])), [(ACK, expected - 1, CLIENT_FIRST)]);
}

#[test]
fn syn_ack_may_reach_another_director() {
    let mut rig = Rig::new();
    let mut other = Rig::new();
    let expected = rig.open();
    let table = Arc::new(SessionTable::seeded(100, 50, OTHER, 1, 1));
    let config = CoreConfig::for_workers(100, 8);
    other.case.lab = Lab::with_table(table.clone(), tables_of(&rig.case.cluster), config);
    let mut witnessed = rig.case.session(Tcp).unwrap();
    let now_ms = rig.case.lab.now_ns / MS;
    let slot = table.remote().install(&witnessed, now_ms).unwrap();
    other.connection = rig.connection;
    other.syn_ack(&[]);
    witnessed.merge(
        &table.registrations().young_record(slot, now_ms).expect("the answer is registered"),
    );

    rig.case.lab.advance_ms(10);
    let id = rig.case.lab.take_queries()[0].id;
    rig.case.lab.answer(MissAnswer::Found { id, record: witnessed });
    assert_eq!(numbers(&rig.after_ms(0)), [(ACK, CLIENT_FIRST, BACKEND_FIRST)]);
    let greeting = other.backend((ACK, BACKEND_FIRST, CLIENT_FIRST), b"220", &[]);
    assert_eq!(numbers(&greeting), [(ACK, expected, CLIENT_FIRST)]);
}

#[test]
fn icmp_error_quotes_the_backends_own_sequence_number() {
    let mut rig = Rig::new();
    rig.establish();
    let data = rig.backend((ACK, BACKEND_FIRST, CLIENT_FIRST), &[0; 100], &[]);
    let too_big = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1_000 };
    let SocketAddr::V4(vip) = rig.case.vip else { panic!() };
    let error =
        icmp(CLIENT, *vip.ip(), Icmpv4Type::DestinationUnreachable(too_big), &data[0][14..42]);
    assert!(rig.case.lab.sent(&error).ends_with(&BACKEND_FIRST.to_be_bytes()));
}

#[test]
fn opening_a_session_allocates_nothing() {
    let mut rig = Rig::new();
    let ack = (ACK, CLIENT_FIRST, rig.cookie(&LINUX));
    let frames = [(SYN, 100, 0), ack].map(|tcp| write_with(&rig.case.to_vip(Tcp, tcp, b""), &[]));
    let mut chunks = frames.each_ref().map(|frame| [&[0; HEADROOM][..], frame, &[0; 99]].concat());
    let mut frames = chunks.each_mut().map(|chunk| Frame::new(chunk, HEADROOM, frames[0].len()));
    let Lab { core, tables, now_ns, .. } = &mut rig.case.lab;
    let mut queries = Vec::with_capacity(1);
    let before = counting::count();
    let mut syns = 0;
    core.process(tables, *now_ns, &mut frames, &mut [Verdict::Parked; 2]);
    core.take_queries(*now_ns, &mut queries);
    core.answer(tables, *now_ns, &unopposed(&queries[0]), &mut |_, _| ());
    core.poll(tables, *now_ns, &mut |_, _| syns += 1);
    assert_eq!((counting::count(), syns), (before, 1));
}
