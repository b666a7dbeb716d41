//! Tests attaching and detaching the XDP program, and changes to the interface while the program is attached.
//!
//! A `Pool` is the set of worker threads that receive packets from the program. A `Link` is a veth pair.

use std::process::Command;

use holdfast_director::steering::{AttachedMode, remove_leftovers};
use holdfast_director::worker::{Pool, PoolConfig};
use holdfast_director::xdp::{Interface, XdpError};
use holdfast_schema::config::XdpMode;
use holdfast_schema::flow::Addr;
use holdfast_test_support::link::{Link, RawSocket, wait_for};
use holdfast_test_support::{installed, privileged, skipped};

use crate::reflector::{
    Reflector, VIP, config, datagram, is_greeting, mode_of, start, start_after, wait_for_reflection,
};

fn shell(link: &Link, script: &str) -> String {
    let output = link.director.run(|| Command::new("sh").args(["-ec", script]).output().unwrap());
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the name of the kernel-side interface of the veth pair that the tc hook uses.
pub fn private_pair(link: &Link) -> Option<String> {
    shell(link, "ip -br link")
        .split(['@', '\n', ' '])
        .find(|word| word.starts_with("hf-tc-"))
        .map(str::to_owned)
}

/// Returns one configuration for each hook: native XDP, tcx and a classic tc filter.
fn all_hooks() -> [PoolConfig; 3] {
    [
        config(1, XdpMode::Native),
        config(1, XdpMode::Tc),
        PoolConfig { tcx: false, ..config(1, XdpMode::Tc) },
    ]
}

#[test]
fn stopped_pool_leaves_nothing_behind() {
    if !privileged() || !installed(&["ethtool"]) {
        return;
    }
    let link = Link::new(1);
    shell(&link, "ethtool -K d0 gro on rx-gro-list on");
    let state = || (private_pair(&link), shell(&link, "tc qdisc; ethtool -k d0"));
    let before = state();
    for config in all_hooks() {
        let pool = start(&link, &config).unwrap();
        assert!(state().1.contains("generic-receive-offload: on"));
        assert_eq!(state().1.contains("rx-gro-list: off"), config.mode == XdpMode::Tc);
        link.director.run(|| remove_leftovers(&["d0"])).expect_err("the pool is running");
        pool.stop();
        assert_eq!(state(), before);
    }
}

#[test]
fn programs_last_as_long_as_their_descriptor() {
    if !privileged() {
        return;
    }
    for config in all_hooks() {
        let link = Link::new(1);
        link.director.ip(&format!("address add {VIP}/32 dev lo"));
        let kernel = link.director.run(|| std::net::UdpSocket::bind("0.0.0.0:4242").unwrap());
        let (raw, pool) = (link.raw(), start(&link, &config).unwrap());
        let holder = pool.link();
        pool.hand_over();
        drop(pool);
        let vip_reaches_kernel = || {
            raw.send(&datagram(VIP, 1));
            raw.send(&datagram([192, 0, 2, 1].into(), 2));
            kernel.recv_from(&mut []).unwrap().1.port() == 1
        };
        assert!(!vip_reaches_kernel());
        drop(holder);
        wait_for("the program to end", vip_reaches_kernel);
        link.director.run(|| remove_leftovers(&["d0"])).unwrap();
        assert!(!shell(&link, "tc qdisc").contains("clsact"));
    }
}

#[test]
fn foreign_filters_stay_and_foreign_changes_are_repaired() {
    if !privileged() || !installed(&["ethtool"]) {
        return;
    }
    let (link, [.., classic]) = (Link::new(1), all_hooks());
    let pool = start(&link, &classic).unwrap();
    let pair = private_pair(&link).unwrap();
    shell(
        &link,
        &format!("ip link set {pair} down; ethtool -K {pair} tx on; tc qdisc del dev d0 clsact"),
    );
    wait_for_reflection(&link.raw(), &datagram(VIP, 1));
    wait_for("finished checksums", || {
        shell(&link, &format!("ethtool -k {pair}")).contains("tx-checksum-ip-generic: off")
    });
    shell(&link, &format!("tc qdisc del dev {pair} clsact"));
    wait_for("the pair's filter", || {
        shell(&link, &format!("tc filter show dev {pair} ingress")).contains("holdfast_send")
    });
    pool.stop();
    shell(
        &link,
        "tc qdisc add dev d0 clsact; tc filter add dev d0 ingress prio 1 protocol arp bpf bytecode '1,6 0 0 0'",
    );
    let (before, pool) =
        (shell(&link, "tc filter show dev d0 ingress"), start(&link, &classic).unwrap());
    wait_for_reflection(&link.raw(), &datagram(VIP, 2));
    pool.stop();
    assert_eq!(shell(&link, "tc filter show dev d0 ingress"), before);
}

#[test]
fn unusable_interface_or_worker_count_is_refused_with_advice() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let error = start(&link, &config(0, XdpMode::Native)).unwrap_err();
    assert!(matches!(error, XdpError::WorkerCount { workers: 0, .. }), "{error}");

    let first = start(&link, &config(1, XdpMode::Native)).unwrap();
    let error = start(&link, &config(1, XdpMode::Auto)).unwrap_err();
    assert!(error.to_string().contains("a running holdfastd"), "{error}");
    drop(first);

    link.director.ip("link set d0 mtu 9300");
    let error = start(&link, &config(1, XdpMode::Native)).unwrap_err();
    assert!(matches!(error, XdpError::MtuTooLarge { mtu: 9300, .. }), "{error}");
    link.director.ip("link set d0 mtu 1500");
    let pool = start(&link, &config(1, XdpMode::Tc)).unwrap();
    link.director.ip("link set d0 mtu 9000");
    wait_for("the advice", || {
        pool.interfaces()[0].fault.as_ref().is_some_and(|fault| fault.contains("restart"))
    });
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
    assert!(link.director.run(|| Interface::open("b0")).is_ok());
}

#[test]
fn interface_can_appear_disappear_and_return() {
    if !privileged() {
        return;
    }
    for config in all_hooks() {
        let link = Link::new(1);
        link.director.ip("link del d0");
        let pool = start(&link, &config).unwrap();
        for port in 1..3 {
            wait_for("the missing interface", || mode_of(&pool).is_none());
            link.director.ip(&format!(
                "link add d0 address 02:00:00:00:00:d0 type veth peer name p0 netns {}",
                link.peer.path()
            ));
            pool.check_interfaces();
            link.peer.ip("link set p0 up");
            link.director.ip("link set d0 up");
            pool.check_interfaces();
            wait_for("the hook", || {
                mode_of(&pool).is_some() && shell(&link, "ip link show d0").contains("state UP")
            });
            wait_for_reflection(&link.raw(), &datagram(VIP, port));
            assert_eq!(
                mode_of(&pool) == Some(AttachedMode::Native),
                config.mode == XdpMode::Native
            );
            link.director.ip("link del d0");
            pool.check_interfaces();
        }
        assert_eq!(pool.failure(), None);
    }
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
    raw.receive_matching("the child's greeting", is_greeting);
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
    // Start on an interface in another namespace. The first restart then inherits a BPF link for the wrong interface.
    let elsewhere = Link::new(1);
    let mut pool = start(&elsewhere, &config(1, XdpMode::Native)).unwrap();
    elsewhere.director.ip("link del d0");
    for (port, hook) in (1..).zip([0, 0, 1, 1, 0, 2, 2, 0]) {
        let previous = pool.link();
        pool.hand_over();
        drop(pool);
        pool = start_after(previous, &link, &all_hooks()[hook]).unwrap();
        wait_for_reflection(&link.raw(), &datagram(VIP, port));
    }
}

#[test]
fn added_queue_gets_a_socket() {
    if !privileged() || !installed(&["ethtool"]) {
        return;
    }
    let link = Link::new(2);
    // With native XDP, each end of a veth pair receives on as many queues as the other end sends on.
    link.peer.command("ethtool", "-L p0 rx 1 tx 1");
    link.director.command("ethtool", "-L d0 rx 1 tx 1");
    let pool = start(&link, &config(1, XdpMode::Native)).unwrap();
    link.director.command("ethtool", "-L d0 rx 2");
    link.peer.command("ethtool", "-L p0 tx 2");
    // Frames must still be reflected, although the new receive queue has no matching transmit queue.
    let raw = link.raw();
    (0..32).for_each(|port| wait_for_reflection(&raw, &datagram(VIP, port)));
    assert_eq!(pool.interfaces()[0].fault, None);
}
