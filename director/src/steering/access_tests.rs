//! Tests access lists and the port ranges of `dnat` backends by running both XDP programs in the kernel. The expected
//! verdicts come from the reference model of the forwarding tables.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{Icmpv4Type, PacketBuilder};
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::prefix::Prefix;
use holdfast_test_support::privileged;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::Steering;
use super::attach::AT_XDP;
use super::tests::{XDP_DROP, XDP_PASS, XDP_REDIRECT, run};
use crate::tables::access_tests::{
    build, denied_by, is_dnat_reply, random_cluster, random_reply, random_request,
};
use crate::tables::{ForwardingTables, fixture};

fn load(frame_bytes: u32) -> Steering {
    Steering::for_test(16, frame_bytes)
}

fn install(steering: &mut Steering, tables: &ForwardingTables) {
    steering.set_addresses(tables.vips(), []).unwrap();
    steering.set_sources(tables.dnat_sources()).unwrap();
    let maps = steering.access().clone();
    maps.install(tables.access(), |filters| steering.set_filters(&filters)).unwrap();
}

fn frame(key: &FlowKey) -> Vec<u8> {
    let (link, mut frame) = (PacketBuilder::ethernet2([2; 6], super::tests::MAC), Vec::new());
    let ip = match (key.src.to_ip(), key.dst.to_ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => link.ipv4(from.octets(), to.octets(), 64),
        _ => link.ipv6(key.src.0, key.dst.0, 64),
    };
    match key.protocol {
        Protocol::Tcp => ip.tcp(key.src_port, key.dst_port, 1, 512).write(&mut frame, &[7; 8]),
        Protocol::Udp => ip.udp(key.src_port, key.dst_port).write(&mut frame, &[7; 8]),
    }
    .unwrap();
    frame
}

fn verdict(program: &OwnedFd, frame: &[u8]) -> u32 {
    run(program, frame, frame.len()).unwrap()
}

#[test]
fn both_programs_match_the_model_for_random_lists() {
    if !privileged() {
        return;
    }
    for frame_bytes in [4_096, 9_274] {
        let (mut steering, rng) = (load(frame_bytes), &mut SmallRng::seed_from_u64(2));
        let (_socket, program) = (steering.add_idle_socket(), steering.program_fd(AT_XDP));
        let (mut previous, mut total) = (None, 0);
        for _ in 0..60 {
            let cluster = random_cluster(rng);
            let tables = build(&cluster, previous.as_ref());
            install(&mut steering, &tables);
            let mut counts: BTreeMap<_, _> = steering.access().dropped().unwrap();
            for _ in 0..200 {
                let key = random_request(rng);
                let listener = denied_by(&cluster, &key);
                let expected = if listener.is_some() { XDP_DROP } else { XDP_REDIRECT };
                assert_eq!(verdict(&program, &frame(&key)), expected, "{key:?}");
                if let Some(listener) = listener {
                    *counts.get_mut(&listener).unwrap() += 1;
                    total += 1;
                }
                let key = random_reply(rng);
                let expected = if is_dnat_reply(&cluster, &key) { XDP_REDIRECT } else { XDP_PASS };
                assert_eq!(verdict(&program, &frame(&key)), expected, "{key:?}");
            }
            assert_eq!(steering.access().dropped().unwrap(), counts);
            previous = Some(tables);
        }
        assert!(total > 1_000 && steering.counters().unwrap().dropped_denied == total, "{total}");
        install(&mut steering, &build(&fixture::cluster(&[1]), previous.as_ref()));
        assert_eq!(steering.access().entries(), (0, 0), "the old lists were removed");
    }
}

/// A cluster whose listener denies 10.0.0.0/8 and `extra`, except for 10.0.0.1.
fn cluster_denying(extra: impl Iterator<Item = Prefix>) -> ClusterState {
    let mut cluster = fixture::cluster(&[1]);
    let options = &mut cluster.listeners.get_mut("http").unwrap().spec.options;
    options.allow = vec!["10.0.0.1".parse().unwrap()].into();
    options.deny = extra.chain(["10.0.0.0/8".parse().unwrap()]).collect::<Vec<_>>().into();
    cluster
}

fn request_from(host: u8) -> Vec<u8> {
    let vip: IpAddr = fixture::VIP.parse().unwrap();
    frame(&FlowKey::new(Protocol::Tcp, ([10, 0, 0, host], 40_000).into(), (vip, 80).into()))
}

#[test]
fn icmp_errors_and_later_fragments_reach_the_worker() {
    if !privileged() {
        return;
    }
    let mut steering = load(4_096);
    let (_socket, program) = (steering.add_idle_socket(), steering.program_fd(AT_XDP));
    install(&mut steering, &build(&cluster_denying(std::iter::empty()), None));
    let (mut denied, mut error) = (request_from(2), Vec::new());
    PacketBuilder::ethernet2([2; 6], super::tests::MAC)
        .ipv4([10, 0, 0, 2], denied[30..34].try_into().unwrap(), 64)
        .icmpv4(Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Port))
        .write(&mut error, &denied[14..])
        .unwrap();
    // The checksum is where a destination port would be.
    error[36..38].copy_from_slice(&80u16.to_be_bytes());
    assert_eq!(verdict(&program, &error), XDP_REDIRECT);
    denied[20..22].copy_from_slice(&[0x20, 0]);
    assert_eq!(verdict(&program, &denied), XDP_DROP, "a first fragment");
    denied[20..22].copy_from_slice(&[0, 8]);
    assert_eq!(verdict(&program, &denied), XDP_REDIRECT, "a later fragment");
}

#[test]
fn list_changes_never_drop_an_admitted_client() {
    if !privileged() {
        return;
    }
    let mut steering = load(4_096);
    let (_socket, program) = (steering.add_idle_socket(), steering.program_fd(AT_XDP));
    let version = |n: u8| {
        let extra = (0..=255).map(|host| Prefix::host([11, 0, n, host].into()));
        build(&cluster_denying(extra), None)
    };
    install(&mut steering, &version(0));
    let (done, admitted, denied) = (AtomicBool::new(false), request_from(1), request_from(2));
    std::thread::scope(|scope| {
        let sender = scope.spawn(|| {
            let mut passed = 0;
            while !done.load(Ordering::Relaxed) {
                assert_eq!(verdict(&program, &admitted), XDP_REDIRECT);
                passed += u32::from(verdict(&program, &denied) != XDP_DROP);
            }
            passed
        });
        (1..=200).for_each(|n| install(&mut steering, &version(n)));
        done.store(true, Ordering::Relaxed);
        // Only a packet that is in the program at the moment of a change is left to the worker.
        assert!(sender.join().unwrap() <= 200);
    });
}
