//! Decides which bindings to broadcast, and when to copy all bindings of another director. This module does no I/O.
//!
//! Each director broadcasts the bindings that it creates or prolongs, in numbered *updates*. A director that has just
//! started, or that has missed an update, copies the sender's whole table page by page. No quorum is needed. All
//! directors end up with the same bindings, regardless of the order of arrival.
//!
//! Partitioned directors may create different bindings for a client. One binding wins when they merge their tables.
//!
//! These alternatives were rejected:
//!
//! - With bindings in the session groups, each new client would wait for a commit, and a flood of forged sources would
//!   reach the disks. Without a majority, no new client could be served.
//! - Bindings cannot be derived from replicated sessions. Short connections are never replicated, and they need
//!   persistence most.
//! - A hash alone moves clients when a backend is added. It is available as `source-hash`.

use std::collections::{BTreeMap, VecDeque};

use holdfast_director::persistence::{Bindings, MAX_PROLONG_INTERVAL_MS};
use holdfast_director::session::SessionTable;
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::persistence::Binding;
use serde::{Deserialize, Serialize};

/// The interval at which [`Exchange::take_update`] is to be called, in milliseconds.
pub const TICK_MS: u64 = 10;
/// The maximum number of bindings in an update or a page. It limits the broadcasts to 50,000 bindings a second.
const BATCH: usize = 512;
/// The maximum number of sessions whose bindings one tick confirms.
const MAX_USES: usize = 16_384;
/// The maximum number of bindings that wait for an update.
const MAX_QUEUED: usize = 65_536;
/// An empty update is sent after this many milliseconds, so that the loss of the last update is noticed. An idle
/// exchange is polled once a second, so a value just under a second makes every poll send an update.
const HEARTBEAT_MS: u64 = 900;
/// The minimum time between two copies from one director, in milliseconds.
const COPY_INTERVAL_MS: u64 = 2_000;

/// Bindings that a director has created or prolonged.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Update {
    /// The sender's boot count, and the number of updates that the sender has sent before since its start.
    pub number: (u64, u64),
    /// The bindings.
    pub bindings: Vec<Binding>,
}

/// A part of a director's table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Page {
    /// The number of the sender's next update.
    pub next_update: (u64, u64),
    /// The bindings.
    pub bindings: Vec<Binding>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<usize>,
}

/// What this director knows about the bindings of another director.
#[derive(Default)]
struct Peer {
    /// The number of the next update. `None` until an update or a page has arrived.
    expected: Option<(u64, u64)>,
    /// Whether a copy has begun since the last missed update, and has not failed.
    copied: bool,
    /// Whether a copy is in progress.
    copying: bool,
    /// Whether any copy has ended, successfully or not.
    attempted: bool,
    next_copy_ms: u64,
}

/// One director's side of the exchange.
pub struct Exchange {
    next_update: (u64, u64),
    queued: VecDeque<Binding>,
    sent_ms: u64,
    peers: BTreeMap<DirectorId, Peer>,
    complete: bool,
}

impl Exchange {
    /// Starts the exchange of a director with this boot count.
    pub fn new(boot_count: u64) -> Exchange {
        Exchange {
            next_update: (boot_count, 0),
            queued: VecDeque::new(),
            sent_ms: 0,
            peers: BTreeMap::new(),
            complete: false,
        }
    }

    /// Queues a binding for the next update.
    pub fn queue(&mut self, binding: Binding) {
        if self.queued.len() >= MAX_QUEUED {
            // Skipping a number makes the other directors copy the whole table.
            self.queued.clear();
            self.next_update.1 += 1;
        }
        self.queued.push_back(binding);
    }

    /// Confirms the bindings of new sessions, and returns the update to broadcast, if one is due.
    pub fn take_update(&mut self, tables: &ForwardingTables, now_ms: u64) -> Option<Update> {
        tables.confirm_bindings(now_ms, MAX_USES, |binding| self.queue(binding));
        if self.queued.is_empty() && now_ms < self.sent_ms + HEARTBEAT_MS {
            return None;
        }
        let (number, count) = (self.next_update, self.queued.len().min(BATCH));
        (self.next_update.1, self.sent_ms) = (number.1 + 1, now_ms);
        Some(Update { number, bindings: self.queued.drain(..count).collect() })
    }

    /// Stores bindings from another director, and queues the local bindings that win a conflict with them.
    pub fn merge(&mut self, table: &Bindings, bindings: &[Binding], now_ms: u64) {
        for winner in bindings.iter().filter_map(|binding| table.merge(binding, now_ms)) {
            self.queue(winner);
        }
    }

    /// Applies another director's update.
    pub fn apply_update(
        &mut self,
        table: &Bindings,
        from: DirectorId,
        update: &Update,
        now_ms: u64,
    ) {
        let peer = self.peers.entry(from).or_default();
        // Until the first update or page arrives, the first copy is still due or in progress.
        if let Some(expected) = peer.expected {
            let is_first_after_restart = update.number.0 > expected.0 && update.number.1 == 0;
            peer.copied &= update.number <= expected || is_first_after_restart;
        }
        peer.expected = peer.expected.max(Some((update.number.0, update.number.1 + 1)));
        self.merge(table, &update.bindings, now_ms);
    }

    /// Returns the directors whose tables must be copied now. `live` lists the other members that are not down. For
    /// each result, the caller requests pages until [`Exchange::apply_page`] returns `None`.
    pub fn begin_copies(&mut self, live: &[DirectorId], now_ms: u64) -> Vec<DirectorId> {
        let mut due = Vec::new();
        for director in live {
            let peer = self.peers.entry(*director).or_default();
            if !peer.copied && !peer.copying && now_ms >= peer.next_copy_ms {
                (peer.copied, peer.copying) = (true, true);
                due.push(*director);
            }
        }
        self.complete |= live.iter().all(|director| self.peers[director].attempted);
        due
    }

    /// Applies a page, or the failure to get one. Returns the cursor of the next page to request.
    pub fn apply_page(
        &mut self,
        table: &Bindings,
        from: DirectorId,
        page: Option<&Page>,
        now_ms: u64,
    ) -> Option<usize> {
        let (peer, next) = (self.peers.entry(from).or_default(), page.and_then(|page| page.next));
        match page {
            Some(page) => peer.expected = peer.expected.or(Some(page.next_update)),
            None => peer.copied = false,
        }
        if next.is_none() {
            (peer.copying, peer.attempted, peer.next_copy_ms) =
                (false, true, now_ms + COPY_INTERVAL_MS);
        }
        self.merge(table, page.map_or(&[], |page| &page.bindings), now_ms);
        next
    }

    /// Answers another director's request for a page. The first page has the cursor 0.
    pub fn page(&self, table: &Bindings, cursor: usize, now_ms: u64) -> Page {
        let mut bindings = Vec::new();
        let next = table.scan(cursor, now_ms, |binding| {
            bindings.push(binding);
            bindings.len() < 4 * BATCH
        });
        Page { next_update: self.next_update, bindings, next }
    }

    /// Whether all queued bindings have been broadcast, and the tables of all `live` directors have been copied.
    pub fn is_idle(&self, live: &[DirectorId]) -> bool {
        let is_copied = |director| self.peers.get(director).is_some_and(|peer| peer.copied);
        self.complete && self.queued.is_empty() && live.iter().all(is_copied)
    }

    /// Whether this director has copied, or failed to copy, the bindings of every live director since its start. Until
    /// then it must neither attract traffic nor arbitrate, because it would take known clients for new ones.
    pub fn is_complete(&self) -> bool {
        self.complete
    }
}

/// The interval at which [`prolong_open`] must run for a table with this timeout, in milliseconds.
pub fn prolong_interval_ms(timeout_ms: u32) -> u64 {
    u64::from(timeout_ms / 16).clamp(250, MAX_PROLONG_INTERVAL_MS)
}

/// Prolongs the bindings of the clients that have an open session. Returns the bindings to broadcast.
pub fn prolong_open(
    sessions: &SessionTable,
    tables: &ForwardingTables,
    now_ms: u64,
) -> Vec<Binding> {
    let mut prolonged = Vec::new();
    let persists = |id, _| tables.listener_by_id(id).is_some_and(|l| l.affinity.is_some());
    sessions.inspection().for_each_of(now_ms, persists, |record| {
        let listener = tables
            .listener_by_id(record.listener)
            .filter(|_| record.flags.established() && !record.flags.closing());
        prolonged
            .extend(listener.and_then(|l| {
                tables.prolong_binding(l, (&record.key.src, record.backend), now_ms)
            }));
    });
    prolonged
}

#[cfg(test)]
mod tests {
    use holdfast_schema::bucket::BucketKey;
    use holdfast_schema::cluster::BackendId;
    use holdfast_schema::persistence::{BindingKey, Evidence, TableId};
    use holdfast_schema::prefix::Prefix;

    use super::*;

    const PEER: DirectorId = DirectorId(2);

    fn table() -> Bindings {
        Bindings::new(8_192, &BucketKey([1; 16]))
    }

    fn binding(client: u32) -> Binding {
        let key =
            BindingKey { table: TableId(1), client: Prefix::host(client.to_be_bytes().into()) };
        Binding {
            key,
            backend: BackendId(1),
            generation: 0,
            stamp: 5,
            evidence: Evidence::Verified,
            ttl_ms: 60_000,
        }
    }

    /// Copies the peer's table if that is due. Returns the number of pages.
    fn copy(exchange: &mut Exchange, own: &Bindings, theirs: &Bindings, now_ms: u64) -> usize {
        let (mut cursor, mut pages) =
            (exchange.begin_copies(&[PEER], now_ms).first().map(|_| 0), 0);
        while let Some(at) = cursor {
            cursor = exchange.apply_page(
                own,
                PEER,
                Some(&Exchange::new(1).page(theirs, at, now_ms)),
                now_ms,
            );
            pages += 1;
        }
        pages
    }

    #[test]
    fn starting_director_copies_all_pages_before_it_is_complete() {
        let (own, theirs, mut exchange) = (table(), table(), Exchange::new(1));
        (0..5_000).for_each(|client| _ = theirs.merge(&binding(client), 0));
        assert_eq!(copy(&mut exchange, &own, &theirs, 0), 3);
        assert!(!exchange.is_complete());
        assert_eq!((copy(&mut exchange, &own, &theirs, 9_000), exchange.is_complete()), (0, true));
        assert_eq!(own.remove_where(0, |_| true), 5_000);
    }

    #[test]
    fn only_missed_update_causes_another_copy() {
        let (own, theirs, mut exchange) = (table(), table(), Exchange::new(1));
        copy(&mut exchange, &own, &theirs, 0);
        let cases = [((1, 0), 0), ((1, 1), 0), ((1, 3), 1), ((1, 4), 0), ((2, 0), 0), ((3, 1), 1)];
        for (now_ms, (number, copies)) in (1..).map(|n| n * COPY_INTERVAL_MS).zip(cases) {
            exchange.apply_update(&own, PEER, &Update { number, bindings: Vec::new() }, now_ms);
            assert_eq!(
                copy(&mut exchange, &own, &theirs, now_ms),
                copies,
                "after update {number:?}"
            );
        }
    }

    #[test]
    fn failed_copy_is_repeated_but_does_not_block_start() {
        let (own, mut exchange) = (table(), Exchange::new(1));
        assert_eq!(exchange.begin_copies(&[PEER], 0), [PEER]);
        exchange.apply_page(&own, PEER, None, 0);
        assert_eq!((exchange.begin_copies(&[PEER], 1), exchange.is_complete()), (vec![], true));
        assert_eq!(exchange.begin_copies(&[PEER], COPY_INTERVAL_MS), [PEER]);
    }

    #[test]
    fn winner_of_conflict_is_broadcast_again() {
        let (own, mut exchange) = (table(), Exchange::new(1));
        let newer = Binding { backend: BackendId(2), stamp: 6, ..binding(1) };
        exchange.merge(&own, &[binding(1), newer], 0);
        assert_eq!(exchange.queued, [binding(1)]);
    }
}
