//! Relays ICMP errors about tunnel packets to the client.

use holdfast_schema::flow::{FlowKey, Protocol};

use super::Egress;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::drop_reason::DropReason;
use crate::rewrite::icmp_errors::ErrorReport;
use crate::rewrite::{icmp_errors, tunnel};
use crate::session::Lookup;
use crate::wire::{Ip, ipv6};

impl Egress {
    /// Handles an ICMP error about a tunnel packet. Packet-too-big is relayed to the client, with the tunnel's overhead
    /// subtracted from the MTU. Other errors would mean nothing to the client and are dropped.
    #[cold]
    pub(crate) fn handle_tunnel_error(&mut self, ctx: &Context, frame: &mut Frame<'_>) -> Verdict {
        match self.relay_tunnel_error(ctx, frame) {
            Ok(()) => ctx.answer(Count::AnsweredTooBig),
            Err(reason) => ctx.drop(reason),
        }
    }

    fn relay_tunnel_error(
        &mut self,
        ctx: &Context,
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
        if !ctx.tables.is_lip(&ip.dst()) || !matches!(ctx.sessions.lookup(&key), Lookup::Found(..))
        {
            return Err(DropReason::IcmpDenied);
        }
        let hop = ctx.tables.routes().reply_hop(&key).ok_or(DropReason::NoRoute)?;
        if self.too_big_budget.take(Some(&key.src), ctx.now_ns).is_err() {
            return Err(DropReason::TooBig);
        }
        let inner_mtu = mtu.saturating_sub(start as u16);
        let ends = (&key.dst, &key.src);
        let mut quote = [0; ipv6::MIN_MTU as usize];
        let length = inside.len().min(icmp_errors::max_quote_len(&key.src));
        let quote = quote.get_mut(..length).ok_or(malformed)?;
        quote.copy_from_slice(inside.get(..length).ok_or(malformed)?);
        icmp_errors::write_error(frame, ErrorReport::TooBig(inner_mtu), quote, ends, &hop)
            .ok_or(malformed)
    }
}
