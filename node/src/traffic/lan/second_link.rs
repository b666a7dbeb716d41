//! Detects a second data interface that has a carrier but carries nothing, or carries frames in one direction only.
//! Heartbeats use the first interface, so only replies to ARP requests or solicitations test the second. This module does
//! no I/O.

/// The interval between two checks.
const CHECK_MS: u64 = 200;

/// The time without a reply after which the link counts as silent.
const SILENT_MS: u64 = 4 * CHECK_MS + CHECK_MS / 2;

/// The state of the checks.
#[derive(Debug, Default)]
pub struct SecondLink {
    checked_ms: u64,
    /// The time that has passed in checks without a reply. A pause of this director does not count.
    unanswered_ms: u64,
}

impl SecondLink {
    /// Records a reply.
    pub fn on_reply(&mut self) {
        self.unanswered_ms = 0;
    }

    /// If a check is due, returns whether the previous one went unanswered.
    pub fn poll(&mut self, now_ms: u64) -> Option<bool> {
        if now_ms < self.checked_ms + CHECK_MS {
            return None;
        }
        self.checked_ms = now_ms;
        self.unanswered_ms += CHECK_MS;
        Some(self.unanswered_ms > CHECK_MS)
    }

    /// Whether no host replies.
    pub fn is_silent(&self, slack_ms: u64) -> bool {
        self.unanswered_ms > SILENT_MS + slack_ms
    }
}
