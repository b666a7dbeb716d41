//! Tests that sessions of every mode enter the fast lane, and that their flow entries follow the configuration.
//!
//! The fast lane is the XDP program's forwarding of established sessions inside the kernel, without a worker thread.
//! These tests use its model.

use holdfast_director::core::{DropReason, Verdict};
use holdfast_director::fast_lane::XdpOutcome;
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::cluster::{ClusterState, LipAssignment};
use holdfast_schema::config::{ListenerOptions, Tunnel};
use holdfast_schema::flow::Protocol::{self, Tcp, Udp};
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode::{self, Dnat, DsrL2, DsrTunnel, FullNat};

use super::dual_stack::*;
use super::support::packet::{ACK, FIN, SYN};
use super::support::*;

/// Returns the frame that the XDP program sends for a packet while the worker is idle, if it forwards the packet.
fn xdp(case: &mut Case, packet: &[u8]) -> Option<Vec<u8>> {
    // The model's packets would count for the listener, but not for the worker.
    case.lab.skip_counter_slot_checks();
    let (fast_lane, now_ms) = (case.lab.table.fast_lane().unwrap(), case.lab.now_ns / MS);
    fast_lane.prepare(&case.lab.tables);
    fast_lane.activate(&case.lab.tables);
    let mut frame = packet.to_vec();
    match fast_lane.run_model(0, &mut frame, now_ms) {
        XdpOutcome::Forwarded => Some(frame),
        XdpOutcome::ToWorker(ticket) => {
            fast_lane.report_done(0, ticket.unwrap(), false);
            None
        }
    }
}

/// Establishes a session. Returns a packet of each side whose packets pass through the director.
fn establish(case: &mut Case, mode: ForwardingMode, protocol: Protocol) -> Vec<Vec<u8>> {
    let first = case.lab.sent(&write(&case.to_vip(protocol, (SYN, 100, 0), b"")));
    let mut packets = vec![write(&case.to_vip(protocol, (ACK, 101, 901), b"request"))];
    if !mode.is_direct() {
        let (src, dst) = (case.server, read(&first).src);
        let reply = |tcp| write(&PacketSpec { src, dst, protocol, tcp, payload: b"" });
        case.lab.sent(&reply((SYN | ACK, 900, 101)));
        packets.push(reply((ACK, 901, 101)));
    }
    for _ in 0..3 {
        case.lab.advance_ms(1);
        case.lab.sent(&packets[0]);
    }
    case.lab.poll();
    packets
}

/// Installs a changed configuration as the daemon does, which keeps the flow entries unless they have become invalid.
fn reconfigure(case: &mut Case, change: impl FnOnce(&mut ClusterState)) {
    change(&mut case.cluster);
    case.lab.tables =
        ForwardingTables::build(&case.cluster, ME, &|_| true, next_hops(), Some(&case.lab.tables));
}

#[test]
fn every_mode_forwards_the_same_bytes_in_the_fast_lane() {
    let tunnels = [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue].map(|tunnel| (DsrTunnel, tunnel));
    for (mode, tunnel) in
        [FullNat, Dnat, DsrL2].map(|mode| (mode, Tunnel::Ipip)).into_iter().chain(tunnels)
    {
        for ipv6 in family_pairs().filter(|(a, b)| a == b || matches!(mode, FullNat | DsrTunnel)) {
            let mut case = Case::new(mode, ipv6, ListenerOptions { tunnel, ..Default::default() });
            for packet in [Tcp, Udp].map(|protocol| establish(&mut case, mode, protocol)).concat() {
                let fast = xdp(&mut case, &packet);
                // New tables without a predecessor suspend the flow entries, so the worker compiles the rewrite again.
                let cluster = case.cluster.clone();
                let tables = std::mem::replace(&mut case.lab.tables, tables_of(&cluster));
                assert_eq!(xdp(&mut case, &packet), None);
                assert_eq!(fast, Some(case.lab.sent(&packet)), "{mode:?} {tunnel:?} {ipv6:?}");
                case.lab.tables = tables;
                case.lab.sent(&packet);
            }
        }
    }
}

#[test]
fn dsr_session_records_fast_lane_packets_but_not_forged_ones() {
    let mut case = Case::new(DsrL2, (true, true), ListenerOptions::default());
    establish(&mut case, DsrL2, Tcp);
    let segment = |case: &Case, tcp| write(&case.to_vip(Tcp, tcp, b""));
    case.lab.advance_ms(500);
    case.lab.poll();
    let genuine = segment(&case, (ACK, 108, 5_000_000));
    assert!(xdp(&mut case, &genuine).is_some());
    let client = case.session(Tcp).unwrap().client;
    assert_eq!((client.age_ms, client.seq, client.ack), (0, 108, 5_000_000));
    // With NAT, the fast lane would accept these numbers. Here they would make the forged FIN plausible.
    for flags in [ACK, FIN | ACK] {
        let forged = segment(&case, (flags, 9_000_000, 5_000_000));
        assert_eq!(xdp(&mut case, &forged), None);
        case.lab.sent(&forged);
    }
    assert!(!case.session(Tcp).unwrap().flags.closing());
    let reply = write(&PacketSpec {
        src: case.vip,
        dst: case.client,
        ..case.to_vip(Tcp, (ACK, 901, 108), b"")
    });
    assert_eq!(xdp(&mut case, &reply), None);
    assert_eq!(case.lab.process_one(&reply).0, Verdict::Drop(DropReason::DirectReply));
    case.lab.sent(&segment(&case, (FIN | ACK, 108, 5_000_000)));
    assert!(case.session(Tcp).unwrap().flags.closing());
    assert_eq!(xdp(&mut case, &genuine), None);
}

#[test]
fn tunnel_entries_follow_the_configuration() {
    let mut case = Case::new(DsrTunnel, (false, true), ListenerOptions::default());
    let packet = establish(&mut case, DsrTunnel, Tcp).remove(0);
    let options = |cluster: &mut ClusterState, change: &dyn Fn(&mut ListenerOptions)| {
        cluster.listeners.values_mut().for_each(|listener| change(&mut listener.spec.options));
    };
    let ends_after_change = |case: &mut Case| {
        assert_eq!(xdp(case, &packet), None, "the outdated entry was used");
        case.lab.sent(&packet);
        let (src, dst, _) = decapsulate(&xdp(case, &packet).unwrap(), Tunnel::Gre, false, CLASS);
        [src, dst]
    };
    reconfigure(&mut case, |_| ());
    assert!(xdp(&mut case, &packet).is_some());

    reconfigure(&mut case, |cluster| options(cluster, &|options| options.tunnel = Tunnel::Gre));
    assert_eq!(ends_after_change(&mut case), [ip(OWN_LIP_V6), case.server.ip()]);

    let (lip, server) = (ip("2001:db8:9::2"), ip("2001:db8:1::2"));
    reconfigure(&mut case, |cluster| {
        cluster.lips.remove(&ip(OWN_LIP_V6));
        cluster.lips.insert(lip, LipAssignment { owner: Some(ME), quarantined: false });
    });
    assert_eq!(ends_after_change(&mut case), [lip, case.server.ip()]);

    reconfigure(&mut case, |cluster| {
        cluster
            .groups
            .get_mut("modes")
            .unwrap()
            .backends
            .get_mut("b")
            .unwrap()
            .spec
            .address
            .set_ip(server);
    });
    assert_eq!(ends_after_change(&mut case), [lip, server]);

    let client = Prefix::host(case.client.ip());
    reconfigure(&mut case, |cluster| {
        options(cluster, &|options| options.deny = vec![client].into())
    });
    assert_eq!(xdp(&mut case, &packet), None);
    assert_eq!(case.lab.process_one(&packet).0, Verdict::Drop(DropReason::ClientDenied));
}
