//! Reads the PROXY header from a director or a trusted proxy, and builds one for a backend.

use std::net::{IpAddr, SocketAddr};

use bytes::Buf;
use holdfast_schema::config::ClientAddress;
use ppp::PartialResult;
use ppp::v2::{Addresses, Builder, Command, Header, Protocol, Version};
use tokio::net::TcpStream;

use super::socket::Rewind;

/// The error for a connection that does not begin with the expected PROXY header.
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

/// The maximum length of a PROXY v1 header, which is a single line.
const LINE_BYTES: usize = 107;

/// Reads a PROXY v1 or v2 header from a trusted proxy, and returns its source address. Health checks send a header
/// without an address.
pub(super) async fn read_trusted(
    stream: &mut Rewind<TcpStream>,
) -> Result<Option<SocketAddr>, Invalid> {
    let is_text = stream.begins_with(b"PROXY ").await.ok_or(Invalid)?;
    let (length, source): (_, Option<(IpAddr, u16)>) = loop {
        let bytes = &stream.unread[..];
        if !is_text {
            match Header::try_from(bytes) {
                Ok(header) => {
                    break (
                        header.len(),
                        match (header.command, header.addresses) {
                            (Command::Proxy, Addresses::IPv4(ip)) => {
                                Some((ip.source_address.into(), ip.source_port))
                            }
                            (Command::Proxy, Addresses::IPv6(ip)) => {
                                Some((ip.source_address.into(), ip.source_port))
                            }
                            _ => None,
                        },
                    );
                }
                Err(error) if error.is_incomplete() => {}
                Err(_) => return Err(Invalid),
            }
        } else if let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            break (
                end + 1,
                match ppp::v1::Header::try_from(&bytes[..=end]).map_err(|_| Invalid)?.addresses {
                    ppp::v1::Addresses::Tcp4(ip) => {
                        Some((ip.source_address.into(), ip.source_port))
                    }
                    ppp::v1::Addresses::Tcp6(ip) => {
                        Some((ip.source_address.into(), ip.source_port))
                    }
                    ppp::v1::Addresses::Unknown => None,
                },
            );
        } else if bytes.len() >= LINE_BYTES {
            return Err(Invalid);
        }
        stream.fill().await.ok().filter(|count| *count > 0).ok_or(Invalid)?;
    };
    stream.unread.advance(length);
    Ok(source.map(|(address, port)| (address.to_canonical(), port).into()))
}

/// Builds the PROXY header that precedes a client's data. The header is empty if `method` does not use one.
pub(super) fn build(
    method: ClientAddress,
    client: SocketAddr,
    front: SocketAddr,
) -> std::io::Result<Vec<u8>> {
    // Map IPv4 to IPv6 if the families differ, because both addresses of a header must have the same family. They can
    // differ if a trusted proxy has supplied the client's address.
    let [client, front] = [client, front].map(|socket| match socket.ip() {
        IpAddr::V4(ip) if client.is_ipv6() || front.is_ipv6() => {
            (ip.to_ipv6_mapped(), socket.port()).into()
        }
        _ => socket,
    });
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
