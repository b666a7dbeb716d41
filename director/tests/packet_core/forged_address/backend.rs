//! Models a backend's TCP stack that is as permissive as real stacks can be configured to be. The model accepts data in
//! a SYN, may use Linux's SYN cookies, takes urgent bytes out of the stream, and lets later IPv4 fragments overwrite
//! earlier ones.
//!
//! TOA is a TCP option (kind 254) that passes the client's address to the backend.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use etherparse::{Ipv4Header, Ipv6FragmentHeader, Ipv6Header};
use holdfast_schema::flow::Protocol;

use crate::dual_stack::{PacketSpec, write};
use crate::support::packet::{ACK, FIN, RST, SYN};

pub(super) const URG: u8 = 0x20;

const WINDOW: u32 = 1 << 16;

/// The number of MSS values that a SYN cookie can encode. A cookie is the sum of the client's sequence number, a secret
/// and the index of the MSS.
const MSS_CLASSES: u32 = 4;

#[derive(Default)]
struct Connection {
    /// The sequence number of the first byte.
    first: u32,
    /// The received bytes, by offset. If a byte arrives twice, the first copy is kept.
    bytes: BTreeMap<u32, u8>,
    /// Offsets of urgent bytes.
    urgent: Vec<u32>,
    fin_at: Option<u32>,
    /// The backend's next sequence number.
    next: u32,
    established: bool,
    fin_sent: bool,
    /// Whether the backend sent its FIN before it received the client's FIN. If so, the connection ends in TIME_WAIT.
    closed_first: bool,
}

impl Connection {
    fn contiguous(&self) -> u32 {
        (0..).find(|at| !self.bytes.contains_key(at) || self.fin_at == Some(*at)).unwrap()
    }

    fn has_fin(&self) -> bool {
        self.fin_at == Some(self.contiguous())
    }

    fn expected(&self) -> u32 {
        self.first.wrapping_add(self.contiguous() + u32::from(self.has_fin()))
    }

    fn stream(&self) -> Vec<u8> {
        let offsets = (0..self.contiguous()).filter(|at| !self.urgent.contains(at));
        offsets.map(|at| self.bytes[&at]).collect()
    }

    fn store(&mut self, seq: u32, payload: &[u8]) {
        let offset = seq.wrapping_sub(self.first);
        for (at, byte) in (0..).map(|n| offset.wrapping_add(n)).zip(payload) {
            if at < WINDOW {
                self.bytes.entry(at).or_insert(*byte);
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Backend {
    pub(super) cookies: bool,
    /// Every TOA option that the backend has received.
    pub(super) toa_options: Vec<Vec<u8>>,
    connections: BTreeMap<SocketAddr, Connection>,
    /// The streams of connections that have ended.
    ended: Vec<Vec<u8>>,
    /// The received fragments by IP identification, in order of arrival. Each entry holds the fragment's offset, its
    /// more-fragments flag and its data.
    fragments: BTreeMap<u32, Vec<(usize, bool, Vec<u8>)>>,
    /// The source and destination of the last received segment.
    last: Option<(SocketAddr, SocketAddr)>,
    /// The sequence number of the client's first data byte, according to the latest SYN.
    offered: Option<u32>,
    handshakes: u32,
}

impl Backend {
    pub(super) fn new(cookies: bool) -> Backend {
        Backend { cookies, ..Backend::default() }
    }

    pub(super) fn clear(&mut self) {
        *self = Backend::new(self.cookies);
    }

    /// The bytes that the server has read from each connection.
    pub(super) fn streams(&self) -> impl Iterator<Item = Vec<u8>> {
        self.ended.iter().cloned().chain(self.connections.values().map(Connection::stream))
    }

    /// The next sequence number that the latest connection expects to receive, and the next one that it will send.
    pub(super) fn numbers(&self) -> Option<(u32, u32)> {
        let (peer, _) = self.last?;
        match self.connections.get(&peer) {
            Some(connection) => Some((connection.expected(), connection.next)),
            None => self.offered.map(|first| (first, self.cookie_for(first))),
        }
    }

    /// The acknowledgement number that a segment with sequence number `seq` needs in order to pass as a valid SYN
    /// cookie. A client that has received one cookie can compute this number for every `seq`.
    pub(super) fn cookie_for(&self, seq: u32) -> u32 {
        let secret =
            self.last.map_or(0, |(peer, _)| u32::from(peer.port()).wrapping_mul(0x9e37_79b9));
        seq.wrapping_add(secret).wrapping_add(2)
    }

    /// The server closes its latest connection, by FIN or by reset.
    pub(super) fn close(&mut self, reset: bool) -> Option<Vec<u8>> {
        let peer = self.last?.0;
        let connection =
            self.connections.get_mut(&peer).filter(|c| c.established && !c.fin_sent)?;
        let (seq, ack) = (connection.next, connection.expected());
        (connection.fin_sent, connection.closed_first) = (true, !connection.has_fin());
        connection.next = seq.wrapping_add(1);
        if reset {
            self.end(peer);
        }
        self.reply((if reset { RST | ACK } else { FIN | ACK }, seq, ack))
    }

    fn end(&mut self, peer: SocketAddr) {
        self.ended.extend(self.connections.remove(&peer).as_ref().map(Connection::stream));
    }

    fn reply(&self, tcp: (u8, u32, u32)) -> Option<Vec<u8>> {
        let (dst, src) = self.last?;
        Some(write(&PacketSpec { src, dst, protocol: Protocol::Tcp, tcp, payload: b"" }))
    }

    /// Returns the source address and the TCP segment of a packet for `address`, once all its fragments have arrived.
    fn reassemble(&mut self, frame: &[u8], address: IpAddr) -> Option<(IpAddr, Vec<u8>)> {
        let (src, dst, fragment, data): (IpAddr, IpAddr, _, _) = if frame[14] >> 4 == 6 {
            let (header, rest) = Ipv6Header::from_slice(&frame[14..]).unwrap();
            let (fragment, data) = match header.next_header.0 {
                44 => Ipv6FragmentHeader::from_slice(rest)
                    .map(|(f, data)| {
                        ((f.identification, f.fragment_offset, f.more_fragments), data)
                    })
                    .unwrap(),
                _ => ((0, Default::default(), false), rest),
            };
            (header.source.into(), header.destination.into(), fragment, data)
        } else {
            let (header, rest) = Ipv4Header::from_slice(&frame[14..]).unwrap();
            let fragment =
                (header.identification.into(), header.fragment_offset, header.more_fragments);
            (header.source.into(), header.destination.into(), fragment, rest)
        };
        let (id, offset, more) = (fragment.0, usize::from(fragment.1.value()) * 8, fragment.2);
        if dst != address || (offset, more) == (0, false) {
            return (dst == address).then(|| (src, data.to_vec()));
        }
        let parts = self.fragments.entry(id).or_default();
        parts.push((offset, more, data.to_vec()));
        let (at, _, last) = parts.iter().find(|(_, more, _)| !more)?;
        let mut whole = vec![None; at + last.len()];
        for (at, _, data) in parts.iter() {
            whole.iter_mut().skip(*at).zip(data).for_each(|(to, from)| *to = Some(*from));
        }
        let whole = whole.into_iter().collect::<Option<Vec<u8>>>()?;
        self.fragments.remove(&id);
        Some((src, whole))
    }

    /// Records the TOA options among `options`. Unlike Linux, this parser continues after a malformed option.
    fn record_options(&mut self, mut options: &[u8]) {
        while let [kind @ 1..=255, rest @ ..] = options {
            let len = if *kind == 1 { 1 } else { rest.first().map_or(1, |len| usize::from(*len)) };
            let (option, remaining) = options.split_at(len.clamp(1, options.len()));
            if *kind == 254 {
                self.toa_options.push(option.to_vec());
            }
            options = remaining;
        }
    }

    /// Processes a frame, and returns the backend's reply.
    pub(super) fn receive(&mut self, frame: &[u8], address: SocketAddr) -> Option<Vec<u8>> {
        let (src, tcp) = self.reassemble(frame, address.ip())?;
        let short = |at: usize| u16::from_be_bytes([tcp[at], tcp[at + 1]]);
        let long = |at: usize| u32::from(short(at)) << 16 | u32::from(short(at + 2));
        let (peer, seq, ack, flags) = (SocketAddr::new(src, short(0)), long(4), long(8), tcp[13]);
        let (header, payload) = tcp.split_at_checked(usize::from(tcp[12] >> 4) * 4)?;
        self.record_options(header.get(20..)?);
        self.last = Some((peer, address));
        let has_flag = |bits: u8| flags & bits != 0;
        if !self.connections.contains_key(&peer) {
            if has_flag(RST) || !has_flag(SYN | ACK) {
                return None;
            }
            if !has_flag(ACK) {
                return self.accept(peer, seq.wrapping_add(1), payload);
            }
            let class = ack.wrapping_sub(self.cookie_for(seq)).wrapping_add(2);
            if !self.cookies || has_flag(SYN) || class >= MSS_CLASSES {
                return self.reply((RST, ack, 0));
            }
            self.connections
                .insert(peer, Connection { first: seq, next: ack, ..Connection::default() });
        }
        let connection = self.connections.get_mut(&peer).unwrap();
        let expected = connection.expected();
        if has_flag(RST) && seq == expected {
            self.end(peer);
            return None;
        }
        if has_flag(SYN) && !connection.established {
            let tcp = (SYN | ACK, connection.next.wrapping_sub(1), connection.first);
            return self.reply(tcp);
        }
        let end = seq.wrapping_add(payload.len() as u32);
        let acceptable = end.wrapping_sub(expected) < WINDOW
            && has_flag(ACK)
            && !has_flag(SYN | RST)
            && connection.next.wrapping_sub(ack) <= u32::from(connection.established);
        if acceptable {
            connection.established = true;
            let urgent = seq.wrapping_add(short(18).saturating_sub(1).into());
            if has_flag(URG) && urgent.wrapping_sub(expected) < WINDOW {
                connection.urgent.push(urgent.wrapping_sub(connection.first));
            }
            connection.store(seq, payload);
            if has_flag(FIN) && !connection.has_fin() {
                connection.fin_at = Some(end.wrapping_sub(connection.first));
            }
            let last_ack =
                connection.fin_sent && !connection.closed_first && ack == connection.next;
            if last_ack {
                self.end(peer);
                return None;
            }
        }
        let tcp = (ACK, connection.next, connection.expected());
        self.reply(tcp)
    }

    /// Answers a SYN. With SYN cookies, the backend stores no state for the connection.
    fn accept(&mut self, peer: SocketAddr, first: u32, payload: &[u8]) -> Option<Vec<u8>> {
        self.offered = Some(first);
        if self.cookies {
            return self.reply((SYN | ACK, self.cookie_for(first).wrapping_sub(1), first));
        }
        self.handshakes += 1;
        let next = self.handshakes * 5_000;
        let mut connection = Connection { first, next, ..Connection::default() };
        connection.store(first, payload);
        let tcp = (SYN | ACK, next - 1, connection.expected());
        self.connections.insert(peer, connection);
        self.reply(tcp)
    }
}
