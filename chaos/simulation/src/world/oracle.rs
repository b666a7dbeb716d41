//! Checks the destination of every packet as it leaves a director, whether or not an endpoint would notice an error.
//!
//! The *oracle* is the simulation's record of where packets must go. An *opening* is a client's connection attempt,
//! identified by its socket and initial sequence number. For each opening, the oracle stores which backends received
//! the SYN, and which backend sent the SYN-ACK that the client accepted. The oracle also stores the backend of every
//! UDP flow, and the packets that are parked at directors ([`ParkedPackets`]).

use std::collections::{BTreeMap, BTreeSet};

use holdfast_director::core::DropReason;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionRecord, SessionSink};

use super::World;
use super::parked::ParkedPackets;
use super::paths::RecordRelation;
use super::persistence::Role;
use super::rules::Rule;
use super::trace::FlowId;
use crate::director::frame;
use crate::director::packets::PacketOutcome;
use crate::endpoint::packet::{Packet, TCP, UDP};
use crate::endpoint::segment::Flags;
use crate::plan::{Plan, forwarding};

/// An opening's sequence numbers lie within this distance after its initial sequence number.
const SEQUENCE_RANGE: u32 = 1 << 20;

/// One connection attempt of a client.
#[derive(Debug)]
struct Opening {
    isn: u32,
    /// The backends that received the opening's SYN.
    tried: BTreeSet<u32>,
    /// The backend whose SYN-ACK the client accepted. The set holds several backends if their SYN-ACKs had the same
    /// sequence number.
    accepted: BTreeSet<u32>,
    /// The sequence number of the accepted SYN-ACK. `backend_sides` holds the director sockets to which that SYN-ACK
    /// was sent.
    answer: Option<u32>,
    backend_sides: BTreeSet<u64>,
    /// The number of handshakes that backends have completed.
    connections: u32,
    /// Whether a director has forwarded a segment after the SYN.
    is_acknowledged: bool,
}

impl Opening {
    fn new(isn: u32) -> Opening {
        let (tried, accepted, backend_sides) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        Opening {
            isn,
            tried,
            accepted,
            answer: None,
            backend_sides,
            connections: 0,
            is_acknowledged: false,
        }
    }
}

/// The expected forwarding state of all clients.
#[derive(Default)]
pub(super) struct Oracle {
    openings: BTreeMap<FlowId, Vec<Opening>>,
    /// The SYN-ACKs that backends have sent. The key is the client socket, the client's initial sequence number and the
    /// SYN-ACK's sequence number. Each value is a sending backend and the director socket to which it sent the SYN-ACK.
    answers: BTreeMap<(FlowId, u32, u32), BTreeSet<(u32, u64)>>,
    /// The backend of each UDP flow. `moved` holds the flows that changed their backend legitimately.
    flows: BTreeMap<FlowId, u32>,
    moved: BTreeSet<FlowId>,
    /// The backend and the sequence number of each forwarded SYN.
    syns: BTreeSet<(u32, u32)>,
    /// The packets that are parked at each director.
    pub(super) parked: ParkedPackets,
}

/// The fields that identify a packet both before and after a director rewrites it.
#[derive(PartialEq, Eq)]
pub(super) enum Fingerprint<'a> {
    Segment(u32, u32, u8, &'a [u8]),
    Datagram(&'a [u8]),
    Other,
}

/// Extracts the identifying fields of a packet.
pub(super) fn fingerprint(packet: &[u8]) -> Fingerprint<'_> {
    let Ok(ip) = Packet::parse(packet) else { return Fingerprint::Other };
    match ip.protocol {
        TCP if ip.payload.len() >= 20 => {
            let word = |at: usize| u32::from_be_bytes([0, 1, 2, 3].map(|i| ip.payload[at + i]));
            let data = ip.payload.get(usize::from(ip.payload[12] >> 4) * 4..).unwrap_or(&[]);
            Fingerprint::Segment(word(4), word(8), ip.payload[13], data)
        }
        UDP => Fingerprint::Datagram(ip.payload.get(8..).unwrap_or(&[])),
        _ => Fingerprint::Other,
    }
}

impl Oracle {
    /// Creates an empty oracle.
    pub(super) fn new(plan: &Plan) -> Oracle {
        Oracle { parked: ParkedPackets::new(plan), ..Oracle::default() }
    }

    /// Finds the opening that a client's sequence number belongs to: the opening with the nearest preceding initial
    /// sequence number.
    fn opening(&self, flow: FlowId, seq: u32) -> Option<(usize, &Opening)> {
        let openings = self.openings.get(&flow)?.iter().enumerate();
        let near = openings.filter(|(_, opening)| seq.wrapping_sub(opening.isn) < SEQUENCE_RANGE);
        near.min_by_key(|(_, opening)| seq.wrapping_sub(opening.isn))
    }

    /// Whether a record belongs to this client's latest connection, and not to an earlier use of its port.
    pub(super) fn is_latest_connection(&self, flow: FlowId, record: &SessionRecord) -> bool {
        let latest = self.openings.get(&flow).and_then(|openings| openings.last());
        record.key.protocol == Protocol::Udp
            || latest.is_none_or(|latest| latest.isn == record.incarnation.isn)
    }

    /// Whether a record may be the session that this client accepted, as opposed to a duplicate session that the same
    /// SYN opened on another director.
    pub(super) fn may_be_accepted(&self, flow: FlowId, record: &SessionRecord) -> bool {
        let latest = self.openings.get(&flow).and_then(|openings| openings.last());
        let backend_side = forwarding::backend_side_id(record);
        self.is_latest_connection(flow, record)
            && self.is_usable(flow, record)
            && latest.is_none_or(|o| {
                o.backend_sides.is_empty() || o.backend_sides.contains(&backend_side)
            })
    }

    /// Whether this client's SYN with the sequence number `isn` was sent to this backend.
    pub(super) fn was_offered(&self, flow: FlowId, backend: u32, isn: u32) -> bool {
        let is_match = |opening: &Opening| opening.isn == isn && opening.tried.contains(&backend);
        self.openings.get(&flow).is_some_and(|openings| openings.iter().any(is_match))
    }

    /// Records a backend's SYN-ACK.
    fn answered(&mut self, flow: FlowId, from: (u32, u64), client_isn: u32, isn: u32) {
        self.answers.entry((flow, client_isn, isn)).or_default().insert(from);
    }

    /// Records that a client accepted the SYN-ACK with these sequence numbers. Returns whether that SYN-ACK came from a
    /// backend.
    fn accepted(&mut self, flow: FlowId, client_isn: u32, isn: u32) -> bool {
        let from = self.answers.get(&(flow, client_isn, isn)).cloned().unwrap_or_default();
        let openings = self.openings.entry(flow).or_default();
        if openings.iter().all(|opening| opening.isn != client_isn) {
            openings.push(Opening::new(client_isn));
        }
        for opening in openings.iter_mut().filter(|o| o.isn == client_isn) {
            opening.accepted = from.iter().map(|(backend, _)| *backend).collect();
            opening.backend_sides = from.iter().map(|(_, local)| *local).collect();
            opening.answer = Some(isn);
        }
        !from.is_empty()
    }

    /// Records that the segment `seq` has completed a handshake with a backend. Returns the number of such handshakes
    /// for this connection attempt. With a SYN cookie, the first handshake determines the expected backend.
    pub(super) fn connected(&mut self, flow: FlowId, seq: u32, (backend, side): (u32, u64)) -> u32 {
        let Some((at, _)) = self.opening(flow, seq) else { return 0 };
        let opening = &mut self.openings.entry(flow).or_default()[at];
        if opening.accepted.is_empty() {
            (opening.accepted, opening.backend_sides) = ([backend].into(), [side].into());
        }
        opening.connections += 1;
        opening.connections
    }

    /// Whether a director can continue the client's latest connection with this record. If the session began with a SYN
    /// cookie, the record may still be waiting for the backend's SYN-ACK. Such a record is unusable once an ACK has
    /// been forwarded, because the backend then stops retransmitting its SYN-ACK.
    pub(super) fn is_usable(&self, flow: FlowId, record: &SessionRecord) -> bool {
        let latest = self.openings.get(&flow).and_then(|openings| openings.last());
        !record.flags.awaits_backend() || latest.is_none_or(|opening| !opening.is_acknowledged)
    }

    /// The initial sequence number of a client's latest opening.
    pub(super) fn latest(&self, flow: FlowId) -> Option<u32> {
        self.openings.get(&flow)?.last().map(|opening| opening.isn)
    }

    /// Whether the client's opening `second` came after its opening `first`.
    pub(super) fn is_in_order(&self, flow: FlowId, (first, second): (u32, u32)) -> bool {
        let at = |isn: u32| self.openings.get(&flow)?.iter().position(|opening| opening.isn == isn);
        at(first).zip(at(second)).is_some_and(|(first, second)| first < second)
    }

    /// Classifies how a client's segment relates to the session record `known` of a director. Returns `None` if the
    /// oracle cannot tell.
    pub(super) fn classify(
        &self,
        flow: FlowId,
        known: &SessionRecord,
        seq: u32,
        ack: u32,
    ) -> Option<RecordRelation> {
        let (_, opening) = self.opening(flow, seq)?;
        if opening.isn != known.incarnation.isn {
            let later = self.is_in_order(flow, (known.incarnation.isn, opening.isn));
            return later.then_some(RecordRelation::EarlierUse);
        }
        let beyond = |answer: u32| (2..SEQUENCE_RANGE).contains(&ack.wrapping_sub(answer));
        if opening.backend_sides.contains(&forwarding::backend_side_id(known)) {
            Some(RecordRelation::Own { past_handshake: opening.answer.is_some_and(beyond) })
        } else {
            (!opening.backend_sides.is_empty()).then_some(RecordRelation::Duplicate)
        }
    }

    /// Classifies a client's packet that is about to be recorded as forwarded to `backend`.
    fn role(&self, flow: FlowId, backend: u32, packet: &[u8]) -> Role {
        let openings = self.openings.get(&flow).map_or(&[][..], Vec::as_slice);
        match fingerprint(packet) {
            Fingerprint::Segment(seq, _, flags, _)
                if Flags(flags).has(Flags::SYN)
                    && openings.iter().all(|o| o.isn != seq || o.tried.is_empty()) =>
            {
                if openings.iter().any(|earlier| earlier.tried.contains(&backend)) {
                    Role::Reopens
                } else {
                    Role::Opens
                }
            }
            Fingerprint::Datagram(_) if !self.flows.contains_key(&flow) => Role::Opens,
            _ => Role::Continues,
        }
    }

    /// Records that a client's segment is forwarded to a backend. Returns an error description if the backend is wrong.
    fn segment(&mut self, flow: FlowId, backend: u32, seq: u32, flags: Flags) -> Option<String> {
        if flags.has(Flags::SYN) {
            self.syns.insert((backend, seq));
            let openings = self.openings.entry(flow).or_default();
            if openings.last().is_none_or(|last| last.isn != seq) {
                let again = openings.iter().position(|opening| opening.isn == seq);
                if let Some(at) = again {
                    openings[at].tried.insert(backend); // A late SYN of an earlier opening.
                    return None;
                }
                openings.push(Opening::new(seq));
            }
            openings.last_mut()?.tried.insert(backend);
            return None;
        }
        let latest = self.openings.get(&flow)?.len() - 1;
        let (at, _) = self.opening(flow, seq)?;
        self.openings.get_mut(&flow)?[at].is_acknowledged = true;
        let opening = &self.openings[&flow][at];
        // A client replies with a bare reset (RST without ACK) to a segment from a backend that it is not connected to.
        // Such a reset may therefore go to any backend.
        let answers = flags.has(Flags::RST) && !flags.has(Flags::ACK);
        if answers || opening.accepted.is_empty() || opening.accepted.contains(&backend) {
            return None;
        }
        // A late segment of an earlier opening may reach the backend of the latest opening. TCP tolerates that.
        if at < latest && self.openings[&flow][latest].tried.contains(&backend) {
            return None;
        }
        let (accepted, isn) = (&opening.accepted, opening.isn);
        Some(format!(
            "a segment of opening {isn} goes to backend {backend} instead of {accepted:?}"
        ))
    }

    /// Records that a client's datagram is forwarded to a backend. Returns an error description if the backend is
    /// wrong. `may_move` permits a change of the backend.
    fn datagram(&mut self, flow: FlowId, backend: u32, may_move: bool) -> Option<String> {
        let before = self.flows.insert(flow, backend).filter(|before| *before != backend)?;
        if may_move {
            self.moved.insert(flow);
            return None;
        }
        Some(format!("a UDP flow goes to backend {backend} instead of {before}"))
    }

    /// Whether this UDP flow changed its backend legitimately. The flow's endpoints report such a change as an event.
    pub(super) fn has_moved(&self, flow: FlowId) -> bool {
        self.moved.contains(&flow)
    }
}

/// Whether a drop reason means that the director did not have the packet's session.
pub(super) fn is_unknown_session(reason: DropReason) -> bool {
    matches!(
        reason,
        DropReason::AskBudget
            | DropReason::AskBudgetPrefix
            | DropReason::WaitingRoomFull
            | DropReason::WaitingFlowFull
            | DropReason::ParkTooLarge
            | DropReason::MissTimeout
            | DropReason::MissUnknown
            | DropReason::SessionDenied
            | DropReason::DeniedOnce
            | DropReason::ReplyDenied
            | DropReason::Contended
    )
}

impl World {
    /// Records a packet that a backend sends, if it is a SYN-ACK.
    pub(super) fn note_backend_packet(&mut self, backend: u32, packet: &[u8]) {
        let Fingerprint::Segment(seq, ack, flags, _) = fingerprint(packet) else { return };
        if Flags(flags).has(Flags::SYN)
            && let Some(flow) = self.flow_of(packet)
        {
            let backend_side = match self.plan.forwarding.mode {
                ForwardingMode::FullNat => {
                    frame::sockets(packet).map_or(0, |(_, dst, _)| forwarding::encode_socket(dst))
                }
                _ => u64::from(backend),
            };
            self.oracle.answered(flow, (backend, backend_side), ack.wrapping_sub(1), seq);
            if let Some(cookie) = self.cookies.of(flow, ack.wrapping_sub(1)) {
                self.oracle.parked.add_splice(cookie.wrapping_sub(seq));
            }
        }
    }

    /// Records the packet that has just completed a client's handshake.
    pub(super) fn note_handshake(&mut self, flow: FlowId, packet: &[u8]) {
        if let Fingerprint::Segment(seq, ack, flags, _) = fingerprint(packet)
            && Flags(flags).has(Flags::SYN)
            && !self.oracle.accepted(flow, ack.wrapping_sub(1), seq)
        {
            self.note_cookie(flow, ack.wrapping_sub(1), seq);
        }
    }

    /// The client of a segment that director `id` has forwarded to a backend or dropped. For a backend's segment, the
    /// result matches no client.
    fn client_of_segment(&self, id: u32, packet: &[u8]) -> Option<FlowId> {
        let Fingerprint::Segment(..) = fingerprint(packet) else { return None };
        let (src, dst, _) = frame::sockets(packet)?;
        if !self.owners.contains_key(&forwarding::canonical_ip(src.ip())) {
            return Some(forwarding::encode_socket(src));
        }
        // With full NAT, only the session links the local address to the client.
        let table = &self.directors[id as usize - 1].process.as_ref()?.table;
        let session = table.find(&FlowKey::new(Protocol::Tcp, dst, src)).session()?;
        Some(super::losses::client(&session))
    }

    /// Checks a director's handling of a packet. Returns the original packet if it had been parked.
    pub(super) fn check_outcome(&mut self, id: u32, sent: &PacketOutcome) -> Option<Vec<u8>> {
        let current_packet = sent.packet.as_deref().or(sent.original.as_deref());
        let waited = if sent.was_parked {
            current_packet.and_then(|packet| {
                let client = self.client_of_segment(id, packet);
                let released = self.oracle.parked.release(id, packet, client);
                released.or_else(|| self.syn_of_cookie(packet, client))
            })
        } else {
            None
        };
        if let (true, None, Some(packet)) = (sent.was_parked, &waited, &sent.packet)
            && let Some(flow) = self.flow_by_addresses(packet)
        {
            self.oracle.parked.answered_in_place(id, flow, packet);
        }
        let before = waited.as_deref().or(sent.original.as_deref().filter(|_| !sent.was_parked));
        if let (Some(reason), Some(before), Some(known)) = (sent.dropped, before, &sent.record)
            && is_unknown_session(reason)
        {
            self.check_drop(id, reason, before, known);
        }
        let Some(packet) = &sent.packet else {
            if let (None, Some(before), false) = (sent.dropped, before, sent.was_parked) {
                self.oracle.parked.park(id, before.to_vec());
            }
            return waited;
        };
        let Some(before) = before else {
            // A packet that a director generates itself, such as a reset, carries no data and has neither SYN nor FIN.
            let needs_original = match fingerprint(packet) {
                // As an exception, a director may repeat a SYN that was forwarded earlier, to probe the backend of an
                // evicted session.
                Fingerprint::Segment(seq, _, _, [])
                    if frame::is_syn(packet) && !sent.was_parked =>
                {
                    sent.backend.is_none_or(|backend| !self.oracle.syns.contains(&(backend, seq)))
                }
                // A director completes a cookie's backend handshake with its own ACK, which carries the PROXY header.
                Fingerprint::Segment(seq, _, flags, data)
                    if Flags(flags) == Flags::ACK && self.oracle.parked.is_header(data) =>
                {
                    let client = self.client_of_segment(id, packet);
                    client.and_then(|flow| self.cookies.of(flow, seq.wrapping_sub(1))).is_none()
                }
                Fingerprint::Segment(_, _, flags, data) => {
                    !data.is_empty() || Flags(flags).has(Flags::SYN) || Flags(flags).has(Flags::FIN)
                }
                Fingerprint::Datagram(_) => true,
                Fingerprint::Other => false,
            };
            if needs_original {
                let flow = self.flow_of(packet);
                self.violate(
                    Rule::OneBackend,
                    format!(
                        "director {id} sent a packet that it never received or had already sent"
                    ),
                    flow,
                );
            }
            return waited;
        };
        let (Some(backend), Some(flow)) = (sent.backend, self.flow_of(before)) else {
            return waited;
        };
        self.check_backend(id, flow, backend, packet);
        self.check_persistence(id, before, backend, self.oracle.role(flow, backend, packet));
        let error = match fingerprint(packet) {
            Fingerprint::Segment(seq, _, flags, _) => {
                self.oracle.segment(flow, backend, seq, Flags(flags))
            }
            Fingerprint::Datagram(_) => {
                let previous = self.oracle.flows.get(&flow).copied().filter(|old| *old != backend);
                let may_move = previous.is_some_and(|previous| {
                    self.may_reschedule(id, flow, before)
                        || self.has_released_clients(previous)
                        || self.has_released_clients(backend)
                });
                self.oracle.datagram(flow, backend, may_move)
            }
            Fingerprint::Other => None,
        };
        if let Some(error) = error {
            self.violate(Rule::OneBackend, format!("director {id}: {error}"), Some(flow));
        }
        waited
    }

    /// Checks a packet that a director dropped for lack of a session, although the director's table had a record with
    /// the packet's key.
    fn check_drop(&mut self, id: u32, reason: DropReason, before: &[u8], known: &SessionRecord) {
        let open = known.flags.established()
            && !known.flags.closing()
            && known.idle_ms() < known.idle_limit_ms();
        let Some(flow) = self.flow_of(before) else { return };
        let from_client = frame::sockets(before).is_some_and(|(src, ..)| src == known.key.source());
        let backend = forwarding::backend_of(known);
        let same = match fingerprint(before) {
            Fingerprint::Segment(seq, ack, flags, _) => {
                let seq = if from_client { seq } else { ack };
                let matched_opening = self.oracle.opening(flow, seq).map(|(_, opening)| opening);
                let is_same = matched_opening.is_some_and(|o| {
                    o.isn == known.incarnation.isn && o.accepted.contains(&backend)
                });
                is_same && !Flags(flags).has(Flags::SYN) && !Flags(flags).has(Flags::RST)
            }
            Fingerprint::Datagram(_) => self.oracle.flows.get(&flow) == Some(&backend),
            Fingerprint::Other => false,
        };
        if open && same {
            let description =
                format!("director {id} dropped ({reason:?}) a packet of a session in its table");
            self.violate(Rule::WithoutLeader, description, Some(flow));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYN: Flags = Flags::SYN;
    const ACK: Flags = Flags::ACK;

    /// Creates an oracle with one client that has accepted the SYN-ACK of backend 1. The client's SYN also reached
    /// backend 2.
    fn connected(isn: u32) -> Oracle {
        let mut oracle = Oracle::default();
        for backend in [1, 2] {
            assert_eq!(oracle.segment(7, backend, isn, SYN), None);
        }
        oracle.answered(7, (1, 11), isn, 500);
        oracle.answered(7, (2, 12), isn, 900);
        oracle.accepted(7, isn, 500);
        oracle
    }

    #[test]
    fn segments_may_go_only_to_backend_whose_syn_ack_was_accepted() {
        let mut oracle = connected(u32::MAX);
        assert_eq!(oracle.segment(7, 1, 0, ACK), None);
        assert!(oracle.segment(7, 2, 0, ACK).is_some(), "the client did not accept backend 2");
        assert!(oracle.segment(7, 3, 4_000, ACK).is_some(), "backend 3 never received the SYN");
        assert_eq!(oracle.segment(7, 2, 0, Flags::RST), None, "a bare reset may go to any backend");
    }

    #[test]
    fn late_segment_may_reach_backend_of_next_connection() {
        let mut oracle = connected(1_000);
        assert_eq!(oracle.segment(7, 3, 500_000, SYN), None);
        assert_eq!(oracle.segment(7, 3, 1_001, ACK), None);
        assert!(oracle.segment(7, 2, 1_001, ACK).is_some());
        oracle.answered(7, (3, 13), 500_000, 1);
        oracle.accepted(7, 500_000, 1);
        assert!(
            oracle.segment(7, 1, 500_001, ACK).is_some(),
            "the new connection must not use backend 1"
        );
    }

    #[test]
    fn udp_flow_may_change_backend_only_when_allowed() {
        let mut oracle = Oracle::default();
        assert_eq!(oracle.datagram(7, 1, false), None);
        assert_eq!(oracle.datagram(7, 1, false), None);
        assert!(oracle.datagram(7, 2, false).is_some() && !oracle.has_moved(7));
        assert_eq!(oracle.datagram(7, 1, true), None);
        assert!(oracle.has_moved(7));
    }
}
