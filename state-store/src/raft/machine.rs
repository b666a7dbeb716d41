//! The interface between a group's driver and its state machine.

use crate::membership::MemberView;
pub use crate::shard::Dirty;

/// Records of a state machine by key.
pub type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// A replicated state machine. Runs on the driver's thread.
pub trait Machine: Send + 'static {
    /// Applies a committed entry. An error stops this replica for good: skipping an entry would
    /// make it differ from the others.
    fn apply(&mut self, index: u64, data: &[u8]) -> Result<(), String>;

    /// Returns the records that changed since the last call.
    fn take_dirty(&mut self) -> Dirty;

    /// Returns all records.
    fn image(&self) -> Records;

    /// Replaces the whole state with a snapshot's records.
    fn install(&mut self, records: Records) -> Result<(), String>;

    /// Called when a sink for applied changes may have been attached. Sends it the whole state, or returns false if
    /// there is no sink.
    fn sync_sink(&mut self) -> bool {
        false
    }

    /// How many sessions it holds.
    fn sessions(&self) -> u64 {
        0
    }

    /// Called on the leader a few times a second. Returns entries that the state machine itself wants to propose.
    fn leader_proposals(&mut self, now_ms: u64) -> Vec<Vec<u8>>;

    /// Leader only: an entry that carries these batches of changes (perhaps none).
    fn build_entry(&mut self, now_ms: u64, batches: Vec<Vec<u8>>) -> Vec<u8>;

    /// Whether a batch that a peer or this director proposes can be applied.
    fn is_valid_batch(&self, batch: &[u8]) -> bool;

    /// Called when the group's leader changes.
    fn role_changed(&mut self);

    /// The generation that the control group has set for this group, and the replica that bootstraps it. `None` if the
    /// group only ever has one generation.
    fn target_generation(&self) -> Option<(u32, u64)>;

    /// Called when another replica re-creates the group, so that the new generation lacks this machine's contents.
    /// Proposes them again and clears the machine. [`Machine::tick`] later proposes those that do not fit now.
    fn carry_over(&mut self);

    /// Called with every tick.
    fn tick(&mut self) {}

    /// The members, named by their replicas in this group.
    fn members(&self) -> Vec<MemberView>;
}
