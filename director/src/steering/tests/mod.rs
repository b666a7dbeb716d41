//! Tests the verdicts of both steering programs by running them in the kernel (`BPF_PROG_TEST_RUN`).
//!
//! A steering program is the XDP program that directs each frame to a worker or to the kernel. One program handles
//! single-buffer frames, and the other handles jumbo frames.
#![allow(unsafe_code)] // capget and capset

mod direct;
mod requests;
mod shedding;
mod syns;

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{Icmpv4Type, Icmpv6Type, IpHeaders, PacketBuilder, PacketBuilderStep};
use holdfast_schema::flow::{Addr, Protocol};
use holdfast_test_support::{privileged, skipped};

use super::attach::{AT_TC, AT_XDP};
use super::{MAX_ADDRESSES, Steering, Wiring};
use crate::fast_lane::PortEntry;
use crate::fast_lane::layout::CARD_QUEUES;
use crate::fast_lane::tests::run::try_run;
use crate::xdp::{FrameLayout, Socket, SocketConfig};

pub(super) const XDP_DROP: u32 = 1;
pub(super) const XDP_PASS: u32 = 2;
pub(super) const XDP_REDIRECT: u32 = 4;
pub(crate) const TC_ACT_REDIRECT: u32 = 7;
const TC_ACT_UNSPEC: u32 = u32::MAX;

pub(super) const MAC: [u8; 6] = [2, 0, 0, 0, 0, 0xd0];
const CLIENT: u8 = 1;
const VIP: u8 = 2;
const BACKEND: u8 = 3;
const DIRECTOR: u8 = 4;

/// The interface on which the packets of a test run arrive.
pub(crate) const LOOPBACK: u32 = 1;

impl Steering {
    /// Loads the programs for one interface with the address `MAC`.
    pub(crate) fn for_test(sessions: u32, frame_bytes: u32) -> Steering {
        let layout = FrameLayout { chunk_bytes: 4_096, frame_bytes };
        let wiring = Wiring { interfaces: 1, pair: 99, workers: 1, translates_vips: false };
        let steering = Steering::load(sessions, layout, wiring).unwrap();
        steering.fast_lane.set_port(0, PortEntry { index: LOOPBACK, mac: MAC, accepts_xdp: false });
        steering
    }

    /// Adds a socket that receives nothing, for both hooks. The caller must keep the socket open.
    pub(crate) fn add_idle_socket(&self) -> impl Sized + use<> {
        let idle =
            Socket::with_memory(0, SocketConfig { chunks: 64, layout: FrameLayout::for_mtu(0) })
                .unwrap();
        for index in [0, CARD_QUEUES] {
            self.programs.lock().add_socket(index, &idle.0).unwrap();
        }
        idle
    }

    pub(crate) fn program_fd(&self, name: &str) -> OwnedFd {
        self.programs.lock().load(name).unwrap().as_fd().try_clone_to_owned().unwrap()
    }
}

fn address(host: u8, is_v6: bool) -> IpAddr {
    if is_v6 {
        [0x2001, 0xdb8, 0, 0, 0, 0, 0, host.into()].into()
    } else {
        [203, 0, 113, host].into()
    }
}

/// Runs a program over a frame whose first buffer has `linear` bytes.
pub(super) fn run(program: &OwnedFd, frame: &[u8], linear: usize) -> io::Result<u32> {
    Ok(try_run(program.as_fd(), frame, linear, 1)?.verdict)
}

fn packet(from: u8, to: u8, is_v6: bool) -> PacketBuilderStep<IpHeaders> {
    let link = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 1], MAC);
    match (address(from, is_v6), address(to, is_v6)) {
        (IpAddr::V4(from), IpAddr::V4(to)) => link.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => link.ipv6(from.octets(), to.octets(), 64),
        _ => unreachable!("both addresses belong to one family"),
    }
}

/// Returns test frames of one address family, each with a name and its expected verdict. The backend serves a `dnat`
/// (destination NAT) listener on UDP port 53.
fn cases(is_v6: bool) -> Vec<(&'static str, Vec<u8>, u32)> {
    let datagram = |from, to, ports: (u16, u16)| {
        let mut frame = Vec::new();
        packet(from, to, is_v6).udp(ports.0, ports.1).write(&mut frame, &[7; 20]).unwrap();
        frame
    };
    let error_about = |port| {
        let quote = datagram(CLIENT, BACKEND, (40_000, port));
        let mut frame = Vec::new();
        let error = packet(9, CLIENT, is_v6);
        let unreachable = DestUnreachableHeader::Port;
        if is_v6 {
            error.icmpv6(Icmpv6Type::PacketTooBig { mtu: 1_400 }).write(&mut frame, &quote[14..])
        } else {
            error
                .icmpv4(Icmpv4Type::DestinationUnreachable(unreachable))
                .write(&mut frame, &quote[14..])
        }
        .unwrap();
        frame
    };
    let one_byte_fragment = |from| {
        let mut frame = datagram(from, CLIENT, (53, 40_000));
        if is_v6 {
            frame[18..21].copy_from_slice(&[0, 9, 44]);
            frame.splice(54.., [17, 0, 0x05, 0xa8, 0, 0, 0, 1, 7]);
        } else {
            frame[16..22].copy_from_slice(&[0, 21, 0, 1, 0, 185]);
            frame.truncate(35);
        }
        frame
    };
    let mut bgp = Vec::new();
    packet(CLIENT, DIRECTOR, is_v6).tcp(179, 40_000, 1, 512).write(&mut bgp, &[0xff; 19]).unwrap();
    let query = datagram(CLIENT, VIP, (40_000, 53));
    let tagged = |frame: &[u8]| [&frame[..12], &[0x81, 0, 0, 5], &frame[12..]].concat();
    vec![
        ("ARP", [&query[..12], &[8, 6], &[0; 28]].concat(), XDP_PASS),
        ("BGP in a VLAN", tagged(&bgp), XDP_PASS),
        ("BGP", bgp, XDP_PASS),
        ("a query in a VLAN", tagged(&query), XDP_DROP),
        ("a query for another MAC address", [&[2; 6], &query[6..]].concat(), XDP_PASS),
        ("a truncated header", query[..33].to_vec(), XDP_DROP),
        ("a query", query, XDP_REDIRECT),
        ("a dnat reply", datagram(BACKEND, CLIENT, (53, 40_000)), XDP_REDIRECT),
        ("another port of the backend", datagram(BACKEND, CLIENT, (54, 40_000)), XDP_PASS),
        ("a one-byte fragment of a dnat reply", one_byte_fragment(BACKEND), XDP_REDIRECT),
        ("a one-byte fragment of another host", one_byte_fragment(9), XDP_PASS),
        ("an error about a dnat query", error_about(53), XDP_REDIRECT),
        ("an error about another port", error_about(54), XDP_PASS),
    ]
}

/// Loads the program for frames of `frame_bytes` bytes, and calls `check` with that program once for each test case.
fn for_each_case(program: &str, frame_bytes: u32, check: impl Fn(&OwnedFd, &str, &[u8], u32)) {
    if !privileged() {
        return;
    }
    let mut steering = Steering::for_test(16, frame_bytes);
    assert!(super::missing_barriers().is_some() || steering.fast_lane().closed_reason().is_none());
    let _socket = steering.add_idle_socket();
    let both = |host| [false, true].map(|is_v6| Addr::from(address(host, is_v6)));
    steering.set_addresses(both(VIP), []).unwrap();
    let sources = both(BACKEND).map(|addr| (addr, 53, Protocol::Udp));
    steering.set_sources(&sources.into_iter().collect()).unwrap();
    let program = steering.program_fd(program);
    for (is_v6, family) in [(false, "IPv4"), (true, "IPv6")] {
        for (name, frame, verdict) in cases(is_v6) {
            check(&program, &format!("{name}, {family}"), &frame, verdict);
        }
    }
}

#[test]
fn both_programs_steer_single_buffer_frames() {
    for frame_bytes in [4_096, 9_274] {
        for_each_case(AT_XDP, frame_bytes, |program, name, frame, verdict| {
            assert_eq!(run(program, frame, frame.len()).unwrap(), verdict, "{name}");
        });
    }
}

#[test]
fn tc_program_leaves_foreign_frames_to_other_programs() {
    for_each_case(AT_TC, 4_096, |program, name, frame, verdict| {
        // Skip the frames with truncated headers, because the kernel refuses to test-run a tc program on them.
        if name.starts_with("a truncated") {
            return;
        }
        let result = try_run(program.as_fd(), frame, frame.len(), 1).unwrap();
        match verdict {
            XDP_REDIRECT => assert_eq!(result.verdict, TC_ACT_REDIRECT, "{name}"),
            _ => assert_eq!((result.verdict, &result.frame[..]), (TC_ACT_UNSPEC, frame), "{name}"),
        }
    });
}

#[test]
fn hop_by_hop_header_does_not_change_a_packets_queue_or_ticket() {
    if !privileged() {
        return;
    }
    let mut steering = Steering::for_test(16, 4_096);
    let _socket = steering.add_idle_socket();
    let source = (Addr::from(address(BACKEND, true)), 80, Protocol::Tcp);
    steering.set_sources(&[source].into_iter().collect()).unwrap();
    let program = steering.program_fd(AT_TC);
    let mut plain = Vec::new();
    packet(BACKEND, CLIENT, true).tcp(80, 40_000, 1, 512).ack(1).write(&mut plain, &[7]).unwrap();
    let mut jumbo = [&plain[..54], &[6, 0, 0xc2, 4, 0, 1, 0, 0], &plain[54..]].concat();
    jumbo[18..21].fill(0);
    // The stamp begins with the port, the number of segments that have a ticket, and the queue.
    let [plain, jumbo] = [plain, jumbo].map(|frame| {
        let result = try_run(program.as_fd(), &frame, frame.len(), 1).unwrap();
        (result.verdict, result.frame[..4].to_vec())
    });
    assert_eq!((plain.0, &jumbo), (TC_ACT_REDIRECT, &plain));
}

/// The mlx5 driver leaves the first buffer of a frame empty. `BPF_PROG_TEST_RUN` cannot reproduce that exactly, because
/// it puts at least the Ethernet header into the first buffer.
#[test]
fn frame_with_headers_beyond_first_buffer_is_steered() {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version = release.split(['.', '-']).take(2).map(|part| part.trim().parse::<u32>().unwrap());
    if version.lt([6, 18]) {
        return skipped("the XDP program's test with a short first buffer, which needs Linux 6.18");
    }
    for_each_case(AT_XDP, 9_274, |program, name, frame, verdict| {
        for linear in 14..frame.len() {
            let got = run(program, frame, linear).unwrap();
            assert_eq!(got, verdict, "{name}, {linear} bytes in the first buffer");
        }
    });
}

/// The verifier is stricter without `CAP_PERFMON`. The daemon then runs without the fast lane (forwarding inside the
/// XDP program).
#[test]
fn both_programs_load_without_cap_perfmon() {
    if !privileged() {
        return;
    }
    let load = || {
        const CAP_SYS_ADMIN: u32 = 21;
        const CAP_PERFMON: u32 = 38;
        // The header selects capability version 3 and this thread. The data are the effective, permitted and
        // inheritable sets, in two halves.
        let mut header = [0x2008_0522_u32, 0];
        let mut sets = [[0u32; 3]; 2];
        // SAFETY: both arguments have the layout of that version, and outlive the call.
        assert_eq!(unsafe { libc::syscall(libc::SYS_capget, &raw mut header, &raw mut sets) }, 0);
        sets[0][0] &= !(1 << CAP_SYS_ADMIN);
        sets[1][0] &= !(1 << (CAP_PERFMON - 32));
        // SAFETY: as above. Only this short-lived thread loses capabilities.
        assert_eq!(unsafe { libc::syscall(libc::SYS_capset, &raw mut header, &raw mut sets) }, 0);
        for frame_bytes in [4_096, 9_274] {
            Steering::for_test(16, frame_bytes).program_fd(AT_XDP);
        }
    };
    std::thread::spawn(load).join().unwrap();
}

#[test]
fn limits_match_the_bpf_source() {
    let source = include_str!("../../../bpf/classify.h");
    assert!(source.contains(&format!("#define MAX_ADDRESSES {MAX_ADDRESSES}\n")));
}
