//! Reads the PROXY header from a director, and builds one for a backend.

use std::net::SocketAddr;

use bytes::Buf;
use holdfast_schema::config::ClientAddress;
use ppp::PartialResult;
use ppp::v2::{Addresses, Builder, Command, Header, Protocol, Version};
use tokio::net::TcpStream;

use super::socket::Rewind;

/// The error for a connection that does not begin with a PROXY v2 header for TCP.
pub(super) struct Invalid;

/// Returns the client's address and its destination, or `None` if the connection ends without data.
pub(super) async fn read(
    stream: &mut Rewind<TcpStream>,
) -> Result<Option<(SocketAddr, SocketAddr)>, Invalid> {
    loop {
        if !matches!(stream.fill().await, Ok(1..)) {
            return if stream.unread.is_empty() { Ok(None) } else { Err(Invalid) };
        }
        let header = match Header::try_from(&stream.unread[..]) {
            Ok(header) => header,
            Err(error) if error.is_incomplete() => continue,
            Err(_) => return Err(Invalid),
        };
        let addresses = match (header.command, header.protocol, header.addresses) {
            (Command::Proxy, Protocol::Stream, Addresses::IPv4(ip)) => (
                (ip.source_address, ip.source_port).into(),
                (ip.destination_address, ip.destination_port).into(),
            ),
            (Command::Proxy, Protocol::Stream, Addresses::IPv6(ip)) => (
                (ip.source_address.to_canonical(), ip.source_port).into(),
                (ip.destination_address.to_canonical(), ip.destination_port).into(),
            ),
            _ => return Err(Invalid),
        };
        let length = header.len();
        stream.unread.advance(length);
        return Ok(Some(addresses));
    }
}

/// Builds the PROXY header that precedes a client's data. The header is empty if `method` does not use one.
pub(super) fn build(
    method: ClientAddress,
    client: SocketAddr,
    front: SocketAddr,
) -> std::io::Result<Vec<u8>> {
    match method {
        ClientAddress::ProxyV1 => {
            Ok(ppp::v1::Addresses::from((client, front)).to_string().into_bytes())
        }
        ClientAddress::ProxyV2 => Builder::with_addresses(
            Version::Two | Command::Proxy,
            Protocol::Stream,
            (client, front),
        )
        .build(),
        ClientAddress::None | ClientAddress::Toa => Ok(Vec::new()),
    }
}
