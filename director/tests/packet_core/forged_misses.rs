//! Tests that forged packets without a session cause few queries, and that failovers succeed meanwhile.

use std::net::{Ipv4Addr, SocketAddrV4};

use etherparse::Icmpv4Type;
use etherparse::icmpv4::DestUnreachableHeader;
use holdfast_director::core::{CoreConfig, Count, MissAnswer, QueryLimits, Verdict};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{SessionRecord, SessionSink};

use super::fragments::split;
use super::misses::remote_session;
use super::support::packet::*;
use super::support::*;

pub(super) fn forged(n: u32) -> SocketAddrV4 {
    at(Ipv4Addr::from(0x0b00_0001 + (n << 8)), 2_000)
}

fn ack(n: u32) -> Vec<u8> {
    Packet::tcp(forged(n), at(VIP, WEB), ACK, 1, 1).bytes()
}

fn lip_ack(n: u32) -> Vec<u8> {
    Packet::tcp(forged(n), at(FOREIGN_LIP, 5_000), ACK, 1, 1).bytes()
}

fn reset(n: u32) -> Vec<u8> {
    Packet::tcp(forged(n), at(VIP, WEB), RST, 1, 0).bytes()
}

fn icmp_error(n: u32) -> Vec<u8> {
    let quote = Packet::tcp(at(VIP, WEB), forged(n), ACK, 1, 1).ip_bytes();
    icmp(CLIENT, VIP, Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Host), &quote)
}

fn datagram(n: u32) -> Vec<u8> {
    Packet::udp(forged(n), at(VIP, GAME)).bytes()
}

fn later_fragment(from: SocketAddrV4, id: u32) -> Vec<u8> {
    split(&Packet::udp(from, at(VIP, GAME)).payload(&[0; 100]).bytes(), id, 64).remove(1)
}

fn fragment(n: u32) -> Vec<u8> {
    later_fragment(forged(n), n)
}

fn repeated_ack(n: u32) -> Vec<u8> {
    ack(n % 110)
}

/// A director with a budget of 400 queries a second, which receives 1,000 forged packets a second.
struct Flood {
    lab: Lab,
    packet: fn(u32) -> Vec<u8>,
    sent: u32,
}

impl Flood {
    fn start(packet: fn(u32) -> Vec<u8>) -> Flood {
        Flood::with_budget(packet, 400)
    }

    fn with_budget(packet: fn(u32) -> Vec<u8>, per_second: u32) -> Flood {
        let limits = QueryLimits { per_second, prefix_per_second: per_second };
        let config = CoreConfig::for_workers(1 << 20, 1).with_query_limits(&limits, 1);
        let mut flood = Flood { lab: Lab::with_config(4_000, config), packet, sent: 0 };
        flood.lab.skip_counter_slot_checks();
        flood.run(1_000);
        flood
    }

    /// Continues the flood, and returns the number of queries that it caused.
    fn run(&mut self, ms: u32) -> u64 {
        let before = self.lab.counters().count(Count::Questions);
        for _ in 0..ms / 10 {
            self.lab.advance_ms(10);
            self.lab.poll();
            self.lab.batch(&(self.sent..self.sent + 10).map(self.packet).collect::<Vec<_>>());
            self.sent += 10;
            for query in self.lab.take_queries() {
                self.lab.answer(MissAnswer::Denied { id: query.id });
            }
        }
        self.lab.counters().count(Count::Questions) - before
    }

    /// Whether a packet causes a query, and is forwarded when that query finds `record`.
    fn takes_over(&mut self, packet: &[u8], record: &SessionRecord) -> bool {
        self.lab.process_one(packet);
        self.lab.take_queries().pop().is_some_and(|query| {
            let released =
                self.lab.answer(MissAnswer::Found { id: query.id, record: record.clone() });
            matches!(released[..], [(Verdict::Transmit, _)])
        })
    }
}

#[test]
fn every_kind_of_flood_causes_few_queries() {
    for (kind, packet) in
        [ack, lip_ack, reset, icmp_error, datagram, fragment].into_iter().enumerate()
    {
        let queries = Flood::start(packet).run(1_000);
        // Expect fewer queries from the last two floods, because a query for a datagram or a fragment costs five tokens
        // if it finds no session.
        let expected = if kind >= 4 { 0..=2 } else { 9..=11 };
        assert!(expected.contains(&queries), "flood {kind} caused {queries} queries");
    }
}

#[test]
fn spent_allowance_is_sampled_until_a_session_is_found() {
    let mut flood = Flood::with_budget(ack, 8_000);
    assert_eq!(flood.run(1_000), 10, "the allowance would permit 200 queries");
    flood.lab.advance_ms(100);
    for port in 40_000..40_100 {
        let mut real = remote_session(port, false);
        real.record.reply.dst_port = port;
        let request = Packet::tcp(real.client, real.vip, ACK, 101, 501).bytes();
        assert!(flood.takes_over(&request, &real.record), "{port}");
    }
}

#[test]
fn witness_takes_over_at_once_during_flood() {
    for (packet, udp) in [ack, repeated_ack, datagram].into_iter().zip([false, false, true]) {
        let mut flood = Flood::start(packet);
        let real = remote_session(40_000, udp);
        // Use the client's key as the reply key too. With two different keys, the second fingerprint could evict the
        // first.
        flood
            .lab
            .table
            .registered(&[SessionRecord { reply: real.record.key, ..real.record.clone() }]);
        let next = if udp {
            Packet::udp(real.client, real.vip)
        } else {
            Packet::tcp(real.client, real.vip, ACK, 101, 501)
        };
        assert!(flood.takes_over(&next.bytes(), &real.record));
    }
}

#[test]
fn other_director_takes_over_at_first_retransmission() {
    let real = remote_session(40_000, false);
    let request = Packet::tcp(real.client, real.vip, ACK, 101, 501).bytes();
    let reply = Packet::tcp(real.backend, real.local, ACK, 501, 101).bytes();
    for (packet, next) in [ack, lip_ack].into_iter().zip([request, reply]) {
        let mut flood = Flood::start(packet);
        assert!(!flood.takes_over(&next, &real.record));
        flood.run(200);
        assert!(flood.takes_over(&next, &real.record));
    }
}

#[test]
fn repeated_keys_stop_counting_as_retransmissions() {
    let mut flood = Flood::start(repeated_ack);
    flood.run(7_000);
    let queries = flood.run(1_000);
    assert!(queries <= 11, "{queries} queries");
}

#[test]
fn keys_of_ended_connections_cause_few_queries() {
    let mut flood = Flood::start(repeated_ack);
    let ended = (0..110).map(|n| SessionRecord {
        key: FlowKey::new(Protocol::Tcp, forged(n).into(), at(VIP, WEB).into()),
        ..remote_session(40_000, false).record
    });
    flood.lab.table.registered(&ended.collect::<Vec<_>>());
    flood.run(7_000);
    let queries = flood.run(1_000);
    assert!(queries <= 11, "{queries} queries");
}

#[test]
fn sender_of_real_fragments_keeps_its_queries() {
    let mut flood = Flood::start(fragment);
    let real = remote_session(40_000, true);
    flood.lab.process_one(&later_fragment(real.client, 0));
    flood.run(200);
    for id in 1..200 {
        assert!(flood.takes_over(&later_fragment(real.client, id), &real.record), "packet {id}");
        flood.run(10);
    }
}

#[test]
fn unknown_connection_is_reset_during_flood() {
    let mut flood = Flood::start(ack);
    let segment = Packet::tcp(at(CLIENT, 40_000), at(VIP, WEB), ACK, 101, 501).bytes();
    for backoff_ms in [200, 400, 10] {
        flood.lab.process_one(&segment);
        flood.run(backoff_ms);
    }
    assert_eq!(flood.lab.counters().count(Count::AnsweredReset), 1);
}
