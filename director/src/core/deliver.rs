//! The general forwarding path for known sessions. It handles IPv6 and direct server return; `nat` handles plain IPv4.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::answer::IcmpError;
use super::counters::Count;
use super::errors::Told;
use super::forward::Obstacle;
use super::frame::{Frame, Verdict};
use super::meta::{Content, Meta};
use super::reason::DropReason;
use super::rewrite::Ends;
use super::{Core, Moment, across, errors, fragment, rewrite, tunnel};
use crate::session::{Lookup, Session, Side, Slot};
use crate::tables::{ForwardingTables, NextHop};
use crate::wire::{Ip, ethernet, ipv4, ipv6};

/// Handles a packet that exceeds the next hop's MTU: yields the fragment size, or the MTU to report to the sender. Both
/// allow for the change in length from `came` to `leaves`.
pub(super) fn too_big(meta: &Meta, hop: &NextHop, came: usize, leaves: usize) -> Obstacle {
    let mtu = (usize::from(hop.mtu) + came).saturating_sub(leaves);
    if !meta.dont_fragment {
        // An IPv6 fragment needs an additional Fragment header.
        return Obstacle::Divide(mtu.saturating_sub(across::HEADER));
    }
    let least = if meta.six { ipv6::LEAST_MTU } else { 0 };
    Obstacle::Tell(IcmpError::TooBig(u16::try_from(mtu).unwrap_or(u16::MAX).max(least)))
}

/// The next hop with the MTU that applies to a packet translated for `to`.
///
/// IPv6 routers do not fragment, and an IPv4 sender that leaves DF clear does not expect "packet too big". So its
/// packets are fragmented to fit every IPv6 link (RFC 7915 section 4.1). Packets with IPv4 options are never fragmented
/// here.
pub(super) fn with_path_mtu(hop: NextHop, meta: &Meta, to: &Addr) -> NextHop {
    let divisible = !meta.dont_fragment && usize::from(meta.ip_header_len) == ipv4::HEADER_LEN;
    match divisible && !meta.six && !to.is_v4() {
        true => NextHop { mtu: hop.mtu.min(ipv6::LEAST_MTU), ..hop },
        false => hop,
    }
}

/// Whether the director adds the client's address to a session's segments. Such segments cannot be fragmented, because
/// the first fragment would be edited a second time.
fn adds_client_address(tables: &ForwardingTables, session: &Session<'_>) -> bool {
    let listener = tables.listener_by_id(session.listener());
    session.flags().has(SessionFlags::PREFACED)
        || listener.is_some_and(|listener| listener.options.client_address == ClientAddress::Toa)
}

impl Core {
    /// Rewrites or encapsulates a packet of a session. `other` is the key of the session's other direction.
    #[cold]
    #[inline(never)]
    pub(super) fn deliver(
        &self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
        other: &FlowKey,
    ) -> Result<(), Obstacle> {
        let session = self.table.session(slot);
        if session.mode().is_direct() {
            // Replies bypass the directors. A reply that arrives here anyway cannot be forwarded.
            return match side {
                Side::Client => {
                    self.carry(at, frame, key, meta, (session.mode(), session.backend()))
                }
                Side::Backend => Err(Obstacle::Reason(DropReason::DirectReply)),
            };
        }
        let ends = Ends::against(other);
        let piece = meta.six == ends.dst.is_v4() && fragment::is_piece(frame.packet());
        let hop = at.tables.next_hop(&other.src).ok_or(Obstacle::Reason(DropReason::NoRoute))?;
        let hop = match meta.dont_fragment || adds_client_address(at.tables, &session) {
            true => hop,
            false => with_path_mtu(hop, meta, &ends.dst),
        };
        let more = if piece && !meta.six { across::HEADER } else { 0 };
        let (came, leaves) = (usize::from(meta.total_len), ends.new_len(meta) + more);
        let done = match meta.content {
            Content::Error => errors::translate(frame, meta.six, &ends, &hop),
            Content::Transport(_) if leaves > usize::from(hop.mtu) => {
                return Err(too_big(meta, &hop, came, leaves));
            }
            Content::Transport(_) if piece => {
                let done = across::translate(frame, meta, key.protocol, &ends, &hop);
                return done.ok_or(Obstacle::Reason(DropReason::FragmentGrows));
            }
            Content::Transport(_) => rewrite::translate(frame, meta, key.protocol, &ends, &hop),
        };
        match (done, meta.content) {
            (Some(()), _) => Ok(()),
            // Some ICMP errors have no equivalent in the other address family.
            (None, Content::Error) => Err(Obstacle::Reason(DropReason::IcmpType)),
            (None, _) => Err(Obstacle::Reason(DropReason::Internal)),
        }
    }

    /// Sends a packet to its backend without address translation (direct server return).
    pub(super) fn carry(
        &self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (mode, backend): (ForwardingMode, BackendId),
    ) -> Result<(), Obstacle> {
        let because = |reason| Obstacle::Reason(reason);
        let to = at.tables.backend(backend).ok_or(because(DropReason::NoBackend))?.addr;
        // The packet is still addressed to the VIP, so a router would send it back to a director.
        let hop = match mode {
            ForwardingMode::DsrL2 => at.tables.neighbour(&to),
            _ => at.tables.next_hop(&to),
        };
        let hop = hop.ok_or(because(DropReason::NoRoute))?;
        let listener = at.tables.listener(&key.dst, key.dst_port, key.protocol);
        let listener = listener.ok_or(because(DropReason::NoListener))?;
        let came = usize::from(meta.total_len);
        let tunnel = (mode == ForwardingMode::DsrTunnel).then_some(listener.options.tunnel);
        let leaves = came + tunnel.map_or(0, |kind| tunnel::overhead(kind, to));
        if leaves > usize::from(hop.mtu) {
            return Err(too_big(meta, &hop, came, leaves));
        }
        let internal = because(DropReason::Internal);
        tunnel::step(frame, meta).ok_or(internal)?;
        let done = match tunnel {
            None => frame.packet_mut().first_chunk_mut().map(|mac| {
                ethernet::set_addresses(mac, hop.dst_mac, hop.src_mac);
            }),
            Some(kind) => {
                let from = own_lip(at.tables, &to).ok_or(because(DropReason::NoLip))?;
                tunnel::wrap(frame, meta, key, kind, (&from, &to), &hop)
            }
        };
        done.ok_or(because(DropReason::Internal))
    }

    /// Handles an ICMP error about a tunnel packet. Packet-too-big is relayed to the client, with the tunnel's overhead
    /// subtracted from the MTU. Other errors would mean nothing to the client and are dropped.
    #[cold]
    pub(super) fn tell_of_tunnel(&mut self, at: &Moment<'_>, frame: &mut Frame<'_>) -> Verdict {
        match self.told_of_tunnel(at, frame) {
            Ok(()) => {
                self.counters.add(Count::AnsweredTooBig, 1);
                Verdict::Transmit
            }
            Err(reason) => self.drop(reason),
        }
    }

    fn told_of_tunnel(&mut self, at: &Moment<'_>, frame: &mut Frame<'_>) -> Result<(), DropReason> {
        let malformed = DropReason::QuoteMalformed;
        let ip = Ip::in_frame(frame.packet())?;
        let six = matches!(ip, Ip::V6(_));
        let (header, body) = ip.payload().split_first_chunk().ok_or(malformed)?;
        let Some(Told::TooBig(mtu)) = Told::read(six, header) else {
            return Err(DropReason::IcmpType);
        };
        let (start, inner_six) = tunnel::quoted_inside(six, body).ok_or(malformed)?;
        let inside = body.get(start..).unwrap_or(&[]);
        let inner = Ip::quoted(inner_six, inside).map_err(|_| malformed)?;
        if inner.fragment().is_some_and(|fragment| fragment.offset > 0) {
            return Err(DropReason::QuoteFragment);
        }
        let ports: &[u8; 8] = inner.payload().first_chunk().ok_or(malformed)?;
        let key = FlowKey {
            src: inner.src(),
            dst: inner.dst(),
            src_port: u16::from_be_bytes([ports[0], ports[1]]),
            dst_port: u16::from_be_bytes([ports[2], ports[3]]),
            protocol: Protocol::from_number(inner.protocol()).ok_or(DropReason::QuoteProtocol)?,
        };
        // No query is needed: the error goes to the tunnel's source, a LIP of the director that sent the packet.
        if !at.tables.is_lip(&ip.dst()) || !matches!(self.table.lookup(&key), Lookup::Found(..)) {
            return Err(DropReason::IcmpDenied);
        }
        let hop = at.tables.next_hop(&key.src).ok_or(DropReason::NoRoute)?;
        if self.too_big_budget.take(Some(&key.src), at.now_ns).is_err() {
            return Err(DropReason::TooBig);
        }
        let left = mtu.saturating_sub(start as u16);
        let to = Ends { src: key.dst, dst: key.src, ports: [0; 4] };
        let mut quote = [0; ipv6::LEAST_MTU as usize];
        let length = inside.len().min(errors::most_quoted(&key.src));
        let quote = quote.get_mut(..length).ok_or(malformed)?;
        quote.copy_from_slice(inside.get(..length).ok_or(malformed)?);
        errors::answer_with(frame, Told::TooBig(left), quote, &to, &hop).ok_or(malformed)
    }

    /// Whether a packet can take the plain IPv4 NAT path.
    #[inline]
    pub(super) fn is_plain(meta: &Meta, mode: ForwardingMode) -> bool {
        !meta.six && !mode.is_direct()
    }
}

/// One of this director's LIPs in the same address family as `to`.
pub(super) fn own_lip(tables: &ForwardingTables, to: &Addr) -> Option<Addr> {
    tables.own_lips().iter().find(|lip| lip.is_v4() == to.is_v4()).copied()
}

/// The reply key of a session with this backend. Returns `None` for full NAT, whose reply key needs a local port.
pub(super) fn direct_reply(
    mode: ForwardingMode,
    key: &FlowKey,
    (backend, port): (Addr, u16),
) -> Option<FlowKey> {
    match mode {
        ForwardingMode::FullNat => None,
        ForwardingMode::Dnat => Some(FlowKey {
            src: backend,
            dst: key.src,
            src_port: port,
            dst_port: key.src_port,
            protocol: key.protocol,
        }),
        ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel => Some(key.reversed()),
    }
}
