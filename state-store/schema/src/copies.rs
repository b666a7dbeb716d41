//! Defines the interface through which a witness keeps *copies* of other directors' young sessions in its session table.

use crate::bucket::Bucket;
use crate::cluster::DirectorId;
use crate::flow::{FlowKey, Protocol};
use crate::session::{Incarnation, SessionRecord};

/// The interval at which a director registers all its young sessions again, in milliseconds.
pub const RESYNC_INTERVAL_MS: u64 = 10_000;

/// Identifies a batch of registrations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchId {
    /// The sender.
    pub director: DirectorId,
    /// The sender's boot count.
    pub boot: u64,
    /// The batch's position among those that this witness was sent.
    pub number: u64,
}

/// A witness's copy of a session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionCopy {
    /// The session, with ages relative to the present.
    pub record: SessionRecord,
    /// The batch that last registered the session. The owner's batches take precedence over those of other directors.
    pub batch: BatchId,
}

/// Statistics of a table's copies.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct CopyStats {
    /// The current number of copies of live sessions.
    pub records: u64,
    /// The limit on `records`.
    pub capacity: u64,
    /// The current number of copies of finished sessions.
    pub finished: u64,
    /// The current number of half-open copies.
    pub half_open: u64,
    /// The maximum number of half-open copies.
    pub half_open_capacity: u64,
    /// The number of sessions that were inherited from their owners, and that the store does not have yet.
    pub orphans: u64,
    /// The number of buckets that may currently lack the copy of a live session.
    pub incomplete_buckets: u64,
    /// Registrations of live sessions that were rejected for lack of room.
    pub rejected: u64,
    /// Half-open copies that were evicted to make room for others.
    pub evicted: u64,
    /// Copies that became ordinary sessions, because their owners were gone.
    pub inherited: u64,
}

/// The copies in a session table. The witness decides which session a key's copy describes, and the table decides how
/// long the copy lives.
pub trait CopyTable {
    /// Returns the copy for a packet with this key, in either direction.
    fn copy(&self, key: &FlowKey) -> Option<SessionCopy>;
    /// Stores a copy in place of the key's present copy, or counts it as rejected if there is no room. Returns false if
    /// the present copy is not `expected`, because another thread has changed it. The caller must then decide again.
    fn put_copy(&self, copy: &SessionCopy, expected: Option<Incarnation>) -> bool;
    /// Whether the copy of a live session may be missing for lack of room.
    fn may_lack_copies(&self, protocol: Protocol, bucket: Bucket) -> bool;
    /// Sets the directors that are not down. Each is given by the first batch of its last completed resync.
    fn set_resyncs(&self, resyncs: Vec<BatchId>);
    /// The current statistics.
    fn copy_stats(&self) -> CopyStats;
}
