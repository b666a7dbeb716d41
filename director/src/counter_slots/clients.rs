//! Remembers which clients were served, and where each backend's data begins. Both tables are lossy: a new entry
//! overwrites an older one.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU32, Ordering};

use zerocopy::FromZeros;

use super::Event;
use crate::memory_hints::prefetch;

const INDEX_BITS: u32 = 18;
const ENTRIES: usize = 1 << INDEX_BITS;

/// The low bits of a client's entry, which are [`SUSPECT`] or count its replies up to [`REGULAR`]. The other bits are part of
/// its hash.
const STANDING: u32 = 3;
/// The number of replies that make a client a regular. A scanner may find one request that is answered.
const REGULAR: u32 = 2;
/// The client is no regular, and its last connection has failed.
const SUSPECT: u32 = 3;

pub(crate) struct Clients {
    served: Vec<AtomicU32>,
    /// The number that follows each backend's SYN-ACK, by the index of its session; 0 if it is unknown.
    first_numbers: Vec<AtomicU32>,
}

impl Clients {
    /// Panics if the tables cannot be allocated. Called only at startup.
    pub(super) fn new() -> Clients {
        let zeros = || AtomicU32::new_vec_zeroed(ENTRIES).expect("cannot allocate the counters");
        Clients { served: zeros(), first_numbers: zeros() }
    }

    #[inline]
    fn cell(&self, client: u64) -> Option<&AtomicU32> {
        self.served.get((client >> (u64::BITS - INDEX_BITS)) as usize)
    }

    #[inline]
    pub(crate) fn prefetch(&self, client: u64) {
        if let Some(cell) = self.cell(client) {
            prefetch(cell);
        }
    }

    /// A client's cell, and its entry.
    #[inline]
    fn find(&self, client: u64) -> Option<(&AtomicU32, u32)> {
        let cell = self.cell(client)?;
        let tag = (client >> 16) as u32 & !STANDING;
        let entry = cell.load(Ordering::Relaxed);
        Some((cell, if entry & !STANDING == tag { entry } else { tag }))
    }

    #[inline]
    pub(crate) fn is_regular(&self, client: u64) -> bool {
        self.find(client).is_some_and(|(_, entry)| entry & STANDING == REGULAR)
    }

    /// Records a reply to a client, and returns whether it was a regular already.
    #[inline]
    pub(crate) fn serve(&self, client: u64) -> bool {
        let Some((cell, entry)) = self.find(client) else { return false };
        match entry & STANDING {
            REGULAR => return true,
            SUSPECT => cell.store(entry - SUSPECT + 1, Ordering::Relaxed),
            _ => cell.store(entry + 1, Ordering::Relaxed),
        }
        false
    }

    /// Records a client's failure. Returns the event that qualifies it, unless the client is a regular.
    pub(crate) fn fail(&self, client: u64) -> Option<Event> {
        let (cell, entry) = self.find(client).filter(|(_, entry)| entry & STANDING != REGULAR)?;
        cell.store(entry | SUSPECT, Ordering::Relaxed);
        Some(if entry & STANDING == SUSPECT { Event::Suspect } else { Event::Stranger })
    }

    #[inline]
    pub(crate) fn set_first_number(&self, session: u32, number: Option<u32>) {
        if let Some(cell) = self.first_numbers.get(session as usize % ENTRIES) {
            cell.store(number.unwrap_or(0), Ordering::Relaxed);
        }
    }

    #[inline]
    pub(crate) fn take_first_number(&self, session: u32) -> Option<u32> {
        let number = self.first_numbers.get(session as usize % ENTRIES)?.load(Ordering::Relaxed);
        self.set_first_number(session, None);
        (number != 0).then_some(number)
    }
}
