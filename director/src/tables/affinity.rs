//! Applies session persistence to the listeners and backends of the forwarding tables.
//!
//! Listeners that share a persistence table may use different groups. A client is then bound to a *server* (a backend's
//! IP address) rather than to one backend. Each listener uses the backend with that address in its own group.

use std::sync::Arc;

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::ListenerSpec;
use holdfast_schema::flow::Addr;
use holdfast_schema::persistence::{Binding, BindingKey, TableId};
use holdfast_schema::prefix::Prefix;

use super::forwarding::{BackendEntry, ForwardingTables, ListenerEntry};
use crate::persistence::{BindingClaim, Bindings, Use};

/// A listener's persistence settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Affinity {
    /// The persistence table.
    pub table: TableId,
    /// How long a client keeps its backend, in milliseconds.
    pub timeout_ms: u32,
    prefix_length: u8,
}

impl Affinity {
    pub(super) fn of(spec: &ListenerSpec) -> Option<Affinity> {
        let (table, timeout_ms) =
            (TableId::of(spec.persistence_table()?), spec.options.persistence_ms?);
        Some(Affinity { table, timeout_ms, prefix_length: spec.persistence_prefix_length() })
    }

    /// The key of a client's binding.
    pub fn key(&self, client: &Addr) -> BindingKey {
        BindingKey {
            table: self.table,
            client: Prefix::containing(client.to_ip(), self.prefix_length),
        }
    }
}

/// The meaning of a binding for one listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bound {
    /// The client's sessions go to this backend.
    To(BackendId),
    /// The backend has released its clients, so the client needs a new binding.
    Released,
    /// The server still keeps its clients, but is not in this listener's group.
    Elsewhere,
}

impl ForwardingTables {
    /// The bindings. They exist once a listener has had persistence, and are kept when the tables are rebuilt.
    #[inline]
    pub fn bindings(&self) -> Option<&Arc<Bindings>> {
        self.bindings.as_ref()
    }

    /// The shortest `persistence` of all listeners, in milliseconds, or `None` if no listener has persistence.
    pub fn shortest_persistence_ms(&self) -> Option<u32> {
        self.shortest_persistence_ms
    }

    /// The backend of a listener's own group that is on the same server as `backend`.
    pub(crate) fn own_backend(
        &self,
        listener: &ListenerEntry,
        backend: BackendId,
    ) -> Option<&BackendEntry> {
        let bound = self.backend(backend)?;
        match listener.group {
            Some(group) if group != bound.group => {
                self.backend(*self.servers.get(&(group, bound.addr))?)
            }
            _ => Some(bound),
        }
    }

    /// Determines where a listener sends a client that is bound to `backend`, and has no open session.
    pub(crate) fn resolve_binding(&self, listener: &ListenerEntry, backend: BackendId) -> Bound {
        let is_elsewhere =
            |bound: &BackendEntry| bound.keeps_clients() && self.shares_table(listener, bound);
        match self.own_backend(listener, backend) {
            Some(own) if own.keeps_clients() => Bound::To(own.id),
            None if self.backend(backend).is_some_and(is_elsewhere) => Bound::Elsewhere,
            _ => Bound::Released,
        }
    }

    /// Whether a listener of the backend's group uses the same persistence table as `listener`.
    fn shares_table(&self, listener: &ListenerEntry, backend: &BackendEntry) -> bool {
        listener
            .affinity
            .is_some_and(|affinity| self.table_groups.contains(&(affinity.table, backend.group)))
    }

    pub(crate) fn is_same_server(&self, one: BackendId, other: BackendId) -> bool {
        let different_groups =
            |(a, b): (&BackendEntry, &BackendEntry)| a.addr == b.addr && a.group != b.group;
        one == other || self.backend(one).zip(self.backend(other)).is_some_and(different_groups)
    }

    /// Decides a claim for a client of `listener`: returns the client's usable binding, or else a new tentative one.
    pub fn grant_claim(
        &self,
        listener: &ListenerEntry,
        claim: &BindingClaim,
        now_ms: u64,
    ) -> Option<Binding> {
        // Another director may have bound the client to a backend that these tables do not have yet.
        let usable = |backend| {
            self.resolve_binding(listener, backend) != Bound::Released
                || self.configured.is_future(backend)
        };
        self.bindings()?.claim(claim, now_ms, usable)
    }

    /// Confirms the bindings of the sessions that workers have queued. Passes each binding that the other directors
    /// need to receive to `send`.
    pub fn confirm_bindings(&self, now_ms: u64, limit: usize, mut send: impl FnMut(Binding)) {
        let Some(bindings) = self.bindings() else { return };
        for session in std::iter::from_fn(|| bindings.take_use()).take(limit) {
            let Use { claim: BindingClaim { backend, .. }, .. } = session;
            let usable = |bound| self.backend(bound).is_some_and(BackendEntry::keeps_clients);
            let confirmed = bindings.confirm(
                &session,
                now_ms,
                |bound| self.is_same_server(bound, backend),
                usable,
            );
            confirmed.into_iter().for_each(&mut send);
        }
    }

    /// Prolongs the binding of a client whose session with `backend` is still open. Returns the binding if the other
    /// directors need to receive it.
    pub fn prolong_binding(
        &self,
        listener: &ListenerEntry,
        (client, backend): (&Addr, BackendId),
        now_ms: u64,
    ) -> Option<Binding> {
        let affinity = listener.affinity?;
        let same_server = |bound| self.is_same_server(bound, backend);
        self.bindings()?.prolong(&affinity.key(client), affinity.timeout_ms, now_ms, same_server)
    }
}
