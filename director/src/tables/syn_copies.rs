//! Keeps copies of recent SYNs, so that a SYN can be sent again if its backend refuses it or is in TIME_WAIT. The
//! backend's reply does not contain the client's TCP options, so the SYN cannot be rebuilt from the reply.
//!
//! With full NAT, each SYN frame of at most 114 bytes is copied into a ring of 16,384 entries. A SYN without a copy is
//! not retried. Retries need full NAT, because only then does the backend's reset return to the director that has the
//! copy.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::limits;
use parking_lot::Mutex;

/// The number of SYN copies that can be stored. Each copy is needed for one round trip, or for one second if the
/// backend is silent.
const COPIES: usize = 16_384;
/// The size of the largest SYN that is copied: Ethernet, IPv6 and TCP headers with all options, but no data.
const MAX_FRAME_BYTES: usize = 14 + 40 + 60;
/// The maximum number of backends that can have refused a SYN which is still tried again.
const MAX_REFUSALS: usize = *limits::RETRIES.end() as usize;

/// The backends that have refused a SYN.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Refusals {
    backends: [BackendId; MAX_REFUSALS],
    count: usize,
}

impl Refusals {
    /// Adds a backend. Returns `None` if the SYN has then been refused more than `retries` times.
    pub fn with(mut self, backend: BackendId, retries: u8) -> Option<Refusals> {
        *self.backends.get_mut(self.count).filter(|_| self.count < usize::from(retries))? = backend;
        self.count += 1;
        Some(self)
    }

    /// The backends.
    pub fn backends(&self) -> &[BackendId] {
        self.backends.get(..self.count).unwrap_or(&[])
    }
}

/// The copy of a client's SYN.
#[derive(Clone, Copy)]
pub struct SynCopy {
    /// Distinguishes the SYN's session from the other sessions that this director has created.
    pub session: u64,
    /// Whether the SYN has met an earlier connection at the backend.
    pub is_repeated: bool,
    /// The backends that refused the SYN before the session's own backend was tried.
    pub refusals: Refusals,
    bytes: [u8; MAX_FRAME_BYTES],
    len: usize,
}

impl SynCopy {
    /// The frame as the client sent it.
    pub fn frame(&self) -> &[u8] {
        self.bytes.get(..self.len).unwrap_or(&[])
    }
}

/// The copies, which all workers share because a backend's reset may reach another worker than the SYN did.
pub struct SynCopies(Vec<Mutex<Option<SynCopy>>>);

impl SynCopies {
    pub(super) fn new() -> SynCopies {
        SynCopies(std::iter::repeat_with(Mutex::default).take(COPIES).collect())
    }

    /// Keeps a SYN unless it is too long. `session` is the counter of the session's incarnation. Never waits.
    pub fn keep(&self, session: u64, refusals: Refusals, frame: &[u8]) -> Option<()> {
        let mut copy = SynCopy {
            session,
            is_repeated: false,
            refusals,
            bytes: [0; MAX_FRAME_BYTES],
            len: frame.len(),
        };
        copy.bytes.get_mut(..frame.len())?.copy_from_slice(frame);
        *self.0.get(session as usize % COPIES)?.try_lock()? = Some(copy);
        Some(())
    }

    /// Like `get`, but returns each SYN only once.
    pub fn repeat(&self, session: u64) -> Option<SynCopy> {
        let mut entry = self.0.get(session as usize % COPIES)?.try_lock()?;
        let copy = entry.as_mut().filter(|copy| copy.session == session && !copy.is_repeated)?;
        copy.is_repeated = true;
        Some(*copy)
    }

    /// The SYN of a session, unless it has been overwritten. Never waits.
    pub fn get(&self, session: u64) -> Option<SynCopy> {
        self.0.get(session as usize % COPIES)?.try_lock()?.filter(|copy| copy.session == session)
    }
}
