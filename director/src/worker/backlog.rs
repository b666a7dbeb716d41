//! Measures how far a worker is behind its receive rings, and publishes the result.

use super::channel::Channel;
use crate::core::BATCH;
use crate::fast_lane::FastLane;
use crate::syn_cookie::Unread;

/// One worker's measurements.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The number of frames in one ring at which the worker is behind.
    threshold: u64,
    offered: u64,
    received: u64,
    published: Unread,
}

impl Backlog {
    /// A worker is behind when a quarter of its ring of `ring` entries is full. The rest is needed because each queued
    /// SYN soon causes up to three frames at once.
    pub(super) fn new(ring: u32) -> Backlog {
        Backlog { threshold: u64::from(ring / 4), ..Backlog::default() }
    }

    pub(super) fn count_received(&mut self, frames: usize) {
        self.received += frames as u64;
    }

    /// Publishes the state of the rings, and returns whether the worker is behind.
    pub(super) fn measure(&mut self, channels: &mut [Channel], fast_lane: &FastLane) -> bool {
        let mut total = 0;
        let mut is_behind = false;
        for channel in channels {
            let offered = fast_lane.offered(channel.endpoint.index);
            let waiting = u64::from(channel.queue_pair.waiting());
            let gone = offered.saturating_sub(waiting);
            fast_lane.shed_from(channel.endpoint.index, gone + self.threshold);
            self.offered +=
                offered.saturating_sub(channel.offered.replace(offered).unwrap_or(gone));
            total += waiting;
            is_behind |= waiting >= self.threshold;
        }
        self.publish(total, fast_lane);
        is_behind
    }

    fn publish(&mut self, waiting: u64, fast_lane: &FastLane) {
        let lost = self.offered.saturating_sub(self.received + waiting);
        if lost > self.published.lost {
            fast_lane.count_lost(lost - std::mem::replace(&mut self.published.lost, lost));
        }
        // Count only whole batches, so that workers that keep up write no shared cache line.
        let waiting = waiting - waiting % BATCH as u64;
        if waiting != self.published.waiting {
            fast_lane
                .replace_waiting(std::mem::replace(&mut self.published.waiting, waiting), waiting);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_frames_of_all_workers_add_up() {
        let fast_lane = FastLane::without_program_for(1, [7; 4]);
        let mut workers = [3_000, 2_048].map(|offered| Backlog { offered, ..Backlog::new(2_048) });
        for worker in workers.iter_mut() {
            worker.publish(2_048, &fast_lane);
        }
        assert_eq!(fast_lane.unread(), Unread { waiting: 4_096, lost: 952 });
        workers[0].count_received(2_048);
        workers[0].publish(0, &fast_lane);
        assert_eq!(fast_lane.unread(), Unread { waiting: 2_048, lost: 952 });
    }
}
