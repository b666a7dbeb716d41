//! Tests backup backends, slow start, and groups without an available backend.

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{Icmpv4Type, SlicedPacket, TransportSlice};

use super::director::*;
use crate::dual_stack::{Case, read, write};

/// A director whose backends 1 and 2 are primary backends, and whose backend 3 is a backup backend.
fn with_backup(kind: (ForwardingMode, Protocol)) -> Director {
    let mut director = Director::new(kind, &[1, 1, 1], |o| o.scheduler = Scheduler::RoundRobin);
    director.set_backend(3, |b| b.backup = true);
    director
}

#[test]
fn backup_serves_only_without_primaries() {
    for kind in all_kinds() {
        let (mut director, from) = (with_backup(kind), client(1, 2_000));
        assert_eq!(director.shares(4), [2, 2, 0]);
        director.set_unhealthy(&[1]);
        assert_eq!(director.shares(4), [0, 4, 0]);
        director.set_unhealthy(&[1, 2]);
        assert_eq!(director.connect(from), Ok(3));
        director.set_unhealthy(&[]);
        assert_eq!(director.shares(4), [2, 2, 0]);
        assert_eq!(director.resume(from) == Ok(3), kind.1 == Tcp, "only flows fail back: {kind:?}");
    }
}

#[test]
fn too_few_primaries_yield_to_available_backup() {
    let mut director = with_backup((FullNat, Tcp));
    director.group().spec.min_healthy = Some(2);
    director.set_unhealthy(&[1]);
    assert_eq!(director.shares(4), [0, 0, 4]);
    director.set_unhealthy(&[1, 3]);
    assert_eq!(director.shares(4), [0, 4, 0]);
}

#[test]
fn backup_keeps_clients_until_failback() {
    let mut director = with_backup((FullNat, Tcp));
    director.transitions.on_backup.insert(GroupId(1));
    director.set_options(|o| o.persistence_ms = Some(60_000));
    assert_eq!(director.connect(client(1, 2_000)), Ok(3));
    director.transitions.on_backup.clear();
    director.install();
    assert_ne!(director.connect(client(1, 2_001)).unwrap(), 3);
}

#[test]
fn slow_start_scales_share_by_step() {
    for scheduler in [Scheduler::RoundRobin, Scheduler::LeastConnections, Scheduler::Maglev] {
        for step in [1, 5] {
            let mut director = Director::new((FullNat, Tcp), &[1, 1], |o| o.scheduler = scheduler);
            director.transitions.ramp.insert(backend_id(2), step);
            director.install();
            let share = director.shares(20 * (10 + u32::from(step)))[1];
            let tolerance = if scheduler == Scheduler::Maglev { 19 } else { 0 };
            assert!(
                share.abs_diff(20 * u32::from(step)) <= tolerance,
                "{scheduler:?} {step} {share}"
            );
        }
    }
}

#[test]
fn listener_without_backend_drops_or_rejects() {
    for kind in all_kinds() {
        let (mut director, from) = (with_backup(kind), client(1, 2_000));
        director.set_unhealthy(&[1, 2, 3]);
        assert_eq!(director.open(from), Err(DropReason::NoBackend));
        director.set_options(|o| o.no_backend = NoBackend::Reject);
        let (verdict, frame) = director.send(&director.syn(from));
        assert_eq!((verdict, &frame[..6]), (Verdict::Transmit, &MAC_ROUTER[..]));
        match SlicedPacket::from_ethernet(&frame).unwrap().transport.unwrap() {
            TransportSlice::Icmpv4(icmp) if kind.1 == Udp => {
                assert_eq!(
                    icmp.icmp_type(),
                    Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Port)
                );
                assert_eq!(icmp.payload(), director.syn(from).ip_bytes());
            }
            _ => {
                assert_eq!(verified_endpoints(&frame), (director.vip, from));
                assert_eq!(read(&frame).tcp, (RST | ACK, 0, ISN + 1));
            }
        }
        assert_eq!(director.count(Count::AnsweredRejected), 1);
        assert_eq!(director.lab.sums().opened(), 0);
    }
}

#[test]
fn ipv6_datagram_is_rejected_with_port_unreachable() {
    let options = ListenerOptions { no_backend: NoBackend::Reject, ..Default::default() };
    let mut case = Case::new(FullNat, (true, true), options);
    case.cluster.groups.get_mut("modes").unwrap().backends.clear();
    case.lab.install(&case.cluster);
    let frame = case.lab.sent(&write(&case.to_vip(Udp, (0, 0, 0), b"query")));
    let transport = SlicedPacket::from_ethernet(&frame).unwrap().transport;
    let Some(TransportSlice::Icmpv6(icmp)) = transport else { panic!("{transport:?}") };
    assert_eq!((icmp.type_u8(), icmp.code_u8()), (1, 4));
}

#[test]
fn icmp_rejections_are_rate_limited() {
    let mut director = Director::new((FullNat, Udp), &[], |o| o.no_backend = NoBackend::Reject);
    let syn = director.syn(client(1, 2_000));
    let verdicts: Vec<_> = (0..300).map(|_| director.send(&syn).0).collect();
    assert_eq!(
        (verdicts[0], verdicts[299]),
        (Verdict::Transmit, Verdict::Drop(DropReason::NoBackend))
    );
}
