//! Provides the data structures behind the session table. They do not depend on the table, and make no decisions about
//! sessions.

pub(super) mod changed_slots;
pub(super) mod deadlines;
pub(super) mod fingerprints;
pub(super) mod half_open_reset;
pub(super) mod index;
pub(super) mod key;
pub(super) mod port_classes;
pub(super) mod quiescence;
pub(super) mod record;
pub(super) mod refused_records;
#[cfg(not(all(test, feature = "loom")))]
pub(super) mod shared_memory;
pub(super) mod slab;
pub(super) mod sync;
