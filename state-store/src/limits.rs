//! Defines the store's limits.

/// The newest version of a backup file that this release reads.
pub(crate) const BACKUP_VERSION: u16 = 3;

/// The minimum length of the passphrase for a new backup, in bytes.
pub(crate) const MIN_PASSPHRASE_LEN: usize = 8;

/// Limits of memory and queues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The maximum number of session changes per shard that may wait for a leader.
    pub proposals_per_shard: usize,
    /// Maximum number of changes in one batch.
    pub batch_changes: usize,
    /// The maximum number of this director's new sessions that may wait to be sent to one witness.
    pub registrations_per_witness: usize,
    /// The maximum number of bytes of Raft log that a group writes between two checkpoints.
    pub log_bytes: u64,
    /// A shard's snapshot with more than this many records is built and loaded on a separate thread.
    pub inline_snapshot_records: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            proposals_per_shard: 16_384,
            batch_changes: 512,
            registrations_per_witness: 16_384,
            log_bytes: 8 << 20,
            inline_snapshot_records: 4_096,
        }
    }
}
