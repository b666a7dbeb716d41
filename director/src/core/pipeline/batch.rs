//! Runs the phases that treat a whole batch of frames: the flow entries, parsing, the access lists and the worker's cache.
//!
//! Before the first lookup in L2, `Admission::prefetch` requests the memory that the batch's SYNs will need, so that
//! their cache misses overlap.

use holdfast_schema::flow::FlowKey;

use super::Pipeline;
use crate::core::config::BATCH;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::forwarding::fast_lane_forwarding::forward_by_flow_entries;
use crate::core::packet::Packet;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Class, Meta, classify};
use crate::core::probes::echo::answer_echo;
use crate::drop_reason::DropReason;
use crate::session::{Side, Slot};

/// The data that the phases of a batch pass to each other. The vectors are reused to avoid allocation.
#[derive(Default)]
pub(super) struct Batch {
    keys: Vec<FlowKey>,
    /// For each key, the index of its frame and the packet's metadata.
    metas: Vec<(usize, Meta)>,
    found: Vec<Option<(Slot, Side)>>,
    /// A bit mask of the frames that hold fragments.
    fragments: u64,
}

impl Batch {
    pub(super) fn new() -> Batch {
        Batch {
            keys: Vec::with_capacity(BATCH),
            metas: Vec::with_capacity(BATCH),
            found: vec![None; BATCH],
            fragments: 0,
        }
    }
}

impl Pipeline {
    /// Gives a verdict to each of at most [`BATCH`] frames.
    pub(crate) fn process_batch(
        &mut self,
        ctx: &Context,
        frames: &mut [Frame<'_>],
        verdicts: &mut [Verdict],
    ) {
        // The batch is temporarily moved out of `self`. The empty placeholder does not allocate.
        let mut batch = std::mem::take(&mut self.batch);
        let forwarded = forward_by_flow_entries(ctx, &self.support, frames);
        self.parse(ctx, &mut batch, frames, verdicts, forwarded);
        if !ctx.tables.access().is_empty() {
            filter(ctx, &mut batch, verdicts);
        }
        if let Some(found) = batch.found.get_mut(..batch.keys.len()) {
            self.cache.lookup_batch(ctx.sessions, &batch.keys, found);
        }
        for (key, (_, meta)) in batch.keys.iter().zip(&batch.metas) {
            if meta.opens() {
                self.admission.prefetch(ctx, key);
            }
        }
        ctx.has_replaced.set(false);
        for ((key, &(index, meta)), found) in batch.keys.iter().zip(&batch.metas).zip(&batch.found)
        {
            // An earlier packet of this batch may have replaced the session that was found.
            let cached = found.filter(|_| !ctx.has_replaced.get());
            if let (Some(frame), Some(verdict)) = (frames.get_mut(index), verdicts.get_mut(index)) {
                *verdict = self.process(ctx, &mut Packet { frame, key, meta }, cached);
            }
        }
        // Fragments are processed last, so that a reset earlier in the batch has already taken effect on their session.
        while batch.fragments != 0 {
            let index = batch.fragments.trailing_zeros() as usize;
            batch.fragments &= batch.fragments - 1;
            if let (Some(frame), Some(verdict)) = (frames.get_mut(index), verdicts.get_mut(index)) {
                *verdict = self.process_fragment(ctx, frame);
            }
        }
        self.batch = batch;
    }

    /// Adds the packets of flows and the fragments to the batch, and gives all other frames their verdict. `forwarded` is a
    /// bit mask of the frames that flow entries have forwarded.
    #[inline]
    fn parse(
        &mut self,
        ctx: &Context,
        batch: &mut Batch,
        frames: &mut [Frame<'_>],
        verdicts: &mut [Verdict],
        forwarded: u64,
    ) {
        batch.keys.clear();
        batch.metas.clear();
        let mut bytes = 0;
        for (index, (frame, verdict)) in frames.iter_mut().zip(verdicts.iter_mut()).enumerate() {
            bytes += frame.len() as u64;
            if forwarded >> index & 1 != 0 {
                *verdict = Verdict::Transmit;
                continue;
            }
            match classify(frame.packet()) {
                Ok(Class::Flow(key, meta)) => {
                    batch.keys.push(key);
                    batch.metas.push((index, meta));
                }
                Ok(Class::Fragment) => batch.fragments |= 1 << index,
                Ok(Class::Echo(src, dst)) => *verdict = answer_echo(ctx, frame, &src, &dst),
                Ok(Class::TunnelError) => {
                    *verdict = self.support.egress.handle_tunnel_error(ctx, frame)
                }
                Err(reason) => *verdict = ctx.drop(reason),
            }
        }
        ctx.add(Count::ReceivedPackets, frames.len().min(verdicts.len()) as u64);
        ctx.add(Count::ReceivedBytes, bytes);
    }
}

/// Drops the packets of clients that a listener's `allow` and `deny` lists deny, and removes them from the batch. ICMP
/// errors are not filtered, because they come from routers.
///
/// The XDP program drops most of these packets. A worker receives those that the program cannot parse, and those that
/// arrive while the program's maps are being updated. The check precedes the session lookup, so it applies to new and to
/// existing sessions.
#[inline(never)]
fn filter(ctx: &Context, batch: &mut Batch, verdicts: &mut [Verdict]) {
    let mut metas = batch.metas.iter();
    batch.keys.retain(|key| {
        let Some((index, meta)) = metas.next() else { return false };
        let Some(verdict) = verdicts.get_mut(*index) else { return false };
        let dropped = if meta.is_icmp_error { None } else { drop_if_denied(ctx, key) };
        // An admitted packet receives its final verdict later.
        *verdict = dropped.unwrap_or(Verdict::Parked);
        dropped.is_none()
    });
    batch.metas.retain(|(index, _)| verdicts.get(*index) == Some(&Verdict::Parked));
}

/// Drops a TCP or UDP packet if its sender is denied.
pub(super) fn drop_if_denied(ctx: &Context, key: &FlowKey) -> Option<Verdict> {
    ctx.tables.access().denying(key)?.count_drop();
    Some(ctx.drop(DropReason::ClientDenied))
}
