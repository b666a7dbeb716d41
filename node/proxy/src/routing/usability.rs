//! Tracks whether the proxy can use a backend. A health check cannot show this, because directors connect from other
//! addresses, verify no certificates, and may use another protocol.
//!
//! A failed request only makes the proxy start probing. The backend is marked as unusable if the probes fail too. If
//! failed requests sufficed, a client could disable a backend by requesting a path or host that the backend refuses.
//!
//! The proxy probes every 2 s, and two failed probes make the backend unusable. That state ends when a probe or a
//! request succeeds. It does not change the backend's health.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;

/// The number of consecutive failed probes that make a backend unusable.
const FAILED_PROBES: u32 = 2;
/// The maximum length of a failure description. It keeps the proxy's report within its size limit.
const CAUSE_CHARS: usize = 160;

/// The recent failures of a backend. This record is replaced when a new configuration changes the backend's settings.
pub(crate) struct Usability {
    pub probe_interval: Duration,
    /// Whether nothing has succeeded since the last failure. Successful requests check this flag to avoid the lock.
    is_failing: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    failed_probes: u32,
    cause: String,
    /// The last host with which a TLS handshake has succeeded.
    accepted_host: Option<Box<str>>,
    is_probed: bool,
    is_retired: bool,
}

impl Usability {
    pub(super) fn new(probe_interval: Duration) -> Usability {
        Usability { probe_interval, is_failing: AtomicBool::new(false), state: Mutex::default() }
    }

    pub fn succeeded(&self) {
        if self.is_failing.load(Relaxed) {
            let mut state = self.state.lock();
            state.failed_probes = 0;
            self.is_failing.store(false, Relaxed);
        }
    }

    /// Records a failed request. Returns true if the caller must start probing, because no other task is probing yet.
    pub fn request_failed(&self) -> bool {
        let mut state = self.state.lock();
        self.is_failing.store(true, Relaxed);
        !std::mem::replace(&mut state.is_probed, true)
    }

    /// Returns whether another probe is needed. If not, the caller must stop probing.
    pub fn continue_probing(&self) -> bool {
        let mut state = self.state.lock();
        state.is_probed = self.is_failing.load(Relaxed) && !state.is_retired;
        state.is_probed
    }

    pub fn probe_failed(&self, cause: &str) {
        let printable = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
        let mut state = self.state.lock();
        if self.is_failing.load(Relaxed) {
            state.failed_probes = state.failed_probes.saturating_add(1);
            state.cause = cause.chars().take(CAUSE_CHARS).map(printable).collect();
        }
    }

    pub fn set_accepted_host(&self, host: &str) {
        self.state.lock().accepted_host = Some(host.into());
    }

    pub fn accepted_host(&self) -> Option<Box<str>> {
        self.state.lock().accepted_host.clone()
    }

    /// The cause of the last failure, if the backend is unusable.
    pub(super) fn problem(&self) -> Option<String> {
        let state = self.is_failing.load(Relaxed).then(|| self.state.lock())?;
        (state.failed_probes >= FAILED_PROBES).then(|| state.cause.clone())
    }

    /// Stops probing the backend. Called when its usability is no longer reported.
    pub(super) fn retire(&self) {
        self.state.lock().is_retired = true;
    }
}
