//! Implements witnesses, which keep copies of young sessions so that those sessions survive the failure of their owner.
//!
//! The types in this module perform no I/O. They take records, times and messages, and return answers and messages.
//!
//! - [`Registrar`] runs on the owner. It decides which sessions go to which witness, in which batches.
//! - [`Witness`] receives those batches, and puts the copies into its director's session table. [`SyncTracker`] tracks
//!   whether the witness has received all young sessions of every owner.
//! - [`Roles`] combines both sides for one director, and decides which witnesses its new sessions wait for.
//! - [`Recipients`] selects the directors for the lookup of a session, and [`Answer`] is the reply of one of them.
//!
//! [`holdfast_schema::witness`] assigns witnesses to buckets.
//!
//! A bucket's witnesses are live replicas of its shard. Other directors act as witnesses while fewer than three
//! replicas are up, or fewer than two suit a commit.

/// Mechanisms that the simulation disables to prove that its checks detect their absence. Not built into the daemon.
#[cfg(feature = "simulation")]
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DisabledMechanisms {
    /// No session is sent to its witnesses.
    pub registration: bool,
    /// Duplicate sessions are not detected.
    pub duplicates: bool,
    /// Every witness's denial (its answer that no such session exists) is treated as authoritative.
    pub authority: bool,
}

mod answer;
mod commits;
mod duplicates;
#[cfg(test)]
mod fixture;
mod precedence;
mod protection;
mod receiver;
mod recipients;
mod registrar;
mod roles;
mod sync;

pub use answer::{Answer, prefer_acknowledged};
pub use duplicates::{AckTag, awaited_ack};
pub use protection::Surroundings;
pub use receiver::{RegisterActions, Witness, WitnessLookup, WitnessStats};
pub use recipients::{Recipients, bucket_of};
pub use registrar::{HEARTBEAT_MS, INTERVAL_MS, Registrar, RegistrarStats, WitnessAssignment};
pub use roles::Roles;
pub use sync::{BatchHeader, SyncTracker};
