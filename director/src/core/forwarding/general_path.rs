//! Forwards packets of known sessions that use IPv6 or direct server return. The module `nat_ipv4` handles the common
//! case, plain IPv4 NAT.
//!
//! A local IP (LIP) is an address that directors use as the source of full-NAT and tunnel packets.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::forward::Obstacle;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::icmp_errors::ErrorReport;
use crate::core::packet::local_reply::IcmpError;
use crate::core::packet::nat_ipv6::IpEndpoints;
use crate::core::packet::packet_meta::{Content, Meta, is_fragment};
use crate::core::packet::{fragment_translation, icmp_errors, nat_ipv6, tunnel};
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::session::{Lookup, Session, Side, Slot};
use crate::tables::{ForwardingTables, ListenerEntry, NextHop};
use crate::wire::{Ip, ethernet, ipv4, ipv6};

/// Handles a packet that exceeds the next hop's MTU: returns the fragment size, or the MTU to report to the sender.
/// Both values take into account that forwarding changes the packet's length from `in_len` to `out_len`.
pub(in crate::core) fn too_big(
    meta: &Meta,
    hop: &NextHop,
    in_len: usize,
    out_len: usize,
) -> Obstacle {
    let mtu = (usize::from(hop.mtu) + in_len).saturating_sub(out_len);
    if !meta.dont_fragment {
        // An IPv6 fragment needs an additional Fragment header.
        return Obstacle::Fragment(mtu.saturating_sub(fragment_translation::FRAGMENT_HEADER_LEN));
    }
    let min_mtu = if meta.is_v6 { ipv6::MIN_MTU } else { 0 };
    Obstacle::SendError(IcmpError::TooBig(u16::try_from(mtu).unwrap_or(u16::MAX).max(min_mtu)))
}

/// Returns `hop` with its MTU lowered, if necessary, for a packet that is translated and sent to `to`.
///
/// IPv6 routers do not fragment, and an IPv4 sender that leaves DF clear does not expect "packet too big". So that
/// sender's packets are fragmented to fit every IPv6 link (RFC 7915 section 4.1). Packets with IPv4 options are never
/// fragmented by the director.
pub(in crate::core) fn with_path_mtu(hop: NextHop, meta: &Meta, to: &Addr) -> NextHop {
    let may_fragment = !meta.dont_fragment && usize::from(meta.ip_header_len) == ipv4::HEADER_LEN;
    match may_fragment && !meta.is_v6 && !to.is_v4() {
        true => NextHop { mtu: hop.mtu.min(ipv6::MIN_MTU), ..hop },
        false => hop,
    }
}

/// Whether the director adds the client's address to a session's segments. Such segments cannot be fragmented, because
/// the first fragment would be edited a second time.
fn adds_client_address(tables: &ForwardingTables, session: &Session<'_>) -> bool {
    let listener = tables.listener_by_id(session.listener());
    session.flags().has(SessionFlags::PROXY_HEADER)
        || listener.is_some_and(|listener| listener.options.client_address == ClientAddress::Toa)
}

impl Core {
    /// Rewrites or encapsulates a packet of a session. `other` is the key of the session's other direction.
    #[cold]
    #[inline(never)]
    pub(in crate::core) fn deliver(
        &self,
        ctx: &BatchContext<'_>,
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
                    // The session's port may have left its listener, or may now belong to another listener.
                    let listener = ctx.tables.listener_by_id(session.listener());
                    let to = (session.mode(), session.backend());
                    Self::send_for_listener(ctx, frame, key, meta, listener, to)
                }
                Side::Backend => Err(Obstacle::Drop(DropReason::DirectReply)),
            };
        }
        let ends = IpEndpoints::reverse_of(other);
        let translates_fragment = meta.is_v6 == ends.dst.is_v4() && is_fragment(frame.packet());
        let hop = ctx.tables.next_hop(&other.src).ok_or(Obstacle::Drop(DropReason::NoRoute))?;
        let hop = match meta.dont_fragment || adds_client_address(ctx.tables, &session) {
            true => hop,
            false => with_path_mtu(hop, meta, &ends.dst),
        };
        let extra_len = if translates_fragment && !meta.is_v6 {
            fragment_translation::FRAGMENT_HEADER_LEN
        } else {
            0
        };
        let (in_len, out_len) = (usize::from(meta.total_len), ends.new_len(meta) + extra_len);
        let result = match meta.content {
            Content::Error => icmp_errors::translate(frame, meta.is_v6, &ends, &hop),
            Content::Transport(_) if out_len > usize::from(hop.mtu) => {
                return Err(too_big(meta, &hop, in_len, out_len));
            }
            Content::Transport(_) if translates_fragment => {
                let result =
                    fragment_translation::translate(frame, meta, key.protocol, &ends, &hop);
                return result.ok_or(Obstacle::Drop(DropReason::FragmentGrows));
            }
            Content::Transport(_) => nat_ipv6::translate(frame, meta, key.protocol, &ends, &hop),
        };
        match (result, meta.content) {
            (Some(()), _) => Ok(()),
            // Some ICMP errors have no equivalent in the other address family.
            (None, Content::Error) => Err(Obstacle::Drop(DropReason::IcmpType)),
            (None, _) => Err(Obstacle::Drop(DropReason::Internal)),
        }
    }

    /// Sends a packet that has no session to a backend, without address translation (direct server return).
    pub(in crate::core) fn send_direct(
        &self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        to: (ForwardingMode, BackendId),
    ) -> Result<(), Obstacle> {
        let listener = ctx.tables.listener(&key.dst, key.dst_port, key.protocol);
        Self::send_for_listener(ctx, frame, key, meta, listener, to)
    }

    /// Sends a packet to a backend without address translation. The listener determines the kind of tunnel.
    fn send_for_listener(
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        listener: Option<&ListenerEntry>,
        (mode, backend): (ForwardingMode, BackendId),
    ) -> Result<(), Obstacle> {
        let drop_for = |reason| Obstacle::Drop(reason);
        let to = ctx.tables.backend(backend).ok_or(drop_for(DropReason::NoBackend))?.addr;
        // With `dsr-l2` the backend must be a direct neighbour. The packet is still addressed to the VIP, so a router
        // would send it back to a director.
        let hop = match mode {
            ForwardingMode::DsrL2 => ctx.tables.neighbour(&to),
            _ => ctx.tables.next_hop(&to),
        };
        let hop = hop.ok_or(drop_for(DropReason::NoRoute))?;
        let listener = listener.ok_or(drop_for(DropReason::NoListener))?;
        let in_len = usize::from(meta.total_len);
        let tunnel = (mode == ForwardingMode::DsrTunnel).then_some(listener.options.tunnel);
        let out_len = in_len + tunnel.map_or(0, |kind| tunnel::overhead(kind, to));
        if out_len > usize::from(hop.mtu) {
            return Err(too_big(meta, &hop, in_len, out_len));
        }
        let internal = drop_for(DropReason::Internal);
        tunnel::decrement_ttl(frame, meta).ok_or(internal)?;
        let result = match tunnel {
            None => frame.packet_mut().first_chunk_mut().map(|mac| {
                ethernet::set_addresses(mac, hop.dst_mac, hop.src_mac);
            }),
            Some(kind) => {
                let from = own_lip(ctx.tables, &to).ok_or(drop_for(DropReason::NoLip))?;
                tunnel::encapsulate(frame, meta, key, kind, (&from, &to), &hop)
            }
        };
        result.ok_or(drop_for(DropReason::Internal))
    }

    /// Handles an ICMP error about a tunnel packet. Packet-too-big is relayed to the client, with the tunnel's overhead
    /// subtracted from the MTU. Other errors would mean nothing to the client and are dropped.
    #[cold]
    pub(in crate::core) fn handle_tunnel_error(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
    ) -> Verdict {
        match self.relay_tunnel_error(ctx, frame) {
            Ok(()) => {
                self.counters.add(Count::AnsweredTooBig, 1);
                Verdict::Transmit
            }
            Err(reason) => self.drop(reason),
        }
    }

    fn relay_tunnel_error(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
    ) -> Result<(), DropReason> {
        let malformed = DropReason::QuoteMalformed;
        let ip = Ip::in_frame(frame.packet())?;
        let is_v6 = matches!(ip, Ip::V6(_));
        let (header, body) = ip.payload().split_first_chunk().ok_or(malformed)?;
        let Some(ErrorReport::TooBig(mtu)) = ErrorReport::parse(is_v6, header) else {
            return Err(DropReason::IcmpType);
        };
        let (start, inner_is_v6) = tunnel::find_quoted_inner(is_v6, body).ok_or(malformed)?;
        let inside = body.get(start..).unwrap_or(&[]);
        let inner = Ip::quoted(inner_is_v6, inside).map_err(|_| malformed)?;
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
        // There is no need to query other directors for the session. The error is addressed to the tunnel's source,
        // which is a LIP of the director that sent the packet.
        if !ctx.tables.is_lip(&ip.dst()) || !matches!(self.table.lookup(&key), Lookup::Found(..)) {
            return Err(DropReason::IcmpDenied);
        }
        let hop = ctx.tables.next_hop(&key.src).ok_or(DropReason::NoRoute)?;
        if self.too_big_budget.take(Some(&key.src), ctx.now_ns).is_err() {
            return Err(DropReason::TooBig);
        }
        let inner_mtu = mtu.saturating_sub(start as u16);
        let to = IpEndpoints { src: key.dst, dst: key.src, ports: [0; 4] };
        let mut quote = [0; ipv6::MIN_MTU as usize];
        let length = inside.len().min(icmp_errors::max_quote_len(&key.src));
        let quote = quote.get_mut(..length).ok_or(malformed)?;
        quote.copy_from_slice(inside.get(..length).ok_or(malformed)?);
        icmp_errors::write_error(frame, ErrorReport::TooBig(inner_mtu), quote, &to, &hop)
            .ok_or(malformed)
    }

    /// Whether a packet can take the plain IPv4 NAT path.
    #[inline]
    pub(in crate::core) fn is_ipv4_nat(meta: &Meta, mode: ForwardingMode) -> bool {
        !meta.is_v6 && !mode.is_direct()
    }
}

/// One of this director's LIPs in the same address family as `to`.
pub(in crate::core) fn own_lip(tables: &ForwardingTables, to: &Addr) -> Option<Addr> {
    tables.own_lips().iter().find(|lip| lip.is_v4() == to.is_v4()).copied()
}

/// The flow key of the backend's replies in a new session. Returns `None` for full NAT, where the key also depends on
/// the choice of a local port.
pub(in crate::core) fn fixed_reply_key(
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
