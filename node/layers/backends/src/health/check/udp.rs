//! Checks a UDP server with one datagram. The caller decides the result if neither a reply nor an ICMP error arrives.

use std::io;
use std::net::SocketAddr;

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::dialogue::Exchange;
use super::hosts::{Host, Hosts};
use crate::health::failure::Failure;

/// The maximum number of bytes of a reply that are examined.
const MAX_REPLY_BYTES: usize = 16 * 1024;

pub(super) async fn check(
    address: SocketAddr,
    exchange: &Exchange,
    hosts: &Hosts,
) -> Result<(), Failure> {
    round_trip(&open(address)?, address, exchange, &hosts.get(address.ip())).await
}

pub(super) async fn round_trip(
    socket: &UdpSocket,
    address: SocketAddr,
    exchange: &Exchange,
    host: &Host,
) -> Result<(), Failure> {
    let mut reply = vec![0; MAX_REPLY_BYTES];
    let round_trip = async {
        socket.connect(address).await?;
        socket.send(&exchange.request).await?;
        socket.recv(&mut reply).await
    };
    let length = round_trip.await.map_err(|error| {
        host.record.lock().last_error = Some(Instant::now());
        Failure::of_io(&format!("send to {address}"), &error)
    })?;
    exchange.examine_datagram(&reply[..length]).map_err(Failure::Backend)
}

pub(super) fn open(address: SocketAddr) -> Result<UdpSocket, Failure> {
    let open = || -> io::Result<UdpSocket> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
        // Without this option, the kernel does not report the errors "host unreachable" and "network unreachable".
        match address {
            SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?,
            SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?,
        }
        UdpSocket::from_std(socket.into())
    };
    open().map_err(|error| Failure::of_local_io("open a UDP socket", &error))
}
