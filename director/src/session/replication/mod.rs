//! Exchanges sessions with the store and the witnesses, and recovers them from this director's previous process.
//!
//! The store is the set of Raft groups (shards) that replicate sessions to all directors. A witness is a director that
//! keeps a copy of another director's session until the session is replicated.

pub(super) mod duplicate;
pub(super) mod flush;
pub(super) mod remote_records;
#[cfg(not(all(test, feature = "loom")))]
pub(super) mod restart_recovery;
pub(super) mod store_sink;
pub(super) mod young_sessions;
