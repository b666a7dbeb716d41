//! Wake-up moderation: decides when a worker lets packets accumulate, like interrupt moderation in a network card.
//!
//! A worker that wakes on a busy CPU preempts the running task, which is often the task that delivers its packets. That
//! is best for a single packet. Under load it causes small batches and many context switches, so the worker waits for
//! its time slice instead. On an idle CPU it runs at once in either case.

use crate::core::BATCH;

/// How long the load is measured before each decision.
const WINDOW_NS: u64 = 100_000_000;

/// Below this packet rate (per second), the context switches cost little.
const LEAST_RATE: u64 = 20_000;

/// With fewer packets per wake-up than this, the senders are waiting for replies, so nothing would accumulate.
const LEAST_BATCH: u64 = 3;

/// The receive ring must hold the packets of a hundredth of a second, which is a few scheduler time slices.
const MOST_RINGS_A_SECOND: u64 = 100;

/// How long moderation stays off after the ring was half full. The receive rate alone shows neither bursts nor drops.
const WARY_NS: u64 = 10_000_000_000;

/// Measures a worker's load.
#[derive(Default, Debug)]
pub(crate) struct Moderation {
    ring: u64,
    /// Packets in the current run of consecutive full batches.
    backlog: u64,
    wary_until_ns: u64,
    since_ns: u64,
    packets: u64,
    waits: u64,
    gathers: bool,
}

impl Moderation {
    /// Creates the state for a worker whose receive ring has `ring` entries.
    pub(crate) fn new(ring: u32) -> Moderation {
        Moderation { ring: ring.into(), ..Moderation::default() }
    }

    /// Records a loop iteration; one without packets counts as a wait. If the decision changes, returns whether packets
    /// should now accumulate.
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

    /// Runs each load (wake-ups, packets per wake-up) for one second and returns the decisions.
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
    fn moderation_is_on_only_under_load() {
        assert_eq!(decisions(&[(5_000, 10), (200, 0), (5_000, 10)]), [true, false, true]);
    }

    #[test]
    fn light_and_request_response_traffic_is_not_moderated() {
        assert!(decisions(&[(500, 10), (40_000, 1)]).is_empty());
    }

    #[test]
    fn full_ring_suspends_moderation() {
        let mut loads = vec![(5_000, 10), (80, 2048), (5_000, 10)];
        assert_eq!(decisions(&loads), [true, false]);
        loads.extend([(5_000, 10); 10]);
        assert_eq!(decisions(&loads), [true, false, true]);
    }

    #[test]
    fn rate_that_would_overflow_the_ring_disables_moderation() {
        assert_eq!(decisions(&[(5_000, 10), (5_000, 64)]), [true, false]);
    }
}
