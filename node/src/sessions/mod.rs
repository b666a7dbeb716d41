//! Connects the packet path's sessions to the store.
//!
//! [`sweep`] proposes session changes to the store, in steps of [`pass`]. [`young`] registers new sessions with their
//! witnesses and hands the packet path's queries to [`misses`]. [`query`] and [`gather`] answer operators' queries.

pub mod flushes;
pub mod gather;
pub mod misses;
pub mod pass;
pub mod query;
pub mod sweep;
pub mod young;
