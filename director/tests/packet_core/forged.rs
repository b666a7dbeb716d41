//! An idle connection must survive forged segments with the right addresses and ports but random sequence numbers.

use std::net::SocketAddrV4;

use holdfast_director::core::Verdict;
use holdfast_director::session::{SweepPolicy, Sweeper};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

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
    fn begin(lab: &mut Lab, n: u16, random: &mut StdRng) -> Connection {
        let (client, vip) = (at(CLIENT, 20_000 + n), at(VIP, WEB));
        let (ours, theirs): (u32, u32) = (random.random(), random.random());
        let syn = Packet::tcp(client, vip, SYN, ours, 0);
        let (local, backend) = verified_endpoints(&lab.sent(&syn.bytes()));
        let numbers = (ours.wrapping_add(1), theirs.wrapping_add(1));
        let connection = Connection { client, local, backend, numbers };
        lab.sent(&Packet::tcp(backend, local, SYN | ACK, theirs, numbers.0).bytes());
        connection.goes_on(lab);
        connection
    }

    /// Asserts that a packet from each endpoint arrives. The client may have to retransmit if its backend was probed.
    #[track_caller]
    fn goes_on(&self, lab: &mut Lab) {
        let (ours, theirs) = self.numbers;
        let client = Packet::tcp(self.client, at(VIP, WEB), ACK, ours, theirs).payload(b"true");
        let backend = Packet::tcp(self.backend, self.local, ACK, theirs, ours);
        let forwarded = client.forwarded(self.local, self.backend).bytes();
        let arrives = (0..3).any(|_| {
            let arrives = pass_on(lab, &client).1 == forwarded;
            assert_eq!(pass_on(lab, &backend).0, Verdict::Transmit);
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

/// Returns a packet's final verdict and frame when no other director answers the query.
fn pass_on(lab: &mut Lab, packet: &Packet) -> (Verdict, Vec<u8>) {
    let (verdict, bytes) = lab.one(&packet.bytes());
    if verdict != Verdict::Parked {
        return (verdict, bytes);
    }
    lab.questions();
    lab.pass(100);
    lab.poll().pop().expect("the packet is released")
}

/// Forges segments from these endpoints, idles for `rest_ms`, and checks that the connections still work.
fn attack(ends: &[bool], flags: [u8; 2], rest_ms: u64) {
    let mut random = StdRng::seed_from_u64(7);
    let mut lab = Lab::new();
    let mut sweeper = Sweeper::new(&lab.table);
    let connections: Vec<Connection> =
        (0..CONNECTIONS).map(|n| Connection::begin(&mut lab, n, &mut random)).collect();
    lab.pass(1_000);
    for connection in &connections {
        for from_client in ends {
            let numbers: (u32, u32) = (random.random(), random.random());
            pass_on(&mut lab, &connection.forged(*from_client, flags[0], numbers, b"forged"));
            let behind = (numbers.0.wrapping_add(6), numbers.1);
            pass_on(&mut lab, &connection.forged(*from_client, flags[1], behind, b""));
        }
    }
    for _ in 0..rest_ms / 500 {
        lab.pass(500);
        let now_ms = lab.now_ns / 1_000_000;
        sweeper.step(&lab.table, &lab.tables, now_ms, &SweepPolicy::CALM, 10_000, &mut Vec::new());
    }
    for connection in &connections {
        connection.goes_on(&mut lab);
        let flags = lab.table.session_of(connection.client, at(VIP, WEB)).flags;
        assert!(!flags.closing(), "{flags:?}");
    }
}

#[test]
fn forged_segments_do_not_end_connections() {
    for ends in [&[true][..], &[false], &[true, false]] {
        for flags in [[ACK, RST], [ACK, RST | ACK], [ACK, FIN | ACK], [FIN | ACK, ACK], [RST, RST]]
        {
            for rest_ms in [500, 70_000] {
                attack(ends, flags, rest_ms);
            }
        }
    }
}
