//! Selects the bindings that an operator lists or clears. This module does no I/O.

use holdfast_director::persistence::Bindings;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::persistence::{Binding, BindingKey, TableId};
use holdfast_schema::prefix::Prefix;
use serde::{Deserialize, Serialize};

/// An operator's filter, with IDs in place of names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Selection {
    /// Selects only this table.
    pub table: Option<TableId>,
    /// Selects only these clients.
    pub client: Option<Prefix>,
    /// Selects only this backend.
    pub backend: Option<BackendId>,
}

impl Selection {
    /// Whether a binding is selected.
    pub fn matches(&self, binding: &Binding) -> bool {
        self.selects(&binding.key, binding.backend)
    }

    fn selects(&self, key: &BindingKey, backend: BackendId) -> bool {
        self.table.is_none_or(|table| table == key.table)
            && self.client.is_none_or(|client| client.overlaps(&key.client))
            && self.backend.is_none_or(|selected| selected == backend)
    }

    /// Removes the selected bindings, and returns their number. This call may block.
    pub fn clear(&self, table: &Bindings, now_ms: u64) -> u64 {
        // Each new connection queues a notice that it has used its binding. Discard the queued notices for the selected
        // bindings, because processing them would re-create those bindings.
        let queued = Vec::from_iter(std::iter::from_fn(|| table.take_use()));
        for session in queued
            .into_iter()
            .filter(|session| !self.selects(&session.claim.key, session.claim.backend))
        {
            table.queue_use(session);
        }
        table.remove_where(now_ms, |binding| self.matches(binding))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_director::persistence::{BindingClaim, Use};
    use holdfast_schema::bucket::BucketKey;
    use holdfast_schema::persistence::Evidence;

    use super::*;

    #[test]
    fn clearing_discards_only_the_queued_uses_of_its_clients() {
        let table = Bindings::new(256, &BucketKey([1; 16]));
        let [cleared, kept] = ["192.0.2.1/32", "192.0.2.2/32"].map(|client| {
            let key = BindingKey { table: TableId::of("t"), client: client.parse().unwrap() };
            let claim = BindingClaim { key, backend: BackendId(1), stamp: 0 };
            Use { claim, evidence: Evidence::Tentative, timeout_ms: 1000 }
        });
        assert!(table.queue_use(cleared) && table.queue_use(kept));
        let client = Some(cleared.claim.key.client);
        Selection { table: None, client, backend: None }.clear(&table, 0);
        assert_eq!((table.take_use(), table.take_use()), (Some(kept), None));
    }
}
