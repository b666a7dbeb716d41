//! Forwards the segments of a handshake that has no session.

use super::Egress;
use crate::core::context::Context;
use crate::core::packet::Packet;
use crate::core::packet::frame::Verdict;
use crate::core::packet::tcp_edit::{edit_syn, remove_payload, segment_of};
use crate::drop_reason::DropReason;
use crate::rewrite::{Direction, Rewrite};
use crate::tables::ListenerEntry;
use crate::wire::{TcpFlags, ethernet};

impl Egress {
    /// Rewrites and counts a segment. Returns `None`, and leaves the frame unchanged, if the segment cannot be
    /// forwarded without a session.
    pub(crate) fn send_without_session(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        listener: &ListenerEntry,
        direction: &Direction,
    ) -> Option<Verdict> {
        let is_fenced = ctx.tables.fence(listener.id, direction.backend, ctx.now_ms).is_some();
        if is_fenced || packet.meta.ttl <= 1 || packet.is_fragment() {
            return None;
        }
        let rewrite = Rewrite::compile(direction, ctx.tables, |to| self.hops.get(ctx, to)).ok()?;
        let frame = &mut *packet.frame;
        let mut meta = packet.meta;
        // Remove any data from the SYN. If the backend accepted the data, the client's ACK would no longer match the
        // note that this director keeps of the SYN. The client retransmits the data after the handshake.
        if meta.opens() && meta.segment.has_data {
            meta = remove_payload(frame, &meta)?;
        }
        let shape = meta.shape(direction.key.protocol);
        if rewrite.new_len(&shape) > rewrite.mtu(false) {
            return Some(ctx.drop(DropReason::TooBig));
        }
        let mss = listener.options.mss.filter(|_| meta.segment.flags.has(TcpFlags::SYN));
        if mss.is_some()
            && segment_of(frame, &meta).and_then(|s| edit_syn(s, mss, 0, &[])).is_none()
        {
            return Some(ctx.drop(DropReason::TcpMalformed));
        }
        if rewrite.pushes_header(meta.is_v6)
            && !frame.resize(ethernet::HEADER_LEN + shape.total_len)
        {
            return Some(ctx.drop(DropReason::Internal));
        }
        if let Err(reason) = rewrite.apply(frame, &shape) {
            return Some(ctx.drop(reason));
        }
        let slot = ctx.sessions.counters().slots().slot_for(listener.id, Some(direction.backend));
        self.count_without_session(ctx, slot, direction.from_backend, frame.len());
        Some(Verdict::Transmit)
    }
}
