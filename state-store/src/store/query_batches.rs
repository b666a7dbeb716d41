//! Sends queries to other directors in batches, and passes each reply to its query.
//!
//! Queries and replies are messages instead of requests, so a reply that waits for a quorum delays no other reply.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::codec::wire::{Lookup, Lookups, Replies, Response};

/// The maximum number of queries in one message.
const MAX_BATCH: usize = 256;

/// With this many queries in progress, further queries are collected for [`COLLECTION_TIME`].
const BUSY_QUERIES: usize = 4;
const COLLECTION_TIME: Duration = Duration::from_millis(1);

/// Queries are still collected for this time afterwards, so that the first queries of the next burst do not leave alone.
const BUSY_TIME: Duration = Duration::from_millis(50);

/// During a takeover, fetches are collected for this time. A message costs much more CPU time than a fetch in it.
const TAKEOVER_COLLECTION_TIME: Duration = Duration::from_millis(10);

/// A *takeover* is in progress while replies contain more than one session of at least `MOVED_AGE_MS` in each
/// `FOUND_INTERVAL`, with a burst of `FOUND_BURST`. Younger sessions are also fetched for the replies of `dnat` backends.
const MOVED_AGE_MS: u32 = 1_000;
const FOUND_INTERVAL: Duration = Duration::from_millis(2);
const FOUND_BURST: u32 = 32;

/// The number of replies that can wait for one query. Further replies are dropped.
const MAX_REPLIES: usize = 128;

type Reply = (DirectorId, Response);

struct State {
    last_id: u64,
    pending: HashMap<u64, mpsc::Sender<Reply>, ahash::RandomState>,
    /// The queries for each collection time and director. While a collection time has any, a task is about to send them.
    unsent: BTreeMap<Duration, BTreeMap<DirectorId, Vec<Lookup>>>,
    /// A leaky bucket: the time at which the sessions that were found no longer count towards a takeover.
    found_until: Instant,
    /// The time until which queries are collected.
    busy_until: Instant,
}

impl State {
    fn collects(&self) -> bool {
        self.pending.len() >= BUSY_QUERIES || Instant::now() < self.busy_until
    }
}

/// The batched queries in progress. The callers limit their number.
pub(super) struct QueryBatches(Arc<Mutex<State>>);

/// One query in progress. Dropping it ends the query.
pub(super) struct Ticket<'b> {
    batches: &'b QueryBatches,
    pub(super) id: u64,
    pub(super) replies: mpsc::Receiver<Reply>,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.batches.0.lock().pending.remove(&self.id);
    }
}

impl QueryBatches {
    /// IDs depend on the boot count, because a peer may still have queued replies for the previous process.
    pub(super) fn new(boot_count: u64) -> QueryBatches {
        let state = State {
            last_id: boot_count << 48,
            pending: HashMap::default(),
            unsent: BTreeMap::new(),
            found_until: Instant::now(),
            busy_until: Instant::now(),
        };
        QueryBatches(Arc::new(Mutex::new(state)))
    }

    pub(super) fn begin(&self) -> Ticket<'_> {
        let ((sender, replies), mut state) = (mpsc::channel(MAX_REPLIES), self.0.lock());
        let id = state.last_id.wrapping_add(1);
        state.last_id = id;
        state.pending.insert(id, sender);
        if state.pending.len() >= BUSY_QUERIES {
            state.busy_until = Instant::now() + BUSY_TIME;
        }
        Ticket { batches: self, id, replies }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.0.lock().pending.len() >= BUSY_QUERIES
    }

    /// The additional time for which a fetch that begins now waits for others.
    pub(super) fn fetch_delay(&self, now: Instant) -> Duration {
        match self.0.lock().found_until > now + FOUND_INTERVAL * FOUND_BURST {
            true => TAKEOVER_COLLECTION_TIME,
            false => Duration::ZERO,
        }
    }

    /// Sends a query with `send`, either at once or with the next batch. The query may wait for `delay`.
    pub(super) fn submit(
        &self,
        to: DirectorId,
        lookup: Lookup,
        delay: Duration,
        send: impl Fn(DirectorId, Lookups) + Send + 'static,
    ) {
        let mut state = self.0.lock();
        if delay.is_zero() && !state.collects() {
            drop(state);
            return send(to, Lookups { lookups: vec![lookup] });
        }
        let delay = delay.max(COLLECTION_TIME);
        let unsent = state.unsent.entry(delay).or_default();
        let is_first = unsent.is_empty();
        unsent.entry(to).or_default().push(lookup);
        drop(state);
        if is_first {
            let state = self.0.clone();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                let unsent = state.lock().unsent.remove(&delay).unwrap_or_default();
                for (to, lookups) in unsent {
                    lookups
                        .chunks(MAX_BATCH)
                        .for_each(|chunk| send(to, Lookups { lookups: chunk.to_vec() }));
                }
            });
        }
    }

    /// Passes replies to the queries that are still in progress.
    pub(super) fn deliver(&self, from: DirectorId, batch: Replies) {
        let (mut state, now) = (self.0.lock(), Instant::now());
        for (id, response) in batch.replies {
            if matches!(&response, Response::Found(found) if found.created_age_ms >= MOVED_AGE_MS) {
                let until = state.found_until.max(now) + FOUND_INTERVAL;
                state.found_until = until.min(now + FOUND_INTERVAL * FOUND_BURST * 2);
            }
            if let Some(query) = state.pending.get(&id) {
                let _ = query.try_send((from, response));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::session::SessionRecord;

    use super::*;
    use crate::shard::tests::record;

    const PEER: DirectorId = DirectorId(2);

    #[tokio::test]
    async fn lone_query_is_sent_at_once_and_burst_is_batched() {
        let (batches, (sent, mut sizes)) = (QueryBatches::new(1), mpsc::channel(1_000));
        let submit = || {
            let (ticket, sent) = (batches.begin(), sent.clone());
            let lookup =
                Lookup { id: ticket.id, key: record(1, 5, 0).key, shard: 0, confirm: true };
            let send = move |_, batch: Lookups| sent.try_send(batch.lookups.len()).unwrap();
            batches.submit(PEER, lookup, Duration::ZERO, send);
            ticket
        };
        drop(submit());
        assert_eq!(sizes.try_recv(), Ok(1));
        let before = Instant::now();
        let burst: Vec<_> = (0..1_000).map(|_| submit()).collect();
        for expected in [1, 1, 1, 256, 256, 256, 229] {
            assert_eq!(sizes.recv().await, Some(expected));
        }
        drop(burst);
        assert!(batches.0.lock().pending.is_empty());
        assert!(batches.0.lock().busy_until >= before + BUSY_TIME);
        batches.0.lock().busy_until += Duration::from_secs(600);
        let _next_burst = [submit(), submit()];
        assert_eq!(sizes.recv().await, Some(2));
    }

    #[tokio::test]
    async fn fetches_are_collected_longer_only_during_a_takeover() {
        let (batches, (sent, mut ids)) = (QueryBatches::new(1), mpsc::unbounded_channel());
        let deliver = |response: Response| {
            let before = Instant::now();
            batches.deliver(PEER, Replies { replies: vec![(0, response); 100] });
            batches.fetch_delay(before)
        };
        assert_eq!(deliver(Response::DontKnow), Duration::ZERO);
        let found = |created_age_ms| {
            Response::Found(Box::new(SessionRecord { created_age_ms, ..record(1, 5, 0) }))
        };
        assert_eq!(deliver(found(10)), Duration::ZERO);
        let delay = deliver(found(5_000));
        for (id, delay) in [(1, delay), (2, Duration::ZERO), (3, delay)] {
            let (sent, key) = (sent.clone(), record(1, 5, 0).key);
            let lookup = Lookup { id, key, shard: 0, confirm: true };
            batches.submit(PEER, lookup, delay, move |_, batch| {
                sent.send(Vec::from_iter(batch.lookups.iter().map(|lookup| lookup.id))).unwrap();
            });
        }
        assert_eq!([ids.recv().await, ids.recv().await], [Some(vec![2]), Some(vec![1, 3])]);
        let later = Instant::now() + FOUND_INTERVAL * FOUND_BURST;
        assert_eq!(batches.fetch_delay(later), Duration::ZERO);
    }

    #[test]
    fn reply_reaches_only_its_own_query() {
        let (before_restart, batches) = (QueryBatches::new(1).begin().id, QueryBatches::new(2));
        let (mut first, mut second) = (batches.begin(), batches.begin());
        let replies = [before_restart, second.id].map(|id| (id, Response::DontKnow)).into();
        batches.deliver(PEER, Replies { replies });
        assert!(first.replies.try_recv().is_err());
        assert_eq!(second.replies.try_recv(), Ok((PEER, Response::DontKnow)));
    }
}
