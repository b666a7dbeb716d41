//! Simulates two attackers. The first floods a listener. The second knows the addresses and ports of
//! clients' connections and forges segments for those connections.
//!
//! Replies to a flood's SYNs reach no host. The simulation's usual rules check that clients are still served and that
//! no connection is lost. The only exception is that a flood may evict a half-open session before its client completes
//! the handshake ([`Cause::Flooded`](super::losses::Cause::Flooded)).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use holdfast_schema::session::ForwardingMode;

use super::coverage::CoveragePoint;
use super::oracle::{Fingerprint, fingerprint};
use super::{Event, World};
use crate::director::Director;
use crate::endpoint::datagram::Datagram;
use crate::endpoint::segment::{Flags, Segment};
use crate::endpoint::{ConnectionId, EventKind};
use crate::plan::{Fault, PlannedFault, Stray, forwarding};
use crate::rng::Rng;

/// Sequence numbers this close to a connection's initial sequence number could be valid by chance. The attacker avoids
/// them, because such a segment would be a correct guess.
const MIN_FORGED_DISTANCE: u32 = 1 << 20;

/// After a connection has been established for this many microseconds, its sequence numbers are stable even if early
/// packets were lost.
const MIN_ESTABLISHED_US: u64 = 1_000_000;

const FORGED_DATA: &[u8] = b"anything";

/// The state of all attackers.
pub(super) struct Attackers {
    rng: Rng,
    /// Number of active floods. `flooded` is true if any flood has started during the run.
    pub(super) floods: u32,
    flooded: bool,
    /// The sequence numbers of all forged segments.
    forged: BTreeSet<u32>,
    /// The time at which each connection was first seen to be established at its client, in microseconds.
    seen_us: BTreeMap<ConnectionId, u64>,
}

impl Attackers {
    pub(super) fn new(seed: u64) -> Attackers {
        let (forged, seen_us) = (BTreeSet::new(), BTreeMap::new());
        let rng = Rng::new(seed, "strangers");
        Attackers { rng, floods: 0, flooded: false, forged, seen_us }
    }

    /// Whether a packet is forged. The packet is recognised even after a director has rewritten it.
    pub(super) fn is_forged(&self, packet: &[u8]) -> bool {
        !self.forged.is_empty()
            && matches!(fingerprint(packet), Fingerprint::Segment(seq, ..) if self.forged.contains(&seq))
    }

    /// Whether an endpoint's event was caused by a forged segment. With direct server return, a director cannot check
    /// such a segment against the backend's numbers, so its next probe of the client may acknowledge the segment.
    pub(super) fn caused(&self, event: &EventKind, mode: ForwardingMode) -> bool {
        let EventKind::Misrouted(stray) = event else { return false };
        let acknowledges = |len: usize| self.forged.contains(&stray.ack.wrapping_sub(len as u32));
        self.forged.contains(&stray.seq)
            || mode.is_direct()
                && (stray.flags, stray.data) == (Flags::ACK, 0)
                && (0..=FORGED_DATA.len()).any(acknowledges)
    }
}

impl World {
    /// Starts or ends an attack.
    pub(super) fn set_attack(&mut self, n: usize, begin: bool) {
        let fault = &self.plan.faults[n].fault;
        match (fault, begin) {
            (Fault::Flood(_), true) => self.attackers.floods += 1,
            (Fault::Flood(_), false) => self.attackers.floods -= 1,
            _ => {}
        }
        self.attackers.flooded |= self.attackers.floods > 0;
        if begin {
            self.queue.after(0, Event::Attack(n));
        }
    }

    /// Sends an attacker's next packet and schedules the one after it.
    pub(super) fn attack(&mut self, n: usize) {
        let planned = &self.plan.faults[n];
        if self.queue.now_us() >= planned.until_us {
            return;
        }
        let (packet, interval_us) = match planned.fault {
            Fault::Flood(interval_us) => (Some(self.flood(None)), interval_us),
            Fault::StrayFlood(stray, interval_us) => (Some(self.flood(Some(stray))), interval_us),
            Fault::Forge(interval_us) => (self.forge(), interval_us),
            _ => return,
        };
        self.send_from_host(packet.into_iter().collect());
        self.queue.after(interval_us, Event::Attack(n));
    }

    /// Builds a flood packet from a random address. The packet is of the kind `stray`, or a SYN if `stray` is `None`.
    fn flood(&mut self, stray: Option<Stray>) -> Vec<u8> {
        let rng = &mut self.attackers.rng;
        let canonical_address = Ipv4Addr::from_bits(100 << 24 | rng.below(1 << 24) as u32);
        let address = self.plan.forwarding.clients.address(canonical_address);
        let src = SocketAddr::from((address, rng.between(1_024, 65_535) as u16));
        let seq = rng.draw() as u32;
        let syn = Segment::bare(src, self.plan.forwarding.tcp(), Flags::SYN);
        let segment = Segment { seq, window: 65_535, ..syn };
        match stray {
            None => Segment { mss: Some(1_460), ..segment }.encode(&[]),
            Some(Stray::Acks) => {
                Segment { flags: Flags::ACK, ack: rng.draw() as u32, ..segment }.encode(&[])
            }
            Some(Stray::Resets) => Segment { flags: Flags::RST, ..segment }.encode(&[]),
            Some(Stray::Datagrams) => {
                Datagram { src, dst: self.plan.udp_listener(), payload: &seq.to_be_bytes() }
                    .encode()
            }
        }
    }

    /// Forges a segment of a connection that has been established for a while.
    fn forge(&mut self) -> Option<Vec<u8>> {
        let now_us = self.queue.now_us();
        let Attackers { rng, seen_us, .. } = &mut self.attackers;
        let open = self.hosts.established();
        seen_us.retain(|id, _| open.iter().any(|(open_id, _)| open_id == id));
        let since_us = |(id, _): &(ConnectionId, _)| *seen_us.entry(*id).or_insert(now_us);
        let since_us: Vec<u64> = open.iter().map(since_us).collect();
        let long =
            since_us.iter().zip(open).filter(|(since, _)| now_us >= *since + MIN_ESTABLISHED_US);
        let candidates: Vec<SocketAddr> = long.map(|(_, (_, at))| at).collect();
        let client = *rng.pick(&candidates)?;
        let (seq, ack) = (rng.draw() as u32, rng.draw() as u32);
        let kinds: [(Flags, &[u8]); 4] = [
            (Flags::ACK.with(Flags::PSH), FORGED_DATA),
            (Flags::ACK.with(Flags::FIN), &[]),
            (Flags::RST, &[]),
            (Flags::RST.with(Flags::ACK), &[]),
        ];
        let (flags, payload) = *rng.pick(&kinds)?;
        let first = self.oracle.latest(forwarding::encode_socket(client))?;
        if seq.wrapping_sub(first).wrapping_add(MIN_FORGED_DISTANCE) < 2 * MIN_FORGED_DISTANCE {
            return None;
        }
        self.attackers.forged.insert(seq);
        let segment = Segment::bare(client, self.plan.forwarding.tcp(), flags);
        Some(Segment { seq, ack, window: 65_535, payload, ..segment }.encode(&[]))
    }

    /// Whether a flood has left a witness without room for live sessions. A witness is a director that keeps copies of
    /// other directors' sessions until they are replicated.
    pub(super) fn witnesses_are_flooded(&self) -> bool {
        let may_lack_sessions =
            |d: &Director| d.process.as_deref().is_some_and(|p| p.young.may_lack_sessions());
        self.attackers.flooded && self.directors.iter().any(may_lack_sessions)
    }

    /// Records that a client has connected.
    pub(super) fn note_served(&mut self) {
        let flooded =
            |d: &Director| d.process.as_deref().is_some_and(|p| p.table.half_open().is_flooded());
        let flooded = self.attackers.floods > 0 && self.directors.iter().any(flooded);
        self.coverage.reach(CoveragePoint::ServedInFlood, u64::from(flooded));
        let mut processes = self.directors.iter().filter_map(|d| d.process.as_deref());
        let hashes = self.plan.forwarding.mode != ForwardingMode::FullNat
            && processes.any(|p| !p.tables.defending_listeners().is_empty());
        self.coverage.reach(CoveragePoint::ServedByHash, u64::from(hashes));
        let is_active = |p: &&PlannedFault| (p.at_us..p.until_us).contains(&self.queue.now_us());
        let strays = self
            .plan
            .faults
            .iter()
            .filter(is_active)
            .any(|p| matches!(p.fault, Fault::StrayFlood(..)));
        self.coverage.reach(CoveragePoint::ServedInStrayFlood, u64::from(strays));
    }
}
