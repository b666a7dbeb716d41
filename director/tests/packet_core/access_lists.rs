//! Tests how a worker enforces the listeners' `allow` and `deny` lists.
//!
//! The fast lane is the XDP program's forwarding of established sessions inside the kernel, without a worker thread.

use etherparse::Icmpv4Type;
use etherparse::icmpv4::DestUnreachableHeader;
use holdfast_director::core::{DropReason, Verdict};
use holdfast_director::fast_lane::XdpOutcome;
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::cluster::{ClusterState, ListenerId};
use holdfast_schema::config::ListenerOptions;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;

use super::dual_stack::{Case, write};
use super::fragments::split;
use super::support::packet::*;
use super::support::*;

const DENIED: Verdict = Verdict::Drop(DropReason::ClientDenied);

/// Gives every listener this `deny` list, and rebuilds the tables from the current ones as the daemon does.
fn deny(lab: &mut Lab, mut cluster: ClusterState, prefixes: &[Prefix]) {
    for listener in cluster.listeners.values_mut() {
        listener.spec.options.deny = prefixes.to_vec().into();
    }
    lab.tables = ForwardingTables::build(&cluster, ME, &|_| true, next_hops(), Some(&lab.tables));
    let fast_lane = lab.table.fast_lane().unwrap();
    fast_lane.prepare(&lab.tables);
    fast_lane.activate(&lab.tables);
    lab.table.flow_entries().revalidate(&lab.tables);
}

#[test]
fn denied_client_causes_no_session_and_no_query() {
    let mut lab = Lab::new();
    deny(&mut lab, cluster(), &[Prefix::host(CLIENT.into())]);
    let client = at(CLIENT, 20_000);
    let other = at([198, 51, 100, 8].into(), 20_000);
    let packets = [
        Packet::tcp(client, at(VIP, WEB), SYN, 100, 0),
        Packet::tcp(other, at(VIP, WEB), SYN, 100, 0),
        Packet::tcp(client, at(VIP, WEB), ACK, 101, 501),
        Packet::udp(client, at(VIP, GAME)),
        Packet::udp(other, at(VIP, DNS)),
    ];
    let results = lab.batch(&packets.map(|packet| packet.bytes()));
    let verdicts: Vec<Verdict> = results.into_iter().map(|(verdict, _)| verdict).collect();
    assert_eq!(verdicts, [DENIED, Verdict::Transmit, DENIED, DENIED, Verdict::Transmit]);
    assert_eq!((lab.table.stats().sessions, lab.take_queries().len()), (2, 0));
    // The counters outlast a change of the list.
    deny(&mut lab, cluster(), &["10.0.0.0/8".parse().unwrap()]);
    let counted: Vec<_> =
        lab.tables.access().dropped_by_workers().filter(|(_, n)| *n > 0).collect();
    assert_eq!(counted, [(ListenerId(1), 2), (ListenerId(6), 1)]);
}

#[test]
fn newly_denied_session_leaves_the_fast_lane() {
    let mut lab = Lab::new();
    // The model of the XDP program counts its packets per listener, but not in the worker's totals.
    lab.skip_counter_slot_checks();
    deny(&mut lab, cluster(), &[]);
    let client = at(CLIENT, 20_000);
    let vip = at(VIP, WEB);
    let key = FlowKey::new(Protocol::Tcp, client.into(), vip.into());
    let (local, backend) =
        verified_endpoints(&lab.sent(&Packet::tcp(client, vip, SYN, 100, 0).bytes()));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, 101).bytes());
    let request = Packet::tcp(client, vip, ACK, 101, 501).bytes();
    let reply = Packet::tcp(backend, local, ACK, 501, 101).bytes();
    let xdp_forwards = |lab: &mut Lab| {
        lab.poll();
        let fast_lane = lab.table.fast_lane().unwrap();
        fast_lane.run_model(0, &mut request.clone(), lab.now_ns / MS) == XdpOutcome::Forwarded
    };
    let to_backend = lab.sent(&request);
    assert!(xdp_forwards(&mut lab));

    deny(&mut lab, cluster(), &[Prefix::host(CLIENT.into())]);
    assert!(!xdp_forwards(&mut lab));
    assert_eq!(lab.process_one(&request).0, DENIED);
    // The backend's packets are still forwarded, but must not add the session to the fast lane again.
    for _ in 0..3 {
        lab.sent(&reply);
        assert!(!lab.table.flow_entries().is_in_fast_lane(&key));
    }
    assert_eq!(lab.process_one(&request).0, DENIED);
    // ICMP errors are not filtered, regardless of their source.
    let too_big = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1_400 };
    let quote = Packet::tcp(vip, client, ACK, 501, 101).ip_bytes();
    lab.sent(&icmp(CLIENT, VIP, Icmpv4Type::DestinationUnreachable(too_big), &quote));

    deny(&mut lab, cluster(), &["10.0.0.0/8".parse().unwrap()]);
    assert_eq!(lab.sent(&request), to_backend);
    assert!(lab.table.flow_entries().is_in_fast_lane(&key));
}

#[test]
fn fragments_and_extension_headers_are_filtered() {
    for is_v6 in [false, true] {
        let mut case =
            Case::new(ForwardingMode::FullNat, (is_v6, is_v6), ListenerOptions::default());
        let whole = write(&case.to_vip(Protocol::Udp, (0, 0, 0), &[7; 1_000]));
        let [started, unseen] = [1, 2].map(|id| split(&whole, id, 800));
        case.lab.sent(&started[0]);
        deny(&mut case.lab, case.cluster.clone(), &[Prefix::host(case.client.ip())]);
        let mut packets =
            vec![whole.clone(), started[1].clone(), unseen[1].clone(), unseen[0].clone()];
        if is_v6 {
            let mut with_options = whole;
            with_options[18..21].copy_from_slice(&[0x03, 0xf8, 60]);
            with_options.splice(54..54, [17, 0, 1, 4, 0, 0, 0, 0]);
            packets.push(with_options);
        }
        for (index, packet) in packets.iter().enumerate() {
            assert_eq!(case.lab.process_one(packet).0, DENIED, "packet {index}, IPv6: {is_v6}");
        }
        assert!(case.lab.take_queries().is_empty());
    }
}
