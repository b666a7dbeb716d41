//! Tests the rules for a cluster in LAN mode.

use holdfast_schema::cluster::lan_marker;
use holdfast_schema::config::NoBackend;
use holdfast_schema::format::Format;

use super::*;

fn on_lan(n: u8) -> Vec<Prefix> {
    vec!["10.0.0.0/24".parse().unwrap(), Prefix::host([10, 0, 0, n].into()), lan_marker()]
}

fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.record.cluster.members.get_mut(&DirectorId(1)).unwrap().connected = on_lan(1);
    cluster
}

fn lan_spec(vip: &str, pool: &str) -> ClusterSpec {
    let mut spec = spec();
    (spec.listeners[0].vip, spec.lip_pool) = (vip.parse().unwrap(), vec![pool.parse().unwrap()]);
    spec
}

fn join_on_lan(n: u8) -> ControlCommand {
    let (name, secret_hash, key_fingerprint) = (format!("d{n}"), [n; 32], [n; 32]);
    let (address, connected) = (address(n), on_lan(n));
    ControlCommand::Join { name, secret_hash, address, key_fingerprint, connected }
}

#[test]
fn only_free_addresses_of_the_subnet_are_accepted() {
    for (vip, pool, expected) in [
        (
            "10.0.1.9",
            "10.0.0.64/28",
            "VIP 10.0.1.9 is not in a subnet of director d1 (10.0.0.0/24)",
        ),
        ("10.0.0.0", "10.0.0.64/28", "is the network or broadcast address of 10.0.0.0/24"),
        ("10.0.0.255", "10.0.0.64/28", "is the network or broadcast address of 10.0.0.0/24"),
        ("10.0.0.1", "10.0.0.64/28", "VIP 10.0.0.1 is an address of director d1"),
        ("10.0.0.99", "10.0.1.0/28", "LIP pool 10.0.1.0/28 is not in a subnet of director d1"),
        ("10.0.0.99", "10.0.0.0/28", "contains 10.0.0.1, an address of director d1"),
    ] {
        let message = cluster().configure(lan_spec(vip, pool)).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
    cluster().configure(lan_spec("10.0.0.99", "10.0.0.64/28")).unwrap();
}

#[test]
fn withdrawal_of_vips_is_refused() {
    let mut spec = lan_spec("10.0.0.99", "10.0.0.64/28");
    spec.listeners[0].options.no_backend = NoBackend::Withdraw;
    let message = cluster().configure(spec).unwrap_err().message;
    assert!(message.contains("`no-backend = \"withdraw\"` needs BGP"), "{message}");
}

#[test]
fn problem_of_all_directors_is_reported_once() {
    let mut cluster = cluster();
    cluster.configure(lan_spec("10.0.0.99", "10.0.0.64/28")).unwrap();
    cluster.issue(2);
    cluster.propose(join_on_lan(2)).unwrap();
    let message = cluster.configure(lan_spec("10.0.1.9", "10.0.0.64/28")).unwrap_err().message;
    assert_eq!(message.matches("VIP 10.0.1.9").count(), 1, "{message}");
}

#[test]
fn broadcast_address_is_never_a_lip() {
    let mut cluster = cluster();
    cluster.configure(lan_spec("10.0.0.99", "10.0.0.252/30")).unwrap();
    cluster.issue(2);
    let message = cluster.propose(join_on_lan(2)).unwrap_err().message;
    assert!(message.contains("2 directors x 2 LIPs = 4, but it has 3 addresses"), "{message}");
}

#[test]
fn director_of_other_mode_cannot_join() {
    let (mut lan, mut routed) = (cluster(), Cluster::new());
    lan.issue(2);
    routed.issue(2);
    let message = lan.expect_refused(RefusalCode::Precondition, join(2));
    assert_eq!(message, "director d2 is not in LAN mode, but the cluster is");
    let message = routed.expect_refused(RefusalCode::Precondition, join_on_lan(2));
    assert_eq!(message, "director d2 is in LAN mode, but the cluster is not");
    lan.expect_done(join_on_lan(2));
}

#[test]
fn on_link_vip_needs_lan_mode_and_format_6() {
    let on_link = lan_spec("10.0.1.99", "10.0.1.64/28");
    let hint = Cluster::new().configure(on_link).unwrap_err().hint;
    assert!(hint.contains("mode = \"lan\""), "{hint}");
    let mut old = cluster();
    old.record.cluster.format = Format::FIFTH;
    let refusal = old.configure(lan_spec("10.0.0.99", "10.0.0.64/28")).unwrap_err();
    assert!(refusal.message.contains("directly connected"), "{}", refusal.message);
    assert!(!refusal.hint.contains("lan"), "older replicas must produce the same refusal");
}
