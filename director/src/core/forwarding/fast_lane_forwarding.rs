//! Lets a worker forward packets using the fast lane's flow entries, without a lookup in the session table.
#![forbid(unsafe_code)]

use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::frame::Frame;
use crate::core::support::Support;
use crate::fast_lane::{ParsedHeaders, WorkerOutcome};

/// The number of packets whose flow entries are prefetched before any of them is forwarded.
const PREFETCH_BATCH: usize = 16;

/// Forwards a batch's packets that are eligible for the fast lane, and returns a bit mask of those packets.
pub(crate) fn forward_by_flow_entries(
    ctx: &Context,
    support: &Support,
    frames: &mut [Frame<'_>],
) -> u64 {
    let Some(fast_lane) = ctx.sessions.fast_lane().filter(|lane| ctx.now_ms < lane.limit_ms())
    else {
        return 0;
    };
    let room = support.waiting.room();
    let has_waiting = room.len() > 0;
    let generation = ctx.tables.routes().hop_ids().generation();
    let mut forwarded = 0;
    let mut packets = [0; 2];
    let mut bytes = [0; 2];
    // A bit mask of the flows that had a FIN or RST earlier in this batch. Their later segments are skipped here,
    // because the FIN or RST must update the session first.
    let mut closing = 0;
    for (frames, first) in frames.chunks_mut(PREFETCH_BATCH).zip((0..).step_by(PREFETCH_BATCH)) {
        let mut hashes = [None; PREFETCH_BATCH];
        for (hash, frame) in hashes.iter_mut().zip(frames.iter()) {
            *hash = fast_lane.prefetch(frame.packet());
        }
        for (index, (hash, frame)) in hashes.iter().zip(frames).enumerate() {
            let Some(hash) = *hash else { continue };
            let flow_bit = 1u64 << (hash >> 26);
            // Skip the packet if earlier packets of its flow are still waiting, because it must not overtake them.
            let waits = |headers: ParsedHeaders| room.contains(&headers.key);
            if has_waiting && ParsedHeaders::parse(frame.packet()).is_some_and(waits)
                || closing & flow_bit != 0
            {
                continue;
            }
            match fast_lane.forward(frame, hash, generation, ctx.now_ms) {
                WorkerOutcome::Forwarded { from_backend, counter_slot } => {
                    support.egress.count_by_flow_entry(counter_slot, from_backend, frame.len());
                    forwarded |= 1u64 << (first + index);
                    packets[usize::from(from_backend)] += 1;
                    bytes[usize::from(from_backend)] += frame.len() as u64;
                }
                WorkerOutcome::Ineligible { may_close: true } => closing |= flow_bit,
                WorkerOutcome::Ineligible { may_close: false } => {}
            }
        }
    }
    ctx.add(Count::EstablishedByWorker, packets[0] + packets[1]);
    ctx.add(Count::ToBackendPackets, packets[0]);
    ctx.add(Count::ToBackendBytes, bytes[0]);
    ctx.add(Count::ToClientPackets, packets[1]);
    ctx.add(Count::ToClientBytes, bytes[1]);
    forwarded
}
