//! When a worker lets packets gather, as a card does with its interrupts.
//!
//! A worker that wakes on a busy processor preempts what runs there, which is often what brings its packets. That is
//! right for a single packet. Under load it keeps batches small and switches many, so the worker waits for its turn
//! instead. On an idle processor it runs at once either way.

use crate::core::BATCH;

/// For so long the load is watched before each decision.
const WINDOW_NS: u64 = 100_000_000;

/// Below so many packets a second the switches cost little.
const LEAST_RATE: u64 = 20_000;

/// With fewer packets for each wake-up the senders wait for answers, and nothing would gather.
const LEAST_BATCH: u64 = 3;

/// The receive ring has to hold what comes in a hundredth of a second, which is some turns of a scheduler.
const MOST_RINGS_A_SECOND: u64 = 100;

/// For so long nothing gathers after the ring was half full: the rate of what was received does not show bursts, nor
/// what was dropped.
const WARY_NS: u64 = 10_000_000_000;

/// Watches a worker's load.
#[derive(Default, Debug)]
pub(crate) struct Moderation {
    ring: u64,
    /// Packets of the full batches that came in a row.
    backlog: u64,
    wary_until_ns: u64,
    since_ns: u64,
    packets: u64,
    waits: u64,
    gathers: bool,
}

impl Moderation {
    /// For a worker whose receive ring has so many entries.
    pub(crate) fn new(ring: u32) -> Moderation {
        Moderation { ring: ring.into(), ..Moderation::default() }
    }

    /// Notes a round; after one without packets the worker waits. Returns whether packets are to gather, if that changes.
    #[inline]
    pub(crate) fn round(&mut self, now_ns: u64, received: usize) -> Option<bool> {
        self.packets += received as u64;
        self.waits += u64::from(received == 0);
        self.backlog = if received < BATCH { 0 } else { self.backlog + received as u64 };
        if self.backlog >= self.ring / 2 {
            self.wary_until_ns = now_ns + WARY_NS;
            return self.decide(false);
        }
        let watched_ns = now_ns.saturating_sub(self.since_ns);
        if watched_ns < WINDOW_NS {
            return None;
        }
        let rate = self.packets.saturating_mul(1_000_000_000) / watched_ns;
        let gathers = (LEAST_RATE..=self.ring * MOST_RINGS_A_SECOND).contains(&rate)
            && now_ns >= self.wary_until_ns
            && self.packets >= LEAST_BATCH * self.waits;
        (self.since_ns, self.packets, self.waits) = (now_ns, 0, 0);
        self.decide(gathers)
    }

    fn decide(&mut self, gathers: bool) -> Option<bool> {
        (std::mem::replace(&mut self.gathers, gathers) != gathers).then_some(gathers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is decided under a second each of these loads: wake-ups, and packets at each.
    fn decisions(loads: &[(u64, usize)]) -> Vec<bool> {
        let (mut moderation, mut now_ns, mut all) = (Moderation::new(2048), 0, Vec::new());
        for &(wakes, packets) in loads {
            for _ in 0..wakes {
                now_ns += 1_000_000_000 / wakes;
                all.extend(moderation.round(now_ns, packets));
                all.extend(moderation.round(now_ns, 0));
            }
        }
        all
    }

    #[test]
    fn packets_gather_while_there_is_load() {
        assert_eq!(decisions(&[(5_000, 10), (200, 0), (5_000, 10)]), [true, false, true]);
    }

    #[test]
    fn few_packets_and_dialogues_never_wait() {
        assert!(decisions(&[(500, 10), (40_000, 1)]).is_empty());
    }

    #[test]
    fn a_worker_that_finds_its_ring_full_preempts_again_for_a_while() {
        let mut loads = vec![(5_000, 10), (80, 2048), (5_000, 10)];
        assert_eq!(decisions(&loads), [true, false]);
        loads.extend([(5_000, 10); 10]);
        assert_eq!(decisions(&loads), [true, false, true]);
    }

    #[test]
    fn nothing_gathers_that_would_overflow_the_ring() {
        assert_eq!(decisions(&[(5_000, 10), (5_000, 64)]), [true, false]);
    }
}
