//! Probes the endpoints of sessions that have not expired, but whose backend is dead, draining, fenced or not yet connected.
//!
//! The clients of an unhealthy proxy are reset, except by a director whose own check of that proxy passes. A director
//! resets about 5,000 idle clients a second.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{HALF_OPEN_LINGER_MS, SessionFlags, TIME_WAIT_LINGER_MS};

use super::idle_expiry::{PROBE_INTERVAL_MS, PROBES_PER_SECOND, Probe};
use super::split_handshake;
use super::sweep::Step;
use crate::session::EndReason;
use crate::session::state::State;
use crate::session::storage::record::{Record, TIME_BASE_MS};
use crate::session::{Side, Slot, Tenure};

/// The time for which clients are probed every second once their backend has been dead for the listener's
/// `reset-dead-after`. The time is longer if the table holds many sessions.
const DEAD_BACKEND_PROBE_MS: u64 = 5 * PROBE_INTERVAL_MS;

/// How long a draining backend's client must be idle before it is probed. An earlier probe would only restart the
/// client's TIME_WAIT timer. The extra eighth is added because that timer can fire this much late in Linux.
const DRAIN_IDLE_MS: u64 = TIME_WAIT_LINGER_MS as u64 * 9 / 8;

/// Probes that are not urgent are spread over this many passes of the sweep.
const SLOW_PASSES: u32 = 8;

impl Step<'_> {
    /// Whether this director sends a session's probes. Normally the owner sends them. If the owner has departed, the
    /// shard's leader does, because an idle session gets no new owner. Without a leader, every director does.
    /// A surplus probe is harmless, because the director that receives the reply decides what follows.
    fn is_responsible(&self, slot: Slot, state: State) -> bool {
        let record = self.table.record(slot);
        state.is_owned() || self.has_departed(record.owner()) && self.stands_in_for_owner(record)
    }

    /// Whether this director leads the session's shard, or the shard has no leader.
    pub(super) fn stands_in_for_owner(&self, record: Record<'_>) -> bool {
        !self.has_quorum(record)
            || self.policy.led_shards.contains(&self.forwarding.shard(record.bucket()))
    }

    /// Whether this pass may send a session's probe that is not urgent.
    fn is_slow_probe_due(&self, slot: Slot) -> bool {
        slot.0 % SLOW_PASSES == self.probing_passes % SLOW_PASSES
            && self.probe_budget.is_half_full()
    }

    /// Whether a session is an open, unexpired connection for which this director is responsible.
    fn probes_connection(&self, slot: Slot, state: State) -> bool {
        let flags = state.flags();
        flags.established()
            && !flags.closing()
            && !state.is_expiring()
            && !state.is_detached()
            && self.table.session(slot).key().protocol == Protocol::Tcp
            && self.is_responsible(slot, state)
    }

    /// Acts on a session that may not keep its backend, without waiting for a packet.
    pub(super) fn enforce_tenure(&mut self, slot: Slot, version: u64, state: State) {
        let session = self.table.session(slot);
        let protocol = session.key().protocol;
        let is_unseen_flow = protocol == Protocol::Udp && state.is_in_fast_lane();
        if is_unseen_flow {
            self.table.flow_entries().collect_activity(session.record);
        } else if !self.forwarding.has_endings() {
            return;
        }
        let tenure = session.tenure(self.forwarding, self.now - TIME_BASE_MS);
        // The fast lane stops by itself when a lease ends.
        if state.is_in_fast_lane()
            && tenure != Tenure::Suspended
            && !tenure.permits_fast_lane(protocol)
        {
            self.table.flow_entries().pause(slot);
        }
        match tenure {
            _ if !self.is_probing_pass => {}
            Tenure::Abandoned { for_ms } => self.probe_abandoned(slot, version, state, for_ms),
            Tenure::Fenced { since_ms } => self.end_fenced(slot, version, state, since_ms),
            _ => {}
        }
    }

    /// Probes a client whose backend has been dead for the listener's `reset-dead-after`. The director answers the
    /// client's reply with a reset. Without the probe, a client that only receives would never notice the failure.
    fn probe_abandoned(&mut self, slot: Slot, version: u64, state: State, for_ms: u64) {
        // The probes never stop, because the client may be unreachable for a while, or may have just become this
        // director's responsibility.
        let is_due = for_ms < self.probe_window_ms() || self.is_slow_probe_due(slot);
        if is_due && self.probes_connection(slot, state) && self.probe_budget.take(1) {
            self.probes.push(Probe::unexpired(slot, version, [true, false]));
        }
    }

    /// Probes the client of a cookie session that has no backend connection. The client replies with an ACK. The
    /// director that receives this ACK either resumes the handshake or resets the client.
    pub(in crate::session) fn probe_unconnected_client(&mut self, slot: Slot, version: u64) {
        let session = self.table.session(slot);
        let is_responsible = session.record.last_local_packet() != 0
            || session.owner() == self.table.me
            || session.record.state().is_inherited()
            || self.has_departed(session.owner());
        if is_responsible
            && session.local_idle_ms(Side::Client, self.now - TIME_BASE_MS) >= PROBE_INTERVAL_MS / 2
            && self.probe_budget.take(1)
        {
            self.probes.push(Probe::unexpired(slot, version, [true, false]));
        }
    }

    /// Probes the client of a handshake whose director has failed. A connected client replies with an ACK, which
    /// establishes the session. Each reply counts as activity, so the probes end with the time allowed for a handshake.
    pub(in crate::session) fn probe_inherited_client(&mut self, slot: Slot, version: u64) {
        let age_ms = self.table.session(slot).age_ms(self.now - TIME_BASE_MS);
        if age_ms < HALF_OPEN_LINGER_MS.into() && self.probe_budget.take(1) {
            self.probes.push(Probe::unexpired(slot, version, [true, false]));
        }
    }

    /// Probes the backend of a `dnat` handshake that its replication has not completed, because the director that saw
    /// the SYN-ACK may have failed.
    pub(in crate::session) fn probe_unconfirmed_backend(&mut self, slot: Slot, version: u64) {
        let session = self.table.session(slot);
        let ages =
            split_handshake::SHARE_AFTER_MS + PROBE_INTERVAL_MS..u64::from(HALF_OPEN_LINGER_MS) / 2;
        if split_handshake::is_unconfirmed(&session)
            && ages.contains(&session.age_ms(self.now - TIME_BASE_MS))
            && !self.flooded
            && self.probe_budget.is_half_full()
            && self.probe_budget.take(1)
        {
            self.probes.push(Probe::unexpired(slot, version, [false, true]));
        }
    }

    fn probe_window_ms(&self) -> u64 {
        DEAD_BACKEND_PROBE_MS + u64::from(self.table.sessions()) * 2_000 / PROBES_PER_SECOND
    }

    /// Ends a session whose backend is fenced, that is, may no longer receive traffic. One director probes the client
    /// and the backend. Each reply to a probe is answered with a reset. A session whose client does not reply ends
    /// after some probes.
    fn end_fenced(&mut self, slot: Slot, version: u64, state: State, since_ms: u64) {
        let session = self.table.session(slot);
        let now_ms = self.now - TIME_BASE_MS;
        if state.is_detached() || !self.is_responsible(slot, state) {
            return;
        }
        let flags = session.flags();
        let is_connection = session.key().protocol == Protocol::Tcp && flags.established();
        let is_late = now_ms >= since_ms + self.probe_window_ms();
        if is_connection && (!flags.closing() || flags.has(SessionFlags::RESET) && !is_late) {
            let client = !flags.closing() || !state.was_reset(Side::Client);
            let backend = !state.was_reset(Side::Backend) && !session.mode().is_direct();
            let count = u64::from(client) + u64::from(backend);
            if count == 0 || !self.probe_budget.take(count) {
                return;
            }
            self.probes.push(Probe::unexpired(slot, version, [client, backend]));
        }
        if !flags.closing() && (is_late || !is_connection) {
            session.reset(EndReason::Killed);
        }
    }

    /// Probes an idle client whose backend is draining, because the connection may have ended without any director
    /// noticing. In that case the client replies with a reset, which closes the session. Any other reply counts as
    /// activity, so endless probing would keep the session from expiring. The probes therefore stop one idle timeout
    /// after the drain began.
    pub(super) fn probe_client_of_draining_backend(
        &mut self,
        slot: Slot,
        version: u64,
        state: State,
    ) {
        let session = self.table.session(slot);
        let now_ms = self.now - TIME_BASE_MS;
        let draining_ms = || self.forwarding.draining_for_ms(session.backend(), now_ms);
        if !self.is_slow_probe_due(slot)
            || draining_ms().is_none_or(|ms| ms >= session.idle_timeout_ms().into())
            || !self.probes_connection(slot, state)
        {
            return;
        }
        self.table.flow_entries().collect_activity(session.record);
        let is_idle = |side| session.cluster_idle_ms(side, now_ms) >= DRAIN_IDLE_MS;
        if is_idle(Side::Client) && is_idle(Side::Backend) && self.probe_budget.take(1) {
            self.probes.push(Probe::unexpired(slot, version, [true, false]));
        }
    }
}
