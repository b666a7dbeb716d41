//! Tests that keepalived's VRRP addresses are mapped to LAN mode.

use super::Class::{Approximated, LeftOut, Network, Placeholder};
use super::{Options, Outcome, attempt, imported};

/// A file with an instance on `interface`, whose addresses begin in line 4, and one virtual server.
fn file(interface: &str, addresses: &str, kind: &str) -> String {
    format!(
        "vrrp_instance a {{\ninterface {interface}\nvirtual_ipaddress {{\n{addresses}\n}}\nnotify_master /bin/true\n}}\n\
         virtual_server 10.9.0.1 80 {{\nlb_kind {kind}\nreal_server 10.9.1.1 80 {{\n}}\n}}\n"
    )
}

fn with_pool(text: &str, pool: &str) -> Outcome {
    let options = Options { lip_pool: vec![pool.parse().unwrap()], ..Options::default() };
    attempt(text.as_bytes(), &options, &[]).unwrap()
}

#[test]
fn instance_becomes_setup_command() {
    let result = imported(&file("eth0", "10.9.0.1/24 dev eth0.7\n10.9.1.250\nnonsense", "DR"));
    result
        .notes(1, Network, "run `holdfast setup --lan --interface eth0.7`")
        .notes(5, LeftOut, "no virtual server has this address")
        .notes(6, LeftOut, "not a routable")
        .notes(8, LeftOut, "set `notify-program`")
        .has("lip-pool = []; lips-per-director = 1");
    assert_eq!(result.lines_of(Placeholder), [0; 0]);
    imported(&file("eth0", "10.9.0.2", "DR")).notes(8, Network, "not a VRRP address");
}

#[test]
fn unusual_interface_name_stays_out_of_command() {
    for name in ["eth0;reboot", "--yes", "`id`"] {
        imported(&file(name, "10.9.0.1", "DR")).notes(1, Network, "run `holdfast setup --lan` ");
    }
}

#[test]
fn nat_gateway_becomes_first_lip() {
    let text = file("eth0", "10.9.0.1\n10.9.1.254 dev eth1\n10.9.1.253", "NAT");
    with_pool(&text, "10.9.1.240/31")
        .has(r#"lip-pool = ["10.9.1.254/32", "10.9.1.240/31"]"#)
        .notes(5, Approximated, "gateway")
        .notes(5, Network, "second-interface")
        .notes(6, LeftOut, "no virtual server");
    with_pool(&text, "10.9.1.254/31").has(r#"lip-pool = ["10.9.1.254/31"]"#);
    let options =
        Options { lip_pool: vec!["10.9.1.252/30".parse().unwrap()], ..Options::default() };
    let refused = attempt(text.as_bytes(), &options, &[]).err().unwrap();
    assert!(refused.message.contains("10.9.1.254"), "{refused:?}");
}

#[test]
fn further_lips_are_a_placeholder() {
    imported(&file("eth0", "10.9.0.1\n10.9.1.254", "NAT"))
        .has(r#"lip-pool = ["10.9.1.254/32", "198.51.100.0/27"]"#)
        .notes(9, Placeholder, "free addresses of the directors' subnet");
    imported(&file("eth0", "10.9.0.1\n10.9.1.254/25", "NAT"))
        .has(r#"lip-pool = ["198.51.100.0/27"]"#)
        .notes(5, LeftOut, "no virtual server")
        .notes(9, Network, "first address of `lip-pool`");
    assert_eq!(imported(&file("eth0", "10.9.0.1", "FNAT")).spec.lips_per_director, 2);
}

#[test]
fn host_address_beside_a_subnet_and_sync_group_script_get_notes() {
    let text = file("eth0", "10.9.0.1/24\n203.0.113.7/32", "DR");
    imported(&text).notes(5, Network, "`outside-subnet = true`");
    imported(&format!("vrrp_sync_group g {{\nnotify /bin/true\n}}\n{text}")).notes(
        2,
        LeftOut,
        "`notify-program`",
    );
}
