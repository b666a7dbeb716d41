//! Defines the interface between a Raft group's driver and the group's state machine. A *sink* receives the session
//! changes that a state machine applies; in the daemon it is the session table.

use crate::membership::MemberView;
pub use crate::shard::Dirty;

/// The records of a state machine, as pairs of key and value.
pub type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// A replicated state machine. Its methods run on the driver's thread.
pub trait Machine: Send + 'static {
    /// Applies a committed entry. An error stops this replica permanently, because skipping an entry would make its
    /// state differ from that of the other replicas.
    fn apply(&mut self, index: u64, data: &[u8]) -> Result<(), String>;

    /// Returns the records that changed since the last call.
    fn take_dirty(&mut self) -> Dirty;

    /// Returns all records.
    fn image(&self) -> Records;

    /// Replaces the whole state with a snapshot's records.
    fn install(&mut self, records: Records) -> Result<(), String>;

    /// Called when a sink may have been attached. Sends the whole state to the sink, or returns false if there is no
    /// sink.
    fn sync_sink(&mut self) -> bool {
        false
    }

    /// The number of sessions that the state machine holds.
    fn sessions(&self) -> u64 {
        0
    }

    /// Called on the leader a few times a second. Returns entries that the state machine itself wants to propose.
    fn leader_proposals(&mut self, now_ms: u64) -> Vec<Vec<u8>>;

    /// Builds an entry that carries these batches of changes, of which there may be none. Called only on the leader.
    fn build_entry(&mut self, now_ms: u64, batches: Vec<Vec<u8>>) -> Vec<u8>;

    /// Whether a batch that a peer or this director proposes can be applied.
    fn is_valid_batch(&self, batch: &[u8]) -> bool;

    /// Called when the group's leader changes.
    fn role_changed(&mut self);

    /// The generation that the control group has set for this group, and the replica that bootstraps that generation.
    /// Each re-creation of a group starts a new generation. `None` if the group only ever has one generation.
    fn target_generation(&self) -> Option<(u32, u64)>;

    /// Called when another replica re-creates the group, so that the new generation lacks this state machine's
    /// contents. Proposes the contents again and clears the state machine. [`Machine::tick`] later proposes any
    /// contents that cannot be queued now.
    fn carry_over(&mut self);

    /// Called with every tick.
    fn tick(&mut self) {}

    /// The cluster's members, each identified by its replica ID in this group.
    fn members(&self) -> Vec<MemberView>;
}
