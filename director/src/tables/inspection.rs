//! Lets an operator's request use the forwarding tables without changing their state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::ListenerEntry;

impl ListenerEntry {
    /// A copy of the listener whose rotation advances without affecting the workers.
    pub(crate) fn with_private_rotation(&self) -> ListenerEntry {
        let turn = Arc::new(AtomicU64::new(self.turn.load(Ordering::Relaxed)));
        ListenerEntry { turn, ..self.clone() }
    }
}
