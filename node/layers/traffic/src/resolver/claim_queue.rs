//! Queues the claims of SYN cookies for one arbiter (a director that votes on claims) while the previous request to
//! that arbiter is unanswered.
//!
//! Batching saves CPU time, because adding a claim to a request is much cheaper than sending another request.

use holdfast_director::core::tuning::BULK_NS;

use crate::syn_cookies::claims::CookieClaim;

#[derive(Default)]
pub(super) struct ClaimQueue {
    claims: Vec<CookieClaim>,
    /// The last claim that was sent, and a deadline. Later claims stay queued until the vote on that claim arrives or
    /// the deadline passes.
    awaited: Option<(u64, u64)>,
}

impl ClaimQueue {
    pub(super) fn push(&mut self, claim: CookieClaim) {
        self.claims.push(claim);
    }

    pub(super) fn cancel(&mut self, id: u64) {
        self.claims.retain(|claim| claim.0 != id);
    }

    pub(super) fn on_vote(&mut self, id: u64) {
        self.awaited.take_if(|(awaited, _)| *awaited == id);
    }

    /// The time at which the waiting claims must be sent.
    pub(super) fn due_ns(&self) -> Option<u64> {
        self.claims.first().map(|_| self.awaited.map_or(0, |(_, until_ns)| until_ns))
    }

    /// Takes the claims if they are due.
    pub(super) fn take(&mut self, now_ns: u64) -> Option<Vec<CookieClaim>> {
        self.due_ns().filter(|due_ns| *due_ns <= now_ns)?;
        self.awaited = Some((self.claims.last()?.0, now_ns + BULK_NS));
        Some(std::mem::take(&mut self.claims))
    }
}
