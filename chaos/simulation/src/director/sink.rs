//! Wraps the session table in a `SessionSink`, the interface through which the store delivers replicated changes, and
//! counts the notifications that exercise rare code paths.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_director::session::SessionTable;
use holdfast_schema::bucket::{BucketKey, ShardId, ShardTable};
use holdfast_schema::copies::CopyTable;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::protection::CommitTable;
use holdfast_schema::session::{
    Incarnation, SessionLookup, SessionRecord, SessionSink, SessionUpdate,
};
use parking_lot::Mutex;

/// Counters of the store's notifications.
#[derive(Default)]
pub struct StoreEvents {
    /// The total number of records, updates and expiries that the store has delivered.
    pub changes: AtomicU64,
    /// Sessions that the store expired while they were still open on this director. Closing sessions do not count.
    pub expired: AtomicU64,
    /// Expiries of an old incarnation that arrived when the table already held a newer incarnation of the same key.
    pub late: AtomicU64,
    /// Installed snapshots. Loading a shard from the disk at startup does not count.
    pub snapshots: AtomicU64,
    /// Installed snapshots that lacked a live session of their shard, although this director had recorded that session
    /// as replicated.
    pub missing_live: AtomicU64,
}

/// A session table that counts rare events.
pub struct CountingSink {
    /// The table.
    pub table: Arc<SessionTable>,
    /// The event counters.
    pub events: Arc<StoreEvents>,
    key: BucketKey,
    shards: ShardTable,
    /// The shards that have been loaded.
    loaded: Mutex<BTreeSet<ShardId>>,
}

impl CountingSink {
    /// Wraps the session table of a cluster that has this bucket key and these shards.
    pub fn new(
        table: &Arc<SessionTable>,
        (key, shards): (&BucketKey, &ShardTable),
    ) -> CountingSink {
        CountingSink {
            table: table.clone(),
            events: Arc::default(),
            key: *key,
            shards: shards.clone(),
            loaded: Mutex::default(),
        }
    }

    /// Whether the table has a live, replicated session of this shard that is missing from `records`.
    fn lacks(&self, shard: ShardId, records: &[SessionRecord]) -> bool {
        let mut lacks = false;
        self.table.inspection().for_each(0, |table_record, acknowledged| {
            let same = |record: &SessionRecord| {
                record.key == table_record.key && record.incarnation == table_record.incarnation
            };
            lacks |= acknowledged
                && !table_record.flags.closing()
                && self.shards.shard(table_record.bucket(&self.key)) == shard
                && !records.iter().any(same);
        });
        lacks
    }
}

fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl SessionSink for CountingSink {
    fn created(&self, record: &SessionRecord) {
        increment(&self.events.changes);
        self.table.created(record);
    }

    fn refused(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.table.refused(key, incarnation);
    }

    fn updated(&self, update: &SessionUpdate) {
        increment(&self.events.changes);
        self.table.updated(update);
    }

    fn expired(&self, key: &FlowKey, incarnation: &Incarnation) {
        let holder = self.table.find(key).session().filter(|holder| holder.key == *key);
        if let Some(holder) = holder {
            let same = holder.incarnation == *incarnation;
            let newer = holder.incarnation > *incarnation;
            if same && !holder.flags.closing() {
                increment(&self.events.expired);
            } else if newer && !holder.incarnation.is_duplicate_of(incarnation) {
                increment(&self.events.late);
            }
        }
        increment(&self.events.changes);
        self.table.expired(key, incarnation);
    }

    fn released(&self, key: &FlowKey, incarnation: &Incarnation) {
        increment(&self.events.changes);
        self.table.released(key, incarnation);
    }

    fn installed(&self, shard: ShardId, records: &[SessionRecord]) {
        if !self.loaded.lock().insert(shard) {
            increment(&self.events.snapshots);
            if self.lacks(shard, records) {
                increment(&self.events.missing_live);
            }
        }
        self.events.changes.fetch_add(records.len() as u64, Ordering::Relaxed);
        self.table.installed(shard, records);
    }

    fn duplicate_found(&self, first: &SessionRecord) {
        self.table.duplicate_found(first);
    }

    fn registered(&self, records: &[SessionRecord]) {
        self.table.registered(records);
    }

    fn copies(&self) -> Option<&dyn CopyTable> {
        SessionSink::copies(&*self.table)
    }

    fn commits(&self) -> Option<&dyn CommitTable> {
        SessionSink::commits(&*self.table)
    }

    fn find(&self, key: &FlowKey) -> SessionLookup {
        self.table.find(key)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
    use holdfast_schema::flow::Protocol;
    use holdfast_schema::session::{DirectionState, ForwardingMode, SessionFlags};

    use super::*;

    fn record(port: u16, stamp: u64, flags: SessionFlags) -> SessionRecord {
        let at = |at: &str| at.parse().expect("valid socket address");
        let key = |src, dst| FlowKey::new(Protocol::Tcp, src, dst);
        let client = std::net::SocketAddr::new([198, 51, 100, 1].into(), port);
        let lip = std::net::SocketAddr::new([10, 9, 0, 1].into(), port);
        let half = DirectionState { age_ms: 10, seq: 1, ack: 1 };
        SessionRecord {
            key: key(client, at("203.0.113.10:80")),
            reply: key(at("10.0.0.1:80"), lip),
            incarnation: Incarnation {
                stamp,
                creator: DirectorId(2),
                counter: stamp,
                isn: 7 + stamp as u32,
            },
            generation: 0,
            listener: ListenerId(1),
            backend: BackendId(1),
            mode: ForwardingMode::FullNat,
            owner: DirectorId(2),
            flags,
            created_age_ms: 10,
            idle_timeout_ms: 60_000,
            isn_delta: 0,
            cookie_options: 0,
            client: half,
            backend_seen: half,
        }
    }

    fn open() -> SessionFlags {
        SessionFlags::CLIENT_OPENED
            .with(SessionFlags::BACKEND_ANSWERED)
            .with(SessionFlags::ESTABLISHED)
    }

    fn sink() -> CountingSink {
        let table = Arc::new(SessionTable::seeded(64, 16, DirectorId(1), 1, 1));
        table.tick(100_000);
        let (key, shards) = (BucketKey([7; 16]), ShardTable::spread(2));
        table.set_cluster(&key, &shards);
        CountingSink::new(&table, (&key, &shards))
    }

    fn load(count: &AtomicU64) -> u64 {
        count.load(Ordering::Relaxed)
    }

    #[test]
    fn expiry_counters_skip_closed_and_unknown_sessions() {
        let (sink, closed) = (sink(), open().with(SessionFlags::RESET));
        sink.created(&record(1_000, 5, open()));
        sink.created(&record(1_001, 5, closed));
        let expire = |record: SessionRecord| {
            sink.expired(&record.key, &record.incarnation);
            (load(&sink.events.expired), load(&sink.events.late))
        };
        assert_eq!(
            expire(record(1_000, 6, open())),
            (0, 0),
            "the incarnation is newer than the one in the table"
        );
        assert_eq!(expire(record(1_000, 4, open())), (0, 1));
        assert_eq!(
            expire(record(1_001, 5, closed)),
            (0, 1),
            "the expiry of a closed session is not counted"
        );
        assert_eq!(
            expire(record(1_002, 5, open())),
            (0, 1),
            "the expiry of an unknown session is not counted"
        );
        assert_eq!(expire(record(1_000, 5, open())), (1, 1));
    }

    #[test]
    fn session_counts_as_missing_only_from_snapshot_of_its_shard() {
        let sink = sink();
        let live = record(1_000, 5, open());
        let own_shard = sink.shards.shard(live.bucket(&sink.key));
        let other = ShardId(1 - own_shard.0);
        let events = || (load(&sink.events.snapshots), load(&sink.events.missing_live));
        for shard in [own_shard, other] {
            sink.installed(shard, &[]);
        }
        assert_eq!(events(), (0, 0), "the initial load does not count");
        sink.created(&live);
        sink.installed(other, &[]);
        assert_eq!(events(), (1, 0), "the snapshot is of another shard");
        sink.installed(own_shard, std::slice::from_ref(&live));
        assert_eq!(events(), (2, 0), "the snapshot contains the session");
        sink.installed(own_shard, &[]);
        assert_eq!(events(), (3, 1));
    }
}
