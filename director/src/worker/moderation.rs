//! Wake-up moderation: decides when a worker lets packets accumulate, like interrupt moderation in a network card.
//!
//! A worker that wakes on a busy CPU preempts the running task, which is often the task that delivers the worker's
//! packets. Preemption gives a single packet the lowest latency. Under load, preemption causes small batches and many
//! context switches, so the worker waits for its time slice instead. On an idle CPU the worker runs at once, with or
//! without moderation.
//!
//! By default, moderation applies between 20,000 and 200,000 packets per second. Workers with a real-time policy
//! (`chrt`) always preempt.

/// The length of the window over which the load is measured before each decision.
const WINDOW_NS: u64 = 100_000_000;

/// The minimum rate for moderation, in packets per second. Below this rate, the context switches cost little.
const MIN_RATE: u64 = 20_000;

/// The minimum number of packets per wake-up for moderation. Fewer packets indicate that the senders are waiting for
/// replies, so nothing would accumulate.
const MIN_BATCH: u64 = 3;

/// The maximum rate for moderation, in full receive rings per second. The ring must be able to hold the packets of a
/// hundredth of a second, which is a few scheduler time slices.
const MAX_RINGS_PER_SECOND: u64 = 100;

/// The time for which moderation stays off after the worker was behind. The ring's fill level is checked because the
/// average receive rate reveals neither bursts nor drops.
const SUSPEND_NS: u64 = 10_000_000_000;

/// Measures a worker's load.
#[derive(Default, Debug)]
pub(crate) struct Moderation {
    ring: u64,
    suspended_until_ns: u64,
    since_ns: u64,
    packets: u64,
    waits: u64,
    accumulates: bool,
}

impl Moderation {
    /// Creates the state for a worker whose receive ring has `ring` entries.
    pub(crate) fn new(ring: u32) -> Moderation {
        Moderation { ring: ring.into(), ..Moderation::default() }
    }

    /// Records a loop iteration. An iteration without packets counts as a wait. Returns `None` if the decision is
    /// unchanged, and otherwise whether packets should now accumulate.
    #[inline]
    pub(crate) fn record_iteration(
        &mut self,
        now_ns: u64,
        received: usize,
        is_behind: bool,
    ) -> Option<bool> {
        self.packets += received as u64;
        self.waits += u64::from(received == 0);
        if is_behind {
            self.suspended_until_ns = now_ns + SUSPEND_NS;
            return self.decide(false);
        }
        let elapsed_ns = now_ns.saturating_sub(self.since_ns);
        if elapsed_ns < WINDOW_NS {
            return None;
        }
        let rate = self.packets.saturating_mul(1_000_000_000) / elapsed_ns;
        let accumulates = (MIN_RATE..=self.ring * MAX_RINGS_PER_SECOND).contains(&rate)
            && now_ns >= self.suspended_until_ns
            && self.packets >= MIN_BATCH * self.waits;
        (self.since_ns, self.packets, self.waits) = (now_ns, 0, 0);
        self.decide(accumulates)
    }

    fn decide(&mut self, accumulates: bool) -> Option<bool> {
        (std::mem::replace(&mut self.accumulates, accumulates) != accumulates)
            .then_some(accumulates)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs each load for one second and returns the decisions. A load is a number of wake-ups and the number of
    /// packets per wake-up.
    fn decisions(loads: &[(u64, usize)]) -> Vec<bool> {
        let (mut moderation, mut now_ns, mut all) = (Moderation::new(2048), 0, Vec::new());
        for &(wakes, packets) in loads {
            for _ in 0..wakes {
                now_ns += 1_000_000_000 / wakes;
                all.extend(moderation.record_iteration(now_ns, packets, packets >= 512));
                all.extend(moderation.record_iteration(now_ns, 0, false));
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
