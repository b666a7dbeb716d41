//! Tests the network from this machine without a daemon.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::sys::socket::{LinkAddr, recvfrom};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use super::{Link, read};

/// The smallest UDP payload to which a QUIC server replies (RFC 9000 section 14.1).
pub const SMALL_PAYLOAD: usize = 1_200;

/// The number of probes that must be lost before a director counts as unreachable.
const ATTEMPTS: u32 = 6;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(400);

/// The time in which the kernel sends its three ARP requests or neighbour solicitations.
const RESOLUTION_TIMEOUT: Duration = Duration::from_millis(3_500);

/// The EtherType of the heartbeats that directors broadcast in LAN mode.
const HEARTBEAT_ETHER_TYPE: u16 = 0x88b5;
/// The first bytes of a heartbeat. Other experimental protocols share the EtherType.
const HEARTBEAT_MAGIC: &[u8] = b"HF";

/// Only Linux has packet sockets. On other systems, this program serves for remote administration.
#[cfg(target_os = "linux")]
const PACKET_DOMAIN: Option<Domain> = Some(Domain::PACKET);
#[cfg(not(target_os = "linux"))]
const PACKET_DOMAIN: Option<Domain> = None;

/// How long to listen for heartbeats.
const LISTENING_TIME: Duration = Duration::from_millis(600);

/// The result of probing a director's `peer-address`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reach {
    Answered,
    Silent,
    /// The probe could not be sent, for example because there is no route.
    Failed(String),
}

/// Sends QUIC packets of `payload` bytes with a reserved version to each director. A director replies to such a packet
/// with its supported versions (RFC 9000 section 6), and keeps no state for it.
pub async fn directors(socket: &UdpSocket, targets: &[SocketAddr], payload: usize) -> Vec<Reach> {
    let mut packet = vec![0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8];
    // The reply repeats this connection ID, which distinguishes it from a late reply to a probe of another size.
    let id = (payload as u64).to_be_bytes();
    packet.extend(id);
    packet.resize(payload, 0);
    let mut results = vec![Reach::Silent; targets.len()];
    for _ in 0..ATTEMPTS {
        for (target, result) in targets.iter().zip(&mut results) {
            if *result == Reach::Silent
                && let Err(error) = socket.send_to(&packet, target).await
            {
                *result = Reach::Failed(error.to_string());
            }
        }
        let deadline = tokio::time::Instant::now() + ATTEMPT_TIMEOUT;
        let mut reply = [0; 256];
        while results.contains(&Reach::Silent)
            && let Ok(Ok((length, from))) =
                tokio::time::timeout_at(deadline, socket.recv_from(&mut reply)).await
        {
            let reply = &reply[..length];
            let is_reply = reply.get(1..5) == Some(&[0; 4]) && reply.get(7..15) == Some(&id);
            if let Some(index) = targets.iter().position(|to| *to == from).filter(|_| is_reply) {
                results[index] = Reach::Answered;
            }
        }
    }
    results
}

/// Whether any of the gateways answers ARP or neighbour solicitations.
pub async fn any_gateway_answers(link: &Link, gateways: &[IpAddr]) -> bool {
    let deadline = Instant::now() + RESOLUTION_TIMEOUT;
    let mut requested = false;
    loop {
        let table = read::ip(&["neighbour", "show", "dev", &link.name]).await.unwrap_or_default();
        let resolved = table.as_array().into_iter().flatten().filter(|n| n["lladdr"].is_string());
        let mut addresses = resolved.filter_map(|n| n["dst"].as_str()?.parse::<IpAddr>().ok());
        if addresses.any(|address| gateways.contains(&address)) {
            return true;
        }
        if Instant::now() > deadline {
            return false;
        }
        if !std::mem::replace(&mut requested, true) {
            // A failure shows as a gateway that stays unresolved.
            for gateway in gateways.iter() {
                drop(request_resolution(link, *gateway));
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Makes the kernel resolve a neighbour, by sending an empty datagram to its discard port.
fn request_resolution(link: &Link, neighbour: IpAddr) -> io::Result<usize> {
    let discard = match neighbour {
        IpAddr::V4(_) => SocketAddr::new(neighbour, 9),
        IpAddr::V6(ip) => SocketAddrV6::new(ip, 9, 0, link.index).into(),
    };
    Socket::new(Domain::for_address(discard), Type::DGRAM, None)?.send_to(&[], &discard.into())
}

/// Listens for the heartbeats of directors in LAN mode, and returns the MAC address of the first sender.
pub fn lan_director(link: &Link) -> io::Result<Option<String>> {
    let protocol = Protocol::from(i32::from(HEARTBEAT_ETHER_TYPE.to_be()));
    let socket =
        Socket::new(PACKET_DOMAIN.ok_or(io::ErrorKind::Unsupported)?, Type::DGRAM, Some(protocol))?;
    socket.set_read_timeout(Some(LISTENING_TIME / 6))?;
    let deadline = Instant::now() + LISTENING_TIME;
    let mut payload = [0; 64];
    while Instant::now() < deadline {
        if let Ok((length, Some(sender))) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut payload)
            && sender.ifindex() == link.index as usize
            && payload[..length].starts_with(HEARTBEAT_MAGIC)
        {
            return Ok(Some(sender.to_string()));
        }
    }
    Ok(None)
}
