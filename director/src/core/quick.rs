//! Forwards packets by the fast lane's flow entries, within the worker.
#![forbid(unsafe_code)]

use super::counters::Count;
use super::frame::Frame;
use super::{Core, Moment};
use crate::fast_lane::Glance;

/// The number of packets parsed before the first of them is forwarded. Their flow entries are prefetched meanwhile.
const AHEAD: usize = 16;

impl Core {
    /// Forwards a batch's packets that are eligible for the fast lane, and returns a bit mask of those packets.
    pub(super) fn quick(&mut self, at: &Moment<'_>, frames: &mut [Frame<'_>]) -> u64 {
        let Some(lane) = self.table.lane() else { return 0 };
        let waits = self.room.len() > 0;
        let generation = at.tables.ways().generation();
        let (mut quick, mut packets, mut bytes) = (0, [0; 2], [0; 2]);
        // Flows with a FIN or RST earlier in this batch: their later segments depend on its effect.
        let mut closing = 0;
        for (frames, first) in frames.chunks_mut(AHEAD).zip((0..).step_by(AHEAD)) {
            let mut glances = [None; AHEAD];
            for (glance, frame) in glances.iter_mut().zip(frames.iter()) {
                *glance = Glance::at(frame.packet());
                if let Some(glance) = glance {
                    lane.prefetch(glance);
                }
            }
            for ((glance, frame), index) in glances.iter().zip(frames).zip(first..) {
                let Some(glance) = glance else { continue };
                // Packets that wait must not be overtaken.
                if waits && self.room.holds(&glance.key())
                    || closing != 0 && closing & glance.flow_bit() != 0
                {
                    continue;
                }
                let done = lane.translate(glance, frame.packet_mut(), generation, at.now_ms);
                if let Some((from_backend, account)) = done {
                    self.traffic.count(account, from_backend, frame.len() as u64);
                    quick |= 1u64 << index;
                    packets[usize::from(from_backend)] += 1;
                    bytes[usize::from(from_backend)] += frame.len() as u64;
                } else {
                    closing |= glance.closing_bit();
                }
            }
        }
        self.counters.add(Count::EstablishedByWorker, packets[0] + packets[1]);
        self.counters.add(Count::ToBackendPackets, packets[0]);
        self.counters.add(Count::ToBackendBytes, bytes[0]);
        self.counters.add(Count::ToClientPackets, packets[1]);
        self.counters.add(Count::ToClientBytes, bytes[1]);
        quick
    }
}
