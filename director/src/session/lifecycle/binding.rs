//! Confirms a client's persistence binding when its session is established.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::persistence::Evidence;

use crate::persistence::{BindingClaim, Use};
use crate::session::Session;
use crate::tables::ForwardingTables;

impl Session<'_> {
    /// Queues the confirmation of the client's binding, if the listener has persistence. `stamp` is the Unix time for a
    /// new binding. Returns false if the queue is full.
    pub(crate) fn queue_confirmation(&self, tables: &ForwardingTables, stamp: u64) -> bool {
        let listener = tables.listener_by_id(self.listener());
        let affinity = listener.and_then(|listener| listener.affinity);
        let Some((affinity, bindings)) = affinity.zip(tables.bindings()) else { return true };
        let key = self.key();
        let saw_syn_ack = key.protocol == Protocol::Tcp && !self.mode().is_direct();
        let evidence = if saw_syn_ack { Evidence::Verified } else { Evidence::Unverified };
        let claim = BindingClaim { key: affinity.key(&key.src), backend: self.backend(), stamp };
        bindings.queue_use(Use { claim, evidence, timeout_ms: affinity.timeout_ms })
    }
}
