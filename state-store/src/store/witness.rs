//! Registers this director's young sessions with their witnesses, and acts as a witness for other directors.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::protection::Protection;
use holdfast_schema::session::{SessionRecord, SessionSink};
use parking_lot::Mutex;

use super::Store;
use super::member::Member;
use crate::codec;
use crate::codec::wire::{Register, Registration};
use crate::metrics::count;
use crate::peer::TrafficClass;
use crate::witness::{Registrar, RegistrarStats, Roles, Witness, WitnessStats};

/// This director's young-session state, as owner and as witness, and the clock that drives it.
pub struct YoungSessions {
    pub(super) roles: Roles,
    /// The protection that was last published.
    pub(super) protection: Mutex<Option<Protection>>,
    started: Instant,
}

impl YoungSessions {
    pub(super) fn new(
        me: DirectorId,
        incarnation: u64,
        limits: &crate::limits::Limits,
    ) -> YoungSessions {
        let registrar = Registrar::new(me, incarnation, limits.registrations_per_witness);
        YoungSessions {
            roles: Roles::new(registrar, Witness::new(me), None),
            protection: Mutex::new(None),
            started: Instant::now(),
        }
    }

    pub(super) fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now_us() / 1_000
    }

    /// Updates the membership to the last committed state.
    pub(super) fn set_membership(&self, cluster: &ClusterState) {
        self.roles.set_membership(self.now_ms(), cluster);
    }
}

/// A handle to the registrar, which sends this director's young sessions to their witnesses. It is meant to be used by
/// a single thread of the daemon.
pub struct RegistrarHandle {
    member: Arc<Member>,
    sink: Option<Arc<dyn SessionSink>>,
}

impl RegistrarHandle {
    fn roles_and_time(&self) -> (&Roles, u64) {
        let young = &self.member.young;
        (&young.roles, young.now_ms())
    }

    /// Queues new sessions for registration with their witnesses in the next batch.
    pub fn on_opened(&self, records: &[SessionRecord]) {
        let (roles, now_ms) = self.roles_and_time();
        roles.on_opened(now_ms, records, self.sink.as_deref());
    }

    /// Reports that some new sessions were lost before reaching the registrar. All young sessions must then be found by
    /// a scan of the session table and registered again.
    pub fn on_sessions_dropped(&self) {
        let (roles, now_ms) = self.roles_and_time();
        roles.registrar().lock().on_sessions_dropped(now_ms);
    }

    /// Sets whether many of this director's new sessions are probably forged. If so, their registration may be delayed.
    pub fn set_flooded(&self, is_flooded: bool) {
        self.roles_and_time().0.registrar().lock().set_flooded(is_flooded);
    }

    /// Whether a scan of all young sessions must start now. If so, the scan counts as started.
    pub fn begin_walk_if_due(&self) -> bool {
        let (roles, now_ms) = self.roles_and_time();
        roles.begin_walk_if_due(now_ms)
    }

    /// The number of records that the scan may deliver now. `None` if the scan is no longer needed.
    pub fn walk_capacity(&self) -> Option<usize> {
        self.roles_and_time().0.walk_capacity()
    }

    /// Delivers sessions found by the scan. `complete` marks the end of the scan.
    pub fn on_walked(&self, records: &[SessionRecord], complete: bool) {
        let (roles, now_ms) = self.roles_and_time();
        roles.on_walked(now_ms, records, complete);
    }

    /// Sends the batches that are due. Call this function every one or two milliseconds. `behind` indicates that there
    /// may be new sessions that have not been passed to [`RegistrarHandle::on_opened`] yet.
    pub fn send(&self, behind: bool) {
        let (roles, now_ms) = self.roles_and_time();
        // Send nothing over a congested link. A full send queue drops its oldest messages, which may be Raft
        // heartbeats, and those are more urgent than registrations.
        let congested =
            |witness| self.member.transport.is_congested(witness, TrafficClass::Control);
        let mut heartbeats = Vec::new();
        for (witness, batch) in roles.batches(now_ms, behind, congested) {
            let is_empty = batch.records.is_empty();
            let message = Bytes::from(batch.into_frame());
            if is_empty {
                heartbeats.push((witness, message))
            } else {
                self.member.transport.send(witness, TrafficClass::Control, message)
            }
        }
        if !heartbeats.is_empty() {
            self.member.transport.send_with_heartbeat(heartbeats);
        }
        roles.report_owners(self.sink.as_deref());
    }

    /// Milliseconds until the next heartbeat is due. Call [`RegistrarHandle::send`] by then, even if no session opens.
    pub fn heartbeats_in_ms(&self) -> u64 {
        let (roles, now_ms) = self.roles_and_time();
        roles.registrar().lock().heartbeats_in_ms(now_ms)
    }
}

impl Store {
    /// The handle for registering new sessions with witnesses. `None` until this director is a member.
    pub fn registrar(&self) -> Option<RegistrarHandle> {
        let sink = self.shared.sink.read().clone();
        Some(RegistrarHandle { member: self.shared.member()?, sink })
    }

    /// Registration statistics of this director as an owner and as a witness.
    pub fn young_stats(&self) -> Option<(RegistrarStats, WitnessStats)> {
        let member = self.shared.member()?;
        let sink = self.shared.sink.read().clone();
        Some(member.young.roles.stats(member.young.now_ms(), sink.as_deref()))
    }

    /// Handles a batch of young sessions from another director.
    pub(super) fn handle_registrations(&self, member: &Member, from: DirectorId, batch: Register) {
        let sink = self.shared.sink.read().clone();
        let young = &member.young;
        let replies = young.roles.register(young.now_ms(), from, batch, sink.as_deref());
        for (to, reply) in replies {
            if reply.resync.is_some() {
                count(&self.shared.metrics.registrations_missed);
            }
            let message = Bytes::from(codec::encode(&reply));
            member.transport.send(to, TrafficClass::Control, message);
        }
    }

    pub(super) fn handle_registration_reply(
        &self,
        member: &Member,
        from: DirectorId,
        reply: &Registration,
    ) {
        let sink = self.shared.sink.read().clone();
        member.young.roles.on_reply(member.young.now_ms(), from, reply, sink.as_deref());
    }
}
