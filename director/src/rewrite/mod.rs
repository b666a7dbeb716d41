//! Describes and performs the rewriting of forwarded packets.
//!
//! [`Rewrite::compile`] turns one direction of a session into a [`Rewrite`]. It is the only rewriting code that knows
//! the forwarding modes. [`Rewrite::apply`] performs a rewrite on whole packets and on fragments, and
//! [`Rewrite::translate_error`] on ICMP errors. A flow entry of the fast lane is a stored `Rewrite`, which
//! `bpf/rewrite.h` performs in the XDP program.
//!
//! A session has one key for each direction. For replication, the modes differ only in the backend's key:
//!
//! | mode | backend's key | source of its bucket |
//! |---|---|---|
//! | `full-nat` | backend to LIP | the local port |
//! | `dnat` | backend to client | the client's address and port |
//! | `dsr-l2`, `dsr-tunnel` | VIP to client; never reaches a director | the client's address and port |
//!
//! PROXY headers and SYN cookies shift sequence numbers. Records and messages always use the numbers that the client
//! sees.
#![forbid(unsafe_code)]

mod apply;
mod compile;
pub(crate) mod icmp_errors;
mod shift;
mod splice;
pub(crate) mod tunnel;

use holdfast_schema::flow::{Addr, Protocol};

pub(crate) use apply::fill_udp_checksum;
pub(crate) use compile::{Direction, own_lip};
pub(crate) use shift::Shift;
pub(crate) use shift::{MAX_SEQ_DISTANCE, is_just_before};
pub(crate) use splice::Splice;
pub(crate) use tunnel::has_checksum;

use crate::tables::NextHop;
use crate::wire::ip::header_len_of;
use crate::wire::{ipv6, udp};

/// The length of the IPv6 Fragment header, in bytes.
pub(crate) const FRAGMENT_HEADER_LEN: usize = 8;

/// What a rewrite does with a packet's IP header. The values are those of `enum action` in `bpf/rewrite.h`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Replaces the addresses and ports. If the address family changes, the IP header is stripped and a new one is
    /// pushed.
    Translate = 0,
    /// Keeps the addresses and ports.
    Keep = 1,
    /// Pushes an IP header.
    Ipip = 2,
    /// Pushes an IP header and a GRE header.
    Gre = 3,
    /// Pushes an IP header and a UDP header.
    Gue = 4,
}

impl Action {
    /// The number of bytes between a tunnel's IP header and the inner packet.
    fn shim_len(self) -> usize {
        match self {
            Action::Translate | Action::Keep | Action::Ipip => 0,
            Action::Gre => 4,
            Action::Gue => udp::HEADER_LEN,
        }
    }
}

/// The changes to all packets of one direction of a session. Every rewrite also decrements the TTL.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rewrite {
    pub(crate) action: Action,
    /// The source address of the translated packet or of the tunnel.
    pub(crate) src: Addr,
    /// The address of the receiver. It becomes the packet's destination, except with [`Action::Keep`].
    pub(crate) dst: Addr,
    /// The four bytes that follow the new IP header: the ports, or the GRE header.
    pub(crate) ports: [u8; 4],
    /// The change of the IPv4 header checksum. For a new IPv4 header, the sum of its constant fields.
    pub(crate) ip_delta: u16,
    /// The change of the transport checksum. For a new UDP header, the constant part of its checksum.
    pub(crate) l4_delta: u16,
    /// The flow label of a new IPv6 header.
    pub(crate) flow_label: u32,
    /// The shift of the sequence numbers, if the backend receives a PROXY header.
    pub(crate) shift: Option<Shift>,
    /// The translation of the backend's sequence numbers and windows, if the session began with a SYN cookie.
    pub(crate) splice: Option<Splice>,
    /// Whether the packets come from the backend.
    pub(crate) from_backend: bool,
    /// The MAC addresses and the MTU with which the packets leave.
    pub(crate) hop: NextHop,
}

/// The properties of a validated packet that a rewrite depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) is_v6: bool,
    /// The length of the IP header, including options or extension headers.
    pub(crate) header_len: usize,
    /// The length of the IP packet.
    pub(crate) total_len: usize,
    /// The protocol of the packet's flow.
    pub(crate) protocol: Protocol,
    /// Whether the flow's transport header follows the IP header. It does not in later fragments and ICMP errors.
    pub(crate) has_ports: bool,
}

impl Rewrite {
    /// Whether the receiver gets the packet in the other address family.
    #[inline(always)]
    pub(crate) fn changes_family(&self, is_v6: bool) -> bool {
        self.action == Action::Translate && is_v6 == self.dst.is_v4()
    }

    /// Whether the packet gets a new IP header, in place of its own or in front of it.
    #[inline(always)]
    pub(crate) fn pushes_header(&self, is_v6: bool) -> bool {
        self.changes_family(is_v6) || !matches!(self.action, Action::Translate | Action::Keep)
    }

    /// The length of an unfragmented packet after the rewrite.
    #[inline(always)]
    pub(crate) fn new_len(&self, packet: &Shape) -> usize {
        if !self.pushes_header(packet.is_v6) {
            return packet.total_len;
        }
        let stripped = if self.action == Action::Translate { packet.header_len } else { 0 };
        packet.total_len.saturating_sub(stripped)
            + header_len_of(&self.dst)
            + self.action.shim_len()
    }

    /// The greatest length that a packet may have after the rewrite.
    ///
    /// IPv6 routers do not fragment, and an IPv4 sender that leaves DF clear does not expect "packet too big". So if
    /// that sender's packets are translated to IPv6, they must fit every IPv6 link (RFC 7915 section 4.1).
    #[inline(always)]
    pub(crate) fn mtu(&self, is_fragmentable_v4: bool) -> usize {
        if is_fragmentable_v4 && self.changes_family(false) {
            self.hop.mtu.min(ipv6::MIN_MTU).into()
        } else {
            self.hop.mtu.into()
        }
    }
}
