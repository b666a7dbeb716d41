//! Forwards SYNs and their replies without opening a session, for a flooded listener that does not use full NAT. For
//! each SYN, the director keeps only a [note](crate::fast_lane::syns) of the chosen backend. [`super::hashed_ack`]
//! later uses that note to open the session. `bpf/syn_hash.h` forwards ordinary SYNs in the same way.

use holdfast_schema::flow::FlowKey;

use super::choice::{Chooser, hash};
use super::overload::sheds_syn_ack;
use crate::core::context::Context;
use crate::core::egress::Egress;
use crate::core::packet::Packet;
use crate::core::packet::frame::Verdict;
use crate::core::support::Support;
use crate::drop_reason::DropReason;
use crate::rewrite::Direction;
use crate::tables::ListenerEntry;
use crate::wire::TcpFlags;

/// Identifies a SYN with the sequence number `isn`. Clients cannot predict the result, because the hash has a key.
pub(super) fn fingerprint(ctx: &Context, listener: &ListenerEntry, key: &FlowKey, isn: u32) -> u64 {
    let mix = |hash: u64| (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let header = u64::from(key.src_port) << 48 | u64::from(key.dst_port) << 32 | u64::from(isn);
    mix(mix(hash(ctx.tables, listener, key) ^ header) ^ u64::from(listener.id.0))
}

/// Forwards a SYN without a session, or returns `None` if the SYN needs one.
pub(crate) fn forward_hashed_syn(
    ctx: &Context,
    egress: &mut Egress,
    packet: &mut Packet,
    listener: &ListenerEntry,
) -> Option<Verdict> {
    if !packet.meta.opens() || !listener.hashes_syns() || ctx.sessions.cookie_keys.get().is_none() {
        return None;
    }
    let key = packet.key;
    let backend = Chooser::new(ctx, listener, key).hashed()?;
    let verdict =
        egress.send_without_session(ctx, packet, listener, &listener.direction(key, backend))?;
    if let Some(notes) = ctx.sessions.fast_lane() {
        notes
            .set_note(fingerprint(ctx, listener, key, packet.meta.segment.seq), Some(backend.id.0));
    }
    listener.flood.count_stateless(1);
    Some(verdict)
}

/// Restores the VIP in a `dnat` backend's reply to a SYN that may have been forwarded without a session. Some servers send
/// data before the client does, so the backend's later segments are translated too if a query has found no session.
pub(crate) fn translate_hashed_reply(
    ctx: &Context,
    support: &mut Support,
    packet: &mut Packet,
    denied: bool,
) -> Option<Verdict> {
    let Packet { key, meta, .. } = *packet;
    let (listener, backend, other) = ctx.tables.dnat_request(key)?;
    if !listener.expects_hashed_handshakes(ctx.now_ms) || ctx.tables.is_lip(&key.dst) {
        return None;
    }
    let is_syn = meta.segment.flags.has(TcpFlags::SYN);
    let answers_syn = meta.segment.flags.has(TcpFlags::ACK)
        && (is_syn || meta.is_reset() && meta.segment.seq == 0);
    if !(answers_syn || meta.is_midstream() && (denied || ctx.is_unfound())) {
        return None;
    }
    if is_syn && sheds_syn_ack(ctx, &support.waiting, &other, listener) {
        return Some(ctx.drop(DropReason::Overload));
    }
    let request = listener.direction(&other, ctx.tables.backend(backend)?);
    let direction = Direction { key: *key, other, from_backend: true, ..request };
    support.egress.send_without_session(ctx, packet, listener, &direction)
}
