//! Connects the packet path's sessions to the store.
//!
//! [`sweep`] scans the session table and proposes changes to the store; [`pass`] implements one step of that scan.
//! [`young`] registers new sessions with their witnesses, the directors that keep a copy until the session is
//! replicated. It also hands the workers' queries about unknown sessions to [`misses`]. [`query`] and [`gather`] answer
//! operators' queries.

pub mod flushes;
pub mod gather;
pub mod misses;
pub mod pass;
pub mod query;
pub mod sweep;
pub mod young;
