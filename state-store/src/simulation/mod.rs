//! Exports the parts of the store that a deterministic cluster simulation needs: the logic that performs no I/O, and an
//! in-memory disk.
//!
//! A simulated director has one [`SimulatedDisk`] for the Raft group that stores membership and configuration, and one
//! for the Raft groups that store sessions. It opens [`Group`]s from the disks and steps one [`Driver`] per disk, which
//! runs those groups. None of these types has a thread, a clock or randomness of its own: with the same seed in
//! [`DriverConfig`], the same inputs at the same times give the same messages.
//!
//! - Pass each input to [`Driver::handle_input`], then call [`Driver::poll`]. Poll again at [`Driver::next_deadline`].
//! - The driver sends its messages to the given [`Peers`]. The receiving side decodes them with [`message`] and
//!   [`snapshot`].
//! - The driver's writes stay queued ([`SimulatedDisk::outstanding`]) until you call [`SimulatedDisk::write_next`].
//!   Poll the driver after that call.

mod disk;
mod layouts;
#[cfg(test)]
mod tests;

pub use crate::raft::machine::{Machine, Records};
pub use crate::raft::{
    Disk, Driver, DriverConfig, Feed, Group, GroupState, Input, Peers, Progress, Rebuild,
    ReplicaKey, Routes, TICK, bootstrap, create_empty, stored_replica,
};
pub use crate::storage::Database;
pub use crate::store::inputs::{DriverInputs, message, snapshot};
pub use crate::store::machines::{
    ControlMachine, ShardContext, ShardMachine, SinkSlot, control_records,
};
pub use crate::store::member::{control_routes, session_routes};
pub use crate::store::pair::archiving;
pub use crate::store::published::{Published, View};
pub use crate::store::survey::{LostShard, SURVEY_INTERVAL, Survey};
pub use disk::SimulatedDisk;
pub use layouts::{newest_in_image, newest_in_message};
