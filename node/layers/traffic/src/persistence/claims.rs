//! Arbitrates between simultaneous first connections of one client. This module does no I/O.
//!
//! For a client without a binding, a director sends a *claim*, which proposes a backend, to the client's *arbiter*, a
//! director selected by a hash. The arbiter tentatively binds the client to the first claim's backend, and answers
//! later claims with that backend. A completed handshake or a new UDP session confirms the binding, which is then sent
//! to all directors.

use std::net::IpAddr;

use holdfast_director::core::{MissKind, MissQuery};
use holdfast_director::persistence::BindingClaim;
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::cluster::{BackendId, ClusterState, DirectorId, ListenerId};
use holdfast_schema::persistence::Binding;
use holdfast_schema::witness::WitnessTable;
use serde::{Deserialize, Serialize};

/// A claim, as it is sent to the arbiter.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClaimRequest {
    /// The listener that the client has connected to.
    pub listener: ListenerId,
    /// The client.
    pub client: IpAddr,
    /// The backend that the sender's scheduler has chosen.
    pub backend: BackendId,
}

impl ClaimRequest {
    /// Returns the request for a worker's query, and the director to send it to. Returns `None` if the query is not a
    /// claim, or if its listener no longer has persistence.
    pub fn of(
        query: &MissQuery,
        tables: &ForwardingTables,
        cluster: &ClusterState,
        is_absent: impl Fn(DirectorId) -> bool,
    ) -> Option<(ClaimRequest, DirectorId)> {
        let (MissKind::Claim(backend), key) = (query.kind, &query.key) else { return None };
        let listener = tables.listener(&key.dst, key.dst_port, key.protocol)?;
        // The arbiter depends only on the client's prefix, so it is the same for all listeners of a table.
        let prefix = listener.affinity?.key(&key.src).client.address();
        let bucket = tables.bucket(holdfast_schema::flow::Protocol::Tcp, &prefix.into(), 0);
        let arbiter = WitnessTable::first(
            bucket,
            cluster.members.values().filter(|m| !m.down && !is_absent(m.id)).map(|m| m.id),
        )?;
        Some((ClaimRequest { listener: listener.id, client: key.src.to_ip(), backend }, arbiter))
    }

    /// Decides the claim as the arbiter. Returns `None` if there is no room for the binding, or if this director's
    /// configuration has no persistence for the listener.
    pub fn grant(&self, tables: &ForwardingTables, now_ms: u64, unix_ms: u64) -> Option<Binding> {
        let listener = tables.listener_by_id(self.listener)?;
        let key = listener.affinity?.key(&self.client.into());
        tables.grant_claim(
            listener,
            &BindingClaim { key, backend: self.backend, stamp: unix_ms },
            now_ms,
        )
    }
}
