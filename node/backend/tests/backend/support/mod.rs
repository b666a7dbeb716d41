//! Provides the test fixtures: a backend and its surrounding network, in dedicated network namespaces.

pub mod client;
pub mod server;
pub mod tunnel;
pub mod world;

/// Builds a socket address from an IP address and a port.
pub fn at(address: &str, port: u16) -> std::net::SocketAddr {
    (ip(address), port).into()
}

pub fn ip(text: &str) -> std::net::IpAddr {
    text.parse().unwrap()
}

/// Returns the packet unchanged, for sending without a tunnel.
pub fn plain(packet: Vec<u8>) -> Vec<u8> {
    packet
}

/// Encapsulates the packet in a director's IPIP tunnel.
pub fn ipip(packet: Vec<u8>) -> Vec<u8> {
    tunnel::wrap(tunnel::Kind::Ipip, ip(world::DIRECTOR4), ip(world::BACKEND4), 0, &packet)
}
