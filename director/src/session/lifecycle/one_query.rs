//! Recognises *one-query flows*: UDP flows whose opening datagrams have each been answered once, and that have carried
//! nothing else. Several opening datagrams count as one query, because resolvers ask for A and AAAA records together.
//!
//! Such a flow may be a long one that has paused, so it is replicated like any other while its listener has few of
//! them. The further one-query flows of a listener are *transient*, and are replicated only if they continue.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicI32, Ordering};

use holdfast_schema::session::SessionFlags;

use crate::session::storage::record::{Record, high, state, word};
use crate::session::transition::Transition;
use crate::session::{Session, Side};

/// The number of counters. Listeners whose IDs differ by a multiple of this number share a counter.
const COUNTERS: usize = 1_024;

/// The maximum number of a listener's one-query flows that are replicated, however large the table is.
const MAX_REPLICATED: u32 = 16_384;

/// The number of each listener's one-query flows.
pub(in crate::session) struct OneQueryCounts(Box<[AtomicI32; COUNTERS]>);

impl OneQueryCounts {
    pub(in crate::session) fn new() -> OneQueryCounts {
        OneQueryCounts(Box::new([const { AtomicI32::new(0) }; COUNTERS]))
    }

    fn of(&self, record: Record<'_>) -> &AtomicI32 {
        &self.0[high(record.get(word::TARGET)) as usize % COUNTERS]
    }

    /// Updates the listener's count after a state word has changed from `old` to `new`.
    pub(in crate::session) fn update(&self, record: Record<'_>, old: u64, new: u64) {
        let counts = |bits: u64| {
            bits & (state::DEAD | state::COPY) == 0 && SessionFlags(bits as u16).is_one_query()
        };
        let change = i32::from(counts(new)) - i32::from(counts(old));
        if change != 0 {
            self.of(record).fetch_add(change, Ordering::Relaxed);
        }
    }
}

impl Session<'_> {
    /// Whether exactly one opening datagram awaits an answer.
    pub(crate) fn is_first_datagram(&self) -> bool {
        self.record.get(word::STATE) & state::UNANSWERED == 1 << state::PROBED_AT_SHIFT
    }

    /// Records a datagram of a flow whose replies pass through the directors. Returns the flags to add to the session.
    pub(crate) fn note_datagram(&self, side: Side) -> SessionFlags {
        let (bits, none) = (self.record.get(word::STATE), SessionFlags::default());
        let (flags, unanswered) = (SessionFlags(bits as u16), bits & state::UNANSWERED);
        if flags.established() {
            if !flags.is_one_query() {
                return none;
            } else if side == Side::Client || unanswered == 0 {
                return SessionFlags::CONTINUED;
            }
        }
        if side == Side::Backend || unanswered != state::UNANSWERED {
            self.table.apply_transition(self.record, Transition::OpeningDatagram(side));
        }
        if flags.established() || side == Side::Client {
            return none;
        }
        let limit = (self.table.slab.capacity() / 4).min(MAX_REPLICATED).cast_signed();
        let is_transient = self.table.one_query.of(self.record).load(Ordering::Relaxed) >= limit
            || self.table.excess(8) > 0;
        SessionFlags::ONE_QUERY.with(if is_transient { SessionFlags::TRANSIENT } else { none })
    }
}
