//! A backend and its surrounding network, in dedicated network namespaces.

pub mod client;
pub mod server;
pub mod tunnel;
pub mod world;

/// An address and a port.
pub fn at(address: &str, port: u16) -> std::net::SocketAddr {
    (ip(address), port).into()
}

pub fn ip(text: &str) -> std::net::IpAddr {
    text.parse().unwrap()
}

/// Sends packets without a tunnel.
pub fn plain(packet: Vec<u8>) -> Vec<u8> {
    packet
}

/// Sends packets in a director's IPIP tunnel.
pub fn ipip(packet: Vec<u8>) -> Vec<u8> {
    tunnel::wrap(tunnel::Kind::Ipip, ip(world::DIRECTOR4), ip(world::BACKEND4), 0, &packet)
}
