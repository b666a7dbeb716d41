//! Tests what happens to a session when its backend is dead, that is, has failed its health checks.
//!
//! A `Lab` holds one director's packet-processing core and tables, in memory and without I/O. The fast lane is the XDP
//! program's forwarding of established sessions inside the kernel, without a worker thread.

use holdfast_director::core::Verdict;
use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::bucket::ShardSet;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::session::{SessionRecord, SessionSink};

use super::support::packet::*;
use super::support::*;

/// Rebuilds the tables so that exactly the backends in `dead` are unhealthy.
fn set_health(lab: &mut Lab, dead: &[BackendId]) {
    let healthy = |id| !dead.contains(&id);
    lab.tables = ForwardingTables::build(&cluster(), ME, &healthy, next_hops(), None);
}

/// Opens a session with this packet. Returns the lab, the local endpoint, and the backend's address and ID.
fn open_session(
    first: &Packet,
) -> (Lab, std::net::SocketAddrV4, std::net::SocketAddrV4, BackendId) {
    let mut lab = Lab::new();
    let (local, backend) = verified_endpoints(&lab.sent(&first.bytes()));
    let record = lab.table.session_of(first.src, first.dst);
    (lab, local, backend, record.backend)
}

#[test]
fn unanswered_syn_moves_to_a_healthy_backend() {
    let syn = Packet::tcp(at(CLIENT, 40_000), at(VIP, WEB), SYN, 100, 0);
    let (mut lab, _, dead, id) = open_session(&syn);
    assert_eq!(
        verified_endpoints(&lab.sent(&syn.bytes())).1,
        dead,
        "the backend is not marked dead yet"
    );
    set_health(&mut lab, &[id]);
    lab.advance_ms(1_000);
    let (local, other) = verified_endpoints(&lab.sent(&syn.bytes()));
    assert_ne!(other, dead);
    lab.sent(&Packet::tcp(other, local, SYN | ACK, 7, 101).bytes());
    assert_eq!(lab.table.sessions(), 1);
    // The SYN-ACK of a backend that has just answered may still reach the client.
    let id = lab.table.session_of(syn.src, syn.dst).backend;
    set_health(&mut lab, &[id]);
    lab.advance_ms(100);
    assert_eq!(verified_endpoints(&lab.sent(&syn.bytes())).1, other);
    lab.advance_ms(1_000);
    assert_ne!(verified_endpoints(&lab.sent(&syn.bytes())).1, other);
}

/// The client of an established connection is reset once its backend has been dead for `reset-dead-after`.
#[test]
fn dead_backend_connections_are_reset_after_configured_delay() {
    let (client, vip) = (at(CLIENT, 40_000), at(VIP, WEB));
    for reset_after in [None, Some(5_000)] {
        let syn = Packet::tcp(client, vip, SYN, 100, 0);
        let (mut lab, local, dead, id) = open_session(&syn);
        lab.sent(&Packet::tcp(dead, local, SYN | ACK, 7, 101).bytes());
        let data = Packet::tcp(client, vip, ACK, 101, 8).payload(b"data");
        // Send enough packets for the session to enter the fast lane.
        for _ in 0..20 {
            assert_eq!(verified_endpoints(&lab.sent(&data.bytes())).1, dead);
        }
        let mut cluster = cluster();
        let listener = cluster.listeners.get_mut("web").unwrap();
        listener.spec.options.reset_dead_after_ms = reset_after;
        let mut sweeper = Sweeper::new(&lab.table);
        let mut set_health = |lab: &mut Lab, healthy: bool| {
            let health = |backend| healthy || backend != id;
            let tables = ForwardingTables::build(&cluster, ME, &health, next_hops(), None);
            let now_ms = lab.now_ns / MS;
            lab.tables = tables.with_dead_since(now_ms, |_| true, Some(&lab.tables));
            let policy = SweepPolicy::STEADY;
            sweeper.step(&lab.table, &lab.tables, now_ms, &policy, 64, &mut Vec::new());
            let mut probes = Vec::new();
            for probe in sweeper.take_probes() {
                lab.core.probe(&lab.tables, lab.now_ns, &probe, &mut |frame, _| {
                    probes.push(frame.packet().to_vec());
                });
            }
            probes
        };
        set_health(&mut lab, false);
        lab.advance_ms(4_000);
        assert_eq!(set_health(&mut lab, false), Vec::<Vec<u8>>::new());
        let send_data = |lab: &mut Lab| lab.sent(&data.bytes());
        assert_eq!(verified_endpoints(&send_data(&mut lab)).1, dead, "the backend may recover");
        lab.advance_ms(1_000);
        // The director sends the client a probe (an ACK with an old sequence number). The probe makes even a client
        // that only receives data send a segment, which the director can answer with a reset.
        let probes = set_health(&mut lab, false);
        let old = Packet::tcp(vip, client, ACK, 7, 105).generated_by_director(true).bytes();
        assert_eq!(probes, reset_after.map(|_| old).into_iter().collect::<Vec<_>>());
        let answer = send_data(&mut lab);
        match reset_after {
            None => assert_eq!(verified_endpoints(&answer).1, dead),
            Some(_) => {
                let reset = Packet::tcp(vip, client, RST, 8, 0).generated_by_director(true);
                assert_eq!(answer, reset.bytes());
                assert!(lab.table.session_of(client, vip).flags.closing());
            }
        }
    }
}

#[test]
fn sessions_keep_their_backend_when_no_backend_is_healthy() {
    for first in [
        Packet::udp(at(CLIENT, 40_000), at(VIP, DNS)),
        Packet::tcp(at(CLIENT, 40_000), at(VIP, WEB), SYN, 100, 0),
    ] {
        let (mut lab, _, backend, _) = open_session(&first);
        lab.tables = ForwardingTables::build(&cluster(), ME, &|_| false, next_hops(), None);
        lab.advance_ms(2_000);
        let (verdict, bytes) = lab.process_one(&first.bytes());
        assert_eq!((verdict, verified_endpoints(&bytes).1), (Verdict::Transmit, backend));
    }
}

/// The session's owner has died with the backend, whose last data did not reach the client.
#[test]
fn survivor_keeps_probing_clients_without_a_leader() {
    let (client, vip) = (at(CLIENT, 40_000), at(VIP, WEB));
    let (mut owner, local, dead, id) = open_session(&Packet::tcp(client, vip, SYN, 100, 0));
    owner.sent(&Packet::tcp(dead, local, SYN | ACK, 7, 101).bytes());
    owner.sent(&Packet::tcp(client, vip, ACK, 101, 8).bytes());
    owner.sent(&Packet::tcp(dead, local, ACK, 8, 101).payload(b"lost").bytes());
    let (mut lab, mut cluster) = (Lab::new(), cluster());
    lab.table.tick(lab.now_ns / MS);
    lab.table.created(&SessionRecord { owner: OTHER, ..owner.table.session_of(client, vip) });
    cluster.listeners.get_mut("web").unwrap().spec.options.reset_dead_after_ms = Some(0);
    lab.tables = ForwardingTables::build(&cluster, ME, &|backend| backend != id, next_hops(), None)
        .with_dead_since(lab.now_ns / MS, |_| true, None);
    let policy = SweepPolicy { quorum: ShardSet::NONE, departed: &[OTHER], ..SweepPolicy::STEADY };
    let expected = Packet::tcp(vip, client, ACK, 7, 101).generated_by_director(true).bytes();
    let (mut sweeper, mut seconds) = (Sweeper::new(&lab.table), Vec::new());
    for second in 0..60 {
        sweeper.step(&lab.table, &lab.tables, lab.now_ns / MS, &policy, 64, &mut Vec::new());
        for probe in sweeper.take_probes() {
            lab.core.probe(&lab.tables, lab.now_ns, &probe, &mut |frame, _| {
                assert_eq!(frame.packet(), expected);
                seconds.push(second);
            });
        }
        lab.advance_ms(1_000);
    }
    assert!(seconds.starts_with(&[0, 1, 2]) && seconds.last() > Some(&50), "{seconds:?}");
    assert!(seconds.len() < 15, "{seconds:?}");
}
