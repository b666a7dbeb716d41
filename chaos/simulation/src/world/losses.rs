//! Tracks permitted losses: their causes, the affected connections, and their counts.
//!
//! The loss of a connection is permitted if all holders of its session have failed, and its
//! protection (`world/protection`) does not cover that failure. The permission ends when other directors can obtain the
//! session again. It never extends to a wrong backend, corrupt data, or a reset while some director has the session.
//!
//! A client is *unserved* while the router has no director for its packets.
//!
//! A second backend connection is never permitted either. The report counts the permitted losses by name.

use std::collections::{BTreeMap, BTreeSet};

pub use holdfast_losses::{Cause, Loss};
use holdfast_schema::protection::Coverage;
use holdfast_schema::session::SessionRecord;

use super::World;
use super::coverage::CoveragePoint;
use super::trace::FlowId;
use super::trace_event::Location;
use crate::director::Director;
use crate::endpoint::{ConnectionId, EventKind};
use crate::plan::forwarding;

/// After this many microseconds without contact, the other directors may have declared a director down.
const DECLARED_DOWN_US: u64 = 900_000;

/// The time, in microseconds, that a previously unreachable witness may take to catch up through a full resync.
const CATCH_UP_US: u64 = 3_000_000;

/// The time, in microseconds, that a client may take to retry once its session is reachable again.
const RETRY_US: u64 = 3_000_000;

/// The interval, in microseconds, between searches for sessions that only one director has.
const SCAN_INTERVAL_US: u64 = 100_000;

impl EventKind {
    /// Returns the kind of loss that an event reports. Returns `None` for all other events, including worse faults such
    /// as corrupt data.
    pub fn loss(&self) -> Option<Loss> {
        match self {
            EventKind::Reset { .. } | EventKind::Refused => Some(Loss::Reset),
            EventKind::TimedOut { .. } => Some(Loss::TimedOut),
            EventKind::Stalled => Some(Loss::Stalled),
            _ => None,
        }
    }
}

/// Counts of permitted losses by cause and kind.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LossCounts(BTreeMap<(Cause, Loss), u64>);

impl LossCounts {
    pub(super) fn count(&mut self, cause: Cause, loss: Loss) {
        *self.0.entry((cause, loss)).or_default() += 1;
    }

    /// Returns the number of losses that had this cause.
    pub fn total(&self, cause: Cause) -> u64 {
        self.0
            .iter()
            .filter(|((counted_cause, _), _)| *counted_cause == cause)
            .map(|(_, times)| times)
            .sum()
    }

    /// Iterates over the count of each cause and kind.
    pub fn iter(&self) -> impl Iterator<Item = ((Cause, Loss), u64)> {
        self.0.iter().map(|(key, times)| (*key, *times))
    }

    /// Creates counts that hold `times` losses of one cause and kind.
    #[cfg(test)]
    pub(crate) fn for_test(cause: Cause, loss: Loss, times: u64) -> LossCounts {
        LossCounts([((cause, loss), times)].into())
    }
}

/// Tracks which connections are currently permitted to be lost.
#[derive(Default)]
pub(super) struct LossTracker {
    causes: BTreeMap<FlowId, Cause>,
    /// For each client, the last time at which the router had no director for one of its packets, in microseconds.
    unserved: BTreeMap<FlowId, u64>,
    /// For each client, the last time at which a director dropped one of its segments during a SYN flood because the
    /// session was unknown. The time is in microseconds.
    unanswered: BTreeMap<FlowId, (u64, Cause)>,
    /// The clients whose handshake a backend has completed.
    pub(super) accepted: BTreeSet<FlowId>,
    /// The clients whose half-open sessions were evicted by a flood.
    pub(super) evicted: BTreeSet<FlowId>,
    /// For each client, when a director last dropped its packet because the shard was unreachable, in microseconds.
    cut_off_us: BTreeMap<FlowId, u64>,
    /// Connections with a permitted loss at one end, and the cause of that loss. The other end may then lose the
    /// connection too.
    lost: BTreeMap<FlowId, Cause>,
    /// The client socket of each connection. `current` is the latest connection of each socket.
    flows: BTreeMap<ConnectionId, FlowId>,
    current: BTreeMap<FlowId, ConnectionId>,
    /// Connections whose client has reported a permitted loss. The backend may lose them at any later time, even after
    /// the client has reused the socket.
    lost_at_client: BTreeSet<ConnectionId>,
    /// For each pair of connected directors, the time at which their connection last came up, in microseconds.
    reachable_since_us: BTreeMap<(u32, u32), u64>,
    /// For each director, the time of the last search for sessions that only this director has, in microseconds.
    scanned_us: BTreeMap<u32, u64>,
    /// The permitted losses that have occurred.
    pub(super) counts: LossCounts,
}

impl LossTracker {
    /// Permits the loss of this connection.
    pub(super) fn permit(&mut self, flow: FlowId, cause: Cause) {
        self.causes.insert(flow, cause);
    }

    /// Permits the loss of this connection unless it is already permitted. Returns whether `cause` is the first cause.
    pub(super) fn permit_if_first(&mut self, flow: FlowId, cause: Cause) -> bool {
        let first = !self.causes.contains_key(&flow);
        if first {
            self.permit(flow, cause);
        }
        first
    }

    /// Records that the router had no director for a packet of this client.
    pub(super) fn unserved(&mut self, flow: FlowId, now_us: u64) {
        self.unserved.insert(flow, now_us);
    }

    /// Records that a segment of this flow was dropped because its session was unknown, at a time when a SYN flood had
    /// filled the witnesses' session storage.
    pub(super) fn flooded(&mut self, flow: FlowId, now_us: u64) {
        self.unanswered.insert(flow, (now_us, Cause::Flooded));
    }

    /// Records that a director dropped a packet because it could reach no replica of the packet's shard.
    pub(super) fn cut_off_from_shard(&mut self, flow: FlowId, now_us: u64) {
        self.permit_if_first(flow, Cause::ShardUnreachable);
        self.cut_off_us.insert(flow, now_us);
    }

    /// Resets the state of a client socket on which a new connection begins.
    pub(super) fn begin(&mut self, flow: FlowId, connection: Option<ConnectionId>) {
        if let Some(id) = connection {
            self.flows.insert(id, flow);
            self.current.insert(flow, id);
        }
        self.causes.remove(&flow);
        self.unserved.remove(&flow);
        self.unanswered.remove(&flow);
        self.accepted.remove(&flow);
        self.evicted.remove(&flow);
        self.lost.remove(&flow);
    }

    /// The client socket that opened a connection.
    pub(super) fn flow_of(&self, connection: ConnectionId) -> Option<FlowId> {
        self.flows.get(&connection).copied()
    }

    /// Whether a backend may lose an earlier connection of this client socket. That is permitted if the client has
    /// already lost the connection. Returns `None` if `connection` is the socket's current connection or is unknown.
    fn is_earlier_loss_permitted(
        &self,
        flow: FlowId,
        connection: Option<ConnectionId>,
    ) -> Option<bool> {
        let id = connection?;
        let current = self.current.get(&flow)?;
        (*current != id).then(|| self.lost_at_client.contains(&id))
    }

    /// Records that a client was reset after it had completed its work. If the connection's loss is permitted now, the
    /// backend may report that loss later, even after the client has reused the socket.
    pub(super) fn note_late_reset(&mut self, flow: FlowId, id: Option<ConnectionId>, known: bool) {
        self.lost_at_client.extend(id.filter(|_| !known && self.causes.contains_key(&flow)));
    }

    /// Whether the loss of a connection is permitted, whether or not it has occurred.
    pub(super) fn is_permitted(&self, flow: FlowId) -> bool {
        self.causes.contains_key(&flow) || self.lost.contains_key(&flow)
    }

    /// Decides whether a loss is permitted, and counts the loss if so. `known` is true if any director has the session,
    /// and `idle_us` is the session's idle timeout.
    fn check_loss(
        &mut self,
        now_us: u64,
        flow: FlowId,
        loss: Loss,
        known: bool,
        idle_us: u64,
    ) -> bool {
        if self.lost.contains_key(&flow) {
            return true;
        }
        let since_us = self.unserved.get(&flow).map(|at| now_us - at);
        // A session expires if its client is unserved for the idle timeout. If service resumes before then, the
        // connection continues.
        let min_us = if loss == Loss::Reset { idle_us } else { 0 };
        let unserved = since_us.filter(|since| *since < min_us + 2 * RETRY_US);
        // Dropped packets can explain a reset only until the backend has completed the handshake. Until then, the
        // half-open session may have been evicted, so the witnesses correctly report that it does not exist.
        let is_wrong_reset = loss == Loss::Reset && self.accepted.contains(&flow);
        let recent = |(at, _): &&(u64, Cause)| now_us - at < 2 * RETRY_US && !is_wrong_reset;
        let unanswered = self.unanswered.get(&flow).filter(recent);
        let cause = self.causes.get(&flow).copied();
        let cause = cause.or(unserved.map(|_| Cause::Unserved));
        let cause = cause.or(unanswered.map(|(_, cause)| *cause));
        let cause = cause.filter(|_| loss != Loss::Reset || !known);
        // Permit the loss of an evicted session whose backend never completed the handshake. If the backend was reset
        // before the client's ACK arrived, the connection cannot recover.
        let is_evicted = self.evicted.contains(&flow) && !self.accepted.contains(&flow);
        let Some(cause) = cause.or(is_evicted.then_some(Cause::Flooded)) else {
            return false;
        };
        self.counts.count(cause, loss);
        self.lost.insert(flow, cause);
        true
    }
}

/// Returns the socket of the session's client.
pub(super) fn client(record: &SessionRecord) -> FlowId {
    forwarding::encode_socket(record.key.source())
}

/// Whether a record is neither expired nor closing.
pub(super) fn is_open(record: &SessionRecord) -> bool {
    record.idle_ms() < record.idle_limit_ms() && !record.flags.closing()
}

impl World {
    /// Updates the record of which directors can reach each other. Call this after any event that may affect a link.
    pub(super) fn update_links(&mut self) {
        self.note_unusable_peers();
        let now_us = self.queue.now_us();
        for a in 1..=self.plan.directors {
            for b in (1..=self.plan.directors).filter(|b| *b != a) {
                let runs = |id: u32| self.directors[id as usize - 1].is_running();
                if runs(a) && runs(b) && self.peers.is_connected(a, b) {
                    self.losses.reachable_since_us.entry((a, b)).or_insert(now_us);
                } else {
                    self.losses.reachable_since_us.remove(&(a, b));
                }
            }
        }
    }

    /// Returns the time, in microseconds, at which a director was frozen or cut off from the quorum. Returns `None` if
    /// the director is neither frozen nor cut off.
    fn isolated_since(&self, director: &Director) -> Option<u64> {
        [director.frozen_since, director.cut_since].into_iter().flatten().min()
    }

    /// Finds the stranded sessions of director `id`, and permits their loss unless their protection covers it. A session
    /// is stranded if all its holders have been frozen or cut off for so long that the others continue without them.
    pub(super) fn permit_stranded(&mut self, id: u32) {
        let now_us = self.queue.now_us();
        let director = &self.directors[id as usize - 1];
        let scanned_us = self.losses.scanned_us.get(&id).copied().unwrap_or(0);
        let since_us = self.isolated_since(director).unwrap_or(now_us);
        let frozen = director.frozen_since.is_some();
        if now_us < since_us + DECLARED_DOWN_US
            || (now_us < scanned_us + SCAN_INTERVAL_US && !frozen)
        {
            return;
        }
        self.losses.scanned_us.insert(id, now_us);
        self.note_half_open(id);
        if !self.peers.is_fully_connected() {
            self.permit_claimed(id, Cause::Unarbitrated);
        }
        for flow in self.hosts.sockets().into_iter().map(forwarding::encode_socket) {
            let holders = self.holders(flow);
            if !holders.contains(&id) {
                continue;
            }
            if frozen || !self.peers.is_fully_connected() {
                self.note_failed_holder(id, flow);
            }
            let is_isolated = |holder: &u32| {
                let since_us = self.isolated_since(&self.directors[*holder as usize - 1]);
                since_us.is_some_and(|at_us| now_us >= at_us + DECLARED_DOWN_US)
            };
            // Directors without a quorum may still reach each other.
            let is_unreachable = holders.len() == 1
                || self.processes().any(|(other, _)| !self.reaches_any(other, &holders));
            if is_unreachable && holders.iter().all(is_isolated) {
                self.permit_uncovered(flow, &holders);
            }
        }
    }

    /// Revokes the permission to lose a session once a director that has the session is reachable again. That director
    /// must have been reachable for long enough that the other directors have caught up and the client has retried.
    pub(super) fn revoke_permitted_losses(&mut self) {
        if self.losses.causes.is_empty() {
            return;
        }
        let now_us = self.queue.now_us();
        let mut known = BTreeSet::new();
        for director in
            self.directors.iter().filter(|d| d.is_running() && self.isolated_since(d).is_none())
        {
            let others = self.directors.iter().filter(|d| d.id != director.id && d.is_running());
            let long = |since: &u64| now_us > since + CATCH_UP_US + RETRY_US;
            let within = |d: &Director| {
                self.losses.reachable_since_us.get(&(director.id, d.id)).is_some_and(long)
            };
            let mut others = others.peekable();
            let Some(process) = director.process.as_deref() else { continue };
            if others.peek().is_none() || !others.all(within) {
                continue;
            }
            process.table.inspection().for_each(
                director.clock.local_us(now_us) / 1_000,
                |record, _| {
                    let flow = client(record);
                    if is_open(record) && self.oracle.may_be_accepted(flow, record) {
                        known.insert(flow);
                    }
                },
            );
        }
        let LossTracker { causes, cut_off_us, .. } = &mut self.losses;
        cut_off_us.retain(|_, at_us| now_us < *at_us + RETRY_US);
        causes.retain(|flow, _| !known.contains(flow) || cut_off_us.contains_key(flow));
    }

    /// Whether the loss of a connection is permitted. A director that lacks the session must not reset the connection
    /// while another director has the session.
    pub(super) fn permits_loss(
        &mut self,
        location: Location,
        flow: FlowId,
        connection: Option<ConnectionId>,
        loss: Loss,
    ) -> bool {
        if self.plan.steady.is_some() {
            return self.arrivals.in_failover.contains(&flow)
                && self.guarantee(flow) == Coverage::Nothing;
        }
        let at_client = matches!(location, Location::Client(_));
        if !at_client
            && let Some(lost_at_client) = self.losses.is_earlier_loss_permitted(flow, connection)
        {
            self.coverage.reach(CoveragePoint::LateBackendLoss, u64::from(lost_at_client));
            return lost_at_client;
        }
        let (now_us, known) = (self.queue.now_us(), self.is_known(flow));
        if loss == Loss::Stalled && !known && self.is_cookie_lost(flow) {
            self.losses.permit_if_first(flow, Cause::CookieLost);
        }
        let idle_us =
            u64::from(self.plan.idle_timeout_ms.max(self.plan.udp_idle_timeout_ms)) * 1_000;
        let permits_loss = self.losses.check_loss(now_us, flow, loss, known, idle_us);
        self.losses.lost_at_client.extend(connection.filter(|_| at_client && permits_loss));
        permits_loss
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE_US: u64 = 4_000_000;

    fn check_loss(tracker: &mut LossTracker, loss: Loss, known: bool) -> bool {
        tracker.check_loss(20_000_000, 7, loss, known, IDLE_US)
    }

    #[test]
    fn loss_without_cause_is_not_permitted() {
        for loss in [Loss::Reset, Loss::TimedOut, Loss::Stalled] {
            assert!(!check_loss(&mut LossTracker::default(), loss, false));
        }
    }

    #[test]
    fn reset_is_permitted_only_for_unknown_session() {
        let mut tracker = LossTracker::default();
        tracker.permit(7, Cause::Unprotected);
        assert!(!check_loss(&mut tracker, Loss::Reset, true));
        assert!(check_loss(&mut tracker, Loss::Reset, false));
        // The other end's loss is permitted too, but is not counted again.
        assert!(check_loss(&mut tracker, Loss::Reset, true));
        assert_eq!(tracker.counts.0, [((Cause::Unprotected, Loss::Reset), 1)].into());
        tracker.begin(7, None);
        assert!(
            !check_loss(&mut tracker, Loss::Reset, false),
            "a new connection has no permitted loss"
        );
    }

    #[test]
    fn backend_may_lose_earlier_connection_only_if_client_lost_it() {
        let mut tracker = LossTracker::default();
        let (first, second) = (ConnectionId(1), ConnectionId(2));
        tracker.begin(7, Some(first));
        assert_eq!(
            tracker.is_earlier_loss_permitted(7, Some(first)),
            None,
            "the connection is still the current one"
        );
        tracker.begin(7, Some(second));
        assert_eq!(
            tracker.is_earlier_loss_permitted(7, Some(first)),
            Some(false),
            "the client has not lost the connection"
        );
        tracker.note_late_reset(7, Some(first), false);
        tracker.permit(7, Cause::Unprotected);
        tracker.note_late_reset(7, Some(first), true);
        assert_eq!(tracker.is_earlier_loss_permitted(7, Some(first)), Some(false));
        tracker.note_late_reset(7, Some(first), false);
        assert_eq!(tracker.is_earlier_loss_permitted(7, Some(first)), Some(true));
        assert_eq!(tracker.is_earlier_loss_permitted(7, Some(second)), None);
        assert_eq!(tracker.is_earlier_loss_permitted(7, None), None);
        assert_eq!((tracker.flow_of(first), tracker.flow_of(ConnectionId(3))), (Some(7), None));
    }

    #[test]
    fn corruption_and_backend_change_do_not_count_as_losses() {
        let fault = EventKind::Corrupt { offset: 0, belongs_to: None };
        assert_eq!(fault.loss(), None);
        assert_eq!(EventKind::BackendChanged { from: 1, to: 2 }.loss(), None);
        assert_eq!(EventKind::Stalled.loss(), Some(Loss::Stalled));
    }

    #[test]
    fn timeout_is_permitted_after_recent_drop_during_flood() {
        let mut tracker = LossTracker::default();
        tracker.flooded(7, 13_000_000);
        assert!(!check_loss(&mut tracker, Loss::TimedOut, false), "the client had time to retry");
        tracker.flooded(7, 19_000_000);
        tracker.accepted.insert(7);
        assert!(!check_loss(&mut tracker, Loss::Reset, false), "the backend has the connection");
        assert!(check_loss(&mut tracker, Loss::TimedOut, false));
        assert_eq!(tracker.counts.total(Cause::Flooded), 1);
    }

    #[test]
    fn eviction_permits_only_unaccepted_losses() {
        let mut tracker = LossTracker::default();
        tracker.evicted.insert(7);
        tracker.accepted.insert(7);
        assert!(!check_loss(&mut tracker, Loss::Reset, true));
        tracker.accepted.clear();
        assert!(check_loss(&mut tracker, Loss::Reset, true));
        tracker.begin(7, None);
        assert!(!check_loss(&mut tracker, Loss::Reset, true));
    }

    #[test]
    fn permit_if_first_keeps_existing_cause() {
        let mut tracker = LossTracker::default();
        assert!(tracker.permit_if_first(7, Cause::Unserved) && tracker.is_permitted(7));
        tracker.permit(7, Cause::BothCopiesLost);
        assert!(!tracker.permit_if_first(7, Cause::Unserved));
        assert!(check_loss(&mut tracker, Loss::TimedOut, false));
        assert_eq!(tracker.counts.0, [((Cause::BothCopiesLost, Loss::TimedOut), 1)].into());
        tracker.begin(7, None);
        assert!(
            !check_loss(&mut tracker, Loss::TimedOut, false),
            "a new connection has no permitted loss"
        );
    }

    #[test]
    fn unserved_client_may_lose_connection_for_limited_time() {
        let mut tracker = LossTracker::default();
        tracker.unserved(7, 13_000_000);
        assert!(!check_loss(&mut tracker, Loss::TimedOut, false), "the client had time to retry");
        assert!(
            check_loss(&mut tracker, Loss::Reset, false),
            "the session expired during the outage"
        );
        let mut tracker = LossTracker::default();
        tracker.unserved(7, 19_000_000);
        assert!(check_loss(&mut tracker, Loss::TimedOut, true));
    }
}
