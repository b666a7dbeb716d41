//! Detects that one of the daemon's threads has stopped writing its heartbeat. The guard process then withdraws the
//! director's routes. Each monitored thread has its own heartbeat *slot*. This module does no I/O.

use crate::shm::SLOTS;

/// The interval between checks while a heartbeat is late.
const POLL_NS: u64 = 5_000_000;

/// A check that is later than this indicates that the whole machine was paused. The daemon cannot write
/// heartbeats during such a pause, so the pause adds only `PAUSE_NS` to a heartbeat's age.
const PAUSE_NS: u64 = 20_000_000;

/// The longest time that the guard sleeps. It must stay well below two seconds, after which the daemon considers the
/// guard frozen and kills it.
const MAX_SLEEP_NS: u64 = 500_000_000;

#[derive(Clone, Copy, Default)]
struct SlotState {
    heartbeat: u64,
    age_ns: u64,
}

/// Watches the daemon's heartbeats. Each heartbeat is a timestamp from the monotonic clock, stored in its own slot. A
/// slot whose value is 0 has never been written and is ignored.
pub struct Watch {
    timeout_ns: u64,
    checked_ns: u64,
    slots: [SlotState; SLOTS],
}

impl Watch {
    /// Creates a watch that reports any heartbeat that stays unchanged for longer than `timeout_ns`.
    pub fn new(timeout_ns: u64, now_ns: u64) -> Watch {
        Watch { timeout_ns, checked_ns: now_ns, slots: [SlotState::default(); SLOTS] }
    }

    /// How long the guard sleeps before its next check. If the whole machine pauses during a long sleep, the guard may
    /// not notice, and would blame the daemon for the late heartbeat. Long sleeps therefore end when the oldest
    /// heartbeat reaches three fifths of the timeout. The daemon then has the remaining two fifths to write a
    /// heartbeat.
    pub fn sleep_ns(&self) -> u64 {
        let oldest_ns = self.slots.iter().map(|slot| slot.age_ns).max().unwrap_or(0);
        (self.timeout_ns * 3 / 5).saturating_sub(oldest_ns).clamp(POLL_NS, MAX_SLEEP_NS)
    }

    /// Checks the heartbeats. Returns a slot that has timed out, if any.
    pub fn check(&mut self, now_ns: u64, mut heartbeat: impl FnMut(usize) -> u64) -> Option<usize> {
        let elapsed_ns = now_ns - std::mem::replace(&mut self.checked_ns, now_ns);
        let sleep_ns = self.sleep_ns();
        let paused = elapsed_ns >= sleep_ns + PAUSE_NS - POLL_NS;
        let counted_ns = if paused { PAUSE_NS } else { elapsed_ns.min(sleep_ns.max(PAUSE_NS)) };
        for (slot, state) in self.slots.iter_mut().enumerate() {
            let heartbeat = heartbeat(slot);
            let age_ns = match heartbeat {
                0 => 0,
                _ if heartbeat == state.heartbeat => state.age_ns + counted_ns,
                _ if paused => 0,
                _ => now_ns.saturating_sub(heartbeat).min(counted_ns),
            };
            *state = SlotState { heartbeat, age_ns };
        }
        self.slots.iter().position(|slot| slot.age_ns > self.timeout_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    use crate::heartbeat::{deadline_ms, interval};

    const MS: u64 = 1_000_000;

    /// Sleeps and checks as the guard does, until a slot times out or `until` has passed. Returns the final time, the
    /// slot that timed out and the number of checks. `heartbeat(now, slot)` supplies a slot's last heartbeat.
    fn run(
        watch: &mut Watch,
        until: u64,
        heartbeat: impl Fn(u64, usize) -> u64,
    ) -> (u64, Option<usize>, u64) {
        let mut checks = 0;
        loop {
            let now = watch.checked_ns + watch.sleep_ns();
            checks += 1;
            let silent = watch.check(now, |slot| heartbeat(now, slot));
            if silent.is_some() || now >= until {
                return (now, silent, checks);
            }
        }
    }

    #[test]
    fn stopped_heartbeat_is_detected_in_time() {
        for timeout in [10, 50, 150, 5_000].map(|ms| ms * MS) {
            for stop in (100..200).map(|ms| ms * MS) {
                // Slot 1 is always updated. Slot 2 is updated until the time `stop`. The other slots are never written.
                let heartbeat = |now: u64, slot| [0, now, now.min(stop), 0][usize::min(slot, 3)];
                let (at, silent, _) = run(&mut Watch::new(timeout, 0), u64::MAX, heartbeat);
                assert_eq!(silent, Some(2));
                assert!(
                    at > stop + timeout && at <= stop + timeout + POLL_NS,
                    "{timeout} {stop} {at}"
                );
            }
        }
    }

    #[test]
    fn pause_shorter_than_guard_timeout_causes_no_timeout() {
        for timeout_ms in [10, 50, 200, 5_000] {
            let every = interval(timeout_ms).as_nanos() as u64;
            for start in (100..400).map(|ms| ms * MS) {
                let end = start + u64::from(timeout_ms) * MS;
                let heartbeat =
                    |now: u64, _| if now < end { now.min(start) / every * every } else { now };
                let mut watch = Watch::new(deadline_ms(timeout_ms) * MS, 0);
                assert_eq!(run(&mut watch, end, heartbeat).1, None, "{timeout_ms} {start}");
            }
        }
    }

    #[test]
    fn guard_wakes_less_often_than_the_daemon_beats() {
        for timeout_ms in [50, 150] {
            let every = interval(timeout_ms).as_nanos() as u64;
            let mut watch = Watch::new(u64::from(timeout_ms) * MS, 0);
            let (_, silent, checks) = run(&mut watch, 10_000 * MS, |now, _| now - now % every);
            assert_eq!(silent, None);
            assert!(checks <= 10_000 * MS / every / 2 + 1, "{checks}");
        }
    }

    #[test]
    fn pause_of_whole_machine_causes_no_timeout() {
        for pause in (1..200).chain([10_000]).map(|ms| ms * MS) {
            let mut watch = Watch::new(50 * MS, 0);
            assert_eq!(watch.check(12 * MS, |_| MS), None);
            // After the pause, the guard happens to run 15 ms before the daemon.
            let resumed = 12 * MS + pause;
            let heartbeat = |now, _| if now < resumed + 15 * MS { MS } else { resumed + 15 * MS };
            let now = resumed.max(12 * MS + watch.sleep_ns());
            assert_eq!(watch.check(now, |slot| heartbeat(now, slot)), None);
            // A daemon whose heartbeat stops afterwards is still detected.
            let (at, ..) = run(&mut watch, u64::MAX, heartbeat);
            assert!(at > resumed + 65 * MS && at <= resumed + 70 * MS, "{pause} {at}");
        }
    }

    proptest! {
        /// No timeout is reported as long as every slot changes within the timeout, however irregular the checks are.
        #[test]
        fn advancing_heartbeats_never_time_out(steps in proptest::collection::vec((1u64..40, 0u8..3), 1..300)) {
            let mut watch = Watch::new(50 * MS, MS);
            let (mut heartbeat, mut now) = (MS, MS);
            for (elapsed_ms, beats) in steps {
                now += elapsed_ms * MS;
                if beats > 0 || now - heartbeat > 45 * MS {
                    heartbeat = now;
                }
                prop_assert_eq!(watch.check(now, |_| heartbeat), None);
            }
        }
    }
}
