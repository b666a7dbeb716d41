//! Keeps the packets that wait for commits, in the order of their arrival. A *ticket* is a packet's number in that order.

use std::collections::VecDeque;
use std::io::Write;

use holdfast_schema::session::Incarnation;

use crate::session::Slot;

/// The average size of the packets for which a full queue has room.
const BYTES_PER_PACKET: usize = 256;

/// The number of recent packets that are searched for an earlier packet of the same session.
const SEARCH_DEPTH: usize = 256;

/// A packet that waits.
#[derive(Clone, Copy)]
pub(super) struct Held {
    pub(super) slot: Slot,
    pub(super) incarnation: Incarnation,
    pub(super) since_ns: u64,
    /// Whether the packet has opened its session.
    pub(super) is_first: bool,
    /// See [`Commit::replaces`](holdfast_schema::protection::Commit::replaces).
    pub(super) replaces: bool,
}

struct Entry {
    /// `None` once the packet has left.
    held: Option<Held>,
    /// The position of the packet among all bytes that were ever added, and its length.
    offset: usize,
    len: usize,
    /// The ticket of the session's next packet, which leaves with this one.
    next: Option<u32>,
}

pub(super) struct Queue {
    entries: VecDeque<Entry>,
    bytes: VecDeque<u8>,
    first_ticket: u32,
    first_offset: usize,
    len: usize,
}

impl Queue {
    pub(super) fn new(packets: usize) -> Queue {
        let (entries, bytes) =
            (VecDeque::with_capacity(packets), VecDeque::with_capacity(packets * BYTES_PER_PACKET));
        Queue { entries, bytes, first_ticket: 0, first_offset: 0, len: 0 }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Whether a packet fits. Later packets of a session may use only half of the room, so that a few fast flows cannot
    /// keep other sessions from opening.
    pub(super) fn has_room(&self, is_first: bool, len: usize) -> bool {
        let share = if is_first { 1 } else { 2 };
        self.entries.len() < self.entries.capacity() / share
            && self.bytes.len() + len <= self.bytes.capacity() / share
    }

    /// Adds a packet for which there is room. Returns its ticket, unless it will leave with an earlier packet.
    pub(super) fn push(&mut self, held: Held, packet: &[u8]) -> Option<u32> {
        let ticket = self.first_ticket.wrapping_add(self.entries.len() as u32);
        let mut recent =
            self.entries.iter_mut().rev().take(if held.is_first { 0 } else { SEARCH_DEPTH });
        let earlier = recent
            .find(|entry| entry.held.is_some_and(|other| other.incarnation == held.incarnation));
        let follows = earlier.map(|entry| entry.next = Some(ticket)).is_some();
        let offset = self.first_offset.wrapping_add(self.bytes.len());
        self.entries.push_back(Entry { held: Some(held), offset, len: packet.len(), next: None });
        self.bytes.extend(packet);
        self.len += 1;
        (!follows).then_some(ticket)
    }

    pub(super) fn get(&self, ticket: u32) -> Option<Held> {
        self.entries.get(ticket.wrapping_sub(self.first_ticket) as usize)?.held
    }

    /// The first packets in the order of their arrival, among at most `count` of the oldest packets.
    pub(super) fn first_packets(&self, count: usize) -> impl Iterator<Item = Held> {
        self.entries.iter().take(count).filter_map(|entry| entry.held.filter(|held| held.is_first))
    }

    pub(super) fn oldest(&self) -> Option<(u32, Held)> {
        Some((self.first_ticket, self.entries.front()?.held?))
    }

    /// Moves a packet into `buffer`. Returns its length, and the ticket of the session's next packet.
    pub(super) fn take(&mut self, ticket: u32, buffer: &mut [u8]) -> Option<(usize, Option<u32>)> {
        let entry = self.entries.get_mut(ticket.wrapping_sub(self.first_ticket) as usize)?;
        entry.held.take()?;
        let (start, (front, back)) =
            (entry.offset.wrapping_sub(self.first_offset), self.bytes.as_slices());
        let parts = [front.get(start..), back.get(start.saturating_sub(front.len())..)];
        let mut room = buffer.get_mut(..entry.len).unwrap_or_default();
        parts.into_iter().flatten().for_each(|part| _ = room.write(part));
        let taken = (entry.len, entry.next);
        self.len -= 1;
        while let Some(&Entry { held: None, len, .. }) = self.entries.front() {
            self.entries.pop_front();
            self.bytes.drain(..len.min(self.bytes.len()));
            self.first_ticket = self.first_ticket.wrapping_add(1);
            self.first_offset = self.first_offset.wrapping_add(len);
        }
        if self.len == 0 {
            // Begin again at the start of the memory, which is probably still in the cache.
            self.entries.clear();
            self.bytes.clear();
        }
        Some(taken)
    }
}
