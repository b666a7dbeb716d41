//! Tests that an idle connection survives forged segments with the right addresses and ports but random sequence
//! numbers.
//!
//! A `Lab` holds one director's packet-processing core and tables, in memory and without I/O.
//!
//! Invariant: Segments with forged sequence numbers end no connection, except for some forged SYNs.

use std::net::SocketAddrV4;

use holdfast_director::core::Verdict;
use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_schema::session::{DirectionState, SessionFlags, SessionSink};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::support::packet::*;
use super::support::*;

const CONNECTIONS: u16 = 200;

/// An established connection, and the next sequence numbers of its endpoints.
struct Connection {
    client: SocketAddrV4,
    local: SocketAddrV4,
    backend: SocketAddrV4,
    numbers: (u32, u32),
}

impl Connection {
    fn open(lab: &mut Lab, n: u16, random: &mut StdRng) -> Connection {
        let (client, vip) = (at(CLIENT, 20_000 + n), at(VIP, WEB));
        let (client_seq, backend_seq): (u32, u32) = (random.random(), random.random());
        let syn = Packet::tcp(client, vip, SYN, client_seq, 0);
        let (local, backend) = verified_endpoints(&lab.sent(&syn.bytes()));
        let numbers = (client_seq.wrapping_add(1), backend_seq.wrapping_add(1));
        let connection = Connection { client, local, backend, numbers };
        lab.sent(&Packet::tcp(backend, local, SYN | ACK, backend_seq, numbers.0).bytes());
        connection.assert_alive(lab);
        connection
    }

    /// Asserts that a packet from each endpoint is forwarded. The client gets three attempts, because the director may
    /// first check the backend's sequence numbers instead of forwarding the client's packet.
    #[track_caller]
    fn assert_alive(&self, lab: &mut Lab) {
        let (client_seq, backend_seq) = self.numbers;
        let client =
            Packet::tcp(self.client, at(VIP, WEB), ACK, client_seq, backend_seq).payload(b"true");
        let backend = Packet::tcp(self.backend, self.local, ACK, backend_seq, client_seq);
        let forwarded = client.forwarded(self.local, self.backend).bytes();
        let arrives = (0..3).any(|_| {
            let arrives = process_without_answer(lab, &client).1 == forwarded;
            assert_eq!(process_without_answer(lab, &backend).0, Verdict::Transmit);
            arrives
        });
        assert!(arrives, "the client's packets no longer reach the backend");
    }

    fn forged(&self, from_client: bool, flags: u8, (seq, ack): (u32, u32), data: &[u8]) -> Packet {
        let (from, to) =
            if from_client { (self.client, at(VIP, WEB)) } else { (self.backend, self.local) };
        Packet::tcp(from, to, flags, seq, ack).payload(data)
    }
}

/// Returns a packet's final verdict and frame. If the director asks other directors about the session, none answers.
fn process_without_answer(lab: &mut Lab, packet: &Packet) -> (Verdict, Vec<u8>) {
    let (verdict, bytes) = lab.process_one(&packet.bytes());
    if verdict != Verdict::Parked {
        return (verdict, bytes);
    }
    lab.take_queries();
    lab.advance_ms(100);
    lab.time_out().pop().expect("the packet is released")
}

/// Forges segments, lets the connections idle for `idle_ms`, and checks that they still work. `ends` lists the
/// endpoints to impersonate: `true` is the client and `false` is the backend.
fn attack(ends: &[bool], flags: [u8; 2], idle_ms: u64) {
    let mut random = StdRng::seed_from_u64(7);
    let mut lab = Lab::new();
    let mut sweeper = Sweeper::new(&lab.table);
    let connections: Vec<Connection> =
        (0..CONNECTIONS).map(|n| Connection::open(&mut lab, n, &mut random)).collect();
    lab.advance_ms(1_000);
    for connection in &connections {
        for from_client in ends {
            let numbers: (u32, u32) = (random.random(), random.random());
            process_without_answer(
                &mut lab,
                &connection.forged(*from_client, flags[0], numbers, b"forged"),
            );
            let following = (numbers.0.wrapping_add(6), numbers.1);
            process_without_answer(
                &mut lab,
                &connection.forged(*from_client, flags[1], following, b""),
            );
        }
    }
    for _ in 0..idle_ms / 500 {
        lab.advance_ms(500);
        let now_ms = lab.now_ns / 1_000_000;
        sweeper.step(
            &lab.table,
            &lab.tables,
            now_ms,
            &SweepPolicy::STEADY,
            10_000,
            &mut Vec::new(),
        );
    }
    for connection in &connections {
        connection.assert_alive(&mut lab);
        let flags = lab.table.session_of(connection.client, at(VIP, WEB)).flags;
        assert!(!flags.closing(), "{flags:?}");
    }
}

#[test]
fn forged_segments_do_not_end_connections() {
    for ends in [&[true][..], &[false], &[true, false]] {
        for flags in [[ACK, RST], [ACK, RST | ACK], [ACK, FIN | ACK], [FIN | ACK, ACK], [RST, RST]]
        {
            for idle_ms in [500, 70_000] {
                attack(ends, flags, idle_ms);
            }
        }
    }
}

/// Opens a connection whose client's next sequence number is 0, which a record also uses for an unknown number.
fn open_at_sequence_number_zero(lab: &mut Lab) -> Connection {
    let (client, vip) = (at(CLIENT, 20_000), at(VIP, WEB));
    let syn = Packet::tcp(client, vip, SYN, u32::MAX, 0);
    let (local, backend) = verified_endpoints(&lab.sent(&syn.bytes()));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 900, 0).bytes());
    // The client's ACK has passed through another director.
    let mut record = lab.table.session_of(client, vip);
    record.flags = record.flags.with(SessionFlags::ESTABLISHED);
    lab.table.created(&record);
    assert!(lab.table.session_of(client, vip).flags.established());
    lab.advance_ms(1_000);
    Connection { client, local, backend, numbers: (0, 901) }
}

#[test]
fn forged_segments_are_recognized_at_sequence_number_zero() {
    for (flags, data) in [(FIN | ACK, &b""[..]), (ACK, &b"forged"[..])] {
        let mut lab = Lab::new();
        let connection = open_at_sequence_number_zero(&mut lab);
        process_without_answer(&mut lab, &connection.forged(true, flags, (3 << 30, 1 << 29), data));
        let record = lab.table.session_of(connection.client, at(VIP, WEB));
        assert!(!record.flags.ending(), "{:?}", record.flags);
        assert_eq!(record.client.seq, 0, "the forged segment is not recorded");
        connection.assert_alive(&mut lab);
    }
}

/// Another director has reported forged sequence numbers for the client. The backend's acknowledgement shows the real
/// number.
#[test]
fn acknowledgement_of_zero_outweighs_forged_client_numbers() {
    let mut lab = Lab::new();
    let connection = open_at_sequence_number_zero(&mut lab);
    let mut record = lab.table.session_of(connection.client, at(VIP, WEB));
    record.client = DirectionState { age_ms: 0, seq: 3 << 30, ack: 1 << 29 };
    lab.table.created(&record);
    lab.advance_ms(1_000);
    connection.assert_alive(&mut lab);
}
