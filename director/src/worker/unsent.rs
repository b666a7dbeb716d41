//! Detects when the network driver fails to transmit the packets forwarded by the XDP program. This module does no I/O.

use crate::xdp::UnsentFrames;

/// The reason that is reported when the fast lane is closed because the driver does not send its packets. The fast lane
/// does not reopen by itself: the only way to test the driver is to forward clients' packets again, and each failed
/// test would lose some of those packets.
pub(super) const UNSENT_REASON: &str = "the driver does not send the packets that the XDP program forwards; set \
    `xdp-mode = \"tc\"` in the node file, and restart holdfastd";

/// Tracks how many of the fast lane's packets the driver did not send. The inputs are the driver's counters and the
/// fast lane's counters. The two cannot be read at the same instant.
#[derive(Default)]
pub(super) struct UnsentTracker {
    /// The driver's error count and the number of forwarded packets, as of the last successful reading.
    last: Option<(u64, u64)>,
    /// The driver's overflow count, as of the last successful reading.
    last_overflows: Option<u64>,
    pub(super) total: u64,
}

impl UnsentTracker {
    /// Records a reading, and returns whether errors prevented the driver from sending most packets. Missing or
    /// decreasing counters are tolerated, because they occur when a card is reset.
    pub(super) fn record(&mut self, unsent: UnsentFrames, forwarded: u64) -> bool {
        // Count overflows as lost packets, but not as a reason to close the fast lane. A full ring is a sign of
        // overload, which closing the fast lane would make worse.
        if let Some(overflows) = unsent.overflows
            && let Some(before) = self.last_overflows.replace(overflows)
        {
            self.total += overflows.saturating_sub(before);
        }
        let Some(errors) = unsent.errors else { return false };
        let last = self.last.replace((errors, forwarded));
        // The first reading may include errors from an earlier XDP program, so it serves only as a baseline.
        let Some((errors_before, forwarded_before)) = last else { return false };
        let lost = errors.saturating_sub(errors_before);
        self.total += lost;
        // Tolerate some loss, because some drivers count a full queue as an error.
        lost * 2 > forwarded.saturating_sub(forwarded_before)
    }
}

#[cfg(test)]
mod tests {
    use super::{UnsentFrames, UnsentTracker};

    /// Records each reading, a pair of driver errors and forwarded packets. Returns the result of each reading and the
    /// total number of lost packets.
    fn evaluate(readings: &[(Option<u64>, u64)]) -> (Vec<bool>, u64) {
        let mut unsent = UnsentTracker::default();
        let record =
            |&(errors, sent)| unsent.record(UnsentFrames { errors, overflows: None }, sent);
        let results = readings.iter().map(record).collect();
        (results, unsent.total)
    }

    #[test]
    fn driver_that_sends_nothing_is_detected() {
        assert_eq!(evaluate(&[(Some(7), 0), (Some(17), 10)]), (vec![false, true], 10));
        assert_eq!(evaluate(&[(Some(7), 0), (Some(9), 10)]), (vec![false, false], 2));
        assert_eq!(
            evaluate(&[(None, 0), (None, 10)]),
            (vec![false, false], 0),
            "the driver has no error counter"
        );
    }

    #[test]
    fn full_ring_is_counted_but_keeps_fast_lane_open() {
        let mut unsent = UnsentTracker::default();
        for (overflows, sent) in [(7, 0), (16, 10)] {
            assert!(
                !unsent.record(UnsentFrames { errors: Some(0), overflows: Some(overflows) }, sent)
            );
        }
        assert_eq!(unsent.total, 9);
    }

    #[test]
    fn card_reset_is_not_counted_as_loss() {
        let first_reading_missing = [(None, 0), (Some(5_000), 10), (Some(5_000), 20)];
        assert_eq!(evaluate(&first_reading_missing), (vec![false; 3], 0));
        let reset = [(Some(5_000), 0), (None, 10), (Some(1), 20), (Some(1), 30)];
        assert_eq!(evaluate(&reset), (vec![false; 4], 0));
    }
}
