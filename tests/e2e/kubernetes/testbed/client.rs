//! Sends requests to pods.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use holdfast_tests::prelude::*;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// A pod's reply.
#[derive(Debug, PartialEq)]
pub struct Reply {
    pub pod: String,
    /// The source address that the pod saw.
    pub peer: IpAddr,
}

/// A machine or pod that sends requests.
#[derive(Clone)]
pub struct Client {
    pub netns: String,
    timeout: Duration,
}

impl Client {
    pub fn new(netns: &str) -> Client {
        Client { netns: netns.into(), timeout: Duration::from_secs(10) }
    }

    pub fn with_timeout_ms(&self, timeout_ms: u64) -> Client {
        Client { timeout: Duration::from_millis(timeout_ms), ..self.clone() }
    }

    /// Sends one request from a new port.
    pub fn request(&self, protocol: Protocol, to: SocketAddr) -> Result<Reply> {
        let reply = self.open(protocol, to).and_then(|flow| flow.request());
        reply.with_context(|| format!("{protocol:?} request to {to}"))
    }

    pub fn open(&self, protocol: Protocol, to: SocketAddr) -> Result<Flow> {
        match protocol {
            Protocol::Tcp => net::connect(&self.netns, to, self.timeout).map(Flow::Tcp),
            Protocol::Udp => net::udp(&self.netns, to, self.timeout).map(Flow::Udp),
        }
    }

    /// The client's own address in the family of `to`.
    pub fn address(&self, to: SocketAddr) -> Result<IpAddr> {
        Ok(net::udp(&self.netns, to, self.timeout)?.local_addr()?.ip())
    }

    /// Fetches a page from any HTTP server.
    pub fn get(&self, to: SocketAddr, path: &str) -> Result<String> {
        Ok(http::get(net::connect(&self.netns, to, self.timeout)?, path)?.body)
    }

    /// Fails unless a request receives a reset or an ICMP error.
    pub fn expect_refusal(&self, protocol: Protocol, to: SocketAddr) -> Result<()> {
        let kind = |error: &anyhow::Error| error.downcast_ref().map(std::io::Error::kind);
        match self.request(protocol, to) {
            Err(error) if kind(&error) == Some(ErrorKind::ConnectionRefused) => Ok(()),
            other => bail!("expected a refusal: {other:?}"),
        }
    }
}

/// A TCP connection, or a UDP flow with a fixed source port.
pub enum Flow {
    Tcp(TcpStream),
    Udp(UdpSocket),
}

impl Flow {
    pub fn request(&self) -> Result<Reply> {
        let text = match self {
            Flow::Tcp(stream) => http::get(stream, "/")?.body,
            Flow::Udp(socket) => {
                let mut reply = [0; 256];
                socket.send(b"?")?;
                let length = net::receive(socket, &mut reply)?;
                String::from_utf8_lossy(&reply[..length]).into_owned()
            }
        };
        let (pod, peer) =
            text.split_once(' ').with_context(|| format!("unexpected reply {text:?}"))?;
        Ok(Reply { pod: pod.into(), peer: peer.parse()? })
    }
}
