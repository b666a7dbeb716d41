//! Holds what this director knows of a logged session in addition to its record. Nothing here is replicated.
//!
//! The tallies take 24 bytes for each of `max-sessions`. They are allocated when the first listener has a log, and stay
//! until the next restart. A logged IPv4 session takes as much room in the fast lane as an IPv6 session.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};

use super::EndReason;
use crate::session::Side;

/// The bits of a tally's marks.
pub(super) mod mark {
    /// The session's listener has a log.
    pub const ACTIVE: u8 = 1;
    /// This process has counted the session from its start, and no other director is known to have forwarded it.
    pub const WHOLE: u8 = 2;
    /// This director has forwarded the client's FIN.
    pub const CLIENT_FIN: u8 = 4;
    /// A thread has claimed the session's report.
    pub const REPORTED: u8 = 8;
}

/// A session's bytes and marks.
#[derive(Default)]
pub(crate) struct Tally {
    /// The payload from the client and from the backend, without the bytes in current flow entries.
    bytes: [AtomicU64; 2],
    marks: AtomicU8,
    /// The [`EndReason`] that applies if this director now sets the flag `RESET`.
    cause_of_reset: AtomicU8,
}

impl Tally {
    #[inline]
    pub(super) fn reset(&self, marks: u8) {
        self.bytes[0].store(0, Relaxed);
        self.bytes[1].store(0, Relaxed);
        self.expect_reset(EndReason::Reset);
        self.marks.store(marks, Relaxed);
    }

    /// Counts forwarded payload.
    #[inline]
    pub(crate) fn add(&self, sender: Side, bytes: u64) {
        if bytes != 0 {
            self.bytes[sender as usize].fetch_add(bytes, Relaxed);
        }
    }

    pub(super) fn bytes(&self, sender: Side) -> u64 {
        self.bytes[sender as usize].load(Relaxed)
    }

    /// Names the cause of a reset, before the reset is recorded in the session.
    #[inline]
    pub(crate) fn expect_reset(&self, cause: EndReason) {
        self.cause_of_reset.store(cause as u8, Relaxed);
    }

    pub(super) fn cause_of_reset(&self) -> EndReason {
        let index = usize::from(self.cause_of_reset.load(Relaxed));
        EndReason::ALL.get(index).copied().unwrap_or(EndReason::Reset)
    }

    #[inline]
    pub(super) fn has(&self, mark: u8) -> bool {
        self.marks.load(Relaxed) & mark != 0
    }

    /// Sets a mark. Returns false if it was set already.
    pub(super) fn set(&self, mark: u8) -> bool {
        self.marks.fetch_or(mark, Relaxed) & mark == 0
    }

    pub(super) fn clear(&self, mark: u8) {
        self.marks.fetch_and(!mark, Relaxed);
    }
}
