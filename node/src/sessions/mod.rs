//! Connects the session table that the forwarding threads (workers) use to the replicated store.
//!
//! [`sweep`] scans the session table and proposes changes to the store; [`pass`] implements one step of that scan.
//! [`young`] registers new sessions with their witnesses, the directors that keep a copy until the session is
//! replicated. The same module hands the workers' queries about unknown sessions to [`misses`]. [`query`] and
//! [`gather`] list and count sessions for operators.

pub mod flushes;
pub mod gather;
pub mod misses;
pub mod pass;
pub mod query;
pub mod sweep;
pub mod young;
