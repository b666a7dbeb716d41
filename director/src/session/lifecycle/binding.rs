//! Keeps the sessions of a client with a persistence binding on one backend.
//!
//! A draining backend keeps a client while that client has an open session there. The binding remembers such a session,
//! its *anchor*. Sessions that begin over one `persistence` after the drain do not count, so that the drain ends.
//! When a client gets another backend, its UDP flows follow.
//!
//! A director that lacks the anchor's session releases the client. So may one whose sweep has yet to replace a closed
//! anchor.
#![forbid(unsafe_code)]

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{Addr, Protocol};
use holdfast_schema::persistence::{Binding, BindingKey, Evidence};

use super::sweep::Step;
use crate::persistence::{BindingClaim, Locked, Use};
use crate::session::storage::record::TIME_BASE_MS;
use crate::session::{Session, SessionTable, Slot};
use crate::tables::{Bound, ForwardingTables, ListenerEntry};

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

    /// Whether the client was bound to another backend after this session had begun. A binding from before that may
    /// name a backend that could not take the session.
    pub(in crate::session) fn has_client_moved(
        &self,
        tables: &ForwardingTables,
        listener: &ListenerEntry,
        now_ms: u64,
    ) -> bool {
        let Some((affinity, bindings)) = listener.affinity.zip(tables.bindings()) else {
            return false;
        };
        let Ok(Some(binding)) = bindings.try_get(&affinity.key(&self.key().src), now_ms) else {
            return false;
        };
        binding.evidence > Evidence::Tentative
            && binding.stamp > self.incarnation().stamp
            && matches!(tables.resolve_binding(listener, binding.backend), Bound::To(id) if id != self.backend())
    }

    /// The binding that this session can anchor, if it is open.
    fn anchored(&self, tables: &ForwardingTables) -> Option<BindingKey> {
        let state = self.record.state();
        let key = self.key();
        let is_open = !state.flags().closing()
            && !state.is_gone()
            && (state.flags().established() || key.protocol == Protocol::Udp);
        let affinity = tables.listener_by_id(self.listener()).filter(|_| is_open)?.affinity?;
        Some(affinity.key(&key.src))
    }
}

/// The backend and the age of a binding's anchor, if that session is still open. The slot may have been reused.
fn read_anchor(
    anchor: &Session<'_>,
    tables: &ForwardingTables,
    key: &BindingKey,
    now_ms: u64,
) -> Option<(BackendId, u64)> {
    let version = anchor.record.live_version()?;
    let read = (anchor.backend(), anchor.age_ms(now_ms));
    (anchor.anchored(tables) == Some(*key) && anchor.record.is_unchanged(version)).then_some(read)
}

/// Returns a client's binding, and where a listener sends that client. Never waits.
pub(crate) fn resolve_client(
    sessions: &SessionTable,
    tables: &ForwardingTables,
    listener: &ListenerEntry,
    client: &Addr,
    now_ms: u64,
) -> Result<Option<(Binding, Bound)>, Locked> {
    let Some((affinity, bindings)) = listener.affinity.zip(tables.bindings()) else {
        return Ok(None);
    };
    let key = affinity.key(client);
    let Some(binding) = bindings.try_get(&key, now_ms)? else { return Ok(None) };
    let anchored = |slot| {
        let own = tables.own_backend(listener, binding.backend)?;
        let (backend, age_ms) = read_anchor(&sessions.session(Slot(slot)), tables, &key, now_ms)?;
        let holds = own.draining
            && own.healthy
            && !own.vanished
            && !tables.ends_sessions(listener.id, own.id, now_ms)
            && age_ms + u64::from(affinity.timeout_ms) > tables.draining_for_ms(backend, now_ms)?;
        holds.then_some(Bound::To(own.id))
    };
    let mut bound = tables.resolve_binding(listener, binding.backend);
    if bound == Bound::Released {
        bound = bindings.try_anchor(&key)?.and_then(anchored).unwrap_or(bound);
    }
    Ok(Some((binding, bound)))
}

impl Step<'_> {
    /// Makes a session the anchor of its client's binding, unless a better one is. An old session is likely to last.
    /// Listeners that share a table may have several backends on the server, of which only some are draining.
    pub(super) fn anchor_client(&self, slot: Slot) {
        let tables = self.forwarding;
        let Some(bindings) = tables.bindings() else { return };
        let session = self.table.session(slot);
        let Some(key) = session.anchored(tables) else { return };
        let now_ms = self.now - TIME_BASE_MS;
        let rank = |(backend, age_ms)| (tables.draining_for_ms(backend, now_ms).is_some(), age_ms);
        bindings.set_anchor(&key, slot.0, |bound, old| {
            let old = old
                .and_then(|old| read_anchor(&self.table.session(Slot(old)), tables, &key, now_ms));
            tables.is_same_server(bound, session.backend())
                && old.map(rank) < Some(rank((session.backend(), session.age_ms(now_ms))))
        });
    }
}
