//! Builds machines for unit tests.

use std::net::IpAddr;

use holdfast_schema::prefix::Prefix;

use super::{Address, Facts, Link, Route};

pub fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A static address, from text such as `192.0.2.11/24`.
pub fn address(text: &str) -> Address {
    let (host, length) = text.split_once('/').unwrap();
    let subnet = Prefix::containing(ip(host), length.parse().unwrap());
    Address { ip: ip(host), subnet, is_dynamic: false }
}

/// A working card with one queue.
pub fn link(name: &str, with_address: &str) -> Link {
    Link {
        name: name.to_owned(),
        is_ethernet: true,
        is_up: true,
        has_carrier: true,
        mtu: 1500,
        addresses: vec![address(with_address)],
        driver: Some("ixgbe".to_owned()),
        queues: 1,
        ..Link::default()
    }
}

pub fn route(destination: &str, gateway: &str, interface: &str) -> Route {
    let (destination, gateway) = (destination.parse().unwrap(), gateway.parse().ok());
    Route { destination, gateway, interface: interface.to_owned(), metric: 0 }
}

/// A faultless machine with the interface `eth1`.
pub fn facts() -> Facts {
    Facts {
        memory_bytes: 8 << 30,
        has_firewall: false,
        filters_bridges: false,
        firewall_manager: None,
        host_name: "lb1.example.org".to_owned(),
        kernel: "6.1.0-18-amd64".to_owned(),
        architecture: "x86_64".to_owned(),
        cpus: 4,
        has_af_xdp: true,
        lacks_jumbo_frames: true,
        has_tun: true,
        has_bird: true,
        bird_config: String::new(),
        has_ethtool: true,
        disables_ipv6: false,
        first_ephemeral_port: 49_152,
        clock_synchronised: Some(true),
        links: vec![link("eth1", "192.0.2.11/24")],
        routes: vec![route("0.0.0.0/0", "192.0.2.1", "eth1"), route("192.0.2.0/24", "", "eth1")],
    }
}
