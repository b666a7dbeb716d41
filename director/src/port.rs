//! Numbers a director's interfaces. A *port* is an interface's position in the node file.
//!
//! Interfaces can share a MAC address, as the VLANs of a trunk do. Each port therefore has an *alias*, a synthetic MAC
//! address that contains the port's number. Inside the director, frames and next hops use the alias instead of the real
//! address. The source alias selects a frame's outgoing interface.

use holdfast_schema::config::limits;

/// The maximum number of data interfaces.
pub(crate) const COUNT: u8 = limits::INTERFACES as u8;

/// The number that passes frames to this machine's kernel, as if they had arrived on `port`.
pub const fn kernel_at(port: u8) -> u8 {
    COUNT + port
}

/// The number of ports that can use native XDP.
pub(crate) const CARDS: usize = limits::NATIVE_INTERFACES;

/// A port's alias. Must match `bpf/ports.h`.
pub const fn alias(port: u8) -> [u8; 6] {
    [0x02, b'H', b'F', 0, 1, port]
}

/// The port that has this alias.
#[inline]
pub fn of_alias(mac: [u8; 6]) -> Option<u8> {
    (mac == alias(mac[5])).then_some(mac[5])
}
