//! Delays the answer to a session query until a quorum confirms that this director still leads the session's shard.

use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::codec::wire::Lookup;
use holdfast_state_store::simulation::Input;
use tokio::sync::oneshot;

use super::{DriverKind, SimStore};

/// The sender of a lookup, the lookup, and whether the lookup arrived in a batch.
type Received = (DirectorId, Lookup, bool);

/// A lookup that waits for a quorum to confirm this director's leadership.
pub(super) type PendingConfirmation = (Received, oneshot::Receiver<()>);

impl SimStore {
    /// Asks a quorum to confirm that this director leads a lookup's shard. Returns false if it is not the leader.
    pub fn confirm_leadership(&mut self, now_us: u64, received: Received) -> bool {
        let shard = received.1.shard;
        let leads = self.states.get(usize::from(shard) + 1).is_some_and(|s| s.progress().is_leader);
        if leads {
            let (reply, confirmed) = oneshot::channel();
            self.handle_input(DriverKind::Sessions, Input::Confirm(shard, reply), now_us);
            self.confirmations.push((received, confirmed));
            self.poll(DriverKind::Sessions, now_us);
        }
        leads
    }

    /// Takes the lookups whose confirmation has succeeded or failed.
    pub fn take_confirmed(&mut self) -> Vec<(Received, bool)> {
        let mut ended = Vec::new();
        self.confirmations.retain_mut(|(received, confirmed)| match confirmed.try_recv() {
            Err(oneshot::error::TryRecvError::Empty) => true,
            result => {
                ended.push((*received, result.is_ok()));
                false
            }
        });
        ended
    }
}
