//! Lets a worker forward packets using the fast lane's flow entries, without a lookup in the session table.
#![forbid(unsafe_code)]

use crate::core::counters::Count;
use crate::core::packet::frame::Frame;
use crate::core::{BatchContext, Core};
use crate::fast_lane::ParsedHeaders;

/// The number of packets that are parsed as a group before any of them is forwarded. Their flow entries are prefetched
/// during the parsing.
const PREFETCH_BATCH: usize = 16;

impl Core {
    /// Forwards a batch's packets that are eligible for the fast lane, and returns a bit mask of those packets.
    pub(in crate::core) fn forward_by_flow_entries(
        &mut self,
        ctx: &BatchContext<'_>,
        frames: &mut [Frame<'_>],
    ) -> u64 {
        let Some(fast_lane) = self.table.fast_lane().filter(|lane| ctx.now_ms < lane.limit_ms())
        else {
            return 0;
        };
        let has_waiting = self.room.len() > 0;
        let generation = ctx.tables.hop_ids().generation();
        let (mut forwarded, mut packets, mut bytes) = (0, [0; 2], [0; 2]);
        // A bit mask of the flows that had a FIN or RST earlier in this batch. Their later segments are skipped here,
        // because the FIN or RST must update the session first.
        let mut closing = 0;
        for (frames, first) in frames.chunks_mut(PREFETCH_BATCH).zip((0..).step_by(PREFETCH_BATCH))
        {
            let mut parsed = [None; PREFETCH_BATCH];
            for (parsed, frame) in parsed.iter_mut().zip(frames.iter()) {
                *parsed = ParsedHeaders::parse(frame.packet()).map(|headers| {
                    let hash = fast_lane.hash(&headers.key);
                    fast_lane.prefetch(hash);
                    (headers, hash)
                });
            }
            for ((parsed, frame), index) in parsed.iter().zip(frames).zip(first..) {
                let Some((headers, hash)) = parsed else { continue };
                let flow_bit = 1u64 << (hash >> 26);
                // Skip the packet if earlier packets of its flow are still waiting, because it must not overtake them.
                if has_waiting && self.room.contains(&headers.key) || closing & flow_bit != 0 {
                    continue;
                }
                let result = fast_lane.forward((headers, *hash), frame, generation, ctx.now_ms);
                if let Some((from_backend, counter_slot)) = result {
                    self.established_traffic.count(counter_slot, from_backend, frame.len() as u64);
                    forwarded |= 1u64 << index;
                    packets[usize::from(from_backend)] += 1;
                    bytes[usize::from(from_backend)] += frame.len() as u64;
                } else if headers.may_close() {
                    closing |= flow_bit;
                }
            }
        }
        self.counters.add(Count::EstablishedByWorker, packets[0] + packets[1]);
        self.counters.add(Count::ToBackendPackets, packets[0]);
        self.counters.add(Count::ToBackendBytes, bytes[0]);
        self.counters.add(Count::ToClientPackets, packets[1]);
        self.counters.add(Count::ToClientBytes, bytes[1]);
        forwarded
    }
}
