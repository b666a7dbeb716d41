//! Implements the director daemon `holdfastd` and its guard, the process that withdraws the director's routes when the
//! daemon crashes or hangs.
//!
//! [`daemon`] assembles the components around [`node::Node`]. Decision logic is kept apart from I/O, in modules called
//! *cores*. The cores include [`guard::watch`], [`announce::machine`], [`announce::steps`], [`announce::desired`],
//! [`health::aggregate`], [`health::tracker`] and [`netlink::hops`].
#![deny(unsafe_code)]

pub mod admin;
pub mod announce;
pub mod bird;
pub mod certificates;
pub mod clock;
pub mod confirmation;
pub mod control;
pub mod daemon;
pub mod discovery;
pub mod essential;
pub mod facts;
pub mod fd_store;
pub mod format;
pub mod forward;
pub mod guard;
pub mod health;
pub mod inspect;
pub mod install;
pub mod lan;
pub mod load;
pub mod metrics;
pub mod netlink;
pub mod node;
pub mod os;
pub mod outages;
pub mod peers;
pub mod persistence;
pub mod planned;
pub mod precautions;
pub mod privileges;
pub mod proxies;
pub mod quarantine;
pub mod readiness;
pub mod recovery;
pub mod saved_cluster;
pub mod sessions;
pub mod shm;
pub mod site_certificates;
pub mod summary;
pub mod tables;
