//! Tests that sessions of every mode enter the fast lane, and that their flow entries follow the configuration.
//!
//! The fast lane is the XDP program's forwarding of established sessions inside the kernel, without a worker thread.
//! These tests use its model.

use holdfast_director::core::{CoreConfig, DropReason, Verdict};
use holdfast_director::fast_lane::{FastLane, XdpOutcome};
use holdfast_director::session::SessionTable;
use holdfast_director::tables::{ForwardingTables, NextHop, NextHops};
use holdfast_schema::cluster::{ClusterState, LipAssignment};
use holdfast_schema::config::{ClientAddress, ListenerOptions, Tunnel};
use holdfast_schema::flow::Protocol::{self, Tcp, Udp};
use holdfast_schema::prefix::Prefix;
use holdfast_schema::protection::{CommitTable, Mode, Plan};
use holdfast_schema::session::ForwardingMode::{self, Dnat, DsrL2, DsrTunnel, FullNat};
use holdfast_schema::session::{SessionFlags, SessionSink};

use super::dual_stack::*;
use super::fragments::split;
use super::support::packet::{ACK, FIN, SYN};
use super::support::*;

/// Returns the frame that the XDP program sends for a packet while the worker is idle, if it forwards the packet.
fn xdp(case: &mut Case, packet: &[u8]) -> Option<Vec<u8>> {
    // The model's packets would count for the listener, but not for the worker.
    case.lab.skip_counter_slot_checks();
    let fast_lane = case.lab.table.fast_lane().unwrap();
    let now_ms = case.lab.now_ns / MS;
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
        let src = case.server;
        let dst = read(&first).src;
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
    case.lab.table.flow_entries().revalidate(&case.lab.tables);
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

fn collect_notices(case: &mut Case) {
    while case.lab.core.collect_notices(&case.lab.tables, case.lab.now_ns, 0) {}
}

/// Repeats a packet of `establish` with other flags and numbers.
fn like(packet: &[u8], tcp: (u8, u32, u32)) -> Vec<u8> {
    let seen = read(packet);
    write(&PacketSpec { src: seen.src, dst: seen.dst, protocol: Tcp, tcp, payload: b"" })
}

#[test]
fn worker_handles_the_opening_handshake_below_format_11() {
    for (mode, in_fast_lane) in [(Mode::Forward, true), (Mode::Off, false)] {
        let mut case = Case::new(FullNat, (false, false), ListenerOptions::default());
        case.lab.table.set_plan(&Plan { mode, ..Plan::OFF });
        collect_notices(&mut case);
        let syn = case.lab.sent(&write(&case.to_vip(Tcp, (SYN, 100, 0), b"")));
        assert_eq!(read(&syn).tcp.0, SYN);
        let key = case.session(Tcp).unwrap().key;
        assert_eq!(case.lab.table.flow_entries().is_in_fast_lane(&key), in_fast_lane, "{mode:?}");
    }
}

#[test]
fn closing_handshake_in_fast_lane_has_same_result_as_in_worker() {
    let client_first = [(0, FIN, 108, 901), (1, 0, 901, 109), (1, FIN, 901, 109)];
    let backend_first = [(1, FIN, 901, 108), (0, 0, 108, 902), (0, FIN, 108, 902)];
    for (mode, ipv6) in [FullNat, Dnat, DsrL2].into_iter().flat_map(|m| [(m, false), (m, true)]) {
        for steps in [client_first, backend_first] {
            let [fast, slow] = [true, false].map(|in_fast_lane| {
                let mut case = Case::new(mode, (ipv6, ipv6), ListenerOptions::default());
                let packets = establish(&mut case, mode, Tcp);
                let mut frames = Vec::new();
                collect_notices(&mut case);
                for (side, fin, seq, ack) in steps {
                    let Some(packet) = packets.get(side) else { continue };
                    let packet = like(packet, (ACK | fin, seq, ack));
                    frames.push(if in_fast_lane {
                        xdp(&mut case, &packet).expect("passed to the worker")
                    } else {
                        case.lab.sent(&packet)
                    });
                    collect_notices(&mut case);
                }
                let session = case.session(Tcp).unwrap();
                assert!(
                    session.flags.closing()
                        && !case.lab.table.flow_entries().is_in_fast_lane(&session.key)
                );
                let mut registrations = 0;
                case.lab.core.take_young(|_| {
                    registrations += 1;
                    true
                });
                (frames, session, registrations)
            });
            assert_eq!(fast, slow, "{mode:?} {steps:?}");
        }
    }
}

#[test]
fn fin_goes_to_worker_unless_worker_reads_the_notices() {
    let mut case = Case::new(FullNat, (false, false), ListenerOptions::default());
    let fin = like(&establish(&mut case, FullNat, Tcp)[0], (FIN | ACK, 108, 901));
    assert_eq!(xdp(&mut case, &fin), None);
    collect_notices(&mut case);
    case.lab.advance_ms(100);
    assert_eq!(xdp(&mut case, &fin), None);
    collect_notices(&mut case);
    assert!(xdp(&mut case, &fin).is_some());
}

#[test]
fn stopping_worker_applies_its_notices_and_accepts_no_more() {
    let mut case = Case::new(FullNat, (false, false), ListenerOptions::default());
    let packets = establish(&mut case, FullNat, Tcp);
    collect_notices(&mut case);
    assert!(xdp(&mut case, &like(&packets[0], (FIN | ACK, 108, 901))).is_some());
    case.lab.core.close_notices(&case.lab.tables, case.lab.now_ns, 0);
    assert_eq!(xdp(&mut case, &like(&packets[1], (FIN | ACK, 901, 109))), None);
    // Unlike a query, a listing shows the record as the next process finds it.
    let mut flags = Vec::new();
    case.lab
        .table
        .inspection()
        .for_each(case.lab.now_ns / MS, |record, _| flags.push(record.flags.ending()));
    assert_eq!(flags, [true]);
}

#[test]
fn fragment_cannot_complete_a_segment_after_the_fins_of_a_proxy_session() {
    let options = ListenerOptions { client_address: ClientAddress::ProxyV2, ..Default::default() };
    let mut case = Case::new(FullNat, (false, false), options);
    let packets = establish(&mut case, FullNat, Tcp);
    let header_len = 28;
    case.lab.sent(&like(&packets[1], (ACK, 901, 108 + header_len)));
    let fragments = split(&write(&case.to_vip(Tcp, (ACK, 108, 901), &[7; 100])), 1, 64);
    case.lab.sent(&fragments[0]);
    collect_notices(&mut case);
    for (side, seq, ack) in [(0, 108, 901), (1, 901, 109 + header_len)] {
        assert!(xdp(&mut case, &like(&packets[side], (FIN | ACK, seq, ack))).is_some());
    }
    assert_eq!(case.lab.process_one(&fragments[1]).0, Verdict::Drop(DropReason::ProxyHeader));
}

#[test]
fn order_of_fins_does_not_depend_on_order_of_their_notices() {
    for backend_first in [true, false] {
        let mut case = Case::new(FullNat, (false, false), ListenerOptions::default());
        let packets = establish(&mut case, FullNat, Tcp);
        let backend_fin = like(&packets[1], (FIN | ACK, 901, 109 - u32::from(backend_first)));
        let client_fin = like(&packets[0], (FIN | ACK, 108, 901 + u32::from(backend_first)));
        collect_notices(&mut case);
        // A worker handles the client's FIN, and the notice of the backend's FIN is read last.
        for is_backend in [backend_first, !backend_first] {
            if is_backend {
                assert!(xdp(&mut case, &backend_fin).is_some())
            } else {
                _ = case.lab.sent(&client_fin)
            }
        }
        collect_notices(&mut case);
        let flags = case.session(Tcp).unwrap().flags;
        assert!(flags.closing());
        assert_eq!(flags.has(SessionFlags::BACKEND_CLOSED_FIRST), backend_first);
    }
}

#[test]
fn late_fin_notice_does_not_close_next_connection_from_same_port() {
    let mut case = Case::new(FullNat, (false, false), ListenerOptions::default());
    let fin = like(&establish(&mut case, FullNat, Tcp)[0], (FIN | ACK, 108, 901));
    let mut next = case.session(Tcp).unwrap();
    collect_notices(&mut case);
    assert!(xdp(&mut case, &fin).is_some());
    case.lab.advance_ms(5_000);
    case.lab.poll();
    next.incarnation.isn += 1_000_000;
    next.incarnation.stamp += 4_000;
    next.reply.dst_port += 64;
    case.lab.table.created(&next);
    collect_notices(&mut case);
    let session = case.session(Tcp).unwrap();
    assert_eq!((session.incarnation, session.flags.ending()), (next.incarnation, false));
}

#[test]
fn dsr_connection_works_if_its_syn_overtakes_previous_fin_notice() {
    let mut case = Case::new(DsrL2, (false, false), ListenerOptions::default());
    let packet = establish(&mut case, DsrL2, Tcp).remove(0);
    collect_notices(&mut case);
    assert!(xdp(&mut case, &like(&packet, (FIN | ACK, 108, 901))).is_some());
    case.lab.sent(&like(&packet, (SYN, 0x4000_0000, 0)));
    collect_notices(&mut case);
    let ack = (ACK, 0x4000_0001, 0x7000_0001);
    assert_eq!(read(&case.lab.sent(&like(&packet, ack))).tcp, ack);
}

#[test]
fn disabling_fast_lane_of_listener_affects_open_sessions() {
    let mut case = Case::new(FullNat, (false, false), ListenerOptions::default());
    let packet = establish(&mut case, FullNat, Tcp).remove(0);
    assert!(xdp(&mut case, &packet).is_some());
    reconfigure(&mut case, |cluster| {
        cluster.listeners.values_mut().for_each(|listener| listener.spec.options.fast_lane = false);
    });
    for _ in 0..2 {
        assert_eq!(xdp(&mut case, &packet), None);
        case.lab.sent(&packet);
    }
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

    let lip = ip("2001:db8:9::2");
    let server = ip("2001:db8:1::2");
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

#[test]
fn unrelated_changes_keep_flow_entries() {
    for mode in [FullNat, Dnat, DsrL2, DsrTunnel] {
        for ipv6 in family_pairs().filter(|(a, b)| a == b || matches!(mode, FullNat | DsrTunnel)) {
            let mut case = Case::new(mode, ipv6, ListenerOptions::default());
            let packets = establish(&mut case, mode, Tcp);
            reconfigure(&mut case, |cluster| {
                for listener in cluster.listeners.values_mut() {
                    listener.spec.options.deny = vec![Prefix::host(ip("192.0.2.9"))].into();
                }
                for other in cluster.listeners.values_mut().filter(|l| l.spec.name == "dark") {
                    (other.spec.options.fast_lane, other.spec.options.tunnel) =
                        (false, Tunnel::Gre);
                }
                cluster.groups.get_mut("dark").unwrap().spec.single_active = true;
            });
            assert!(packets.iter().all(|p| xdp(&mut case, p).is_some()), "{mode:?} {ipv6:?}");
        }
    }
}

#[test]
fn new_router_removes_only_the_entries_that_use_it() {
    let mut case = Case::new(FullNat, (false, false), ListenerOptions::default());
    let moved = establish(&mut case, FullNat, Tcp).remove(1);
    let route = |to, dst_mac| (to, Some(NextHop { src_mac: MAC_ME, dst_mac, mtu: 1_500 }));
    let hops = NextHops::new(vec![
        route("0.0.0.0/0".parse().unwrap(), MAC_ROUTER),
        route(Prefix::host(case.server.ip()), MAC_BACKENDS),
        route(Prefix::host(case.client.ip()), [6; 6]),
    ]);
    case.client.set_ip(ip("198.51.100.99"));
    let other = establish(&mut case, FullNat, Tcp).remove(1);
    let new =
        ForwardingTables::build(&case.cluster, ME, &|_| true, hops.into(), Some(&case.lab.tables));
    case.lab.table.flow_entries().revalidate(&new);
    // A worker that still uses the old tables must not restore the entry.
    assert_eq!(case.lab.sent(&moved)[..6], MAC_ROUTER);
    case.lab.tables = new;
    assert!(xdp(&mut case, &other).is_some() && xdp(&mut case, &moved).is_none());
    case.lab.sent(&moved);
    assert_eq!(xdp(&mut case, &moved).unwrap()[..6], [6; 6]);
}

#[test]
fn finished_flows_yield_their_entries_and_busy_flows_do_not() {
    for (is_v6, capacity) in [(false, 8), (true, 4)] {
        let mut case = Case::new(FullNat, (is_v6, is_v6), ListenerOptions::default());
        let table = SessionTable::seeded(1_000, 500, ME, 1, 1);
        table.flow_entries().set_fast_lane(FastLane::without_program_for(1, [7; 4]).into());
        let config = CoreConfig::for_workers(1_000, 1);
        case.lab = Lab::with_table(table.into(), tables_of(&case.cluster), config);
        let open = |case: &mut Case, protocol| {
            case.client.set_port(case.client.port() + 1);
            establish(case, FullNat, protocol).remove(0)
        };
        let flows = Vec::from_iter((0..=capacity).map(|_| open(&mut case, Udp)));
        assert!(xdp(&mut case, &flows[capacity]).is_none(), "a busy flow was displaced");
        case.lab.advance_ms(1_500);
        case.lab.table.tick(case.lab.now_ns / MS);
        assert!(xdp(&mut case, &flows[0]).is_some());
        let new = open(&mut case, Tcp);
        let forwarded =
            [&new, &flows[0], &flows[1], &flows[2]].map(|p| xdp(&mut case, p).is_some());
        assert_eq!(forwarded, [true, true, false, true], "IPv6: {is_v6}");
    }
}
