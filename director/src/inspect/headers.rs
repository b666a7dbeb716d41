//! Extracts the addresses and ports of a frame, and finds the frame's session.

use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use crate::session::{Lookup, Session, SessionTable};
use crate::wire::{Ip, icmp, ipv4, ipv6, udp};

/// How often a session is looked up while another thread holds its lock.
const LOOKUP_TRIES: usize = 4;

/// The fields of an IP packet that identify its flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Headers {
    pub(crate) src: Addr,
    pub(crate) dst: Addr,
    pub(crate) protocol: u8,
    /// The key of the packet's flow. For an ICMP error, it is the reversed key of the quoted packet.
    pub(crate) flow: Option<FlowKey>,
    /// The key that the packet shares with the other fragments of its datagram.
    fragment: Option<FlowKey>,
}

/// A copy of the parts of a session that filters and comments use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionFacts {
    /// The key of the client's packets.
    pub key: FlowKey,
    /// The key of the backend's packets.
    pub reply: FlowKey,
    /// The listener.
    pub listener: ListenerId,
    /// The backend.
    pub backend: BackendId,
    /// The forwarding mode.
    pub mode: ForwardingMode,
    /// The session's flags.
    pub flags: SessionFlags,
}

impl SessionFacts {
    pub(crate) fn of(session: &Session<'_>) -> SessionFacts {
        SessionFacts {
            key: session.key(),
            reply: session.reply(),
            listener: session.listener(),
            backend: session.backend(),
            mode: session.mode(),
            flags: session.flags(),
        }
    }

    /// Looks up the session of a key. Only workers may call this function.
    fn find(table: &SessionTable, key: &FlowKey) -> Option<SessionFacts> {
        match (0..LOOKUP_TRIES).map(|_| table.lookup(key)).find(|l| *l != Lookup::Contended)? {
            Lookup::Found(slot, _) => Some(SessionFacts::of(&table.session(slot))),
            Lookup::Absent | Lookup::Contended => None,
        }
    }
}

/// The flow key of a TCP or UDP packet that has ports.
fn flow_key(ip: &Ip<'_>) -> Option<FlowKey> {
    if ip.fragment().is_some_and(|fragment| fragment.offset > 0) {
        return None;
    }
    let [a, b, c, d] = *ip.payload().first_chunk::<4>()?;
    let src_port = u16::from_be_bytes([a, b]);
    let dst_port = u16::from_be_bytes([c, d]);
    let protocol = Protocol::from_number(ip.protocol())?;
    Some(FlowKey { src: ip.src(), dst: ip.dst(), src_port, dst_port, protocol })
}

/// The key of the packet that an ICMP error quotes.
fn quoted_key(ip: &Ip<'_>) -> Option<FlowKey> {
    let (header, quote) = ip.payload().split_first_chunk::<{ icmp::HEADER_LEN }>()?;
    let is_v6 = match (ip.protocol(), header[0]) {
        (ipv4::PROTOCOL_ICMP, 3 | 11) => false,
        (ipv6::ICMP, 1..=3) => true,
        _ => return None,
    };
    flow_key(&Ip::quoted(is_v6, quote).ok()?)
}

impl Headers {
    /// Returns `None` if the frame has no valid IP header.
    pub(crate) fn parse(frame: &[u8]) -> Option<Headers> {
        Ip::in_frame(frame).ok().as_ref().map(Headers::of)
    }

    /// Parses the inner packet of a frame that a director has put into an IP-in-IP, GRE or GUE tunnel.
    pub(crate) fn parse_tunnelled(frame: &[u8]) -> Option<Headers> {
        let outer = Ip::in_frame(frame).ok()?;
        let shim_len = match outer.protocol() {
            4 | 41 => 0,
            47 => 4,
            ipv4::PROTOCOL_UDP => udp::HEADER_LEN,
            _ => return None,
        };
        let inner = outer.payload().get(shim_len..)?;
        Ip::quoted(*inner.first()? >> 4 == 6, inner).ok().as_ref().map(Headers::of)
    }

    fn of(ip: &Ip<'_>) -> Headers {
        let src = ip.src();
        let dst = ip.dst();
        let protocol = ip.protocol();
        let fragment = ip.fragment().zip(Protocol::from_number(protocol));
        Headers {
            src,
            dst,
            protocol,
            flow: flow_key(ip).or_else(|| Some(quoted_key(ip)?.reversed())),
            fragment: fragment
                .map(|(part, protocol)| FlowKey::of_fragment(src, dst, protocol, part.id)),
        }
    }

    /// The session of a packet as it was received. Only workers may call this method.
    pub(crate) fn session_of_received(&self, table: &SessionTable) -> Option<SessionFacts> {
        let key = self.flow.or_else(|| table.fragments().flow_of(&self.fragment?))?;
        SessionFacts::find(table, &key)
    }

    /// The session of a packet that is sent. Its key is the reverse of one of the session's keys.
    pub(crate) fn session_of_sent(&self, table: &SessionTable) -> Option<SessionFacts> {
        SessionFacts::find(table, &self.flow?.reversed())
    }
}
