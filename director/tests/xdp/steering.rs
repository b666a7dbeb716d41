//! Tests steering on a real kernel and a veth pair: which packets the XDP program redirects to the workers' sockets,
//! and which packets it passes to the kernel.
//!
//! A local IP (LIP) is a source address that directors use towards backends. A `Pool` is the set of worker threads. In
//! these tests, the workers reflect each frame back to its sender.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{Icmpv4Type, Icmpv6Type, PacketBuilder};
use holdfast_director::steering::AttachedMode;
use holdfast_director::worker::{Pool, Waker};
use holdfast_schema::config::XdpMode;
use holdfast_schema::flow::{Addr, Protocol};
use holdfast_test_support::link::{DIRECTOR_MAC, Link, PEER_MAC, wait_for};
use holdfast_test_support::privileged;

use crate::reflector::{
    LIP, Reflector, VIP, config, datagram, is_greeting, mode_of, reflected, start,
};

fn assert_steers(mode: XdpMode) {
    let link = Link::new(1);
    let pool = start(&link, &config(1, mode)).unwrap();
    assert_eq!(mode_of(&pool) == Some(AttachedMode::Native), mode == XdpMode::Native);
    let raw = link.raw();
    for to in [VIP, LIP] {
        let frame = datagram(to, 1000);
        raw.send(&frame);
        raw.receive_matching("the reflected frame", |f| f == reflected(&frame));
    }
    // The kernel still receives its own traffic: ARP, and TCP to the interface's address.
    let listener = link.director.run(|| TcpListener::bind("192.0.2.1:80").unwrap());
    let mut client = link.peer.run(|| TcpStream::connect("192.0.2.1:80").unwrap());
    client.write_all(b"hello").unwrap();
    let mut received = [0; 5];
    listener.accept().unwrap().0.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"hello");
    let counters = pool.counters().unwrap();
    assert_eq!(counters.steer.redirected, 2);
    assert!(counters.steer.passed >= 2, "{counters:?}");
    assert_eq!((counters.queues[0].io.received, counters.queues[0].io.transmitted), (2, 2));
    assert_eq!(counters.queues[0].kernel.rx_dropped, 0);
    pool.stop();
}

#[test]
fn native_mode_steers_only_vips_and_local_ips() {
    if privileged() {
        assert_steers(XdpMode::Native);
    }
}

#[test]
fn tc_hook_steers_only_vips_and_local_ips() {
    if privileged() {
        assert_steers(XdpMode::Tc);
    }
}

#[test]
fn jumbo_frames_are_forwarded_intact() {
    if !privileged() {
        return;
    }
    for mode in [XdpMode::Native, XdpMode::Tc] {
        let link = Link::new(1);
        link.director.ip("link set d0 mtu 9000");
        link.peer.ip("link set p0 mtu 9000");
        let pool = start(&link, &config(1, mode)).unwrap();
        assert_eq!(mode_of(&pool) == Some(AttachedMode::Native), mode == XdpMode::Native);
        let raw = link.raw();
        for length in [20, 3_900, 8_958] {
            let builder = PacketBuilder::ethernet2(PEER_MAC, DIRECTOR_MAC)
                .ipv4([192, 0, 2, 2], VIP.octets(), 64)
                .udp(1000, 4242);
            let payload: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let mut frame = Vec::new();
            builder.write(&mut frame, &payload).unwrap();
            raw.send(&frame);
            raw.receive_matching("the reflected frame", |f| f == reflected(&frame));
        }
        let counters = pool.counters().unwrap().queues[0];
        assert_eq!((counters.io.received, counters.io.transmitted), (3, 3), "{mode:?}");
    }
}

#[test]
fn steering_handles_vlan_tags_fragments_and_broken_headers() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let pool = start(&link, &config(1, XdpMode::Native)).unwrap();
    let raw = link.raw();
    let frame = datagram(VIP, 1000);

    let mut tagged = frame.clone();
    tagged.splice(12..12, [0x81, 0, 0, 5]);
    raw.send(&tagged);
    wait_for("the tagged frame's drop", || pool.counters().unwrap().steer.dropped_vlan == 1);
    let mut twice = tagged.clone();
    twice.splice(12..12, [0x88, 0xa8, 0, 6]);
    raw.send(&twice);
    wait_for("the twice tagged frame's drop", || pool.counters().unwrap().steer.dropped_vlan == 2);

    // A fragment has no ports, but is still addressed to the VIP.
    let mut fragment = frame.clone();
    fragment[20..22].copy_from_slice(&[0x20, 0x10]);
    raw.send(&fragment);
    raw.receive_matching("the reflected fragment", |f| f == reflected(&fragment));

    let before = pool.counters().unwrap().steer.dropped_malformed;
    raw.send(&frame[..30]);
    let mut version = frame.clone();
    version[14] = 0x65;
    raw.send(&version);
    wait_for("the broken frames' drop", || {
        pool.counters().unwrap().steer.dropped_malformed == before + 2
    });
}

#[test]
fn ipv6_addresses_are_steered() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let vip: std::net::Ipv6Addr = "2001:db8::10".parse().unwrap();
    let pool = start(&link, &config(1, XdpMode::Native)).unwrap();
    pool.set_addresses([Addr(vip.octets())], []).unwrap();
    let builder =
        PacketBuilder::ethernet2(PEER_MAC, DIRECTOR_MAC).ipv6([1; 16], vip.octets(), 64).udp(1, 2);
    let mut frame = Vec::new();
    builder.write(&mut frame, &[7; 20]).unwrap();
    let raw = link.raw();
    raw.send(&frame);
    raw.receive_matching("the reflected frame", |f| f == reflected(&frame));
    // Packets for the old addresses are passed to the kernel again.
    let passed = pool.counters().unwrap().steer.passed;
    raw.send(&datagram(VIP, 1000));
    wait_for("the old VIP's packet", || pool.counters().unwrap().steer.passed > passed);
}

/// Builds the ICMP error that a router sends to a client about the client's datagram to port `port` of a backend.
fn error_about_a_packet_to(port: u16, ipv6: bool) -> Vec<u8> {
    let mut quote = Vec::new();
    let mut frame = Vec::new();
    let link = PacketBuilder::ethernet2(PEER_MAC, DIRECTOR_MAC);
    if ipv6 {
        let datagram = PacketBuilder::ipv6([9; 16], [7; 16], 60).udp(40_000, port);
        datagram.write(&mut quote, &[7; 20]).unwrap();
        let error = link.ipv6([8; 16], [9; 16], 64).icmpv6(Icmpv6Type::PacketTooBig { mtu: 1_400 });
        error.write(&mut frame, &quote).unwrap();
    } else {
        let datagram = PacketBuilder::ipv4([198, 51, 100, 9], [10, 1, 0, 7], 60).udp(40_000, port);
        datagram.write(&mut quote, &[7; 20]).unwrap();
        let needed = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1_400 };
        let error = link
            .ipv4([172, 16, 5, 1], [198, 51, 100, 9], 64)
            .icmpv4(Icmpv4Type::DestinationUnreachable(needed));
        error.write(&mut frame, &quote).unwrap();
    }
    frame
}

/// Backends that see their clients' real addresses send replies to those addresses, through the director.
#[test]
fn dnat_replies_are_steered_by_their_source() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let pool = start(&link, &config(1, XdpMode::Native)).unwrap();
    let raw = link.raw();
    let to = |dst, port, ipv6: bool| {
        let link = PacketBuilder::ethernet2(PEER_MAC, DIRECTOR_MAC);
        let net =
            if ipv6 { link.ipv6([7; 16], [9; 16], 64) } else { link.ipv4([10, 1, 0, 7], dst, 64) };
        let mut frame = Vec::new();
        net.udp(port, 40_000).write(&mut frame, &[7; 20]).unwrap();
        frame
    };
    let answer = |port, ipv6| to([198, 51, 100, 9], port, ipv6);
    let sources = [Addr::from_v4_octets([10, 1, 0, 7]), Addr([7; 16])];
    let sources = sources.map(|addr| (addr, 53, Protocol::Udp));
    // A fragment other than the first has payload bytes where the ports would be.
    let later_fragment = |ipv6: bool| {
        let mut frame = answer(54, ipv6);
        if ipv6 {
            (frame[19], frame[20]) = (frame[19] + 8, 44);
            drop(frame.splice(54..54, [17, 0, 0, 8, 0, 0, 0, 1]));
        } else {
            frame[21] = 1;
        }
        frame
    };
    link.director.run(|| pool.set_sources(&sources.into_iter().collect()).unwrap());
    // The same backends also reply to the director's own requests, and those replies belong to the kernel.
    let passed = pool.counters().unwrap().steer.passed;
    raw.send(&to([192, 0, 2, 1], 53, false));
    wait_for("the machine's own packet", || pool.counters().unwrap().steer.passed > passed);
    for ipv6 in [false, true] {
        let passed = pool.counters().unwrap().steer.passed;
        raw.send(&answer(54, ipv6));
        wait_for("the kernel's packet", || pool.counters().unwrap().steer.passed > passed);
        for frame in [answer(53, ipv6), later_fragment(ipv6)] {
            raw.send(&frame);
            raw.receive_matching("the reflected frame", |f| f == reflected(&frame));
        }
    }
    // A router's ICMP errors about the path to these backends are addressed to the same clients. The program steers
    // these errors to the workers too.
    for (ipv6, port, steered) in
        [(false, 53, true), (true, 53, true), (false, 54, false), (true, 54, false)]
    {
        let frame = error_about_a_packet_to(port, ipv6);
        let passed = pool.counters().unwrap().steer.passed;
        raw.send(&frame);
        if steered {
            drop(raw.receive_matching("the reflected error", |f| f == reflected(&frame)))
        } else {
            wait_for("the kernel's error", || pool.counters().unwrap().steer.passed > passed);
        }
    }
    pool.set_sources(&Default::default()).unwrap();
    let passed = pool.counters().unwrap().steer.passed;
    raw.send(&answer(53, false));
    wait_for("the kernel's packet", || pool.counters().unwrap().steer.passed > passed);
}

#[test]
fn any_number_of_workers_serves_all_queues() {
    if privileged() {
        for (mode, queues, workers) in [
            (XdpMode::Native, 2, 2),
            (XdpMode::Native, 5, 2),
            (XdpMode::Tc, 5, 2),
            (XdpMode::Tc, 1, 3),
        ] {
            let link = Link::new(queues);
            assert_all_workers_reflect(&link, &start(&link, &config(workers, mode)).unwrap());
        }
    }
}

fn assert_all_workers_reflect(link: &Link, pool: &Pool) {
    let raw = link.raw();
    let frames: Vec<Vec<u8>> = (0..64).map(|port| datagram(VIP, 3000 + port)).collect();
    for frame in frames.iter() {
        raw.send(frame);
    }
    let mut missing: Vec<Vec<u8>> = frames.iter().map(|f| reflected(f)).collect();
    wait_for("every frame to come back", || {
        while let Some(frame) = raw.receive() {
            missing.retain(|m| *m != frame);
        }
        missing.is_empty()
    });
    let counters = pool.counters().unwrap();
    assert_eq!(counters.steer.dropped_no_socket, 0);
    let received: Vec<u64> = counters.queues.iter().map(|q| q.io.received).collect();
    assert!(received.iter().all(|n| *n > 0), "{received:?}");
    assert_eq!(received.iter().sum::<u64>(), 64);
}

#[test]
fn idle_worker_can_send_and_keeps_its_heartbeat() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let raw = link.raw();
    let mut waker = None;
    let pool = link
        .director
        .run(|| {
            Pool::start(&config(1, XdpMode::Native), [], [], |_, w: Waker| {
                waker = Some(w);
                Reflector { announce: true }
            })
        })
        .unwrap();
    waker.unwrap().wake();
    raw.receive_matching("the worker's own frame", is_greeting);
    let first = pool.heartbeats()[0].last_ns();
    wait_for("the idle worker's next beats", || {
        pool.heartbeats()[0].last_ns() > first + 20_000_000
    });
    assert_eq!(pool.failure(), None);
}

#[test]
fn frame_for_other_mac_goes_to_kernel_and_mac_change_is_detected() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let pool = start(&link, &config(1, XdpMode::Native)).unwrap();
    let raw = link.raw();
    let mut frame = datagram(VIP, 1000);
    let passed = || pool.counters().unwrap().steer.passed;
    frame[5] = 0xd1;
    let before = passed();
    raw.send(&frame);
    wait_for("the stray frame to be passed on", || passed() > before);
    assert_eq!(pool.counters().unwrap().steer.redirected, 0);
    link.director.ip("link set d0 address 02:00:00:00:00:d1");
    wait_for("the new MAC address to take effect", || {
        raw.send(&frame);
        pool.counters().unwrap().steer.redirected > 0
    });
}

#[test]
fn priority_tag_is_not_treated_as_a_vlan() {
    if !privileged() {
        return;
    }
    for mode in [XdpMode::Native, XdpMode::Tc] {
        let link = Link::new(1);
        let _pool = start(&link, &config(1, mode)).unwrap();
        let raw = link.raw();
        let frame = datagram(VIP, 1000);
        let mut priority_tagged = frame.clone();
        priority_tagged.splice(12..12, [0x81, 0, 0xa0, 0]);
        raw.send(&priority_tagged);
        raw.receive_matching("the frame without its tag", |f| f == reflected(&frame));
    }
}
