//! Decides whether a session may keep its backend. The workers, the fast lane and the sweep all follow this decision.
//!
//! A TCP connection stays as long as it can live, because only its backend has its state. A UDP flow has no state that
//! a director knows of, so it goes wherever a new flow would go, unless its backend is merely draining.
//!
//! Workers apply the decision to each packet before they look up a next hop (`lost_backend.rs`). The fast lane takes
//! only sessions that may stay, and the sweep probes the ends of those that must end. A session that may not simply
//! stay has one of these tenures:
//!
//! - `Displaced`: a UDP flow's tier, listener or persistence binding has changed, or its backend has vanished and is
//!   silent. A datagram replaces the session if another backend has room and a next hop.
//! - `Dead`: the backend is unhealthy, and another one is eligible. The same holds, and a new SYN replaces the session.
//!   Other segments pass, because the check may be wrong.
//! - `Abandoned`: the backend has been dead for `reset-dead-after`. The client's segments get a reset.
//! - `Suspended`: the director has no lease. Packets are dropped.
//! - `Fenced`: the backend is past its drain deadline, or is no longer active. A SYN or datagram replaces the session,
//!   and other segments get a reset.
#![forbid(unsafe_code)]

use holdfast_schema::flow::{FlowKey, Protocol};

use super::{Session, Side};
use crate::tables::{Fence, ForwardingTables};

/// A session's claim on its backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tenure {
    /// All packets pass.
    Kept,
    /// The backend of a UDP flow may still work, but the flow moves if another backend can take it. The flow ends if its
    /// listener has lost the port.
    Displaced,
    /// The backend gets no new connection and no datagram. An established connection stays.
    Dead,
    /// The backend has been dead for the listener's `reset-dead-after` and this many milliseconds. Clients are reset.
    Abandoned { for_ms: u64 },
    /// No packet passes, because the director holds no lease for the group. The backend may still be the active one.
    Suspended,
    /// No packet has passed since this time, because of a drain deadline or another active backend. Both ends are reset.
    Fenced { since_ms: u64 },
}

impl Tenure {
    /// Whether no worker needs to see the session's packets. The fast lane passes every SYN to a worker.
    pub(crate) fn permits_fast_lane(self, protocol: Protocol) -> bool {
        self == Tenure::Kept || self == Tenure::Dead && protocol == Protocol::Tcp
    }
}

impl Session<'_> {
    /// Decides whether the session may keep its backend.
    pub(crate) fn tenure(&self, tables: &ForwardingTables, now_ms: u64) -> Tenure {
        let key = self.key();
        let is_flow = key.protocol == Protocol::Udp;
        let listener = self.listener();
        let backend = self.backend();
        match tables.fence(listener, backend, now_ms) {
            Some(Fence::Suspended) => Tenure::Suspended,
            Some(Fence::Ended { since_ms }) => Tenure::Fenced { since_ms },
            None if tables.is_dead(backend) => {
                match tables.resetting_for_ms(listener, backend, now_ms) {
                    Some(for_ms) if !is_flow => Tenure::Abandoned { for_ms },
                    _ => Tenure::Dead,
                }
            }
            None if is_flow
                && !self.flags().closing()
                && self.is_displaced(tables, &key, now_ms) =>
            {
                Tenure::Displaced
            }
            None => Tenure::Kept,
        }
    }

    fn is_displaced(&self, tables: &ForwardingTables, key: &FlowKey, now_ms: u64) -> bool {
        let standing = tables.standing(self.backend());
        // A vanished backend may be gone without a health check that notices it.
        if let Some(vanished_ms) = standing.vanished_since_ms.and_then(|at| now_ms.checked_sub(at))
            && vanished_ms.min(self.cluster_idle_ms(Side::Backend, now_ms))
                >= self.idle_timeout_ms().into()
        {
            return true;
        }
        let Some(listener) = tables.listener(&key.dst, key.dst_port, key.protocol) else {
            return tables.listener_by_id(self.listener()).is_some();
        };
        let Some(backend) = tables.backend(self.backend()) else { return false };
        // With QUIC-LB, a flow is known to be a connection.
        listener.quic_lb.is_none()
            && (standing.is_outranked
                || listener.group != Some(backend.group)
                || listener.mode != self.mode()
                || !listener.mode.is_direct()
                    && listener.backend_port(backend, key.dst_port) != self.reply().src_port
                || self.has_client_moved(tables, listener, now_ms))
    }
}
