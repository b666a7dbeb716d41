//! Moves packets between the simulated clients, router, directors and backends.

use std::net::SocketAddrV4;

use holdfast_director::core::DropReason;
use holdfast_schema::session::ForwardingMode;

use super::coverage::CoveragePoint;
use super::lan::Direction;
use super::oracle::is_unknown_session;
use super::rules::Rule;
use super::trace::FlowId;
use super::trace_event::{Location, PacketHeaders, TraceEvent};
use super::{Event, World};
use crate::director::frame;
use crate::director::packets::PacketOutcome;
use crate::director::process::Effects;
use crate::plan::{cluster, forwarding};

/// The maximum time, in microseconds, before a director's worker thread polls its receive queue.
const POLL_US: u64 = 60;

/// Returns a packet's source socket as an integer. For a packet to a virtual IP (VIP), this is the client's socket.
pub(super) fn source(packet: &[u8]) -> Option<FlowId> {
    frame::tuple(packet).map(|(src, ..)| frame::encode_socket(&src))
}

impl World {
    /// Records that director `id` has dropped a packet. Some drop reasons permit the loss of the connection.
    fn note_dropped(&mut self, id: u32, flow: u64, reason: DropReason, packet: &[u8]) {
        match reason {
            DropReason::MissUnknown | DropReason::MissTimeout => {
                self.note_unknown(id, flow, packet);
            }
            DropReason::ReplyDenied => self.note_rejected_reply(id, flow, packet),
            _ => {}
        }
        if is_unknown_session(reason) {
            self.note_failed_failover(id, flow, packet);
        }
    }

    /// The client socket that a packet belongs to, as an integer. `None` for a forged packet.
    pub(super) fn flow_of(&self, packet: &[u8]) -> Option<u64> {
        self.flow_by_addresses(packet).filter(|_| !self.attackers.is_forged(packet))
    }

    /// Like `flow_of`, but also for a packet that has the sequence numbers of a forged segment.
    pub(super) fn flow_by_addresses(&self, packet: &[u8]) -> Option<u64> {
        let (src, dst, protocol) = frame::tuple(packet)?;
        let client =
            |at: &SocketAddrV4| cluster::is_client(*at.ip()) || cluster::is_attacker(*at.ip());
        match (client(&src), client(&dst)) {
            (true, _) => Some(frame::encode_socket(&src)),
            (_, true) => Some(frame::encode_socket(&dst)),
            _ => {
                let (lip, backend) =
                    if src.ip().octets()[1] == 9 { (src, dst) } else { (dst, src) };
                let key = (frame::encode_socket(&lip), frame::encode_socket(&backend), protocol);
                self.replies.get(&key).copied()
            }
        }
    }

    /// Sends a packet over the network, which may delay, lose or duplicate it.
    fn transmit(&mut self, to: Location, packet: Vec<u8>, event: impl Fn(Vec<u8>) -> Event) {
        let conditions = self.conditions;
        let lost = self.net.chance(conditions.lost.into(), 1_000_000);
        let link_down = matches!(to, Location::Director(id) if self.is_data_link_down(id));
        if lost || link_down {
            let flow = self.flow_of(&packet);
            if let Some(headers) = PacketHeaders::parse(&packet) {
                self.record_event(flow, TraceEvent::Lost(to, headers));
            }
            return;
        }
        let mut delay = || self.net.between(conditions.min_us, conditions.max_us);
        let (first, second) = (delay(), delay());
        if self.net.chance(conditions.duplicated.into(), 1_000_000) {
            self.queue.after(second, event(packet.clone()));
        }
        self.queue.after(first, event(packet));
    }

    /// Sends a host's packets to the router.
    pub(super) fn send_from_host(&mut self, packets: Vec<Vec<u8>>) {
        for packet in packets {
            self.transmit(Location::Router, packet, Event::AtRouter);
        }
    }

    /// Routes a packet that has arrived at the router. The packet is addressed to a VIP or to a director's local IP
    /// (LIP), or travels from a backend to its client.
    pub(super) fn at_router(&mut self, packet: Vec<u8>) {
        let Some((src, dst, _)) = frame::sockets(&packet) else { return };
        let from_backend = cluster::backend_at(forwarding::canonical_ip(src.ip())).is_some();
        let mode = self.plan.forwarding.mode;
        if mode.is_direct() && dst.ip() != self.plan.forwarding.tcp().ip() {
            return self.send_to_client(packet);
        }
        let hash = frame::flow_hash(&packet, self.router.hash_seed());
        let path = match mode {
            _ if self.plan.lan.is_some() => {
                let gateway = self.reply_next_hops[hash as usize % self.reply_next_hops.len()];
                let is_routed = mode == ForwardingMode::Dnat && from_backend;
                let receiver = self.lan.receiver(if is_routed { gateway } else { dst.ip() });
                let interface = self.interface(from_backend);
                receiver.filter(|id| self.lan.passes(*id, interface, Direction::In))
            }
            ForwardingMode::Dnat if from_backend => {
                self.router.path_via(&self.reply_next_hops, hash)
            }
            _ => self.router.path(dst.ip(), hash),
        };
        let Some(id) = path else {
            let flow = self.flow_of(&packet);
            if let Some(headers) = PacketHeaders::parse(&packet) {
                self.record_event(flow, TraceEvent::Lost(Location::Router, headers));
            }
            // No director announces the address. Record the outage only for a client's packet, because the loss of a
            // backend's packet does not mean that the client went without service.
            if let Some(flow) = flow.filter(|_| !from_backend) {
                self.losses.unserved(flow, self.queue.now_us());
            }
            return;
        };
        self.transmit(Location::Director(id), packet, move |packet| Event::AtDirector(id, packet));
    }

    /// Handles a packet that has arrived at a director's interface.
    pub(super) fn at_director(&mut self, id: u32, packet: Vec<u8>) {
        let flow = self.flow_of(&packet);
        let Some(headers) = PacketHeaders::parse(&packet) else { return };
        let now_us = self.queue.now_us();
        let director = self.director(id);
        let local_us = director.clock.local_us(now_us);
        let mut effects = Effects::default();
        // The XDP program keeps forwarding for a while even if its daemon is not running.
        let taken = match &mut director.process {
            Some(process) if !director.dead => {
                process.receive(local_us, frame::wrap(id, &packet), &mut effects)
            }
            _ => false,
        };
        let location = Location::Director(id);
        if !taken {
            return self.record_event(flow, TraceEvent::Lost(location, headers));
        }
        self.note_receiver(id, &packet);
        if let Some(flow) = flow {
            self.note_arrival(id, flow, &packet);
        }
        self.record_event(flow, TraceEvent::Packet(location, headers));
        if !effects.sent.is_empty() {
            self.coverage.reach(CoveragePoint::FastLane, 1);
            return self.apply_effects(id, effects);
        }
        if self.director(id).is_running() && self.working.insert(id) {
            let wait = self.net.below(POLL_US);
            self.queue.after(wait, Event::Work(id));
        }
    }

    /// Lets a director's workers process their receive queues.
    pub(super) fn work(&mut self, id: u32) {
        self.working.remove(&id);
        let now_us = self.queue.now_us();
        let director = self.director(id);
        if !director.is_running() {
            return;
        }
        let local_us = director.clock.local_us(now_us);
        let Some(process) = &mut director.process else { return };
        let mut effects = Effects::default();
        process.work(local_us, &mut effects);
        let (counters, busy) = (process.counters(), process.parked() > 0);
        if counters.unaccounted() != 0 {
            let description =
                format!("director {id}: {} packets unaccounted for", counters.unaccounted());
            self.violate(Rule::DropCounted, description, None);
        }
        self.apply_effects(id, effects);
        if busy {
            self.advance_turn(id);
        }
    }

    /// Checks what a director decided to do with a packet, and sends the packet on if the director forwarded it.
    pub(super) fn handle_outcome(&mut self, id: u32, outcome: PacketOutcome) {
        let waited = self.check_outcome(id, &outcome);
        let before = waited.as_deref().or(outcome.original.as_deref());
        let flow = before.and_then(|before| self.flow_of(before));
        if let Some((flow, before)) = flow.zip(before) {
            self.note_protection(id, flow, before, &outcome);
        }
        match (&outcome.packet, flow, before) {
            (Some(packet), Some(flow), Some(before)) => {
                self.note_issued(id, flow, before, packet);
                self.note_forwarder(id, flow, outcome.backend.is_some());
                self.note_forwarded(id, flow, before, packet);
            }
            (None, Some(flow), Some(before)) => {
                self.note_unsent(id, flow, &outcome, before);
                self.note_unverified(id, flow, before);
            }
            _ => {}
        }
        let Some(packet) = outcome.packet else {
            let headers = before.and_then(PacketHeaders::parse);
            match (outcome.dropped, headers) {
                (Some(reason), headers) => {
                    if let (Some(flow), Some(before)) = (flow, before) {
                        self.note_dropped(id, flow, reason, before);
                    }
                    self.record_event(flow, TraceEvent::Dropped(id, reason, headers));
                }
                (None, Some(headers)) => {
                    // A packet that waits for a commit has a record too.
                    let revalidates = outcome.record.as_ref().is_some_and(|record| {
                        self.session_at(id, &record.key).is_some_and(|s| !s.is_uncommitted())
                    });
                    self.coverage.reach(CoveragePoint::Revalidated, revalidates.into());
                    self.record_event(flow, TraceEvent::Parked(id, headers));
                }
                (None, None) => {}
            }
            return;
        };
        let Some((src, dst, protocol)) = frame::tuple(&packet) else { return };
        let to_backend = outcome.backend;
        let forged = to_backend.is_some() && self.attackers.is_forged(&packet);
        self.coverage.reach(CoveragePoint::ForgedSegment, u64::from(forged));
        if to_backend.is_some()
            && let Some(flow) = flow
        {
            let key = (frame::encode_socket(&src), frame::encode_socket(&dst), protocol);
            self.replies.insert(key, flow);
            let owner = self.owners.get(src.ip()).copied();
            self.coverage
                .reach(CoveragePoint::Failover, u64::from(owner.is_some_and(|owner| owner != id)));
        }
        let flow = flow.or_else(|| self.flow_of(&packet));
        flow.inspect(|flow| self.note_eviction_probe(id, *flow, &packet));
        if let Some(headers) = PacketHeaders::parse(&packet) {
            self.record_event(flow, TraceEvent::Released(id, headers));
        }
        let interface = self.interface(to_backend.is_some());
        if self.is_data_link_down(id) || !self.lan.passes(id, interface, Direction::Out) {
            return;
        }
        match to_backend {
            Some(n) => self
                .transmit(Location::Backend(n), packet, move |packet| Event::AtBackend(n, packet)),
            None => self.send_to_client(packet),
        }
    }

    /// Sends a packet to the client that it is addressed to.
    fn send_to_client(&mut self, packet: Vec<u8>) {
        let Some((_, dst, _)) = frame::tuple(&packet) else { return };
        self.check_recipient(&packet);
        // No host exists at a spoofed address.
        if cluster::is_client(*dst.ip()) {
            let n = u32::from(dst.ip().octets()[3]) - 1;
            self.transmit(Location::Client(n), packet, move |packet| Event::AtClient(n, packet));
        }
    }
}
