//! Tests which director reports an ended session, and what the report holds.

use std::net::SocketAddrV4;

use holdfast_director::core::{CoreConfig, Verdict};
use holdfast_director::fast_lane::XdpOutcome;
use holdfast_director::session::{EndReason, EndedSession, SweepPolicy, Sweeper};
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::config::{AccessLog, ClientAddress, ListenerOptions};
use holdfast_schema::flow::Protocol::{Tcp, Udp};
use holdfast_schema::session::ForwardingMode::{Dnat, DsrL2, FullNat};
use holdfast_schema::session::{SessionChange, SessionRecord, SessionSink, SessionUpdate};

use super::dual_stack::{Case, PacketSpec, family_pairs, read, write};
use super::support::packet::*;
use super::support::*;

/// The usual cluster, with a log and without retries on every listener.
pub(super) fn logging_cluster() -> ClusterState {
    let mut cluster = cluster();
    for listener in cluster.listeners.values_mut() {
        listener.spec.options.http.access_log = AccessLog::Files;
        listener.spec.options.retries = Some(0);
    }
    cluster
}

fn reports(lab: &Lab) -> Vec<EndedSession> {
    std::iter::from_fn(|| lab.table.access_log().next()).collect()
}

/// The reason, the bytes from the client and from the backend, and whether they are partial.
type Summary = (EndReason, u64, u64, bool);

fn summaries(lab: &Lab) -> Vec<Summary> {
    reports(lab).iter().map(|r| (r.reason, r.client_bytes, r.backend_bytes, r.is_partial)).collect()
}

/// Offers a packet to the model of the XDP program, and then to the worker. Returns whether the program forwarded it.
fn deliver(lab: &mut Lab, packet: &[u8]) -> bool {
    lab.skip_counter_slot_checks();
    lab.poll();
    lab.core.collect_notices(&lab.tables, lab.now_ns, 0);
    let fast_lane = lab.table.fast_lane().unwrap().clone();
    fast_lane.activate(&lab.tables);
    let outcome = fast_lane.run_model(0, &mut packet.to_vec(), lab.now_ns / MS);
    if let XdpOutcome::ToWorker(ticket) = outcome {
        lab.sent(packet);
        ticket.inspect(|ticket| fast_lane.report_done(0, *ticket, false));
    }
    lab.core.collect_notices(&lab.tables, lab.now_ns, 0);
    outcome == XdpOutcome::Forwarded
}

/// Every lab is the director `ME`, and knows the other lab as `OTHER`.
fn as_seen_by_peer(director: DirectorId) -> DirectorId {
    if director == ME { OTHER } else { ME }
}

struct Director {
    lab: Lab,
    sweeper: Sweeper,
    departed: Vec<DirectorId>,
    is_leader: bool,
}

impl Director {
    fn with(mut lab: Lab, cluster: &ClusterState) -> Director {
        lab.install(cluster);
        lab.table.tick(lab.now_ns / MS);
        Director { sweeper: Sweeper::new(&lab.table), lab, departed: Vec::new(), is_leader: false }
    }

    fn new() -> Director {
        Director::with(Lab::new(), &logging_cluster())
    }

    /// Advances the clock and runs the sweep. Applies its proposals to this director and to the peers.
    fn sweep(&mut self, after_ms: u64, peers: &[&Director]) {
        self.lab.advance_ms(after_ms);
        let led = Vec::from_iter((0..16).map(ShardId).filter(|_| self.is_leader));
        let policy =
            SweepPolicy { departed: &self.departed, led_shards: &led, ..SweepPolicy::STEADY };
        let Lab { table, tables, now_ns, .. } = &self.lab;
        let mut changes = Vec::new();
        self.sweeper.step(table, tables, now_ns / MS, &policy, 100_000, &mut changes);
        for (_, change) in changes {
            match change {
                SessionChange::Create(record) => {
                    table.created(&record);
                    let mut record =
                        SessionRecord { owner: as_seen_by_peer(record.owner), ..record };
                    record.incarnation.creator = as_seen_by_peer(record.incarnation.creator);
                    for peer in peers {
                        peer.lab.table.created(&record);
                    }
                }
                SessionChange::Update(update) => {
                    table.updated(&update);
                    let owner = as_seen_by_peer(update.owner);
                    let mut update = SessionUpdate { from: OTHER, owner, ..update };
                    update.incarnation.creator = as_seen_by_peer(update.incarnation.creator);
                    for peer in peers {
                        peer.lab.table.updated(&update);
                    }
                }
                other => panic!("unexpected proposal: {other:?}"),
            }
        }
    }

    /// Lets the store expire all sessions, and runs the sweep until they are freed.
    fn expire(&mut self) {
        self.sweep(1_000_000, &[]);
        let mut records = Vec::new();
        let now_ms = self.lab.now_ns / MS;
        self.lab.table.inspection().for_each(now_ms, |record, _| records.push(record.clone()));
        for record in records {
            self.lab.table.expired(&record.key, &record.incarnation);
        }
        for _ in 0..120 {
            self.sweep(1_000, &[]);
        }
        assert_eq!(self.lab.table.sessions(), 0);
    }
}

/// Both ends of a connection.
struct Connection {
    /// The source and the destination of the client's packets, and of the backend's.
    addresses: [(SocketAddrV4, SocketAddrV4); 2],
    next: [u32; 2],
}

const FROM_CLIENT: usize = 0;
const FROM_BACKEND: usize = 1;

impl Connection {
    fn attempt(lab: &mut Lab, port: u16) -> Connection {
        let (client, vip) = (at(CLIENT, port), at(VIP, WEB));
        let syn = lab.sent(&Packet::tcp(client, vip, SYN, 100, 0).bytes());
        let (local, backend) = verified_endpoints(&syn);
        Connection { addresses: [(client, vip), (backend, local)], next: [101, 900] }
    }

    /// Opens a connection, on which the client sends 30 bytes and the backend 1,000.
    fn open(lab: &mut Lab, port: u16) -> Connection {
        let mut connection = Connection::attempt(lab, port);
        connection.send(lab, FROM_BACKEND, SYN | ACK, 0);
        connection.send(lab, FROM_CLIENT, ACK, 0);
        connection.send(lab, FROM_CLIENT, ACK, 30);
        connection.send(lab, FROM_BACKEND, ACK, 1_000);
        connection
    }

    fn send(&mut self, lab: &mut Lab, side: usize, flags: u8, bytes: usize) -> bool {
        let (src, dst) = self.addresses[side];
        let packet = Packet::tcp(src, dst, flags, self.next[side], self.next[1 - side]);
        self.next[side] += bytes as u32 + (flags & (SYN | FIN)).count_ones();
        deliver(lab, &packet.payload(&vec![7; bytes]).bytes())
    }
}

/// An owner and a replica, which both have one open connection.
fn replicated() -> (Director, Director, Connection) {
    let (mut owner, mut replica) = (Director::new(), Director::new());
    let connection = Connection::open(&mut owner.lab, 40_000);
    replica.sweep(4_000, &[]);
    owner.sweep(4_000, &[&replica]);
    assert_eq!(replica.lab.table.sessions(), 1);
    replica.lab.advance_ms(10);
    (owner, replica, connection)
}

#[test]
fn report_has_addresses_times_and_fast_lane_bytes() {
    let mut director = Director::new();
    let lab = &mut director.lab;
    let mut connection = Connection::open(lab, 40_000);
    let [(client, vip), (backend, local)] = connection.addresses;
    let start_ms = lab.table.session_of(client, vip).incarnation.stamp;
    lab.advance_ms(250);
    assert!(connection.send(lab, FROM_BACKEND, ACK, 1_200));
    assert!(connection.send(lab, FROM_CLIENT, FIN | ACK, 5));
    assert_eq!(reports(lab), [], "a half-closed connection has not ended");
    assert!(connection.send(lab, FROM_BACKEND, FIN | ACK, 7));
    let [report] = reports(lab)[..] else { panic!("expected one report") };
    assert_eq!((report.key.source(), report.key.destination()), (client.into(), vip.into()));
    assert_eq!((report.reply.source(), report.reply.destination()), (backend.into(), local.into()));
    assert_eq!((report.start_ms, report.duration_ms), (start_ms, 250));
    assert_eq!((report.client_bytes, report.backend_bytes, report.is_partial), (35, 2_207, false));
    connection.send(lab, FROM_CLIENT, ACK, 0);
    director.expire();
    assert_eq!(reports(&director.lab), []);
}

#[test]
fn reason_names_the_side_that_ended_the_connection() {
    for (packets, reason) in [
        (&[(FROM_CLIENT, FIN), (FROM_BACKEND, FIN)][..], EndReason::ClientClosed),
        (&[(FROM_BACKEND, FIN), (FROM_CLIENT, FIN)], EndReason::BackendClosed),
        (&[(FROM_CLIENT, RST), (FROM_CLIENT, RST)], EndReason::ClientReset),
        (&[(FROM_BACKEND, RST)], EndReason::BackendReset),
        (&[(FROM_CLIENT, FIN), (FROM_BACKEND, RST)], EndReason::BackendReset),
        (&[(FROM_CLIENT, FIN)], EndReason::Idle),
        (&[], EndReason::Idle),
    ] {
        let mut director = Director::new();
        let mut connection = Connection::open(&mut director.lab, 40_000);
        for (side, flag) in packets {
            connection.send(&mut director.lab, *side, flag | ACK, 0);
        }
        director.expire();
        assert_eq!(summaries(&director.lab), [(reason, 30, 1_000, false)], "{packets:?}");
    }
}

#[test]
fn reset_outside_the_window_ends_nothing() {
    let mut director = Director::new();
    let mut connection = Connection::open(&mut director.lab, 40_000);
    let (client, vip) = connection.addresses[FROM_CLIENT];
    director.lab.process_one(&Packet::tcp(client, vip, RST, 1 << 30, 0).bytes());
    assert_eq!(reports(&director.lab), []);
    connection.send(&mut director.lab, FROM_BACKEND, RST | ACK, 0);
    assert_eq!(summaries(&director.lab), [(EndReason::BackendReset, 30, 1_000, false)]);
}

#[test]
fn every_mode_and_family_counts_only_the_payload() {
    let proxied = [(FullNat, ClientAddress::ProxyV2)];
    let modes = [FullNat, Dnat, DsrL2].map(|mode| (mode, ClientAddress::None));
    for (mode, client_address) in modes.into_iter().chain(proxied) {
        for ipv6 in family_pairs().filter(|(a, b)| a == b || mode == FullNat) {
            let mut options = ListenerOptions { client_address, ..Default::default() };
            options.http.access_log = AccessLog::Files;
            let mut case = Case::new(mode, ipv6, options);
            for protocol in [Tcp, Udp] {
                let first = case.lab.sent(&write(&case.to_vip(protocol, (SYN, 100, 0), b"")));
                let (src, dst) = (case.server, read(&first).src);
                let reply = |tcp, payload| write(&PacketSpec { src, dst, protocol, tcp, payload });
                if !mode.is_direct() {
                    deliver(&mut case.lab, &reply((SYN | ACK, 900, 101), b""));
                }
                let mut fast = 0;
                for seq in (101..).step_by(7).take(5) {
                    case.lab.advance_ms(1);
                    let request = write(&case.to_vip(protocol, (ACK, seq, 901), b"request"));
                    fast += u32::from(deliver(&mut case.lab, &request));
                }
                assert!(fast > 0 || client_address != ClientAddress::None, "{mode:?} {ipv6:?}");
                if !mode.is_direct() {
                    deliver(&mut case.lab, &reply((ACK, 901, 101), b"abc"));
                }
            }
            case.cluster.listeners.retain(|name, _| !name.starts_with("modes"));
            case.lab.install(&case.cluster);
            let expected = (EndReason::Removed, 35, if mode.is_direct() { 0 } else { 3 }, false);
            assert_eq!(summaries(&case.lab), [expected; 2], "{mode:?} {client_address:?} {ipv6:?}");
        }
    }
}

#[test]
fn udp_flow_is_completed_idle_or_unanswered() {
    for (replies, is_answered, expected) in [
        (Some(1), true, (EndReason::Completed, 5, 6, false)),
        (None, true, (EndReason::Idle, 5, 6, false)),
        (Some(0), false, (EndReason::Completed, 5, 0, false)),
        (None, false, (EndReason::Unanswered, 5, 0, false)),
    ] {
        let mut cluster = logging_cluster();
        cluster.listeners.get_mut("dns").unwrap().spec.options.udp_replies = replies;
        let mut director = Director::with(Lab::new(), &cluster);
        let query = Packet::udp(at(CLIENT, 40_000), at(VIP, DNS)).payload(b"query");
        let (local, backend) = verified_endpoints(&director.lab.sent(&query.bytes()));
        if is_answered {
            deliver(&mut director.lab, &Packet::udp(backend, local).payload(b"answer").bytes());
        }
        director.expire();
        let lines = reports(&director.lab);
        assert_eq!(lines[0].duration_ms, 0, "the timeout is no part of the duration");
        let summary = |r: &EndedSession| (r.reason, r.client_bytes, r.backend_bytes, r.is_partial);
        assert_eq!(Vec::from_iter(lines.iter().map(summary)), [expected]);
    }
}

#[test]
fn replica_reports_nothing() {
    for closes in [true, false] {
        let (mut owner, mut replica, mut connection) = replicated();
        if closes {
            connection.send(&mut owner.lab, FROM_CLIENT, RST, 0);
            owner.sweep(10, &[&replica]);
        }
        replica.is_leader = true;
        owner.expire();
        replica.expire();
        assert_eq!((reports(&owner.lab).len(), reports(&replica.lab).len()), (1, 0));
    }
}

#[test]
fn moved_connection_is_reported_once_as_partial() {
    // The owner has either crashed unnoticed, or is back and learns of the close from the store.
    let (mut owner, mut successor, mut connection) = replicated();
    connection.send(&mut successor.lab, FROM_CLIENT, FIN | ACK, 11);
    connection.send(&mut successor.lab, FROM_BACKEND, FIN | ACK, 22);
    assert_eq!(summaries(&successor.lab), [(EndReason::ClientClosed, 11, 22, true)]);
    successor.sweep(10, &[&owner]);
    owner.expire();
    successor.expire();
    assert_eq!((reports(&owner.lab), reports(&successor.lab)), (vec![], vec![]));
}

#[test]
fn close_at_two_directors_is_reported_once() {
    let (mut owner, mut other, mut connection) = replicated();
    connection.send(&mut other.lab, FROM_CLIENT, FIN | ACK, 11);
    connection.send(&mut owner.lab, FROM_BACKEND, FIN | ACK, 22);
    for _ in 0..2 {
        other.sweep(10, &[&owner]);
        owner.sweep(10, &[&other]);
    }
    owner.expire();
    other.expire();
    assert_eq!(summaries(&other.lab), [(EndReason::Closed, 11, 0, true)]);
    assert_eq!(reports(&owner.lab), []);
}

#[test]
fn bytes_are_partial_if_another_director_forwarded_some() {
    let (mut owner, mut other, mut connection) = replicated();
    connection.send(&mut other.lab, FROM_CLIENT, ACK, 11);
    other.sweep(300_000, &[&owner]);
    connection.send(&mut owner.lab, FROM_BACKEND, RST | ACK, 0);
    assert_eq!(summaries(&owner.lab), [(EndReason::BackendReset, 30, 1_000, true)]);
}

#[test]
fn leader_reports_for_a_departed_owner() {
    for is_half_closed in [false, true] {
        let (mut owner, mut leader, mut connection) = replicated();
        if is_half_closed {
            connection.send(&mut owner.lab, FROM_CLIENT, FIN | ACK, 0);
            owner.sweep(10, &[&leader]);
            connection.send(&mut leader.lab, FROM_BACKEND, FIN | ACK, 22);
            leader.sweep(10, &[&owner]);
            // A crashed owner cannot react to the close.
            reports(&owner.lab);
        }
        (owner.departed, leader.departed, leader.is_leader) = (vec![ME], vec![OTHER], true);
        owner.expire();
        leader.expire();
        let expected = if is_half_closed {
            (EndReason::ClientClosed, 0, 22, true)
        } else {
            (EndReason::Idle, 0, 0, true)
        };
        assert_eq!((summaries(&owner.lab), summaries(&leader.lab)), (vec![], vec![expected]));
    }
}

#[test]
fn failed_attempts_are_limited_and_abandoned_ones_omitted() {
    let mut director = Director::new();
    for port in 1..=100 {
        let lab = &mut director.lab;
        Connection::attempt(lab, port).send(lab, FROM_BACKEND, RST | ACK, 0);
        let mut scan = Connection::attempt(lab, 1_000 + port);
        scan.send(lab, FROM_BACKEND, SYN | ACK, 0);
        scan.send(lab, FROM_CLIENT, RST, 0);
        Connection::attempt(lab, 2_000 + port).send(lab, FROM_BACKEND, SYN | ACK, 0);
        Connection::attempt(lab, 3_000 + port);
    }
    Connection::open(&mut director.lab, 40_000).send(&mut director.lab, FROM_CLIENT, RST, 0);
    director.expire();
    let reasons = Vec::from_iter(reports(&director.lab).iter().map(|report| report.reason));
    let expected =
        [&[EndReason::Refused; 10][..], &[EndReason::ClientReset], &[EndReason::Unanswered; 10]];
    assert_eq!(reasons, expected.concat());
    let log = director.lab.table.access_log();
    assert_eq!((log.skipped(), log.dropped()), (180, 0));
}

#[test]
fn syn_flood_that_evicts_sessions_is_not_reported() {
    let lab = Lab::with_config(256, CoreConfig::for_workers(256, 1));
    let mut director = Director::with(lab, &logging_cluster());
    for port in 1..2_000 {
        director.lab.process_one(&Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, 1, 0).bytes());
        director.sweep(1, &[]);
    }
    assert!(director.lab.table.stats().half_open_evicted > 0);
    assert_eq!(reports(&director.lab), []);
}

#[test]
fn full_queue_drops_and_counts_reports() {
    let mut cluster = logging_cluster();
    cluster.listeners.get_mut("dns").unwrap().spec.options.udp_replies = Some(0);
    let lab = Lab::with_config(256, CoreConfig::for_workers(256, 1));
    let mut director = Director::with(lab, &cluster);
    for port in 1..=300 {
        let datagram = Packet::udp(at(CLIENT, port), at(VIP, DNS)).bytes();
        assert_eq!(director.lab.process_one(&datagram).0, Verdict::Transmit);
        director.sweep(1_000, &[]);
    }
    assert_eq!(
        (reports(&director.lab).len(), director.lab.table.access_log().dropped()),
        (256, 44)
    );
}

#[test]
fn log_applies_to_open_connections_when_it_is_switched() {
    let mut director = Director::with(Lab::new(), &cluster());
    let lab = &mut director.lab;
    let mut earlier = Connection::open(lab, 40_000);
    lab.install(&logging_cluster());
    let mut later = Connection::open(lab, 40_001);
    earlier.send(lab, FROM_BACKEND, ACK, 11);
    assert!(earlier.send(lab, FROM_BACKEND, ACK, 22));
    earlier.send(lab, FROM_CLIENT, RST, 0);
    lab.install(&cluster());
    later.send(lab, FROM_CLIENT, RST, 0);
    assert_eq!(summaries(lab), [(EndReason::ClientReset, 0, 33, true)]);
}
