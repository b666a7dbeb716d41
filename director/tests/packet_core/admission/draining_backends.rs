//! Tests the conditions under which a continuously active UDP flow is moved off a draining backend. A backend has
//! *vanished* if its discovery source no longer lists it.

use std::net::SocketAddrV4;

use etherparse::Icmpv4Type::DestinationUnreachable;
use etherparse::icmpv4::DestUnreachableHeader::{self, Host, Port};
use etherparse::{Icmpv6Type, PacketBuilder, icmpv6};
use holdfast_director::session::{SweepPolicy, Sweeper};

use super::director::*;
use crate::dual_stack::{Case, read, write};

const IDLE_MS: u64 = 10_000;
const FROM: SocketAddrV4 = SocketAddrV4::new(CLIENT, 2_000);

/// Returns a director that has two backends and one flow, which goes to backend 1.
fn with_flow(kind: (ForwardingMode, Protocol)) -> Director {
    let mut director = Director::new(kind, &[1], |_| {});
    director.cluster.listeners.get_mut("main").unwrap().spec.idle_timeout_ms = IDLE_MS as u32;
    director.install();
    assert_eq!(director.open(FROM), Ok(1));
    director.add_backend(1);
    director
}

/// Turns backend 1 into a discovered backend that has vanished.
fn vanish(director: &mut Director) {
    let mut backend = director.group().backends.remove("1").unwrap();
    let address = backend.spec.address;
    backend.spec.draining = true;
    director.group().backends.insert(discovered_name("list", address), backend);
    let backends = [(address, DiscoveredBackend { vanished: true, ..Default::default() })].into();
    let source = SourceState { backends, ..Default::default() };
    director.cluster.discovery.groups.insert("main".into(), [("list".into(), source)].into());
    director.install();
}

/// Sends a packet every half second, for at most three idle timeouts. Returns the time until a packet reaches backend
/// 2.
fn time_until_moved(director: &mut Director, is_answered: bool) -> Option<u64> {
    let mut sweeper = Sweeper::new(&director.lab.table);
    (500..=3 * IDLE_MS).step_by(500).find(|_| {
        if is_answered {
            director.send(&director.reply(FROM, ACK));
        }
        director.lab.advance_ms(500);
        director.install();
        let lab = &director.lab;
        let policy = SweepPolicy::STEADY;
        sweeper.step(&lab.table, &lab.tables, director.now_ms(), &policy, 64, &mut Vec::new());
        director.resume(FROM).unwrap() == 2
    })
}

/// Sends an ICMP error about the client's last packet, and checks that it is forwarded.
fn report(director: &mut Director, error: DestUnreachableHeader) {
    let reply = director.reply(FROM, ACK);
    let quote = Packet { src: reply.dst, dst: reply.src, ..reply.clone() }.ip_bytes();
    director.lab.sent(&icmp(
        *reply.src.ip(),
        *reply.dst.ip(),
        DestinationUnreachable(error),
        &quote,
    ));
}

#[test]
fn unanswered_flow_leaves_vanished_backend_after_idle_timeout() {
    for (mode, was_answered) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let mut director = with_flow((mode, Udp));
        assert_eq!(time_until_moved(&mut director, was_answered && !mode.is_direct()), None);
        vanish(&mut director);
        let moved_ms = time_until_moved(&mut director, false);
        assert_eq!(moved_ms, Some(IDLE_MS), "{mode:?} {was_answered}");
        assert_eq!(director.resume(FROM), Ok(2));
    }
}

#[test]
fn answered_flow_stays_with_vanished_backend_and_in_fast_lane() {
    let mut director = with_flow((FullNat, Udp));
    vanish(&mut director);
    assert_eq!(time_until_moved(&mut director, true), None);
    assert!(director.lab.table.flow_entries().is_in_fast_lane(&director.session(FROM).key));
    assert_eq!(time_until_moved(&mut director, false), Some(IDLE_MS - 500));
}

#[test]
fn flow_leaves_draining_backend_with_unreachable_port() {
    let drains = [vanish, |d: &mut Director| d.set_backend(1, |b| b.draining = true)];
    for (mode, drain) in [FullNat, Dnat].into_iter().flat_map(|mode| drains.map(|d| (mode, d))) {
        let mut director = with_flow((mode, Udp));
        (0..5).for_each(|_| assert_eq!(director.complete(FROM), Ok(1)));
        report(&mut director, Port);
        drain(&mut director);
        report(&mut director, Host);
        assert_eq!(director.resume(FROM), Ok(1), "neither error ends the flow");
        report(&mut director, Port);
        let mut other = director.peer();
        let ended = director.session(FROM);
        assert_eq!(director.resume(FROM), Ok(2), "{mode:?}");
        other.lab.table.created(&ended);
        assert_eq!(other.resume(FROM), Ok(2), "the end is part of the replicated session");
    }
}

#[test]
fn icmpv6_error_ends_flow_of_draining_backend() {
    let mut case = Case::new(FullNat, (true, true), ListenerOptions::default());
    let datagram = write(&case.to_vip(Udp, (0, 0, 0), b"query"));
    let sent = case.lab.sent(&datagram);
    let lip = read(&sent).src;
    let old = read(&sent).dst;
    let backends = &mut case.cluster.groups.get_mut("modes").unwrap().backends;
    let mut new = backends.values().next().unwrap().clone();
    backends.values_mut().for_each(|backend| backend.spec.draining = true);
    new.id = BackendId(case.cluster.next.backend);
    new.spec.address = "[2001:db8:1::2]:8080".parse().unwrap();
    backends.insert("new".into(), new.clone());
    case.cluster.next.backend += 1;
    case.lab.install(&case.cluster);
    let [from, to] = [old, lip].map(|end| holdfast_schema::flow::Addr::from(end.ip()).0);
    let mut error = Vec::new();
    PacketBuilder::ethernet2(MAC_ROUTER, MAC_ME)
        .ipv6(from, to, 60)
        .icmpv6(Icmpv6Type::DestinationUnreachable(icmpv6::DestUnreachableCode::Port))
        .write(&mut error, &sent[14..])
        .unwrap();
    case.lab.sent(&error);
    assert_eq!(read(&case.lab.sent(&datagram)).dst, new.spec.address);
}

#[test]
fn flow_stays_while_no_other_backend_is_available() {
    let mut director = with_flow((FullNat, Udp));
    director.set_unhealthy(&[2]);
    vanish(&mut director);
    report(&mut director, Port);
    assert_eq!(time_until_moved(&mut director, false), None);
    director.set_unhealthy(&[]);
    assert_eq!(director.resume(FROM), Ok(2));
}

#[test]
fn tcp_connection_stays_with_vanished_backend() {
    let mut director = with_flow((FullNat, Tcp));
    assert_eq!(director.complete(FROM), Ok(1));
    vanish(&mut director);
    report(&mut director, Port);
    assert_eq!(time_until_moved(&mut director, false), None);
    assert!(!director.session(FROM).flags.closing());
}
