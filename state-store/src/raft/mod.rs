//! Implements Raft groups on top of raft-rs, and the threads that run them.
//!
//! A driver has no thread or clock of its own. Its caller runs it by calling [`Driver::handle_input`] and
//! [`Driver::poll`]. In the daemon that caller is a plain thread ([`start`]), so that a busy tokio runtime does not
//! delay the driver. Each driver also has a storage thread for its writes. A stalled disk therefore delays the work
//! that depends on those writes, but never a Raft tick or heartbeat.
//!
//! The heartbeats that detect failed directors are separate from Raft's heartbeats (see [`crate::peer`]).

mod background;
mod disk;
mod driver;
mod feed;
mod generation;
mod group;
mod image;
mod inflight;
mod leader;
mod log;
mod logger;
pub mod machine;
mod outbox;
mod pacing;
mod quiesce;
mod reads;
mod ready;
mod recover;
mod router;
mod shell;
mod slow_work;
mod spread;
mod status;
mod subscription;
mod tail;
#[cfg(test)]
pub(crate) mod tests;
mod writer;

pub use disk::{Disk, Job, Report, WriteItem, Writer, WriterStopped};
pub use driver::{Driver, DriverConfig, Input, Peers, Routes};
pub use feed::Feed;
pub(crate) use group::mix;
pub use group::{Group, ReplicaKey, bootstrap, create_empty, stored_replica};
pub use image::MAX_IMAGE_BYTES;
pub use recover::{Rebuild, Rebuilt};
pub use router::{Router, driver_of};
pub use shell::{DriverThread, Environment, Handle, inputs, start};
pub use status::{GroupState, Progress};

use std::time::Duration;

/// The tick interval of all groups.
pub const TICK: Duration = Duration::from_millis(50);
/// Ticks between a leader's heartbeats.
const HEARTBEAT_TICKS: usize = 2;
/// Minimum election timeout in ticks. The maximum is twice as long.
const ELECTION_TICKS: usize = 10;
/// The maximum total size of the entries in one message, in bytes.
const MESSAGE_BYTES: u64 = 512 << 10;
/// The maximum number of append messages in flight to one follower.
const MAX_INFLIGHT_MESSAGES: usize = 16;
/// The maximum total size of a leader's uncommitted entries, in bytes.
const UNCOMMITTED_BYTES: u64 = 32 << 20;
/// A learner that lacks at most this many entries may become a voter.
const CAUGHT_UP_ENTRIES: u64 = 256;

fn config(replica: u64, applied: u64) -> raft::Config {
    raft::Config {
        id: replica,
        election_tick: ELECTION_TICKS,
        heartbeat_tick: HEARTBEAT_TICKS,
        applied,
        max_size_per_msg: MESSAGE_BYTES,
        max_inflight_msgs: MAX_INFLIGHT_MESSAGES,
        check_quorum: true,
        pre_vote: true,
        // Batching must stay off. With batching, raft-rs 0.7 adds retransmitted entries to a queued empty message
        // without checking that message's index. The follower then acknowledges entries that it does not have.
        batch_append: false,
        max_uncommitted_size: UNCOMMITTED_BYTES,
        max_committed_size_per_ready: 4 << 20,
        ..raft::Config::default()
    }
}
