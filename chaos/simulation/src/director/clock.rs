//! Simulates the two clocks of a machine: a monotonic clock that drifts, and a wall clock that can jump.

/// A machine's monotonic clock and wall clock.
#[derive(Clone, Debug)]
pub struct Clock {
    /// The value of the monotonic clock at the start of the simulation, in microseconds.
    start_us: u64,
    /// Drift of the monotonic clock in parts per million.
    drift_ppm: i64,
    /// The Unix time at which the monotonic clock was 0, in milliseconds.
    unix_ms_at_zero: u64,
}

/// The Unix time at which every simulation starts, in milliseconds.
const EPOCH_MS: u64 = 1_700_000_000_000;

impl Clock {
    /// Creates the clocks of a machine that has been up for `start_us` when the simulation starts.
    pub fn new(start_us: u64, drift_ppm: i64) -> Clock {
        Clock { start_us, drift_ppm, unix_ms_at_zero: EPOCH_MS - start_us / 1_000 }
    }

    /// Converts simulation time to the time on this machine's monotonic clock. Both are in microseconds.
    pub fn local_us(&self, world_us: u64) -> u64 {
        let drift = world_us as i64 / 1_000 * self.drift_ppm / 1_000;
        (self.start_us + world_us).saturating_add_signed(drift)
    }

    /// The Unix time at which the monotonic clock was 0, in milliseconds.
    pub fn unix_ms_at_zero(&self) -> u64 {
        self.unix_ms_at_zero
    }

    /// Moves the wall clock forwards or backwards by `by_ms`.
    pub fn jump(&mut self, by_ms: i64) {
        self.unix_ms_at_zero = self.unix_ms_at_zero.saturating_add_signed(by_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_drifts_but_stays_monotonic() {
        let clock = Clock::new(5, -200);
        assert_eq!(clock.local_us(0), 5);
        assert_eq!(clock.local_us(10_000_000), 5 + 10_000_000 - 2_000);
        let times: Vec<u64> = (0..5_000).map(|at| clock.local_us(at)).collect();
        assert!(times.is_sorted());
    }
}
