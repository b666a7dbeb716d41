//! Detects that one of the daemon's threads has stopped writing its heartbeat. The guard process then withdraws the
//! director's routes. Each monitored thread has its own heartbeat *slot*. This module does no I/O.

use crate::os::shm::SLOTS;

/// The maximum time that one check adds to a heartbeat's age, in polling intervals. If the whole machine was paused,
/// the daemon had no chance to write heartbeats, so the pause must not count towards the timeout.
const MAX_POLLS_PER_CHECK: u64 = 4;

#[derive(Clone, Copy, Default)]
struct SlotState {
    heartbeat: u64,
    unchanged_ns: u64,
}

/// Watches heartbeats. A slot whose value is 0 has never been written and is ignored.
pub struct Watch {
    timeout_ns: u64,
    max_per_check_ns: u64,
    slots: [SlotState; SLOTS],
}

impl Watch {
    /// Creates a watch that expects to be polled every `poll_ns`. It reports any heartbeat that stays unchanged for
    /// longer than `timeout_ns`.
    pub fn new(timeout_ns: u64, poll_ns: u64) -> Watch {
        Watch {
            timeout_ns,
            max_per_check_ns: poll_ns * MAX_POLLS_PER_CHECK,
            slots: [SlotState::default(); SLOTS],
        }
    }

    /// Checks the heartbeats. `elapsed_ns` is the time since the last check. Returns a slot that has timed out, if any.
    pub fn check(
        &mut self,
        elapsed_ns: u64,
        mut heartbeat: impl FnMut(usize) -> u64,
    ) -> Option<usize> {
        let counted_ns = elapsed_ns.min(self.max_per_check_ns);
        let mut silent = None;
        for (slot, state) in self.slots.iter_mut().enumerate() {
            let current = heartbeat(slot);
            if current == 0 || current != state.heartbeat {
                *state = SlotState { heartbeat: current, unchanged_ns: 0 };
                continue;
            }
            state.unchanged_ns += counted_ns;
            if state.unchanged_ns > self.timeout_ns && silent.is_none() {
                silent = Some(slot);
            }
        }
        silent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn stopped_heartbeat_is_detected_in_time() {
        let mut watch = Watch::new(50 * MS, 5 * MS);
        let mut at = 0;
        // Slot 2 is updated for the first 100 ms only. Slot 1 is always updated. The other slots are never written.
        let detected_at = loop {
            at += 5;
            let silent = watch.check(5 * MS, |slot| match slot {
                1 => at,
                2 => at.min(100),
                _ => 0,
            });
            if let Some(slot) = silent {
                assert_eq!(slot, 2);
                break at;
            }
        };
        assert!((150..=160).contains(&detected_at), "{detected_at}");
    }

    #[test]
    fn pause_of_whole_machine_causes_no_timeout() {
        let mut watch = Watch::new(50 * MS, 5 * MS);
        assert_eq!(watch.check(5 * MS, |_| 1), None);
        // The whole machine was paused for ten seconds. Afterwards, the guard happens to run before the daemon.
        assert_eq!(watch.check(10_000 * MS, |_| 1), None);
        assert_eq!(watch.check(5 * MS, |_| 2), None);
        // A daemon whose heartbeat does not resume afterwards is still detected.
        let checks = (0..20).take_while(|_| watch.check(5 * MS, |_| 2).is_none()).count();
        assert!(checks <= 11, "{checks}");
    }

    proptest! {
        /// No timeout is reported as long as every slot changes within the timeout, however irregular the checks are.
        #[test]
        fn advancing_heartbeats_never_time_out(steps in proptest::collection::vec((1u64..40, 0u8..3), 1..300)) {
            let mut watch = Watch::new(50 * MS, 5 * MS);
            let (mut heartbeat, mut since) = (1u64, 0u64);
            for (elapsed_ms, beats) in steps {
                since += elapsed_ms;
                if beats > 0 || since > 45 {
                    heartbeat += 1;
                    since = 0;
                }
                prop_assert_eq!(watch.check(elapsed_ms * MS, |_| heartbeat), None);
            }
        }
    }
}
