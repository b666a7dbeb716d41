//! Simulates clients and directors with raw frames, so that a test controls every TCP segment on the wire.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use etherparse::{PacketBuilder, SlicedPacket, TransportSlice};
use holdfast_test_support::netns::Namespace;
use nix::sys::socket::{
    AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, bind, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use super::world::TIMEOUT;

/// A packet socket on one end of a link.
pub struct Port(File);

/// A packet received from the backend.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    pub from: SocketAddr,
    pub to: SocketAddr,
    /// For TCP: the sequence number, the acknowledgement number, the SYN and RST flags, and the options.
    pub tcp: Option<(u32, u32, bool, bool, Vec<u8>)>,
    pub payload: Vec<u8>,
}

/// Encapsulates a packet, or returns it unchanged.
pub type Wrap<'w> = &'w dyn Fn(Vec<u8>) -> Vec<u8>;

fn parse(frame: &[u8]) -> Option<Reply> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let ip = packet.net?;
    let (from, to): (IpAddr, IpAddr) = match (ip.ipv4_ref(), ip.ipv6_ref()) {
        (Some(v4), _) => (v4.header().source_addr().into(), v4.header().destination_addr().into()),
        (_, Some(v6)) => (v6.header().source_addr().into(), v6.header().destination_addr().into()),
        _ => return None,
    };
    let (ports, tcp, payload) = match packet.transport? {
        TransportSlice::Tcp(tcp) => (
            (tcp.source_port(), tcp.destination_port()),
            Some((
                tcp.sequence_number(),
                tcp.acknowledgment_number(),
                tcp.syn(),
                tcp.rst(),
                tcp.options().to_vec(),
            )),
            tcp.payload().to_vec(),
        ),
        TransportSlice::Udp(udp) => {
            ((udp.source_port(), udp.destination_port()), None, udp.payload().to_vec())
        }
        _ => return None,
    };
    Some(Reply { from: (from, ports.0).into(), to: (to, ports.1).into(), tcp, payload })
}

impl Port {
    /// Opens a packet socket on an interface in a namespace.
    pub fn open(namespace: &Namespace, interface: &str) -> Port {
        namespace.run(|| {
            let all = SockProtocol::EthAll;
            let socket =
                socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, all).unwrap();
            let mut links = nix::ifaddrs::getifaddrs().unwrap();
            let link: LinkAddr = links
                .find_map(|l| {
                    (l.interface_name == interface).then_some(*l.address?.as_link_addr()?)
                })
                .unwrap();
            bind(std::os::fd::AsRawFd::as_raw_fd(&socket), &link).unwrap();
            setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::milliseconds(20)).unwrap();
            Port(File::from(socket))
        })
    }

    /// Sends an IP packet to the backend.
    pub fn send(&mut self, packet: &[u8]) {
        let ether_type = if packet[0] >> 4 == 4 { 0x0800u16 } else { 0x86dd };
        let head = [2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1];
        self.0.write_all(&[&head, &ether_type.to_be_bytes()[..], packet].concat()).unwrap();
    }

    /// Returns the next packet from the backend that `is_match` accepts, or `None` if no such packet arrives within
    /// `timeout`.
    pub fn receive(
        &mut self,
        timeout: std::time::Duration,
        is_match: impl Fn(&Reply) -> bool,
    ) -> Option<Reply> {
        let started = Instant::now();
        let mut frame = [0; 65536];
        while started.elapsed() < timeout {
            let Ok(n) = self.0.read(&mut frame) else { continue };
            // The socket also receives the frames that this end has sent.
            if frame[6..12] != [2, 0, 0, 0, 0, 2] {
                continue;
            }
            if let Some(reply) = parse(&frame[..n]).filter(&is_match) {
                return Some(reply);
            }
        }
        None
    }
}

/// A TCP connection to the backend.
pub struct Connection {
    from: SocketAddr,
    to: SocketAddr,
    next_seq: u32,
    next_ack: u32,
    /// The MSS in the backend's SYN-ACK.
    pub mss: u16,
    next_options: Vec<u8>,
}

impl Connection {
    /// Sends a SYN and waits for the SYN-ACK. The TCP options in `options` are added to the first segment that the
    /// client sends after the SYN.
    pub fn open(
        port: &mut Port,
        wrap: Wrap,
        from: SocketAddr,
        to: SocketAddr,
        options: &[u8],
    ) -> Connection {
        let mut connection = Connection {
            from,
            to,
            next_seq: 1000,
            next_ack: 0,
            mss: 0,
            next_options: options.to_vec(),
        };
        port.send(&wrap(connection.segment(true, &[2, 4, 0x05, 0xb4], &[])));
        let reply = connection.receive(port).expect("the backend sent no SYN-ACK");
        let (seq, ack, syn, reset, options) = reply.tcp.unwrap();
        assert!(syn && !reset && ack == 1001, "expected a SYN-ACK for the SYN");
        assert_eq!(options[..2], [2, 4], "the MSS is the first option");
        connection.mss = u16::from_be_bytes([options[2], options[3]]);
        connection.next_seq = 1001;
        connection.next_ack = seq.wrapping_add(1);
        connection
    }

    fn segment(&self, syn: bool, options: &[u8], payload: &[u8]) -> Vec<u8> {
        let builder = match (self.from.ip(), self.to.ip()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => PacketBuilder::ipv4(a.octets(), b.octets(), 64),
            (IpAddr::V6(a), IpAddr::V6(b)) => PacketBuilder::ipv6(a.octets(), b.octets(), 64),
            _ => panic!("the address families differ"),
        };
        let tcp = builder.tcp(self.from.port(), self.to.port(), self.next_seq, 60_000);
        let tcp = if syn { tcp.syn() } else { tcp.ack(self.next_ack).psh() };
        let mut bytes = Vec::new();
        tcp.options_raw(options).unwrap().write(&mut bytes, payload).unwrap();
        bytes
    }

    fn receive(&self, port: &mut Port) -> Option<Reply> {
        port.receive(TIMEOUT, |reply| {
            reply.tcp.is_some() && reply.from == self.to && reply.to == self.from
        })
    }

    /// Sets the options of the next segment.
    pub fn set_options(&mut self, options: &[u8]) {
        self.next_options = options.to_vec();
    }

    /// Completes the handshake without data.
    pub fn acknowledge(&mut self, port: &mut Port, wrap: Wrap) {
        let options = std::mem::take(&mut self.next_options);
        port.send(&wrap(self.segment(false, &options, &[])));
    }

    /// Sends one byte and returns the server's reply, which contains the client address that the server sees.
    pub fn query_peer(&mut self, port: &mut Port, wrap: Wrap) -> String {
        let options = std::mem::take(&mut self.next_options);
        port.send(&wrap(self.segment(false, &options, b"?")));
        self.next_seq += 1;
        loop {
            let reply = self.receive(port).expect("the server did not answer");
            let (seq, _, _, reset, _) = reply.tcp.unwrap();
            assert!(!reset, "the connection was reset");
            if !reply.payload.is_empty() && seq == self.next_ack {
                self.next_ack = seq.wrapping_add(reply.payload.len() as u32);
                port.send(&wrap(self.segment(false, &[], &[])));
                return String::from_utf8(reply.payload).unwrap();
            }
        }
    }
}
