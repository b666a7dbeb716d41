//! Detects a second data interface that has a carrier but passes no frames, or passes frames in one direction only.
//! Heartbeats use only the first interface, so the second is tested with ARP requests or neighbour solicitations. This
//! module does no I/O.
//!
//! The addresses move after 0.4 s without a reply from the interface's gateway or backends. Each extra interface can
//! add 0.2 s.

/// The interval between checks while the link is responding.
const CHECK_MS: u64 = 200;

/// The intervals between checks: `RETRY_MS` after an unanswered check, and `SILENT_CHECK_MS` once the link counts as
/// silent.
const RETRY_MS: u64 = 90;
const SILENT_CHECK_MS: u64 = 400;

/// The time without a reply after which the link counts as silent.
const SILENT_MS: u64 = 4 * RETRY_MS;

/// The state of the checks.
#[derive(Debug, Default)]
pub struct SecondLink {
    checked_ms: u64,
    /// The time for which checks have gone unanswered, or `None` if the last check was answered. Time during which this
    /// director was stalled is not counted.
    unanswered_ms: Option<u64>,
}

impl SecondLink {
    /// Records a reply.
    pub fn on_reply(&mut self) {
        self.unanswered_ms = None;
    }

    /// Returns `Some` if a check is due. The contained flag is true if the previous check went unanswered.
    pub fn poll(&mut self, now_ms: u64, slack_ms: u64) -> Option<bool> {
        let interval_ms = match self.unanswered_ms {
            None => CHECK_MS,
            Some(_) if self.is_silent(slack_ms) => SILENT_CHECK_MS,
            Some(_) => RETRY_MS,
        };
        if now_ms < self.checked_ms + interval_ms {
            return None;
        }
        self.checked_ms = now_ms;
        self.unanswered_ms = Some(self.unanswered_ms.map_or(0, |ms| ms + interval_ms));
        Some(self.unanswered_ms > Some(0))
    }

    /// Whether the link's checks have gone unanswered for at least `SILENT_MS` plus `slack_ms`.
    pub fn is_silent(&self, slack_ms: u64) -> bool {
        self.unanswered_ms >= Some(SILENT_MS + slack_ms)
    }
}
