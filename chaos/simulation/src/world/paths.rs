//! Records coverage points for the rare paths that packets take through directors. This module checks no rules.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_director::core::DropReason;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{
    ForwardingMode, Incarnation, SessionFlags, SessionRecord, SessionSink,
};

use super::World;
use super::coverage::CoveragePoint;
use super::oracle::{Fingerprint, fingerprint};
use super::trace::FlowId;
use crate::director::packets::PacketOutcome;
use crate::director::process::Process;
use crate::director::{Director, frame};
use crate::endpoint::segment::Flags;
use crate::plan::forwarding;

/// A record counts as recent if it was active within this many milliseconds. An earlier version of the director used
/// recent records without checking whether they were stale, so recent records have their own coverage points.
const RECENT_MS: u32 = 200;

/// The state for coverage points that depend on two events: an earlier packet or director death, and a later packet.
#[derive(Default)]
pub(super) struct Paths {
    /// The sessions whose owner died before reporting their latest activity. Each value holds the session's initial
    /// sequence number and the time, in microseconds, at which the other directors expect the session to expire.
    unreported_activity: BTreeMap<FlowId, (u32, u64)>,
    /// The connections in which one endpoint has shown that it is idle, by its reply to a segment that a director sent
    /// to test the connection.
    idle_at_probe: BTreeSet<FlowId>,
    /// Connections with a client packet that was dropped because all queried directors answered that the session does
    /// not exist.
    denied: BTreeSet<FlowId>,
    /// The director that forwarded each client's last packet.
    pub(super) forwarders: BTreeMap<FlowId, u32>,
    /// The half-open sessions that a director has kept beyond their idle timeout, each with that director's ID.
    kept: BTreeSet<(u32, Incarnation)>,
}

impl Paths {
    /// Resets the state of a client socket on which a new connection begins.
    pub(super) fn begin(&mut self, flow: FlowId) {
        self.unreported_activity.remove(&flow);
        self.idle_at_probe.remove(&flow);
        self.denied.remove(&flow);
        self.forwarders.remove(&flow);
    }
}

pub(super) fn key_of(packet: &[u8]) -> Option<FlowKey> {
    let (src, dst, protocol) = frame::sockets(packet)?;
    Some(FlowKey::new(Protocol::from_number(protocol)?, src, dst))
}

/// Whether this director created the record before its last restart.
fn is_from_previous_start(record: &SessionRecord, id: u32, process: &Process) -> bool {
    let incarnation = record.incarnation;
    incarnation.creator == DirectorId(id) && incarnation.counter >> 32 < process.incarnation
}

impl World {
    pub(super) fn process(&self, id: u32) -> Option<&Process> {
        self.directors[id as usize - 1].process.as_deref()
    }

    /// Records the coverage points for a packet that arrives at a director.
    pub(super) fn note_arrival(&mut self, id: u32, flow: FlowId, packet: &[u8]) {
        let now_us = self.queue.now_us();
        if let Some((isn, until_us)) = self.paths.unreported_activity.remove(&flow)
            && self.oracle.latest(flow) == Some(isn)
        {
            self.coverage
                .reach(CoveragePoint::UnreportedActivityLost, u64::from(now_us > until_us));
        }
        let Fingerprint::Segment(_, ack, flags, _) = fingerprint(packet) else { return };
        if Flags(flags).0 & 0x17 != Flags::SYN.with(Flags::ACK).0 {
            return;
        }
        let known = key_of(packet).and_then(|key| self.process(id)?.table.find(&key).session());
        let Some(known) = known else { return };
        let openings = (known.incarnation.isn, ack.wrapping_sub(1));
        if self.oracle.is_in_order(flow, openings) {
            let closed = known.flags.closing();
            let point = if closed {
                CoveragePoint::SynAckOnClosedRecord
            } else {
                CoveragePoint::SynAckOnOpenRecord
            };
            self.coverage.reach(point, 1);
        }
    }

    /// Records the coverage points for a packet that a director has forwarded. It had arrived as `before`.
    pub(super) fn note_forwarded(&mut self, id: u32, flow: FlowId, before: &[u8], packet: &[u8]) {
        let Fingerprint::Segment(seq, _, flags, data) = fingerprint(packet) else { return };
        if !data.is_empty() && self.paths.idle_at_probe.remove(&flow) {
            self.coverage.reach(CoveragePoint::ResumedAfterIdleProbe, 1);
        }
        if !data.is_empty() && self.paths.denied.remove(&flow) {
            self.coverage.reach(CoveragePoint::ResumedAfterDenial, 1);
        }
        let record = || self.process(id)?.table.find(&key_of(before)?).session();
        if data.is_empty()
            && record().is_some_and(|r| r.client.age_ms.max(r.backend_seen.age_ms) == u32::MAX)
        {
            self.paths.idle_at_probe.insert(flow);
        }
        if Flags(flags).0 & 0x17 != Flags::SYN.0 {
            return;
        }
        let director = &self.directors[id as usize - 1];
        let Some(process) = director.process.as_deref() else { return };
        let known = key_of(before).and_then(|key| process.table.find(&key).session());
        let Some(known) = known else { return };
        let earlier = self.oracle.is_in_order(flow, (known.incarnation.isn, seq));
        let created_by_this_process = known.incarnation.counter >> 32 == process.incarnation
            && known.incarnation.creator == DirectorId(id);
        let unrecorded = created_by_this_process
            && !earlier
            && director.boot_count > 1
            && !process.store.is_start_recorded();
        self.coverage.reach(CoveragePoint::SynViaStaleRecord, u64::from(earlier));
        self.coverage.reach(CoveragePoint::OpenedBeforeStartRecorded, u64::from(unrecorded));
    }

    /// Records which director forwarded a packet to a connection's backend or to its client.
    pub(super) fn note_forwarder(&mut self, id: u32, flow: FlowId, to_backend: bool) {
        let before = if to_backend {
            self.paths.forwarders.insert(flow, id)
        } else {
            self.paths.forwarders.get(&flow).copied()
        };
        let another = u64::from(before.is_some_and(|before| before != id));
        match (self.plan.forwarding.mode, to_backend) {
            (ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel, true) => {
                self.coverage.reach(CoveragePoint::DirectFailover, another);
            }
            (ForwardingMode::Dnat, false) => {
                self.coverage.reach(CoveragePoint::ReplyViaOtherDirector, another)
            }
            _ => {}
        }
    }

    /// Records the coverage points for a packet that a director has parked or dropped.
    pub(super) fn note_unsent(
        &mut self,
        id: u32,
        flow: FlowId,
        sent: &PacketOutcome,
        before: &[u8],
    ) {
        if sent.dropped == Some(DropReason::DeniedOnce) {
            self.paths.denied.insert(flow);
        }
        let (Some(known), Fingerprint::Segment(seq, ack, flags, _)) =
            (&sent.record, fingerprint(before))
        else {
            return;
        };
        let from_client = frame::sockets(before).is_some_and(|(src, ..)| known.key.source() == src);
        let Some(process) = self.process(id) else { return };
        if !from_client || Flags(flags).has(Flags::SYN) {
            return;
        }
        let Some(relation) = self.oracle.classify(flow, known, seq, ack) else { return };
        let (from_previous_start, closed) =
            (is_from_previous_start(known, id, process), known.flags.closing());
        let parked = sent.dropped.is_none();
        let refused = sent.dropped.is_some_and(super::oracle::is_unknown_session);
        let half_open = !known.flags.established();
        let half_closed = known.flags.ending() && !closed;
        let mut reach = |point, reached: bool| self.coverage.reach(point, u64::from(reached));
        match relation {
            RecordRelation::EarlierUse => {
                reach(CoveragePoint::StaleOpenRecord, parked && !closed);
                reach(CoveragePoint::StaleClosedRecord, parked && closed);
                reach(
                    CoveragePoint::RecentlyClosedRecord,
                    parked && closed && known.idle_ms() < RECENT_MS,
                );
                reach(
                    CoveragePoint::RecentlyHalfClosedRecord,
                    half_closed && parked && known.idle_ms() < RECENT_MS,
                );
                reach(CoveragePoint::RecordFromPreviousStart, parked && from_previous_start);
                reach(CoveragePoint::StaleRecordRejected, refused);
            }
            RecordRelation::Duplicate => {
                let other = sent.dropped == Some(DropReason::OtherBackend);
                reach(CoveragePoint::WrongDuplicate, parked || refused || other);
            }
            RecordRelation::Own { past_handshake } => {
                reach(CoveragePoint::HalfOpenRecordBehind, parked && half_open && past_handshake)
            }
        }
    }

    /// Records the sessions whose latest activity a director had not yet reported when it died.
    pub(super) fn note_unreported_activity(&mut self, id: u32, known: &[(SessionRecord, bool)]) {
        let now_us = self.queue.now_us();
        let mut owned_sessions: BTreeMap<FlowKey, (&SessionRecord, Option<u32>)> = BTreeMap::new();
        for (record, acknowledged) in known {
            if *acknowledged && record.owner == DirectorId(id) && record.flags.established() {
                owned_sessions.insert(record.key, (record, None));
            }
        }
        for other in self.directors.iter().filter(|d| d.id != id) {
            let Some(process) = other.process.as_deref() else { continue };
            process.table.inspection().for_each(other.clock.local_us(now_us) / 1_000, |same, _| {
                let Some((record, peer_idle_ms)) = owned_sessions.get_mut(&same.key) else {
                    return;
                };
                if same.incarnation == record.incarnation {
                    let idle_ms = same.idle_ms();
                    *peer_idle_ms =
                        Some(peer_idle_ms.map_or(idle_ms, |before| before.min(idle_ms)));
                }
            });
        }
        for (record, peer_idle_ms) in owned_sessions.into_values() {
            // Keep the session only if the other directors have it but do not know about its latest activity.
            let Some(idle_ms) = peer_idle_ms.filter(|idle| *idle > record.idle_ms()) else {
                continue;
            };
            let until_us =
                now_us + u64::from(record.idle_limit_ms().saturating_sub(idle_ms)) * 1_000;
            let flow = forwarding::encode_socket(record.key.source());
            self.paths.unreported_activity.insert(flow, (record.incarnation.isn, until_us));
        }
    }

    /// Records the half-open sessions that a frozen or partitioned director has kept beyond their timeout, if other
    /// directors know that these sessions are established.
    pub(super) fn note_half_open(&mut self, id: u32) {
        let now_us = self.queue.now_us();
        let local_ms = |d: &Director| d.clock.local_us(now_us) / 1_000;
        let director = &self.directors[id as usize - 1];
        let Some(process) = director.process.as_deref() else { return };
        let mut kept = Vec::new();
        process.table.inspection().for_each(local_ms(director), |record, acknowledged| {
            let unsettled = !record.flags.established() && !record.flags.closing();
            if acknowledged && unsettled && record.idle_ms() >= record.idle_limit_ms() {
                kept.push(record.clone());
            }
        });
        let established = |record: &&SessionRecord| {
            let others = self.directors.iter().filter(|d| d.id != id && d.is_running());
            let mut found =
                others.filter_map(|d| d.process.as_ref()?.table.find(&record.key).session());
            let same = |other: SessionRecord| {
                other.incarnation == record.incarnation
                    && other.flags.has(SessionFlags::ESTABLISHED)
            };
            found.any(same)
        };
        let established: Vec<_> = kept.iter().filter(established).map(|r| r.incarnation).collect();
        for incarnation in established {
            let first = self.paths.kept.insert((id, incarnation));
            self.coverage.reach(CoveragePoint::HalfOpenKept, u64::from(first));
        }
    }
}

/// How a client's segment relates to the record that it matches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecordRelation {
    /// The record belongs to an earlier connection from the same client port.
    EarlierUse,
    /// The record is a duplicate session. It was opened by the same SYN, but the client accepted the SYN-ACK of another
    /// backend connection.
    Duplicate,
    /// The record belongs to the segment's connection.
    Own {
        /// Whether the client has acknowledged more than the backend's SYN.
        past_handshake: bool,
    },
}
