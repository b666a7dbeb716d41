//! Checks that clients keep their backends on listeners with persistence, and decides when a UDP flow may change its
//! backend. The check of persistence follows the clients' packets, and never reads the directors' persistence entries.
//!
//! A *promise* states that a client's new connections must reach a certain backend for a certain time. It ends early if
//! that backend is drained. There are two kinds:
//!
//! - A client's very first packet makes a promise that lasts while the cluster stays calm (see [`super::calm`]). This
//!   promise covers simultaneous first connections.
//! - A connection that is opened and established in one calm period makes a promise for the persistence timeout. Each
//!   open connection to that backend renews the promise while the cluster is calm. This promise holds through every
//!   fault, except an outage of a director that coincides with another outage or with a fault of the peer network.

use std::collections::BTreeMap;
use std::ops::Range;

use holdfast_schema::config::Scheduler;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{SessionRecord, SessionSink};

use super::World;
use super::coverage::CoveragePoint;
use super::losses::{Cause, is_open};
use super::rules::Rule;
use super::trace::FlowId;
use crate::director::{Director, frame};
use crate::plan::{Fault, cluster, forwarding};

/// The time, in microseconds, that a new entry may take to reach the other directors in a calm cluster.
const SPREAD_US: u64 = 100_000;

/// A promise ends this many microseconds before the timeout, because directors prolong entries only periodically.
const MARGIN_US: u64 = 300_000;

/// Identifies an entry: the protocol if each listener has its own table, and the client's prefix.
type ClientKey = (Option<Protocol>, u32);

#[derive(Clone, Debug)]
struct Promise {
    backend: u32,
    during_us: Range<u64>,
}

/// The history of the clients that share an entry.
struct Client {
    promise: Option<Promise>,
    /// The backend of the latest connection, and the time since which all new connections have reached that backend.
    streak: (u32, u64),
}

/// The promises to all clients.
#[derive(Default)]
pub(super) struct Promises {
    clients: BTreeMap<ClientKey, Client>,
    /// The time at which each connection that is not established yet was opened, in microseconds.
    opened_us: BTreeMap<FlowId, u64>,
}

/// The role of a packet that a director forwards to a backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// The first packet of a connection.
    Opens,
    /// The first SYN from a reused port, which follows the port's previous connection to the same backend. That
    /// connection's session may have chosen the backend.
    Reopens,
    /// Any other packet.
    Continues,
}

fn flow_key(packet: &[u8]) -> Option<FlowKey> {
    let (src, dst, protocol) = frame::sockets(packet)?;
    Some(FlowKey::new(Protocol::from_number(protocol)?, src, dst))
}

fn session(director: &Director, key: &FlowKey) -> Option<SessionRecord> {
    director.process.as_ref()?.table.find(key).session()
}

impl World {
    /// Checks a client's packet that director `id` forwards to a backend, and updates the promise to the client.
    pub(super) fn check_persistence(&mut self, id: u32, packet: &[u8], backend: u32, role: Role) {
        let Some(persistence) = self.plan.scheduling.persistence else { return };
        let Some(key) = flow_key(packet) else { return };
        let address = forwarding::canonical_ip(key.source().ip());
        if !cluster::is_client(address) {
            return;
        }
        let (now_us, flow) = (self.queue.now_us(), forwarding::encode_socket(key.source()));
        let table = (!persistence.shared).then_some(key.protocol);
        let client_key = (table, address.to_bits() >> persistence.host_bits);
        let expires_us = now_us + u64::from(persistence.timeout_ms) * 1_000 - MARGIN_US;
        let first =
            Promise { backend, during_us: now_us..expires_us.min(self.calm.calm_until(now_us)) };
        match (role, self.promises.clients.contains_key(&client_key)) {
            (Role::Opens, true) => self.check_promise(id, flow, client_key, backend),
            (Role::Reopens, _) => drop(self.promises.opened_us.remove(&flow)),
            _ => {}
        }
        let new = || Client { promise: Some(first), streak: (backend, now_us) };
        let client = self.promises.clients.entry(client_key).or_insert_with(new);
        if role == Role::Opens {
            self.promises.opened_us.insert(flow, now_us);
            if client.streak.0 != backend {
                client.streak = (backend, now_us);
            }
        }
        let is_established = |record: &SessionRecord| {
            let is_new_flow = key.protocol == Protocol::Udp && role == Role::Opens;
            let is_live = record.flags.established() && is_open(record);
            (is_new_flow || is_live) && self.oracle.is_latest_connection(flow, record)
        };
        if !session(&self.directors[id as usize - 1], &key).is_some_and(|r| is_established(&r)) {
            return;
        }
        let stays_calm = |from_us| {
            !Cause::PersistenceLapsed
                .applies_if(self.calm.calm_until(from_us) <= now_us + SPREAD_US)
        };
        let until_us = expires_us.min(self.calm.entries_kept_until(now_us));
        let opened_us = self.promises.opened_us.remove(&flow);
        let is_current = |at_us: &u64| client.streak.0 == backend && client.streak.1 <= *at_us;
        let confirms = opened_us.filter(is_current).is_some_and(stays_calm);
        match &mut client.promise {
            Some(promise) if promise.backend == backend && now_us < promise.during_us.end => {
                let renewed_us = if stays_calm(now_us) { until_us } else { 0 };
                promise.during_us.end = promise.during_us.end.max(renewed_us);
            }
            promise if confirms => {
                *promise = Some(Promise { backend, during_us: now_us + SPREAD_US..until_us });
            }
            _ => {}
        }
    }

    /// Checks the backend of a new connection against the promise to its client.
    fn check_promise(&mut self, id: u32, flow: FlowId, client_key: ClientKey, backend: u32) {
        let now_us = self.queue.now_us();
        let Some(client) = self.promises.clients.get_mut(&client_key) else { return };
        let Some(promise) = client.promise.clone() else { return };
        if promise.backend != backend {
            client.promise = None;
        }
        if !promise.during_us.contains(&now_us) {
            return;
        }
        if promise.backend == backend {
            let restarted = self.director(id).started_us > promise.during_us.start;
            self.coverage.reach(CoveragePoint::BackendKept, 1);
            self.coverage.reach(CoveragePoint::BackendKeptAfterStart, u64::from(restarted));
        } else if self.has_released_clients(promise.backend) {
            self.coverage.reach(CoveragePoint::ClientReleased, 1);
        } else {
            let description = format!(
                "director {id} sends a new connection to backend {backend}, but its client has {promise:?}"
            );
            self.violate(Rule::Persistence, description, Some(flow));
        }
    }

    /// Whether a backend is draining, or has been off.
    pub(super) fn has_released_clients(&self, backend: u32) -> bool {
        self.draining.contains(&backend) || self.dead_backends.failed.contains(&backend)
    }

    /// Whether a UDP flow may change its backend, although no backend was drained. That requires another session, and a
    /// choice that is not a fixed hash.
    pub(super) fn may_reschedule(&self, id: u32, flow: FlowId, packet: &[u8]) -> bool {
        let (now_us, scheduling) = (self.queue.now_us(), &self.plan.scheduling);
        let is_change =
            |fault: &Fault| matches!(fault, Fault::Reschedule(..) | Fault::Reweight(..));
        let is_fixed = matches!(scheduling.udp, Scheduler::Maglev | Scheduler::SourceHash)
            && scheduling.persistence.is_none()
            && !self.plan.faults.iter().any(|p| p.at_us <= now_us && is_change(&p.fault));
        !is_fixed && self.may_open_again(id, flow, packet)
    }
}
