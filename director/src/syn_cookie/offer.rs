//! Learns the MSS and window of a listener's backends, which limit the values advertised with SYN cookies.
//!
//! A client receives the smallest MSS seen from the listener's backends, for an MTU of at most 1,500. Until every
//! backend has answered this director, a first request above 1 KiB takes another round trip. The client's own MSS is
//! rounded down to 1,460, 1,380, 1,200 or 536 (IPv6: 1,440, 1,420, 1,340 or 1,220), and a smaller MSS is rounded up.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64};

use holdfast_schema::cluster::BackendId;

/// The MSS that every host accepts (RFC 9293 section 3.7.1).
const MIN_MSS: u16 = 536;

/// The TCP window that is advertised until the windows of all backends are known. A sender sizes its segments by the
/// largest window that it has seen (RFC 9293 section 3.8.6.2.1), so a window above the backend's would slow the whole
/// connection.
const MIN_WINDOW: u16 = 1_024;

/// The largest TCP window that is advertised with a SYN cookie. It limits the data that the director must hold until
/// the backend has answered.
const MAX_WINDOW: u16 = 14_600;

const WORDS: usize = 64;

/// The smallest MSS and window that a listener's backends have advertised in their SYN-ACKs.
#[derive(Debug)]
pub(crate) struct Offer {
    mss: AtomicU16,
    window: AtomicU16,
    /// A bit for each backend that has answered. IDs that are 4,096 apart share a bit.
    answered: [AtomicU64; WORDS],
    have_all_answered: AtomicBool,
}

impl Default for Offer {
    fn default() -> Offer {
        Offer {
            mss: u16::MAX.into(),
            window: MAX_WINDOW.into(),
            answered: [const { AtomicU64::new(0) }; WORDS],
            have_all_answered: false.into(),
        }
    }
}

impl Offer {
    fn bit(&self, backend: BackendId) -> (&AtomicU64, u64) {
        (&self.answered[backend.0 as usize / 64 % WORDS], 1 << (backend.0 % 64))
    }

    /// Records the MSS and window of a backend's SYN-ACK. Pass 0 for an unknown value. Returns whether the offer has
    /// shrunk.
    pub(crate) fn learn(&self, backend: BackendId, mss: u16, window: u16) -> bool {
        let lower = |cell: &AtomicU16, value: u16, min: u16| {
            let new = value.max(min);
            value != 0 && new < cell.load(Relaxed) && new < cell.fetch_min(new, Relaxed)
        };
        let has_shrunk = lower(&self.mss, mss, MIN_MSS) | lower(&self.window, window, MIN_WINDOW);
        let (word, bit) = self.bit(backend);
        if word.load(Relaxed) & bit == 0 {
            word.fetch_or(bit, Relaxed);
        }
        has_shrunk
    }

    /// Sets the backends that can get new sessions.
    pub(crate) fn review(&self, backends: impl Iterator<Item = BackendId>) {
        let mut bits = backends.map(|backend| self.bit(backend));
        self.have_all_answered
            .store(bits.all(|(word, bit)| word.load(Relaxed) & bit != 0), Relaxed);
    }

    pub(crate) fn mss(&self) -> u16 {
        self.mss.load(Relaxed)
    }

    pub(crate) fn window(&self) -> u16 {
        if self.have_all_answered.load(Relaxed) { self.window.load(Relaxed) } else { MIN_WINDOW }
    }
}
