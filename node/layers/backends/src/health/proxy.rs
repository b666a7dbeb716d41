//! Decides whether a health check starts with a PROXY protocol header. This module does no I/O.

use std::net::{Ipv4Addr, SocketAddr};

use holdfast_schema::config::{ClientAddress, ListenerSpec};
use holdfast_schema::flow::Protocol;

/// A PROXY protocol version 2 header with the command LOCAL and no addresses. LOCAL means that the director opened the
/// connection on its own behalf.
pub const LOCAL_HEADER: &[u8; 16] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// A version of the PROXY protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Version {
    /// The header is a line of text.
    V1,
    /// The header is binary.
    V2,
}

impl Version {
    /// The header of a check's connection. Version 1 has no command LOCAL, and not every server accepts its protocol
    /// `UNKNOWN`, so the header names the connection's real addresses.
    pub fn header(self, from: SocketAddr, to: SocketAddr) -> Vec<u8> {
        if self == Version::V2 {
            return LOCAL_HEADER.to_vec();
        }
        let family = if to.is_ipv4() { "TCP4" } else { "TCP6" };
        format!("PROXY {family} {} {} {} {}\r\n", from.ip(), to.ip(), from.port(), to.port()).into()
    }
}

/// Whether the checks of a backend send a PROXY header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HeaderPolicy {
    /// No check sends the header.
    Never,
    /// The listeners send the header to the checked port, so the backend probably expects it in checks too.
    Expected(Version),
    /// Every check sends the header.
    Always(Version),
}

impl HeaderPolicy {
    /// The version of the header, if it may be sent.
    pub fn version(self) -> Option<Version> {
        match self {
            HeaderPolicy::Never => None,
            HeaderPolicy::Expected(version) | HeaderPolicy::Always(version) => Some(version),
        }
    }
}

/// The version of the header with which all TCP connections from a group's listeners start. If one listener sends no
/// header, the backends must accept connections without it, so the result is `None`.
///
/// For a backend without a port of its own, `port` selects the listeners that send to that port.
pub fn version_at(listeners: &[&ListenerSpec], port: Option<u16>) -> Option<Version> {
    let without_port = (Ipv4Addr::UNSPECIFIED, 0).into();
    let senders = listeners.iter().filter(|listener| {
        listener.transport() == Protocol::Tcp
            && port.is_none_or(|port| listener.backend_ports(without_port).contains(port))
    });
    let versions = senders.map(|listener| match listener.options.client_address {
        ClientAddress::ProxyV1 => Some(Version::V1),
        ClientAddress::ProxyV2 => Some(Version::V2),
        ClientAddress::None | ClientAddress::Toa => None,
    });
    versions.collect::<Option<Vec<_>>>()?.into_iter().max()
}

/// Tracks whether the health checks of one backend send the PROXY header.
///
/// A server may expect the header only from the LIPs. Such a server may reject the header in a health check, which
/// comes from the director's own address. A failed check is therefore repeated in the other *form*, that is, with the
/// header added or removed. The form that succeeded is used first from then on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProxyHeader {
    expected: bool,
    send: bool,
    confirmed: bool,
}

impl ProxyHeader {
    /// The state before the first check.
    pub fn new(policy: HeaderPolicy) -> ProxyHeader {
        let expected = matches!(policy, HeaderPolicy::Expected(_));
        ProxyHeader { expected, send: policy != HeaderPolicy::Never, confirmed: false }
    }

    /// Whether the first attempt of the next check sends the header.
    pub fn send(self) -> bool {
        self.send
    }

    /// Whether a failed attempt is repeated in the other form. There is no retry if a form that has worked before times
    /// out, because the retry would delay the detection of a hung server.
    pub fn retries(self, timed_out: bool) -> bool {
        self.expected && !(timed_out && self.confirmed)
    }

    /// Records the form of an attempt that succeeded.
    pub fn confirm(&mut self, sent: bool) {
        (self.send, self.confirmed) = (sent, true);
    }

    /// Marks the current form as unconfirmed, because an unhealthy backend may come back with another configuration.
    pub fn unconfirm(&mut self) {
        self.confirmed = false;
    }
}
