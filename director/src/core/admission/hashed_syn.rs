//! Forwards SYNs and their replies without opening a session, for a flooded listener that does not use full NAT. For
//! each SYN, the director keeps only a [note](crate::fast_lane::syns) of the chosen backend. [`super::hashed_ack`]
//! later uses that note to open the session. `bpf/syn_hash.h` forwards ordinary SYNs in the same way.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::FlowKey;

use super::choice::{Chooser, Method, hash};
use crate::core::counters::Count;
use crate::core::forwarding::listener_edits::edit_syn;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Content, Meta, Segment, is_fragment};
use crate::core::packet::tcp_edit::{remove_payload, segment_of};
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::rewrite::{Direction, Rewrite};
use crate::tables::{BackendEntry, ListenerEntry};
use crate::wire::{TcpFlags, ethernet};

/// Identifies a SYN with the sequence number `isn`. Clients cannot predict the result, because the hash has a key.
pub(super) fn fingerprint(
    ctx: &BatchContext<'_>,
    listener: &ListenerEntry,
    key: &FlowKey,
    isn: u32,
) -> u64 {
    let mix = |hash: u64| (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let header = u64::from(key.src_port) << 48 | u64::from(key.dst_port) << 32 | u64::from(isn);
    mix(mix(hash(ctx.tables, listener, key) ^ header) ^ u64::from(listener.id.0))
}

impl Core {
    /// The backend that the hash selects as the first choice for this flow.
    pub(super) fn hashed_backend<'t>(
        &self,
        ctx: &BatchContext<'t>,
        listener: &ListenerEntry,
        key: &FlowKey,
    ) -> Option<&'t BackendEntry> {
        let (tables, load) = (ctx.tables, self.table.load());
        let chooser = Chooser { tables, load, listener, key, excluded: &|_| false };
        chooser.choose(Method::hashed(tables, listener, key)).ok()
    }

    /// Forwards a SYN without a session, or returns `None` if the SYN needs one.
    pub(super) fn forward_hashed_syn(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta, segment): (&FlowKey, &Meta, &Segment),
        listener: &ListenerEntry,
    ) -> Option<Verdict> {
        if !meta.opens() || !listener.hashes_syns() || self.table.cookie_keys.get().is_none() {
            return None;
        }
        let backend = self.hashed_backend(ctx, listener, key)?;
        let direction = listener.direction(key, backend);
        let verdict =
            self.send_without_session(ctx, frame, (meta, segment), listener, &direction)?;
        if let Some(notes) = self.table.fast_lane() {
            notes.set_note(fingerprint(ctx, listener, key, segment.seq), Some(backend.id.0));
        }
        listener.flood.count_stateless(1);
        Some(verdict)
    }

    /// Restores the VIP in a `dnat` backend's reply to a SYN. Some servers send data before the client does, so the
    /// backend's later segments are translated too if a query has found no session.
    pub(in crate::core) fn translate_hashed_reply(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta): (&FlowKey, &Meta),
        denied: bool,
    ) -> Option<Verdict> {
        let Content::Transport(segment) = &meta.content else { return None };
        let (listener, backend, other) = Core::expected_reply(ctx, key)?;
        let answers_syn = segment.flags.has(TcpFlags::ACK)
            && (segment.flags.has(TcpFlags::SYN) || meta.is_reset() && segment.seq == 0);
        if !(answers_syn || meta.is_midstream() && (denied || ctx.is_unfound())) {
            return None;
        }
        if segment.flags.has(TcpFlags::SYN) && self.sheds_syn_ack(ctx, &other, listener) {
            return Some(self.drop(DropReason::Overload));
        }
        let request = listener.direction(&other, ctx.tables.backend(backend)?);
        let direction = Direction { key: *key, other, from_backend: true, ..request };
        self.send_without_session(ctx, frame, (meta, segment), listener, &direction)
    }

    /// Calls `ForwardingTables::dnat_request`, but returns the result only if the reply may belong to a handshake whose
    /// SYN was forwarded without a session.
    fn expected_reply<'t>(
        ctx: &BatchContext<'t>,
        key: &FlowKey,
    ) -> Option<(&'t ListenerEntry, BackendId, FlowKey)> {
        ctx.tables.dnat_request(key).filter(|(listener, ..)| {
            listener.expects_hashed_handshakes(ctx.now_ms) && !ctx.tables.is_lip(&key.dst)
        })
    }

    /// Rewrites and counts a segment. Returns `None`, and leaves the frame unchanged, if the segment cannot be
    /// forwarded without a session.
    pub(super) fn send_without_session(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (meta, segment): (&Meta, &Segment),
        listener: &ListenerEntry,
        direction: &Direction,
    ) -> Option<Verdict> {
        let is_fenced = ctx.tables.fence(listener.id, direction.backend, ctx.now_ms).is_some();
        if is_fenced || meta.ttl <= 1 || is_fragment(frame.packet()) {
            return None;
        }
        let rewrite = Rewrite::compile(direction, ctx.tables, |to| self.hops.get(ctx, to)).ok()?;
        // Remove any data from the SYN. If the backend accepted the data, the client's ACK would no longer match the
        // note that this director keeps of the SYN. The client retransmits the data after the handshake.
        let meta =
            if meta.opens() && segment.has_data { remove_payload(frame, meta)? } else { *meta };
        let packet = meta.packet(direction.key.protocol);
        if rewrite.new_len(&packet) > rewrite.mtu(false) {
            return Some(self.drop(DropReason::TooBig));
        }
        let mss = listener.options.mss.filter(|_| segment.flags.has(TcpFlags::SYN));
        if mss.is_some()
            && segment_of(frame, &meta).and_then(|s| edit_syn(s, mss, 0, &[])).is_none()
        {
            return Some(self.drop(DropReason::TcpMalformed));
        }
        if rewrite.pushes_header(meta.is_v6)
            && !frame.resize(ethernet::HEADER_LEN + packet.total_len)
        {
            return Some(self.drop(DropReason::Internal));
        }
        if let Err(reason) = rewrite.apply(frame, &packet) {
            return Some(self.drop(reason));
        }
        let (packets, bytes) = match direction.from_backend {
            false => (Count::ToBackendPackets, Count::ToBackendBytes),
            true => (Count::ToClientPackets, Count::ToClientBytes),
        };
        self.counters.add(packets, 1);
        self.counters.add(bytes, frame.len() as u64);
        let slot = self.table.counter_slots().slot_for(listener.id, Some(direction.backend));
        self.traffic.count(slot, direction.from_backend, frame.len() as u64);
        Some(Verdict::Transmit)
    }
}
