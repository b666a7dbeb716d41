//! Tests attaching and detaching the XDP program, and changes to the interface while the program is attached.
//!
//! A `Pool` is the set of worker threads that receive packets from the program. A `Link` is a veth pair.

use std::process::Command;

use holdfast_director::steering::AttachedMode;
use holdfast_director::worker::Pool;
use holdfast_director::xdp::{Interface, XdpError};
use holdfast_schema::config::XdpMode;
use holdfast_schema::flow::Addr;
use holdfast_test_support::link::{ETHTOOL_SGRO, Link, RawSocket, wait_for};
use holdfast_test_support::{privileged, skipped};

use crate::reflector::{GREETING, Reflector, VIP, config, datagram, reflected, start, start_after};

#[test]
fn skb_mode_disables_gro_and_restores_it() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    link.director.ethtool("d0", ETHTOOL_SGRO, 1);
    let gro_enabled =
        || link.director.run(|| Interface::open("d0").unwrap().merges_packets().unwrap());
    assert!(gro_enabled());
    let pool = start(&link, &config(1, XdpMode::Skb)).unwrap();
    assert!(!gro_enabled());
    pool.stop();
    assert!(gro_enabled());
}

#[test]
fn unusable_interface_or_worker_count_is_refused_with_advice() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let error = start(&link, &config(2, XdpMode::Native)).unwrap_err();
    assert!(matches!(error, XdpError::TooFewQueues { available: 1, requested: 2, .. }), "{error}");
    assert!(error.to_string().contains("ethtool -L d0 combined 2"));
    let error = start(&link, &config(0, XdpMode::Native)).unwrap_err();
    assert!(matches!(error, XdpError::WorkerCount { workers: 0, .. }), "{error}");

    let first = start(&link, &config(1, XdpMode::Native)).unwrap();
    let error = start(&link, &config(1, XdpMode::Auto)).unwrap_err();
    assert!(error.to_string().contains("queue"), "{error}");
    drop(first);

    link.director.ip("link set d0 mtu 9300");
    let error = start(&link, &config(1, XdpMode::Native)).unwrap_err();
    assert!(matches!(error, XdpError::MtuTooLarge { mtu: 9300, .. }), "{error}");
    link.director.ip("link set d0 mtu 1500");
    link.director.ip("link set d0 down");
    let error = start(&link, &config(1, XdpMode::Native)).unwrap_err();
    assert!(error.to_string().contains("ip link set d0 up"), "{error}");
}

#[test]
fn bond_is_accepted_but_its_members_are_not() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let output = link
        .director
        .run(|| Command::new("ip").args(["link", "add", "b0", "type", "bond"]).output().unwrap());
    if !output.status.success() {
        return skipped("the test of bonds, which this kernel does not support");
    }
    link.director.ip("link set d0 down");
    link.director.ip("link set d0 master b0");
    link.director.ip("link set b0 up");
    let error = link.director.run(|| Interface::open("d0")).unwrap_err();
    assert!(matches!(error, XdpError::BondMember { .. }), "{error}");
    assert!(link.director.run(|| Interface::open("b0")).unwrap().is_bond());
}

#[test]
fn removing_the_interface_stops_the_worker() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let pool = start(&link, &config(1, XdpMode::Native)).unwrap();
    link.director.ip("link del d0");
    wait_for("the worker's failure", || pool.failure().is_some());
    let last = pool.heartbeats()[0].last_ns();
    let failure = pool.failure().unwrap();
    assert!(failure.contains("queue 0"), "{failure}");
    assert_eq!(pool.heartbeats()[0].last_ns(), last, "no heartbeats after the failure");
}

/// Not a real test: `killing_the_process_detaches_its_program` runs it in a child process.
#[test]
fn helper_that_holds_the_program_until_it_is_killed() {
    if std::env::var_os("HOLDFAST_TEST_HOLD").is_none() {
        return;
    }
    let pool = Pool::start(&config(1, XdpMode::Native), [Addr::from(VIP)], [], |_, _| Reflector {
        announce: true,
    });
    let _pool = pool.expect("cannot attach the XDP program");
    loop {
        std::thread::park();
    }
}

#[test]
fn killing_the_process_detaches_its_program() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let raw: RawSocket = link.raw();
    let mut child = link.director.run(|| {
        Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "attaching::helper_that_holds_the_program_until_it_is_killed"])
            .env("HOLDFAST_TEST_HOLD", "1")
            .spawn()
            .unwrap()
    });
    raw.receive_matching("the child's greeting", |f| f == GREETING);
    let occupied = start(&link, &config(1, XdpMode::Native));
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(occupied.is_err());
    let mut pool = None;
    wait_for("the interface to be free", || {
        pool = start(&link, &config(1, XdpMode::Native)).ok();
        pool.is_some()
    });
}

#[test]
fn new_program_replaces_the_previous_one() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let native = config(1, XdpMode::Native);
    let old = start(&link, &native).unwrap();
    let previous = old.link();
    old.stop();
    let raw = link.raw();
    let reflects = |pool: &Pool| {
        let frame = datagram(VIP, 1000);
        raw.send(&frame);
        raw.receive_matching("the reflected frame", |f| f == reflected(&frame));
        assert_eq!(pool.mode(), &AttachedMode::Native);
    };
    let next = start_after(previous, &link, &native).unwrap();
    reflects(&next);
    // The previous BPF link is in native mode and would block SKB mode, so the new pool must release it.
    let previous = next.link();
    next.stop();
    start_after(previous, &link, &config(1, XdpMode::Skb)).unwrap().stop();
    // A previous BPF link to an interface that no longer exists is ignored.
    let elsewhere = Link::new(1);
    let foreign = start(&elsewhere, &native).unwrap().link();
    drop(elsewhere);
    reflects(&start_after(foreign, &link, &native).unwrap());
}

#[test]
fn queue_count_changes_are_detected() {
    if !privileged() || !holdfast_test_support::installed(&["ethtool"]) {
        return;
    }
    let link = Link::new(2);
    // With native XDP, each end of a veth pair receives on as many queues as the other end sends on.
    link.peer.command("ethtool", "-L p0 rx 1 tx 1");
    link.director.command("ethtool", "-L d0 rx 1 tx 1");
    let pool = start(&link, &config(1, XdpMode::Native)).unwrap();
    assert_eq!((pool.unserved_queues(), pool.workers_without_tx_queue()), (0, 0));
    link.director.command("ethtool", "-L d0 rx 2 tx 2");
    wait_for("the second queue", || pool.unserved_queues() == 1);
    link.director.command("ethtool", "-L d0 rx 1 tx 1");
    wait_for("one queue again", || pool.unserved_queues() == 0);
}

/// An interface that is quickly re-created under its old name is still a different interface.
#[test]
fn recreated_interface_is_detected_as_replaced() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let interface = link.director.run(|| Interface::open("d0")).unwrap();
    assert!(!interface.is_replaced());
    link.director.ip("link set d0 name d1");
    assert!(!interface.is_replaced(), "no other interface has the old name");
    link.director.ip("link add d0 type veth peer name d2");
    assert!(interface.is_replaced());
}
