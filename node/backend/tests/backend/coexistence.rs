//! Tests coexistence with other software on the backend: tc and tcx programs that run before ours, qdiscs, and callers
//! of `getsockopt`. Needs Linux 6.6.

use std::os::fd::AsRawFd;

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde_json::json;

use crate::support::client::Connection;
use crate::support::server::IPV4_PORT;
use crate::support::world::{CLIENT4, VIP4, World, wait_for};
use crate::support::{at, ipip};

/// A tc filter that accepts every packet, so that no later filter runs. Cilium's filter behaves the same way.
const ACCEPT_ALL: &str = "prio 1 protocol all u32 match u32 0 0 classid 1:1";

/// Asserts that our ingress and egress programs both see packets: the SYN is decapsulated, and the SYN-ACK's MSS is
/// lowered.
fn assert_tunnel_works(world: &World, client_port: u16) {
    let (from, to) = (at(CLIENT4, client_port), at(VIP4, IPV4_PORT));
    assert_eq!(Connection::open(&mut world.port(), &ipip, from, to, &[]).mss, 1396);
}

fn assert_check(world: &World, expected_code: i32, fragment: &str) {
    let (code, output, errors) = world.run_command(&["check"]);
    assert!(code == expected_code && output.contains(fragment), "{output}{errors}");
}

#[test]
fn agent_attaches_first_or_reports_earlier_programs() {
    let Some(mut world) = World::new() else { return };
    world.write_config("tcx = false");
    world.start();
    world.serve();
    assert_tunnel_works(&world, 2000);
    assert_check(&world, 0, "ok       program order");

    world.shell(&format!(
        "tc filter add dev b0 ingress {ACCEPT_ALL} && tc filter add dev b0 egress {ACCEPT_ALL}"
    ));
    assert_check(&world, 1, "a tc filter with priority 1 runs first at the ingress of `b0`");
    wait_for("a warning", || world.log().contains("runs first at the egress").then_some(()));

    // Restart with tcx enabled, as after an upgrade from a software release without tcx.
    world.stop();
    world.write_config("");
    world.start();
    assert_tunnel_works(&world, 2001);
    assert_check(&world, 0, "ok       program order");
    let filters = world.shell("tc filter show dev b0 ingress; tc filter show dev b0 egress");
    assert!(filters.contains("u32") && !filters.contains("bpf"), "{filters}");

    // A second installation plays the part of another program that attaches in front of ours.
    world.stop();
    for installation in ["other", "agent"] {
        world.installation = installation;
        world.write_config("");
        if installation == "agent" {
            assert_check(&world, 1, "the tcx program \"receive\"");
        }
        world.start();
        assert_check(&world, 0, "ok       program order");
        world.stop();
    }
}

#[test]
fn ingress_qdisc_requires_tcx() {
    let Some(mut world) = World::new() else { return };
    world.shell(&format!(
        "tc qdisc add dev b0 ingress && tc filter add dev b0 ingress {ACCEPT_ALL}"
    ));
    let tc_state =
        |world: &World| world.shell("tc qdisc show dev b0; tc filter show dev b0 ingress");
    let before = tc_state(&world);
    world.write_config("tcx = false");
    assert_check(&world, 1, "`b0` has the qdisc `ingress`");
    let (code, _, errors) = world.run_command(&["run"]);
    assert!(code == 1 && errors.contains("tc qdisc add dev b0 clsact"), "{errors}");

    world.write_config("");
    world.start();
    world.serve();
    assert_tunnel_works(&world, 2000);
    assert_eq!(world.status()["interfaces"], json!({ "b0": ["in", "out"] }));
    assert_eq!(tc_state(&world), before);
}

#[test]
fn getsockopt_hook_leaves_other_options_alone() {
    let Some(mut world) = World::new() else { return };
    world.start();
    world.run_test("coexistence::short_buffer_receives_required_length");
}

/// systemd calls `getsockopt` with a short buffer to learn the required size.
#[test]
#[ignore = "run below the hooks by `getsockopt_hook_leaves_other_options_alone`"]
fn short_buffer_receives_required_length() {
    let socket = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkRoute,
    )
    .unwrap();
    let (fd, mut value, mut length) = (socket.as_raw_fd(), libc::RTNLGRP_LINK, 0);
    // SAFETY: the kernel reads four bytes of `value`, and writes at most `length` bytes to it.
    let results = unsafe {
        let value = (&raw mut value).cast();
        [
            libc::setsockopt(fd, libc::SOL_NETLINK, libc::NETLINK_ADD_MEMBERSHIP, value, 4),
            libc::getsockopt(
                fd,
                libc::SOL_NETLINK,
                libc::NETLINK_LIST_MEMBERSHIPS,
                value,
                &raw mut length,
            ),
        ]
    };
    assert_eq!(results, [0, 0], "{}", std::io::Error::last_os_error());
    assert!(length >= 4);
}
