//! Defines the interface between a Raft group's state machine and its driver.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{SessionChange, SessionSink};

use crate::codec::subscription::{Content, Position};
use crate::membership::MemberView;
pub use crate::shard::Dirty;

/// The records of a state machine, as pairs of key and value.
pub type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// The records of a state machine at one moment, which another thread can read.
pub type Frozen = Box<dyn Iterator<Item = (Vec<u8>, Vec<u8>)> + Send>;

/// Builds a state from a snapshot's records, and sends it to the sink. It runs on another thread.
pub type Loader<M> = Box<dyn FnOnce(&[(&[u8], &[u8])]) -> Result<Switch<M>, String> + Send>;

/// A function that switches a state machine to a loaded state. The state machine treats the loaded records as already
/// written to disk.
pub type Switch<M> = Box<dyn FnOnce(&mut M) + Send>;

/// A replicated state machine. Its methods run on the driver's thread.
pub trait Machine: Send + 'static {
    /// Applies a committed entry. An error stops this replica permanently, because a replica that skipped an entry
    /// would have a different state than the other replicas.
    fn apply(&mut self, index: u64, data: &[u8]) -> Result<(), String>;

    /// Returns the records that have changed since the last call of this method.
    fn take_dirty(&mut self) -> Dirty;

    /// Whether a checkpoint is due before the log reaches its limit. `log_bytes` is the size of the entries since the
    /// last checkpoint.
    fn needs_checkpoint(&self, _log_bytes: u64) -> bool {
        false
    }

    /// Returns all records.
    fn image(&self) -> Records;

    /// Replaces the whole state with a snapshot's records.
    fn install(&mut self, records: Records) -> Result<(), String>;

    /// Like [`Machine::image`], but defers as much work as possible to the thread that consumes the iterator.
    fn freeze(&self) -> Frozen {
        Box::new(self.image().into_iter())
    }

    /// Returns a function that does the work of [`Machine::install`] on another thread, or `None` if the state is
    /// always small.
    fn loader(&self) -> Option<Loader<Self>> {
        None
    }

    /// Sends the whole state to the sink. Returns false if there is no sink. The driver calls this method whenever a
    /// sink may have been attached.
    fn sync_sink(&mut self) -> bool {
        false
    }

    /// The number of sessions that the state machine holds.
    fn sessions(&self) -> u64 {
        0
    }

    /// Called on the leader a few times a second. Returns entries that the state machine itself wants to propose.
    fn leader_proposals(&mut self, now_ms: u64) -> Vec<Vec<u8>>;

    /// Builds a log entry that contains `batches` of changes. The list may be empty. Called only on the leader.
    fn build_entry(&mut self, now_ms: u64, batches: Vec<Vec<u8>>) -> Vec<u8>;

    /// Whether a batch that a peer or this director proposes can be applied.
    fn is_valid_batch(&self, batch: &[u8]) -> bool;

    /// Called when the group's leader changes.
    fn role_changed(&mut self);

    /// Returns the generation that this group should be in, and the ID of the replica that creates that generation.
    /// Each re-creation of a group starts a new generation. The control group, which stores the cluster's membership,
    /// sets both values. Returns `None` for a group that only ever has one generation.
    fn target_generation(&self) -> Option<(u32, u64)>;

    /// Proposes this state machine's contents again, and then clears the state machine. Called when another replica
    /// re-creates the group, because the new generation then lacks those contents. Contents that cannot be queued now
    /// are proposed later by [`Machine::tick`].
    fn carry_over(&mut self);

    /// Called with every tick.
    fn tick(&mut self) {}

    /// Whether the driver may skip [`Machine::tick`] and [`Machine::leader_proposals`] until the state changes.
    fn is_idle(&self) -> bool {
        true
    }

    /// Whether the leadership may now be moved to spread the groups' load over the directors.
    fn may_spread(&self) -> bool {
        false
    }

    /// Reports the group's voters, at the start and after each change.
    fn set_voters(&self, _voters: &[u64]) {}

    /// The replica that should lead the group, if the placement determines one.
    fn preferred_leader(&self) -> Option<u64> {
        None
    }

    /// Whether the placement assigns this replica to the group. If not, the replica's director only subscribes to the
    /// sessions that it forwards.
    fn is_placed(&self, _replica: u64) -> bool {
        true
    }

    /// Appends a `Hold` change for each director that must receive a proposed session even if it has no replica of the
    /// group. `subscriber` is the proposing director, if it has no replica.
    fn add_holds(&self, _changes: &mut Vec<SessionChange>, _subscriber: Option<DirectorId>) {}

    /// Returns the next update for a subscriber (a director without a replica): either changes or a page of sessions.
    /// Called only on the leader.
    fn content_for(&mut self, _to: DirectorId, _from: Position, _applied: u64) -> Option<Content> {
        None
    }

    /// Returns the most recently attached sink, without sending the state to it.
    fn sink(&mut self) -> Option<&dyn SessionSink> {
        None
    }

    /// Discards the state of a replica that has left the group. The sink is not notified.
    fn clear(&mut self) {}

    /// The cluster's members, each identified by its replica ID in this group.
    fn members(&self) -> Vec<MemberView>;
    /// The IDs of the last requests that were applied, oldest first.
    fn requests(&self) -> Vec<holdfast_schema::cluster::RequestId> {
        Vec::new()
    }
}
