//! Merges the packets of several directors into the order of their timestamps.

use holdfast_admin::{CaptureBatch, CapturedPacket};

/// The time that a worker may need to hand over a packet after it has taken the packet's timestamp.
const HANDOVER_NS: u64 = 20_000_000;

/// The maximum number of packets that wait for a director that is slow or whose clock is behind.
const MAX_WAITING: usize = 20_000;

pub struct Merger {
    /// The packets that a director may still precede, each with its director's index.
    waiting: Vec<(usize, CapturedPacket)>,
    /// For each director, the time up to which it has delivered its packets; `u64::MAX` once it has ended.
    complete_until_ns: Vec<u64>,
}

impl Merger {
    pub fn new(directors: usize) -> Merger {
        Merger { waiting: Vec::new(), complete_until_ns: vec![0; directors] }
    }

    pub fn add(&mut self, director: usize, batch: CaptureBatch) {
        self.waiting.extend(batch.packets.into_iter().map(|packet| (director, packet)));
        self.complete_until_ns[director] = if batch.ended {
            u64::MAX
        } else {
            batch.complete_until_ns.saturating_sub(HANDOVER_NS)
        };
    }

    /// Stops waiting for a director.
    pub fn end(&mut self, director: usize) {
        self.complete_until_ns[director] = u64::MAX;
    }

    /// Whether all directors have ended.
    pub fn is_complete(&self) -> bool {
        self.complete_until_ns.iter().all(|until| *until == u64::MAX)
    }

    /// Takes the packets that no later batch can precede, oldest first.
    pub fn take_ready(&mut self) -> Vec<(usize, CapturedPacket)> {
        let until = self.complete_until_ns.iter().copied().min().unwrap_or(u64::MAX);
        self.waiting.sort_by_key(|(_, packet)| packet.time_ns);
        let ready = self.waiting.partition_point(|(_, packet)| packet.time_ns <= until);
        self.waiting.drain(..ready.max(self.waiting.len().saturating_sub(MAX_WAITING))).collect()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_admin::{Blob, CaptureStage};

    use super::*;

    fn batch(times: impl IntoIterator<Item = u64>, until: u64) -> CaptureBatch {
        let (stage, bytes) = (CaptureStage::In, Blob(Vec::new()));
        let packet = |time_ns| CapturedPacket {
            time_ns,
            stage,
            length: 0,
            bytes: bytes.clone(),
            comment: String::new(),
        };
        let packets = times.into_iter().map(packet).collect();
        CaptureBatch { packets, complete_until_ns: until + HANDOVER_NS, ..Default::default() }
    }

    fn ready(merger: &mut Merger) -> Vec<(usize, u64)> {
        merger.take_ready().iter().map(|(director, packet)| (*director, packet.time_ns)).collect()
    }

    #[test]
    fn packets_wait_for_slower_director() {
        let mut merger = Merger::new(2);
        merger.add(0, batch([1, 5], 9));
        assert!(ready(&mut merger).is_empty());
        merger.add(1, batch([2], 3));
        assert_eq!(ready(&mut merger), [(0, 1), (1, 2)]);
        merger.end(1);
        assert_eq!(ready(&mut merger), [(0, 5)]);
        assert!(!merger.is_complete());
    }

    #[test]
    fn silent_director_holds_back_bounded_number() {
        let mut merger = Merger::new(2);
        merger.add(0, batch(1..=MAX_WAITING as u64 + 1, 1 << 40));
        assert_eq!(ready(&mut merger), [(0, 1)]);
    }
}
