//! Delays the answer to a query for a session until a quorum has confirmed that this director still leads the session's
//! shard.

use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_state_store::simulation::Input;
use tokio::sync::oneshot;

use super::{DriverKind, SimStore};

/// Another director's query that waits for a quorum to confirm this director's leadership.
pub(super) struct PendingConfirmation {
    from: DirectorId,
    id: u64,
    key: FlowKey,
    confirmed: oneshot::Receiver<()>,
}

impl SimStore {
    /// Asks a quorum to confirm that this director leads a shard. Returns false if this director is not the leader.
    pub fn confirm_leadership(
        &mut self,
        now_us: u64,
        from: DirectorId,
        id: u64,
        key: FlowKey,
        shard: ShardId,
    ) -> bool {
        let leads =
            self.states.get(usize::from(shard.0) + 1).is_some_and(|s| s.progress().is_leader);
        if leads {
            let (reply, confirmed) = oneshot::channel();
            self.handle_input(DriverKind::Sessions, Input::Confirm(shard.0, reply), now_us);
            self.confirmations.push(PendingConfirmation { from, id, key, confirmed });
            self.poll(DriverKind::Sessions, now_us);
        }
        leads
    }

    /// Calls `answer` for each query whose confirmation has succeeded or failed.
    pub fn drain_confirmed(&mut self, mut answer: impl FnMut(DirectorId, u64, FlowKey, bool)) {
        self.confirmations.retain_mut(|waiting| {
            let confirmed = match waiting.confirmed.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => return true,
                result => result.is_ok(),
            };
            answer(waiting.from, waiting.id, waiting.key, confirmed);
            false
        });
    }
}
