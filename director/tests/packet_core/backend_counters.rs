//! Tests the counters that are kept per listener and per backend. In addition, all other packet core tests check that
//! these counters account for every packet.
//!
//! A `Lab` holds one director's packet-processing core and tables, in memory and without I/O.

use std::net::SocketAddrV4;

use holdfast_director::core::{DropReason, MissAnswer, Verdict};
use holdfast_director::counter_slots::{Failure, Sender, Totals};
use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_schema::cluster::ListenerId;

use super::full_nat::open;
use super::support::packet::*;
use super::support::*;

/// The totals of the listener with this name.
fn listener_sums(lab: &Lab, listener: &str) -> Totals {
    let id: ListenerId = cluster().listeners[listener].id;
    let mut sums = Totals::default();
    let counted = lab.table.counters().values().0;
    counted.iter().filter(|c| c.listener == Some(id)).for_each(|c| sums += &c.totals);
    sums
}

/// The totals of the backend with this address.
fn backend_sums(lab: &Lab, backend: SocketAddrV4) -> Totals {
    let name = backend.ip().to_string();
    let id = cluster().groups["web"].backends[&name].id;
    let mut sums = Totals::default();
    let counted = lab.table.counters().values().0;
    counted.iter().filter(|c| c.backend == Some(id)).for_each(|c| sums += &c.totals);
    sums
}

fn sweep(lab: &Lab) {
    let now_ms = lab.now_ns / MS;
    Sweeper::new(&lab.table).step(
        &lab.table,
        &lab.tables,
        now_ms,
        &SweepPolicy::STEADY,
        100_000,
        &mut Vec::new(),
    );
}

/// Asserts that `cause` was counted `times` times, and that no other failure was counted.
#[track_caller]
fn assert_only_failure(sums: &Totals, cause: Failure, times: u64) {
    for failure in Failure::ALL {
        let expected = if *failure == cause { times } else { 0 };
        assert_eq!(sums.failed(*failure), expected, "{failure:?}");
    }
}

#[test]
fn connection_is_counted_for_listener_and_backend() {
    let mut lab = Lab::new();
    let client = at(CLIENT, 44_000);
    let vip = at(VIP, WEB);
    let syn = Packet::tcp(client, vip, SYN, 100, 0);
    let (local, backend) = open(&mut lab, &syn);
    let mut expected = [(1, syn.bytes().len() as u64), (0, 0)];
    let mut send = |lab: &mut Lab, packet: Packet| {
        let side = usize::from(packet.src == backend);
        expected[side].0 += 1;
        expected[side].1 += packet.bytes().len() as u64;
        lab.sent(&packet.bytes());
    };
    send(&mut lab, Packet::tcp(backend, local, SYN | ACK, 500, 101));
    assert_eq!(listener_sums(&lab, "web").handshakes(), 0);
    send(&mut lab, Packet::tcp(client, vip, ACK, 101, 501));
    // Send enough packets for the XDP program's in-kernel forwarding (the fast lane) to take over the session.
    for _ in 0..20 {
        send(&mut lab, Packet::tcp(client, vip, ACK, 101, 501));
        send(&mut lab, Packet::tcp(backend, local, ACK, 501, 101).payload(b"more"));
    }
    for sums in [listener_sums(&lab, "web"), backend_sums(&lab, backend)] {
        assert_eq!((sums.sessions(), sums.opened(), sums.handshakes()), (1, 1, 1));
        assert_eq!([sums.forwarded(false), sums.forwarded(true)], expected);
    }
    assert_eq!(listener_sums(&lab, "quiet"), Totals::default());

    // The client resets the connection.
    lab.sent(&Packet::tcp(client, vip, RST, 101, 0).bytes());
    for sums in [listener_sums(&lab, "web"), backend_sums(&lab, backend)] {
        assert_eq!((sums.sessions(), sums.opened()), (0, 1), "the session is closing");
        assert_eq!(Sender::ALL.iter().map(|by| sums.resets(*by)).collect::<Vec<_>>(), [1, 0, 0]);
        assert_only_failure(&sums, Failure::Refused, 0);
    }
}

#[test]
fn connection_time_ends_with_the_first_syn_ack() {
    let mut lab = Lab::new();
    let (client, vip) = (at(CLIENT, 44_000), at(VIP, WEB));
    let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
    for _ in 0..2 {
        lab.advance_ms(30);
        lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
    }
    lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
    assert_eq!(backend_sums(&lab, backend).connect_time(), (1, 30));
}

#[test]
fn failures_are_counted_by_their_cause() {
    let mut lab = Lab::without_retries();
    let vip = at(VIP, WEB);
    // The backend refuses the connection.
    let (local, backend) = open(&mut lab, &Packet::tcp(at(CLIENT, 1), vip, SYN, 100, 0));
    let refusal = Packet::tcp(backend, local, RST | ACK, 0, 101).bytes();
    lab.sent(&refusal);
    lab.sent(&refusal); // The same reset arrives a second time.
    assert_only_failure(&listener_sums(&lab, "web"), Failure::Refused, 1);
    assert_only_failure(&backend_sums(&lab, backend), Failure::Refused, 1);
    assert_eq!(backend_sums(&lab, backend).resets(Sender::Backend), 2);

    // One SYN is never answered. Another is answered, but its handshake is not completed.
    open(&mut lab, &Packet::tcp(at(CLIENT, 2), at(VIP, DROPPING_WEB), SYN, 100, 0));
    assert_eq!(listener_sums(&lab, "quiet").sessions(), 1);
    lab.advance_ms(3_600_000);
    sweep(&lab);
    assert_only_failure(&listener_sums(&lab, "quiet"), Failure::Unanswered, 1);
    let mut lab = Lab::new();
    let (local, backend) = open(&mut lab, &Packet::tcp(at(CLIENT, 3), vip, SYN, 100, 0));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
    lab.advance_ms(3_600_000);
    sweep(&lab);
    assert_only_failure(&listener_sums(&lab, "web"), Failure::Unfinished, 1);
    assert_eq!(listener_sums(&lab, "web").sessions(), 0);

    // These SYNs are dropped before a session is opened.
    let mut refused = |vip, listener: &str, reason, cause| {
        let syn = Packet::tcp(at(CLIENT, 4), vip, SYN, 100, 0);
        assert_eq!(lab.process_one(&syn.bytes()).0, Verdict::Drop(reason));
        assert_only_failure(&listener_sums(&lab, listener), cause, 1);
    };
    refused(at(UNHEALTHY_VIP, WEB), "dark", DropReason::NoBackend, Failure::NoBackend);
    refused(at(VIP, UNROUTABLE_WEB), "lost", DropReason::NoRoute, Failure::NoRoute);
}

#[test]
fn evicted_half_open_session_counts_as_failed() {
    let mut lab = Lab::with_config(20, holdfast_director::core::CoreConfig::for_workers(20, 1));
    for port in 1..12 {
        lab.process_one(&Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, 100, 0).bytes());
    }
    assert_only_failure(&listener_sums(&lab, "web"), Failure::Unanswered, 1);
    assert_eq!(listener_sums(&lab, "web").opened(), 11);
}

#[test]
fn reset_of_unknown_connection_is_counted_as_sent_by_director() {
    let mut lab = Lab::new();
    let packet = Packet::tcp(at(CLIENT, 5), at(VIP, WEB), ACK, 101, 501).bytes();
    for _ in 0..2 {
        assert_eq!(lab.process_one(&packet).0, Verdict::Parked);
        let id = lab.take_queries()[0].id;
        lab.answer(MissAnswer::Denied { id });
        lab.advance_ms(200);
    }
    assert_eq!(listener_sums(&lab, "web").resets(Sender::Director), 1);
}
