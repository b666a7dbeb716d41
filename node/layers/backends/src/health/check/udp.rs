//! Checks a UDP server with one datagram. The caller decides the result if neither a reply nor an ICMP error arrives.

use std::io;
use std::net::SocketAddr;

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;

use super::dialogue::Exchange;
use crate::health::failure::{Failure, quote};

/// The maximum number of bytes of a reply that are examined.
const MAX_REPLY_BYTES: usize = 16 * 1024;

pub(super) async fn check(address: SocketAddr, exchange: &Exchange) -> Result<(), Failure> {
    let socket = open(address).map_err(|e| Failure::of_local_io("open a UDP socket", &e))?;
    let mut reply = vec![0; MAX_REPLY_BYTES];
    let round_trip = async {
        socket.connect(address).await?;
        socket.send(&exchange.request).await?;
        socket.recv(&mut reply).await
    };
    let length = round_trip.await.map_err(|e| Failure::of_io(&format!("send to {address}"), &e))?;
    let reply = &reply[..length];
    match exchange.mismatch(reply) {
        Some(mismatch) => {
            Err(Failure::Backend(format!("unexpected reply {}, which {mismatch}", quote(reply))))
        }
        None => Ok(()),
    }
}

fn open(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
    // Without this option, the kernel does not report the errors "host unreachable" and "network unreachable".
    match address {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?,
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?,
    }
    UdpSocket::from_std(socket.into())
}
