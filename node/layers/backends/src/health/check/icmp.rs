//! Checks that a host answers an ICMP echo request. The check uses a raw socket, because the daemon always has
//! `CAP_NET_RAW`, whereas ping sockets depend on the sysctl `net.ipv4.ping_group_range`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use holdfast_director::wire::checksum;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use crate::health::failure::Failure;

/// The length of the type, code and checksum of an ICMP message.
const HEADER_LEN: usize = 4;

/// The random identifier, sequence number and data that the reply must repeat.
type Token = [u8; 20];

pub(super) async fn check(ip: IpAddr) -> Result<(), Failure> {
    let socket = open(ip).map_err(|e| Failure::of_local_io("open an ICMP socket", &e))?;
    let token: Token = rand::random();
    let exchange = async {
        // A connected raw socket receives all ICMP messages from this address, including replies to other checks.
        socket.connect(SocketAddr::new(ip, 0)).await?;
        socket.send(&request(ip, &token)).await?;
        let mut packet = [0u8; 128];
        loop {
            let length = socket.recv(&mut packet).await?;
            if is_reply(ip, &packet[..length], &token) {
                return Ok(());
            }
        }
    };
    exchange.await.map_err(|error| Failure::of_io(&format!("ping {ip}"), &error))
}

/// Opens a raw socket. tokio's `UdpSocket` works with any socket that sends and receives datagrams.
fn open(ip: IpAddr) -> io::Result<UdpSocket> {
    let (domain, protocol) = match ip {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
    };
    UdpSocket::from_std(Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?.into())
}

/// The ICMP types of an echo request and of its reply.
fn echo_types(ip: IpAddr) -> (u8, u8) {
    if ip.is_ipv4() { (8, 0) } else { (128, 129) }
}

fn request(ip: IpAddr, token: &Token) -> Vec<u8> {
    let mut message = [&[echo_types(ip).0, 0, 0, 0], &token[..]].concat();
    // The kernel computes the checksum of ICMPv6 messages.
    if ip.is_ipv4() {
        let sum = checksum::finish(checksum::sum(&message));
        message[2..HEADER_LEN].copy_from_slice(&sum.to_be_bytes());
    }
    message
}

/// Whether a packet is the reply to a request. An IPv4 socket also receives the IP header before the message.
fn is_reply(ip: IpAddr, packet: &[u8], token: &Token) -> bool {
    let header = packet.strip_suffix(token).and_then(|rest| rest.last_chunk::<HEADER_LEN>());
    header.is_some_and(|header| header[0] == echo_types(ip).1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_matching_echo_reply_counts() {
        for (ip, ip_header) in [("192.0.2.1", 20), ("2001:db8::1", 0)] {
            let ip = ip.parse().unwrap();
            let mut packet = [vec![0x45; ip_header], request(ip, &[7; 20])].concat();
            assert!(!is_reply(ip, &packet, &[7; 20]), "a request is not a reply");
            packet[ip_header] = echo_types(ip).1;
            assert!(is_reply(ip, &packet, &[7; 20]));
            assert!(!is_reply(ip, &packet, &[8; 20]));
            assert!(!is_reply(ip, &[7; 20], &[7; 20]));
        }
    }
}
