//! Exchanges sessions with the store and the witnesses, and recovers them from this director's previous process.

pub(super) mod duplicate;
pub(super) mod flush;
pub(super) mod remote_records;
#[cfg(not(all(test, feature = "loom")))]
pub(super) mod restart_recovery;
pub(super) mod store_sink;
pub(super) mod young_sessions;
