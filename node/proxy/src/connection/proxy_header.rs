//! Reads the PROXY header from a director or a trusted proxy, and builds one for a backend.

use std::net::{IpAddr, SocketAddr};
use std::sync::Once;

use bytes::Buf;
use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::{self, FlowKey};
use holdfast_schema::proxy::HeaderKey;
use ppp::PartialResult;
use ppp::v2::{Addresses, Builder, Command, Header, Protocol, Version};
use tokio::net::TcpStream;

use super::socket::Rewind;
use crate::metrics::Refusal;

/// The error for a connection that does not begin with the expected PROXY header.
pub(super) struct Invalid;

/// Returns the client's address and its destination, or `None` if the connection ends without data. With a `key`, the
/// header must have a valid MAC.
pub(super) async fn read(
    stream: &mut Rewind<TcpStream>,
    key: Option<HeaderKey>,
) -> Result<Option<(SocketAddr, SocketAddr)>, Refusal> {
    loop {
        if !matches!(stream.fill().await, Ok(1..)) {
            return if stream.unread.is_empty() { Ok(None) } else { Err(Refusal::ProxyHeader) };
        }
        let header = match Header::try_from(&stream.unread[..]) {
            Ok(header) => header,
            Err(error) if error.is_incomplete() => continue,
            Err(_) => return Err(Refusal::ProxyHeader),
        };
        let (client, front): (SocketAddr, SocketAddr) =
            match (header.command, header.protocol, header.addresses) {
                (Command::Proxy, Protocol::Stream, Addresses::IPv4(ip)) => (
                    (ip.source_address, ip.source_port).into(),
                    (ip.destination_address, ip.destination_port).into(),
                ),
                (Command::Proxy, Protocol::Stream, Addresses::IPv6(ip)) => (
                    (ip.source_address.to_canonical(), ip.source_port).into(),
                    (ip.destination_address.to_canonical(), ip.destination_port).into(),
                ),
                _ => return Err(Refusal::ProxyHeader),
            };
        let claimed = FlowKey::new(flow::Protocol::Tcp, client, front);
        if key.is_some_and(|key| !key.verifies(&claimed, header.tlv_bytes())) {
            warn_of_forgery(client, front);
            return Err(Refusal::ProxyHeaderMac);
        }
        let length = header.len();
        stream.unread.advance(length);
        return Ok(Some((client, front)));
    }
}

/// Logs only the first forged header, so that clients cannot fill the log.
fn warn_of_forgery(claimed_client: SocketAddr, front: SocketAddr) {
    static FIRST: Once = Once::new();
    FIRST.call_once(|| {
        tracing::warn!(
            %claimed_client,
            %front,
            "refused a PROXY header without a valid MAC: either a client has forged it, or a `tcp` listener has this \
             proxy as its backend; further refusals are only counted, as `proxy_header_mac`"
        );
    });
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
