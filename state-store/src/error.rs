//! Defines the store's errors. Their messages are written for operators and give the location, the cause and the
//! remedy.

use std::path::PathBuf;

use holdfast_schema::cluster::Refusal;

use crate::limits::{BACKUP_VERSION, MIN_PASSPHRASE_LEN};

/// The instructions for bringing a removed director's machine back into the cluster.
pub(crate) const REJOIN_HINT: &str = "to bring this machine back, empty its data directory and start it \
                                    with a join token from `holdfast node add`";

/// Why a store operation failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum StoreError {
    /// This director is not in a cluster yet.
    #[error(
        "this director is not in a cluster yet; run `holdfast cluster init` here, or start it with a \
         join token from `holdfast node add`"
    )]
    NotMember,
    /// This director is already in a cluster.
    #[error(
        "data directory {data_dir} already belongs to cluster {cluster_id}; use an empty data directory"
    )]
    AlreadyMember {
        data_dir: PathBuf,
        /// The ID of the cluster that the directory belongs to.
        cluster_id: String,
    },
    /// Another daemon uses the data directory.
    #[error(
        "data directory {0} is in use by another holdfastd; stop that one or use another directory"
    )]
    Locked(PathBuf),
    /// The disk failed, or holds data that this version cannot read.
    #[error("{location}: {cause}")]
    Storage { location: String, cause: String },
    /// The data on disk is corrupt.
    #[error("{location}: {cause}")]
    Damaged { location: String, cause: String },
    /// The data has damage that this director cannot repair by itself. Restarting the director does not help.
    #[error("{cause}; {remedy}")]
    Lost {
        /// What is lost, and why it cannot be recovered automatically.
        cause: String,
        /// What an operator has to do.
        remedy: String,
    },
    /// The director identity (IDs and key) in the data directory does not belong to this machine, or no longer does.
    #[error("identity of {name}: {cause}; {remedy}")]
    Identity {
        name: String,
        /// Why the identity was rejected.
        cause: String,
        /// What the operator has to do.
        remedy: String,
    },
    /// This director was a member, but it was removed, or another machine now runs with its identity.
    #[error("{0}; {REJOIN_HINT}")]
    Evicted(String),
    /// The join failed, for example because the token is invalid or is for another director.
    #[error("join refused: {0}")]
    Join(String),
    /// The control group (the Raft group for membership and configuration) refused the command.
    #[error("{}{}", .0.message, if .0.hint.is_empty() { String::new() } else { format!(" ({})", .0.hint) })]
    Refused(Refusal),
    /// The operation timed out.
    #[error("{operation} took longer than {deadline_ms} ms: {cause}")]
    Deadline {
        operation: String,
        deadline_ms: u64,
        /// The cause of the last failed attempt.
        cause: String,
    },
    /// A peer was unreachable or sent an invalid response.
    #[error("peer {peer}: {cause}")]
    Peer { peer: u32, cause: String },
    /// The network endpoint could not be set up.
    #[error("peer endpoint {listen}: {cause}")]
    Network {
        /// The address that the endpoint was to listen on.
        listen: std::net::SocketAddr,
        cause: String,
    },
    /// A backup could not be created or read.
    #[error("{0}")]
    Backup(#[from] BackupError),
    /// The store is shutting down.
    #[error("the store is shutting down")]
    Closed,
}

/// The proposal queue is full. No change was accepted; the caller should retry later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the proposal queue is full")]
pub struct Busy;

/// The reason why a backup cannot be written or read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The passphrase for a new backup is too short.
    #[error("the passphrase is too short: use at least {MIN_PASSPHRASE_LEN} characters")]
    PassphraseTooShort,
    /// The backup could not be restored. Only an earlier release can have created such a state.
    #[error("the backup would be too large to restore; remove items from the configuration")]
    TooLarge,
    /// The file is not a Holdfast backup.
    #[error("this file is not a Holdfast backup")]
    NotABackup,
    /// The backup was written by a newer release.
    #[error(
        "the backup has version {0}, but this release reads up to {BACKUP_VERSION}; install a newer release"
    )]
    Newer(u16),
    /// The end of the file is missing.
    #[error("the backup is truncated: {have} of {want} bytes")]
    Truncated {
        /// The actual length in bytes.
        have: u64,
        /// The expected length in bytes.
        want: u64,
    },
    /// The file is complete but corrupted.
    #[error("the backup is damaged: its checksum does not match")]
    Damaged,
    /// Decryption failed with this passphrase.
    #[error("the passphrase is wrong")]
    Passphrase,
    /// The file decrypts, but its content does not decode.
    #[error("the backup's content cannot be decoded: {0}")]
    Content(String),
}
