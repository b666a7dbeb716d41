//! Records what the session table knows about the store's shards.
//!
//! A shard's leader probes the idle connections of a departed forwarding director. It does not adopt those sessions,
//! because that would cost a log entry for each session at every failure.
#![forbid(unsafe_code)]

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use holdfast_schema::bucket::{BUCKETS, Bucket, BucketKey, ShardId, ShardSet, ShardTable};
use holdfast_schema::session::{ForwardingMode, SessionRecord};

/// The placeholder for a shard that is not known yet.
const NO_SHARD: u16 = u16::MAX;

/// The shard of each session, and which shards this director stores or can reach.
pub struct Shards {
    by_bucket: Vec<AtomicU16>,
    stored: AtomicU64,
    with_quorum: AtomicU64,
    bucket_key: OnceLock<BucketKey>,
}

impl Shards {
    pub(super) fn new() -> Shards {
        Shards {
            by_bucket: (0..BUCKETS).map(|_| AtomicU16::new(NO_SHARD)).collect(),
            stored: AtomicU64::new(ShardSet::ALL.0),
            with_quorum: AtomicU64::new(ShardSet::NONE.0),
            bucket_key: OnceLock::new(),
        }
    }

    /// Sets the cluster's constants. Returns false, and changes nothing, if they are already set.
    pub(super) fn set_cluster(&self, key: &BucketKey, table: &ShardTable) -> bool {
        if self.bucket_key.set(*key).is_err() {
            return false;
        }
        for (bucket, shard) in Bucket::all().zip(&self.by_bucket) {
            shard.store(table.shard(bucket).0, Ordering::Relaxed);
        }
        true
    }

    /// The shards whose replicated sessions are all in this table. For a session of any other shard, this director has
    /// to query its peers.
    #[inline]
    pub fn stored(&self) -> ShardSet {
        ShardSet(self.stored.load(Ordering::Relaxed))
    }

    /// Sets the result of [`Shards::stored`].
    pub fn set_stored(&self, shards: ShardSet) {
        self.stored.store(shards.0, Ordering::Relaxed);
    }

    /// The shards whose leaders this director can reach.
    #[inline]
    pub fn with_quorum(&self) -> ShardSet {
        ShardSet(self.with_quorum.load(Ordering::Relaxed))
    }

    /// Sets the result of [`Shards::with_quorum`].
    pub fn set_with_quorum(&self, shards: ShardSet) {
        // Write only if the value has changed, because a write invalidates the cache line, and workers read the
        // neighbouring fields for each packet.
        if self.with_quorum() != shards {
            self.with_quorum.store(shards.0, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(super) fn shard_of(&self, bucket: Bucket) -> Option<ShardId> {
        let shard = self.by_bucket.get(bucket.index())?.load(Ordering::Relaxed);
        (shard != NO_SHARD).then_some(ShardId(shard))
    }

    pub(super) fn bucket_of(&self, record: &SessionRecord) -> Bucket {
        match (record.mode, self.bucket_key.get()) {
            (ForwardingMode::FullNat, _) | (_, None) => {
                Bucket::of_local_port(record.reply.dst_port)
            }
            (_, Some(key)) => record.bucket(key),
        }
    }
}
