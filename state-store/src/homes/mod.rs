//! Witnesses: directors that hold each other's young (not yet replicated) sessions, so that these survive their owner.
//!
//! Pure cores: records, times and messages come in, answers and messages go out.
//!
//! - [`Saying`] runs on the owner. It decides which sessions go to which witness, in which batches.
//! - [`Keeper`] runs on the witness. [`Young`] holds its records, and [`Confirmed`] tracks whether it is
//!   in sync with every owner.
//! - [`Part`] combines both sides for one director.
//! - [`Asking`] runs the query for a packet of an unknown session, and [`Whom`] selects the directors to query.
//!
//! [`holdfast_schema::homes`] assigns witnesses to buckets.

/// Mechanisms that the simulation disables to prove that its checks detect their absence. Not built into the daemon.
#[cfg(feature = "simulation")]
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Without {
    /// Nothing is registered.
    pub registration: bool,
    /// Duplicate sessions are not detected.
    pub twins: bool,
    /// Every witness's denial is treated as authoritative.
    pub authority: bool,
}

mod asking;
mod confirmed;
mod keeper;
mod part;
mod rivals;
mod saying;
mod whom;
mod young;

pub use asking::{Answer, Asking, known, known_by_ack};
pub use confirmed::{Confirmed, Heading};
pub use keeper::{Consequences, Keeper, KeeperStats, Kept};
pub use part::Part;
pub use rivals::AckTag;
pub use saying::{BEAT_MS, Homes, INTERVAL_MS, Saying, SayingStats};
pub use whom::{Whom, bucket_of};
pub use young::{KEPT_MS, Orphan, Registered, Young};
