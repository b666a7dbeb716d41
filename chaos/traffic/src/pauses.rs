//! Measures the pauses of this machine. A pause is a period in which a processor runs nothing, not even a real-time
//! thread, usually because a hypervisor has descheduled the processor. A pause affects a lab like a failure that no
//! test has injected.
//!
//! Real-time threads record pauses of 10 ms or more, which reports show as *paused*. Load within the machine does not
//! delay these threads, so it is not mistaken for a pause.

use std::ops::Range;
use std::process::Command;
use std::sync::{Mutex, Once, PoisonError};
use std::time::Duration;

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::{Pid, gettid};
use serde::{Deserialize, Serialize};

use crate::clock::now_ms;

/// The interval at which the threads wake, and the shortest delay that is recorded.
const INTERVAL_MS: u64 = 10;
/// The shortest pause that can explain a failure. A pause of this length makes BFD or LAN mode miss a heartbeat.
const DISRUPTIVE_MS: u64 = 100;
/// How long the effects of a pause last after it ends. During this time, queues drain and TCP overestimates the
/// round-trip time.
pub const AFTERMATH_MS: u64 = 1_000;
/// The real-time priority of the measuring threads. It is above that of every lab program, so that a busy program is
/// not mistaken for a pause.
const PRIORITY: &str = "90";

static MEASURED: Mutex<Vec<Range<u64>>> = Mutex::new(Vec::new());

/// The periods in which at least one processor was paused, in milliseconds and in ascending order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Pauses(Vec<Range<u64>>);

impl FromIterator<Range<u64>> for Pauses {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(periods: I) -> Pauses {
        let mut periods = Vec::from_iter(periods.into_iter().filter(|period| !period.is_empty()));
        periods.sort_by_key(|period| period.start);
        let mut union: Vec<Range<u64>> = Vec::new();
        for period in periods {
            match union.last_mut() {
                Some(last) if period.start <= last.end => last.end = last.end.max(period.end),
                _ => union.push(period),
            }
        }
        Pauses(union)
    }
}

impl Pauses {
    /// The pauses since the first call of [`watch`], on the monotonic clock.
    pub fn measured() -> Pauses {
        MEASURED.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    /// The pauses after `origin_ms`, relative to that time.
    pub fn since(&self, origin_ms: u64) -> Pauses {
        let shift = |ms: u64| ms.saturating_sub(origin_ms);
        self.0.iter().map(|pause| shift(pause.start)..shift(pause.end)).collect()
    }

    /// Returns the total length of the pauses between `start` and `end`.
    pub fn within(&self, Range { start, end }: Range<u64>) -> u64 {
        self.0.iter().map(|pause| pause.end.min(end).saturating_sub(pause.start.max(start))).sum()
    }

    /// Whether `period` overlaps a pause of at least `DISRUPTIVE_MS`, or the `AFTERMATH_MS` that follow such a pause.
    pub fn disrupt(&self, period: Range<u64>) -> bool {
        let mut long = self.0.iter().filter(|pause| pause.end - pause.start >= DISRUPTIVE_MS);
        long.any(|pause| pause.start < period.end && period.start < pause.end + AFTERMATH_MS)
    }
}

/// Measures pauses until the process ends. Without permission for real-time threads, none are recorded.
pub fn watch() {
    static START: Once = Once::new();
    START.call_once(|| {
        let allowed = sched_getaffinity(Pid::this()).unwrap_or_default();
        for processor in (0..CpuSet::count()).filter(|n| allowed.is_set(*n) == Ok(true)) {
            std::thread::spawn(move || watch_processor(processor));
        }
    });
}

fn watch_processor(processor: usize) -> Option<()> {
    let (mut only, thread) = (CpuSet::new(), gettid());
    only.set(processor).and_then(|()| sched_setaffinity(thread, &only)).ok()?;
    let chrt = Command::new("chrt").args(["-f", "-p", PRIORITY, &thread.to_string()]).output();
    chrt.ok()?.status.success().then_some(())?;
    let mut woke_ms = now_ms();
    loop {
        let due_ms = woke_ms + INTERVAL_MS;
        std::thread::sleep(Duration::from_millis(INTERVAL_MS));
        woke_ms = now_ms();
        if woke_ms >= due_ms + INTERVAL_MS {
            MEASURED.lock().ok()?.push(due_ms..woke_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_pauses_of_processors_count_once() {
        let pauses = Pauses::from_iter([500..520, 100..300, 150..200, 250..400]);
        assert_eq!([0..1_000, 350..510, 400..500].map(|p| pauses.within(p)), [320, 60, 0]);
        assert_eq!(pauses.since(300).0, [0..100, 200..220]);
    }

    #[test]
    fn only_long_overlapping_pause_disrupts() {
        let pauses = Pauses::from_iter([1_000..1_100, 5_000..5_099]);
        let periods = [0..1_000, 0..1_001, 2_099..3_000, 2_100..9_000];
        assert_eq!(periods.map(|period| pauses.disrupt(period)), [false, true, true, false]);
    }
}
