//! Sends heartbeats by UDP where the LAN does not deliver their EtherType.
//!
//! A director that misses a peer's frames sends that peer a copy of each heartbeat, and asks for copies in return. A
//! datagram consists of that request, as one byte, and the heartbeat's frame.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use holdfast_schema::cluster::DirectorId;
use socket2::SockRef;

use super::Settings;
use super::peers::HEARTBEAT_MS;

/// A peer's frames are missing after this time, which leaves room for a copy before the peer counts as dead.
const MISSING_MS: u64 = HEARTBEAT_MS * 3 / 2;

/// The time for which a peer's request for copies applies.
const REQUEST_MS: u64 = 1_000;

/// The UDP port of a director with this peer address.
pub fn port(peer_address: SocketAddr) -> u16 {
    peer_address.port().wrapping_add(1)
}

/// Decides which peers get copies.
#[derive(Default)]
pub struct Copies {
    /// For each peer, the time at which its frames count as missing.
    missing_ms: BTreeMap<DirectorId, u64>,
    /// For each peer, the time at which its request ends.
    requested_ms: BTreeMap<DirectorId, u64>,
}

impl Copies {
    /// Records an authentic heartbeat. `request` is `None` for a frame, and otherwise the datagram's request.
    pub fn on_heartbeat(&mut self, from: DirectorId, request: Option<bool>, now_ms: u64) {
        match request {
            None => self.missing_ms.insert(from, now_ms + MISSING_MS),
            Some(true) => self.requested_ms.insert(from, now_ms + REQUEST_MS),
            Some(false) => None,
        };
    }

    /// Returns `None` if the peer needs no copy, and otherwise whether the copy asks for copies.
    fn request_to(&self, peer: DirectorId, now_ms: u64) -> Option<bool> {
        let is_missing = self.missing_ms.get(&peer).is_none_or(|ms| now_ms >= *ms);
        (is_missing || self.requested_ms.get(&peer).is_some_and(|ms| now_ms < *ms))
            .then_some(is_missing)
    }

    /// Sends the copies of a heartbeat's frame. Errors are ignored, because the peer is usually down.
    pub fn send(&self, socket: &UdpSocket, settings: &Settings, frame: &[u8], now_ms: u64) {
        let (Some(first), Some(own)) = (settings.interfaces.first(), settings.config.peer_address)
        else {
            return;
        };
        for (id, peer) in &settings.peers {
            let ip = peer.addresses_on(first).find(|ip| ip.is_ipv4() == own.is_ipv4());
            if let Some((ip, request)) = ip.zip(self.request_to(*id, now_ms)) {
                let _ = socket.send_to(&[&[request.into()], frame].concat(), (ip, peer.port));
            }
        }
    }
}

/// Opens the socket of a director with this peer address.
pub fn open(peer_address: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if peer_address.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, port(peer_address)))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Confines the socket to the first data interface, because heartbeats must show that this interface works.
pub fn confine(socket: &UdpSocket, settings: &Settings) -> io::Result<()> {
    SockRef::from(socket)
        .bind_device(settings.interfaces.first().map(|first| first.name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_sent_while_either_side_misses_frames() {
        let (mut copies, peer) = (Copies::default(), DirectorId(2));
        copies.on_heartbeat(peer, None, 0);
        assert_eq!(
            [HEARTBEAT_MS, MISSING_MS].map(|ms| copies.request_to(peer, ms)),
            [None, Some(true)]
        );
        copies.on_heartbeat(peer, Some(true), 200);
        copies.on_heartbeat(peer, None, 200);
        assert_eq!(copies.request_to(peer, 200 + HEARTBEAT_MS), Some(false));
        copies.on_heartbeat(peer, Some(false), 200 + REQUEST_MS);
        copies.on_heartbeat(peer, None, 200 + REQUEST_MS);
        assert_eq!(
            copies.request_to(peer, 200 + REQUEST_MS),
            None,
            "a copy without a request causes no copies"
        );
    }
}
