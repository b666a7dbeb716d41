//! The waiting room holds packets until a query has a result, a lock is free, or a listener has capacity.
//!
//! All memory is allocated at startup. The packets of a flow form a linked list, and leave in order of arrival.

mod timers;

use std::collections::HashMap;

use ahash::RandomState;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{Addr, FlowKey};

use super::config::CoreConfig;
use super::packet::frame::HEADROOM;
use super::query::miss::MissQuery;
use super::query::outcome::CookieOutcome;
use super::query::tuning::{CLAIM_NS, HOLD_NS};
use crate::drop_reason::DropReason;
use timers::{NEVER, Timers};

/// The end of a list of packets.
const NONE: usize = usize::MAX;

/// The maximum number of waiting fragments of one packet. A 64 KiB packet has 54 fragments at the smallest IPv6 MTU.
const MAX_FRAGMENTS: usize = 64;

/// The event that a flow is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WaitFor {
    /// The result of a query.
    Answer,
    /// The release of a lock in the session table.
    Lock,
    /// The backend's reply to a probe, which may show that the segments belong to the session.
    Backend,
    /// Room for another session under the connection limits. The value is `None` for a SYN. For a handshake in
    /// progress, it is the backend that was already chosen.
    Capacity(Option<BackendId>),
}

/// A flow whose packets wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flow {
    pub(crate) key: FlowKey,
    pub(crate) wait_for: WaitFor,
    /// The flow's query, whose ID also identifies the flow.
    pub(crate) query: MissQuery,
    /// The time at which the packets began to wait.
    pub(crate) since_ns: u64,
    /// The number of queries for these packets, and the time of the last one.
    pub(crate) queries: u8,
    pub(crate) queried_ns: u64,
    /// Whether the query is charged to the query budget only if it finds nothing, rather than when it starts.
    pub(crate) is_on_credit: bool,
    pub(crate) claim: Option<CookieOutcome>,
    /// Whether the packets have waited for a probe's reply. They do so only once, because they could otherwise
    /// circulate between that wait and a query.
    pub(crate) was_kept: bool,
    /// For a cookie session, the time at which to send the next SYN to the backend. `None` means that the SYN is sent
    /// after the query has a result.
    pub(crate) next_syn_ns: Option<u64>,
    pub(crate) packets: usize,
    first: usize,
    last: usize,
}

impl Flow {
    pub(crate) fn new(query: MissQuery, wait_for: WaitFor, since_ns: u64) -> Flow {
        Flow {
            key: query.key,
            wait_for,
            query,
            since_ns,
            queries: 0,
            queried_ns: 0,
            is_on_credit: false,
            claim: None,
            was_kept: wait_for == WaitFor::Backend,
            next_syn_ns: None,
            packets: 0,
            first: NONE,
            last: NONE,
        }
    }

    /// Whether the flow has waited so long that either its query's result was lost or the worker has stalled.
    pub(crate) fn is_overdue(&self, now_ns: u64) -> bool {
        let claim_ns = self.query.kind.cookie().map_or(0, |_| CLAIM_NS);
        now_ns >= self.since_ns.max(self.queried_ns) + HOLD_NS + claim_ns
    }
}

/// A packet's buffer.
#[derive(Default)]
pub(crate) struct Buffer {
    pub(crate) data: Box<[u8]>,
    pub(crate) len: usize,
    index: usize,
    next: usize,
}

pub(crate) struct WaitingRoom {
    packets: Vec<Buffer>,
    flows: Vec<Option<Flow>>,
    by_key: HashMap<FlowKey, usize, RandomState>,
    free_packets: Vec<usize>,
    free_flows: Vec<usize>,
    used_packets: usize,
    fragments: usize,
    packets_per_flow: usize,
    serial: u32,
    /// The time at which each flow is checked next.
    pub(crate) checks: Timers,
    /// The time at which each flow's query is sent.
    pub(crate) queries: Timers,
}

impl WaitingRoom {
    pub(crate) fn new(config: &CoreConfig, hasher: RandomState) -> WaitingRoom {
        let [packets, flows] =
            [config.waiting_packets, config.waiting_flows].map(|n| n.clamp(1, 1 << 20) as usize);
        let data = || vec![0; HEADROOM + config.waiting_bytes as usize].into();
        WaitingRoom {
            packets: (0..packets)
                .map(|index| Buffer { data: data(), len: 0, index, next: NONE })
                .collect(),
            flows: vec![None; flows],
            // Reserve twice the capacity, because a map that is at most half full reclaims its deleted entries without
            // allocating.
            by_key: HashMap::with_capacity_and_hasher(2 * flows + 2, hasher),
            free_packets: (0..packets).rev().collect(),
            free_flows: (0..flows).rev().collect(),
            used_packets: 0,
            fragments: 0,
            packets_per_flow: config.waiting_packets_per_flow.max(1) as usize,
            serial: 0,
            checks: Timers::new(flows),
            queries: Timers::new(flows),
        }
    }

    /// The number of waiting packets.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.used_packets
    }

    /// Whether the room is at least `quarters` quarters full, measured either in packets or in flows.
    pub(crate) fn is_filled(&self, quarters: usize) -> bool {
        4 * self.used_packets >= self.packets.len() * quarters
            || 4 * self.by_key.len() >= self.flows.len() * quarters
    }

    pub(crate) fn contains(&self, key: &FlowKey) -> bool {
        self.by_key.contains_key(key)
    }

    pub(crate) fn get(&self, key: &FlowKey) -> Option<&Flow> {
        self.flows.get(*self.by_key.get(key)?)?.as_ref()
    }

    /// The flow with this ID, if it still waits.
    pub(crate) fn by_id(&mut self, id: u64) -> Option<&mut Flow> {
        self.flows.get_mut(id as u32 as usize)?.as_mut().filter(|flow| flow.query.id == id)
    }

    /// Schedules an immediate check of this flow, if it is in the waiting room.
    pub(crate) fn wake(&mut self, key: &FlowKey) {
        if let Some(id) = self.get(key).map(|flow| flow.query.id) {
            self.checks.set(id, 0);
        }
    }

    /// The part of the waiting room that packets may occupy while they wait at a connection limit. It is only a
    /// quarter, because these packets stay long and are easy to forge.
    fn held_share(&self) -> usize {
        self.packets.len().min(self.flows.len()) / 4
    }

    /// Whether this client may have one more flow waiting at a connection limit. One client may use a quarter of
    /// `held_share`.
    pub(crate) fn may_hold(&self, client: &Addr) -> bool {
        self.used_packets < self.held_share()
            && self.by_key.keys().filter(|key| key.src == *client).count() < self.held_share() / 4
    }

    /// Checks whether the limits allow `flow` to queue another packet.
    fn check_limits(&self, flow: &Flow) -> Result<(), DropReason> {
        if flow.key.is_fragment() {
            let is_full = flow.packets >= MAX_FRAGMENTS || self.fragments >= self.packets.len() / 4;
            return if is_full { Err(DropReason::FragmentRoomFull) } else { Ok(()) };
        }
        let is_crowded = match flow.wait_for {
            WaitFor::Capacity(_) => self.used_packets >= self.held_share(),
            // Reserve half of the buffers for each flow's first packet, so that a few busy flows cannot delay the
            // queries of other flows.
            WaitFor::Answer | WaitFor::Backend => {
                self.used_packets - self.by_key.len() >= self.packets.len() / 2
            }
            WaitFor::Lock => false,
        };
        if flow.packets >= self.packets_per_flow || flow.packets > 0 && is_crowded {
            Err(DropReason::WaitingFlowFull)
        } else {
            Ok(())
        }
    }

    /// Appends a copy of the packet to its flow's queue. If the flow is not in the waiting room yet, inserts `new` and
    /// returns the new flow's ID.
    pub(crate) fn park(&mut self, new: &Flow, bytes: &[u8]) -> Result<Option<u64>, DropReason> {
        self.check_limits(self.get(&new.key).unwrap_or(new))?;
        let index = self.by_key.get(&new.key).or(self.free_flows.last());
        let (Some(&index), Some(&at)) = (index, self.free_packets.last()) else {
            return Err(DropReason::WaitingRoomFull);
        };
        let (Some(entry), Some(packet)) = (self.flows.get_mut(index), self.packets.get_mut(at))
        else {
            return Err(DropReason::Internal);
        };
        let buffer = packet.data.get_mut(HEADROOM..HEADROOM + bytes.len());
        buffer.ok_or(DropReason::ParkTooLarge)?.copy_from_slice(bytes);
        (packet.len, packet.next) = (bytes.len(), NONE);
        self.free_packets.pop();
        self.used_packets += 1;
        self.fragments += usize::from(new.key.is_fragment());
        let flow = entry.get_or_insert(*new);
        flow.packets += 1;
        if let Some(previous) = self.packets.get_mut(std::mem::replace(&mut flow.last, at)) {
            previous.next = at;
            if matches!(flow.wait_for, WaitFor::Capacity(_)) {
                self.checks.set(flow.query.id, 0);
            }
            return Ok(None);
        }
        self.free_flows.pop();
        self.by_key.insert(new.key, index);
        self.serial = self.serial.wrapping_add(1);
        (flow.first, flow.query.id) = (at, u64::from(self.serial) << 32 | index as u64);
        Ok(Some(flow.query.id))
    }

    /// Takes a flow out of the room. The caller must then take all of its packets with [`Self::take`].
    pub(crate) fn detach(&mut self, key: &FlowKey) -> Option<Flow> {
        let index = self.by_key.remove(key)?;
        let flow = self.flows.get_mut(index)?.take()?;
        self.free_flows.push(index);
        self.checks.set(flow.query.id, NEVER);
        self.queries.set(flow.query.id, NEVER);
        self.fragments -= if key.is_fragment() { flow.packets } else { 0 };
        Some(flow)
    }

    /// The frame that has waited longest among those with this key.
    pub(crate) fn first_packet(&self, key: &FlowKey) -> Option<&[u8]> {
        let packet = self.packets.get(self.get(key)?.first)?;
        packet.data.get(HEADROOM..HEADROOM + packet.len)
    }

    /// Takes the next packet of a detached flow. The caller must return the buffer with [`Self::recycle`].
    pub(crate) fn take(&mut self, flow: &mut Flow) -> Option<Buffer> {
        let packet = std::mem::take(self.packets.get_mut(flow.first)?);
        flow.first = packet.next;
        self.used_packets -= 1;
        Some(packet)
    }

    pub(crate) fn recycle(&mut self, packet: Buffer) {
        if let Some(place) = self.packets.get_mut(packet.index) {
            self.free_packets.push(packet.index);
            *place = packet;
        }
    }
}

#[cfg(test)]
mod tests;
