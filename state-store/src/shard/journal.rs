//! Keeps a shard's recent changes for its subscribers. Every replica derives the same journal from the log, so a new
//! leader continues where the old one stopped.
//!
//! A subscriber receives a session's changes while it is in the session's *audience*: the creator, the owner and the
//! directors that have proposed a `Hold` for the session. A subscriber receives the whole session when it joins the
//! audience, and a `Released` event when it leaves.
//!
//! Directors outside a shard poll the leader for changes to their sessions. These alternatives were rejected:
//!
//! - If the leader pushed changes, it would need a queue for each of those directors, and each lost message or election
//!   would need a repair. A poll needs neither, because it states which changes its sender already has.
//! - If copies outside the shard timed out without notifications, closed sessions would keep their local ports and
//!   count towards limits, and a director could not cancel an expiry.
//! - Sessions are not fetched in advance of a planned change. A director cannot predict the router's hash, so it would
//!   fetch nearly all sessions.

use std::collections::VecDeque;

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{SessionChange, SessionRecord, SessionSink};

use super::{Shard, to_record};
use crate::codec::disk::StoredSession;
use crate::codec::subscription::{Content, Event, Position, Watchers};

/// The maximum number of events in a journal. A subscriber that falls further behind must fetch the full list of its
/// sessions again.
const MAX_EVENTS: usize = 32_768;

/// The time for which an event is kept, on the shard's clock. This is long enough for several Raft elections.
const RETENTION_MS: u64 = 5_000;

/// The number of table slots that are scanned to build one page of a subscriber's session list.
const PAGE_SLOTS: usize = 4_096;

struct Item {
    index: u64,
    clock_ms: u64,
    recipients: u64,
    event: Event,
}

/// The events produced by the log entries whose index is above `floor`.
pub(super) struct Journal {
    items: VecDeque<Item>,
    floor: u64,
    /// The index of the entry that is being applied.
    index: u64,
}

fn audience(session: &StoredSession) -> u64 {
    let record = &session.record;
    session.watchers.0 | Watchers::bit(record.owner) | Watchers::bit(record.incarnation.creator)
}

impl Journal {
    fn push(&mut self, clock_ms: u64, recipients: u64, event: Event) {
        if recipients != 0 {
            self.trim(clock_ms);
            self.items.push_back(Item { index: self.index, clock_ms, recipients, event });
        }
    }

    fn trim(&mut self, clock_ms: u64) {
        while let Some(oldest) = self.items.front()
            && (self.items.len() >= MAX_EVENTS || oldest.clock_ms + RETENTION_MS < clock_ms)
        {
            self.floor = oldest.index;
            self.items.pop_front();
        }
    }

    /// Records the events that a change causes. `before` and `after` are the old and the new state of the affected
    /// session.
    pub(super) fn record(
        &mut self,
        clock_ms: u64,
        change: SessionChange,
        (before, after): (Option<StoredSession>, Option<StoredSession>),
    ) {
        let mut push = |recipients, event| self.push(clock_ms, recipients, event);
        let mut old = before.as_ref().map_or(0, audience);
        let Some(after) = after else {
            return match change {
                // Send the refusal to all subscribers, because the log does not record which director proposed the
                // session. This costs little, because refusals are rare.
                SessionChange::Create(r) => push(u64::MAX, Event::Refused(r.key, r.incarnation)),
                SessionChange::Expire { key, incarnation, .. } => {
                    push(old, Event::Expired(key, incarnation));
                }
                _ => {}
            };
        };
        let (new, record) = (audience(&after), to_record(&after, clock_ms));
        let needs_record = match change {
            SessionChange::Create(proposed) => {
                old |= Watchers::bit(proposed.incarnation.creator);
                old | new
            }
            SessionChange::Update(update) if update.incarnation == record.incarnation => {
                push(old, Event::Updated(update));
                // If the session was half-open, send the whole record to all of its subscribers, because they may have
                // freed their copies (see `Shard::update`).
                let was_kept = before.is_some_and(|stored| stored.record.flags.established());
                if was_kept { new & !old } else { new }
            }
            SessionChange::Hold { director, holds: true, .. } => Watchers::bit(director),
            _ => 0,
        };
        let released = Event::Released(record.key, record.incarnation);
        push(needs_record, Event::Created(record));
        push(old & !new, released);
    }
}

impl Shard {
    /// Sets the index of the next entry to apply. `None` discards the journal, because there are no subscribers.
    pub fn journal_next(&mut self, index: Option<u64>) {
        self.journal = index.map(|index| {
            let new = Journal { items: VecDeque::new(), floor: index - 1, index };
            let mut journal = Journal { index, ..self.journal.take().unwrap_or(new) };
            journal.trim(self.clock_ms);
            if journal.items.is_empty() {
                journal.items.shrink_to_fit();
            }
            journal
        });
    }

    /// Returns what a subscriber needs to catch up: either the recent events or the next page of its sessions.
    /// `applied` is the index of the last applied entry.
    ///
    /// A subscriber must be recorded as holding every session on its LIPs, which `is_on_own_lip` selects. Stored
    /// sessions may lack that record. If the page contains such sessions, returns `Err` with the `Hold` changes to
    /// apply first.
    pub fn content_for(
        &self,
        subscriber: DirectorId,
        position: Position,
        applied: u64,
        is_on_own_lip: impl Fn(&SessionRecord) -> bool,
    ) -> Result<Content, Vec<SessionChange>> {
        let bit = Watchers::bit(subscriber);
        let slot = match (position, &self.journal) {
            (Position::After(index), _) if index == applied => {
                return Ok(Content::Events(Vec::new()));
            }
            (Position::After(index), Some(Journal { items, floor, .. })) if index >= *floor => {
                let newer = items.range(items.partition_point(|item| item.index <= index)..);
                let own = newer.filter(|item| item.recipients & bit != 0);
                return Ok(Content::Events(own.map(|item| item.event.clone()).collect()));
            }
            (Position::After(_), _) => 0,
            (Position::Slot(slot), _) => slot as usize,
        };
        let (sessions, next) = self.table.walk(slot, PAGE_SLOTS);
        let (mut records, mut holds) = (Vec::new(), Vec::new());
        for session in sessions {
            let record = &session.record;
            // Leave the owner out of `lasting`, because it stops receiving the session's events when another director
            // adopts the session. A subscriber therefore needs a `Hold` even if it owns the session.
            let lasting = session.watchers.0 | Watchers::bit(record.incarnation.creator);
            if lasting & bit == 0 && is_on_own_lip(record) {
                let key = record.key;
                holds.push(SessionChange::Hold { key, director: subscriber, holds: true });
            } else if audience(&session) & bit != 0 {
                records.push(to_record(&session, self.clock_ms));
            }
        }
        if !holds.is_empty() {
            return Err(holds);
        }
        Ok(Content::Page { is_first: slot == 0, records, next: next as u64 })
    }
}

impl Event {
    /// Passes the event to a subscriber's sink.
    pub fn deliver(&self, sink: &dyn SessionSink) {
        match self {
            Event::Created(record) => sink.created(record),
            Event::Updated(update) => sink.updated(update),
            Event::Expired(key, incarnation) => sink.expired(key, incarnation),
            Event::Refused(key, incarnation) => sink.refused(key, incarnation),
            Event::Released(key, incarnation) => sink.released(key, incarnation),
        }
    }
}
