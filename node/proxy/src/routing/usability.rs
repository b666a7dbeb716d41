//! Tracks whether the proxy can use a backend. A health check cannot show this, because directors connect from other
//! addresses, verify no certificates, and may use another protocol.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The number of consecutive failures that make a backend unusable.
const FAILURES: u32 = 3;
/// The time after the last failure at which a backend is no longer reported.
const REPORT_TIME: Duration = Duration::from_secs(120);
/// The length of a reported cause, which keeps the proxy's report within its size limit.
const CAUSE_CHARS: usize = 160;

/// The recent failures of a backend. The compiler replaces this record when the backend's settings change.
#[derive(Default)]
pub(crate) struct Usability {
    /// Whether `streak` has failures. It saves successful requests from taking the lock.
    is_failing: AtomicBool,
    streak: Mutex<Streak>,
}

#[derive(Default)]
struct Streak {
    failures: u32,
    last: Option<(Instant, String)>,
    is_probed: bool,
    is_retired: bool,
}

impl Usability {
    pub fn succeeded(&self) {
        if self.is_failing.load(Relaxed) {
            let mut streak = self.streak.lock();
            (streak.failures, streak.last) = (0, None);
            self.is_failing.store(false, Relaxed);
        }
    }

    pub(super) fn failed(&self, cause: &str) {
        let printable = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
        let cause = cause.chars().take(CAUSE_CHARS).map(printable).collect();
        let mut streak = self.streak.lock();
        streak.failures = streak.failures.saturating_add(1);
        streak.last = Some((Instant::now(), cause));
        self.is_failing.store(true, Relaxed);
    }

    /// The cause of the last failure, if the backend is unusable.
    pub(super) fn problem(&self) -> Option<String> {
        let streak = self.is_failing.load(Relaxed).then(|| self.streak.lock())?;
        let (time, cause) = streak.last.as_ref()?;
        (streak.failures >= FAILURES && time.elapsed() < REPORT_TIME).then(|| cause.clone())
    }

    /// Returns true if the caller is to probe the backend, because no other task does.
    pub fn begin_probing(&self) -> bool {
        !std::mem::replace(&mut self.streak.lock().is_probed, true)
    }

    /// Returns whether another probe is needed. Otherwise the caller must stop probing.
    pub fn continue_probing(&self) -> bool {
        let mut streak = self.streak.lock();
        streak.is_probed = streak.failures > 0 && !streak.is_retired;
        streak.is_probed
    }

    pub fn record_probe(&self, failure: Option<String>) {
        match failure {
            Some(cause) => self.failed(&cause),
            None => self.succeeded(),
        }
    }

    /// Ends the probes of a record that is no longer reported.
    pub(super) fn retire(&self) {
        self.streak.lock().is_retired = true;
    }
}
