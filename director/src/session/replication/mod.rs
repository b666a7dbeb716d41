//! Sessions that cross a process boundary: to and from the store, the witnesses and this director's previous process.

pub(super) mod duplicate;
pub(super) mod flush;
pub(super) mod remote_records;
#[cfg(not(all(test, feature = "loom")))]
pub(super) mod restart_recovery;
pub(super) mod store_sink;
pub(super) mod young_sessions;
