//! Tests the counters from which a listener's verdict is derived.

use holdfast_director::counter_slots::Event;
use holdfast_director::fast_lane::XdpOutcome;
use holdfast_schema::protection::{CommitTable, Mode, Plan};

use super::full_nat::{open, open_answered};
use super::support::packet::*;
use super::support::*;

fn count(lab: &Lab, event: Event) -> u64 {
    lab.table.counters().values().0.iter().map(|pair| pair.totals.count(event)).sum()
}

/// A connection: the bytes of its request and its reply, its duration, and who ends it with which flag.
#[derive(Clone, Copy, Debug)]
struct Connection {
    request: usize,
    reply: usize,
    /// Whether the reply reaches the client.
    arrives: bool,
    age_ms: u64,
    by_backend: bool,
    flag: u8,
}

const SERVED: Connection =
    Connection { request: 4, reply: 1, arrives: true, age_ms: 0, by_backend: false, flag: FIN };
const SILENT: Connection = Connection { reply: 0, ..SERVED };

fn connect(lab: &mut Lab, port: u16, c: Connection) {
    let (client, vip) = (at(CLIENT, port), at(VIP, WEB));
    let (local, backend) = open_answered(lab, &Packet::tcp(client, vip, SYN, 100, 0), 500);
    let (sent, replied) = (101 + c.request as u32, 501 + c.reply as u32);
    lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).bytes());
    lab.sent(&Packet::tcp(client, vip, ACK, 101, 501).payload(&b"ping"[..c.request]).bytes());
    lab.sent(&Packet::tcp(backend, local, ACK, 501, sent).payload(&b"!"[..c.reply]).bytes());
    lab.advance_ms(c.age_ms);
    let end = if c.by_backend {
        Packet::tcp(backend, local, c.flag | ACK, replied, sent)
    } else {
        Packet::tcp(client, vip, c.flag | ACK, sent, if c.arrives { replied } else { 501 })
    };
    lab.sent(&end.bytes());
}

#[test]
fn connection_without_data_fails_a_client_that_wanted_some() {
    for (connection, fails) in [
        (Connection { by_backend: true, flag: RST, ..SILENT }, true),
        (Connection { by_backend: true, ..SILENT }, true),
        (Connection { by_backend: true, request: 0, ..SILENT }, true),
        (Connection { age_ms: 2_000, ..SILENT }, true),
        (Connection { age_ms: 2_000, flag: RST, ..SILENT }, true),
        (Connection { age_ms: 2_000, arrives: false, ..SERVED }, true),
        (Connection { by_backend: true, flag: RST, ..SERVED }, false),
        (Connection { by_backend: true, ..SERVED }, false),
        (Connection { age_ms: 2_000, ..SERVED }, false),
        (SILENT, false),
        (Connection { age_ms: 2_000, request: 0, ..SILENT }, false),
        (Connection { age_ms: 2_000, request: 0, by_backend: true, ..SILENT }, false),
    ] {
        let mut lab = Lab::new();
        connect(&mut lab, 12, connection);
        assert_eq!(count(&lab, Event::NoReply), u64::from(fails), "{connection:?}");
    }
}

#[test]
fn backend_breaks_a_young_connection_with_a_reset() {
    let reset = Connection { by_backend: true, flag: RST, ..SERVED };
    for (connection, fails) in [
        (reset, true),
        (Connection { age_ms: 10_000, ..reset }, false),
        (Connection { by_backend: false, ..reset }, false),
        (Connection { flag: FIN, ..reset }, false),
    ] {
        let mut lab = Lab::new();
        connect(&mut lab, 1, connection);
        assert_eq!(count(&lab, Event::Reset), u64::from(fails), "{connection:?}");
    }
}

#[test]
fn failure_is_counted_with_the_standing_of_its_client() {
    let mut lab = Lab::new();
    let closed = Connection { by_backend: true, ..SILENT };
    let steps = [
        (closed, [1, 1, 0]),
        (closed, [2, 1, 1]),
        (SERVED, [2, 1, 1]),
        (closed, [3, 2, 1]),
        (SERVED, [3, 2, 1]),
        (SERVED, [3, 2, 1]),
        (closed, [4, 2, 1]),
        (closed, [5, 2, 1]),
    ];
    for (port, (connection, expected)) in (1..).zip(steps) {
        connect(&mut lab, port, connection);
        let events = [Event::NoReply, Event::Stranger, Event::Suspect];
        assert_eq!(events.map(|event| count(&lab, event)), expected, "step {port}");
    }
}

#[test]
fn connection_that_ends_before_its_first_notice_is_judged() {
    for reply in [&b""[..], b"!"] {
        let mut lab = Lab::new();
        lab.skip_counter_slot_checks();
        lab.table.set_plan(&Plan { mode: Mode::Forward, ..Plan::OFF });
        lab.core.collect_notices(&lab.tables, lab.now_ns, 0);
        let (client, vip) = (at(CLIENT, 44_000), at(VIP, WEB));
        let (local, backend) = open(&mut lab, &Packet::tcp(client, vip, SYN, 100, 0));
        lab.poll();
        let fast_lane = lab.table.fast_lane().unwrap().clone();
        fast_lane.activate(&lab.tables);
        let l4 = L4::Tcp { flags: SYN | ACK, seq: 500, ack: 101, options: vec![2, 4, 5, 0] };
        let closed = 502 + reply.len() as u32;
        for packet in [
            Packet { l4, ..Packet::tcp(backend, local, 0, 0, 0) },
            Packet::tcp(client, vip, ACK, 101, 501).payload(b"ping"),
            Packet::tcp(backend, local, FIN | ACK, 501, 105).payload(reply),
            Packet::tcp(client, vip, FIN | ACK, 105, closed),
        ] {
            let outcome = fast_lane.run_model(0, &mut packet.bytes(), lab.now_ns / MS);
            assert_eq!(outcome, XdpOutcome::Forwarded, "{packet:?}");
        }
        lab.core.collect_notices(&lab.tables, lab.now_ns, 0);
        assert_eq!(count(&lab, Event::NoReply), u64::from(reply.is_empty()));
    }
}

#[test]
fn udp_flow_expects_a_reply_once_its_client_has_had_two() {
    let mut lab = Lab::new();
    for (port, is_answered) in (1..).zip([false, false, true, true, true, false]) {
        let (local, backend) = open(&mut lab, &Packet::udp(at(CLIENT, port), at(VIP, DNS)));
        if is_answered {
            lab.sent(&Packet::udp(backend, local).bytes());
        }
    }
    assert_eq!([count(&lab, Event::Expected), count(&lab, Event::Replied)], [2, 1]);
}

#[test]
fn syn_is_counted_as_repeated_after_its_answer_was_lost() {
    let mut lab = Lab::new();
    let syn = Packet::tcp(at(CLIENT, 44_000), at(VIP, WEB), SYN, 100, 0);
    open_answered(&mut lab, &syn, 500);
    lab.sent(&syn.bytes());
    assert_eq!(count(&lab, Event::Repeated), 0, "a duplicate is no retransmission");
    lab.advance_ms(1_000);
    lab.sent(&syn.bytes());
    assert_eq!([count(&lab, Event::Repeated), count(&lab, Event::Retried)], [1, 0]);
}
