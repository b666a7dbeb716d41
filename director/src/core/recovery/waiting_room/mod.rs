//! The waiting room holds packets of unknown sessions until a query to the other directors finds their session.
//!
//! The room limits the number of packets, the number of flows, the number of packets per flow, and the packet size. The
//! caller limits the waiting time. All memory is allocated at startup. The packets of a flow form a linked list, called
//! a chain, and leave in order of arrival.

use ahash::RandomState;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::session::Incarnation;

use super::fetch::next_bulk_fetch_ns;
use super::miss::{MissKind, MissQuery};
use super::revalidation::StaleRecord;
use crate::core::cookies::Claim;
use crate::core::packet::frame::HEADROOM;
use crate::drop_reason::DropReason;
use crate::session::Slot;

/// The null index of a packet or flow.
const NONE: u32 = u32::MAX;

/// The maximum number of waiting fragments of one packet. A 64 KiB packet has 54 fragments at the smallest IPv6 MTU.
const MAX_FRAGMENTS: u32 = 64;

/// Fragments are easy to forge, so they may fill at most the room's capacity divided by this number.
const FRAGMENT_SHARE_DIVISOR: u32 = 4;

/// Packets that wait for capacity stay long and are easy to forge. They are accepted only while the room is filled to
/// less than its capacity divided by this number. One client gets the same fraction of that share.
const HELD_SHARE_DIVISOR: usize = 4;

/// The event that a flow is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) enum WaitFor {
    /// The answer to a query.
    Answer,
    /// The release of a lock in the session table.
    Lock,
    /// Capacity under the limits on open sessions. The value is the backend of a handshake in progress, or `None` for a
    /// SYN.
    Capacity(Option<BackendId>),
}

struct Packet {
    data: Box<[u8]>,
    len: u32,
    next: u32,
}

struct Flow {
    key: FlowKey,
    kind: MissKind,
    wait_for: WaitFor,
    id: u64,
    since_ns: u64,
    /// The time at which the flow's query is due, or at which its lock or its limits are next tried.
    next_ns: u64,
    queried: bool,
    /// Whether the query is a [fetch](super::fetch).
    is_fetch: bool,
    /// The key that the query asks for, if it is not the flow's key.
    query_key: Option<FlowKey>,
    /// This director's possibly stale record of the flow's session. It is used unless the query finds a newer record.
    stale: Option<StaleRecord>,
    /// The incarnation of the closed session that a waiting SYN will replace.
    replaced: Option<Incarnation>,
    /// The acknowledgement number of the first waiting segment that does not match this director's half-open session.
    ack: Option<u32>,
    claim: Option<Claim>,
    /// The time at which the SYN of the flow's cookie session is due.
    next_syn_ns: u64,
    first: u32,
    last: u32,
    packets: u32,
    /// The next flow in the same hash bucket or, for an unused record, in the free list.
    hash_next: u32,
    /// The flow's neighbours in the list of all flows, which is ordered by the time at which they began to wait.
    older: u32,
    newer: u32,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct WaitingFlow {
    pub(in crate::core) key: FlowKey,
    pub(in crate::core) kind: MissKind,
    pub(in crate::core) wait_for: WaitFor,
    pub(in crate::core) since_ns: u64,
    pub(in crate::core) next_ns: u64,
    pub(in crate::core) next_syn_ns: u64,
    pub(in crate::core) claim: Option<Claim>,
    pub(in crate::core) packets: u32,
    pub(in crate::core) is_fetch: bool,
    /// The possibly stale session that the flow's packets do not match.
    pub(in crate::core) stale_slot: Option<Slot>,
}

/// The packets of a flow that was taken out of the room. `first` is the index of the next packet to take.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct Chain {
    pub(in crate::core) since_ns: u64,
    /// Whether a query was sent for the flow.
    pub(in crate::core) queried: bool,
    pub(in crate::core) claim: Option<Claim>,
    first: u32,
}

/// A packet that was taken out of the room. The caller must return its buffer with `recycle`.
pub(in crate::core) struct TakenPacket {
    pub(in crate::core) data: Box<[u8]>,
    pub(in crate::core) len: usize,
    index: u32,
}

/// The capacity limits of the waiting room.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) struct RoomSize {
    pub(in crate::core) packets: u32,
    pub(in crate::core) flows: u32,
    pub(in crate::core) packets_per_flow: u32,
    pub(in crate::core) bytes_per_packet: u32,
}

pub(in crate::core) struct WaitingRoom {
    packets: Vec<Packet>,
    flows: Vec<Flow>,
    heads: Vec<u32>,
    hasher: RandomState,
    free_packet: u32,
    free_flow: u32,
    oldest: u32,
    newest: u32,
    used_packets: u32,
    used_flows: u32,
    /// The number of waiting packets that are fragments.
    fragments: u32,
    packets_per_flow: u32,
    next_id: u64,
    /// The number of flows that wait for a lock.
    locked_flows: u32,
    /// No query is due before this time.
    due_ns: u64,
}

impl WaitingRoom {
    pub(in crate::core) fn new(size: RoomSize, hasher: RandomState) -> WaitingRoom {
        let (packets, flows) = (size.packets.clamp(1, 1 << 20), size.flows.clamp(1, 1 << 20));
        let unused_key = FlowKey::new(
            holdfast_schema::flow::Protocol::Tcp,
            ([0, 0, 0, 0], 0).into(),
            ([0, 0, 0, 0], 0).into(),
        );
        let link = |index: u32, count: u32| if index + 1 < count { index + 1 } else { NONE };
        WaitingRoom {
            packets: (0..packets)
                .map(|index| Packet {
                    data: vec![0; HEADROOM + size.bytes_per_packet as usize].into_boxed_slice(),
                    len: 0,
                    next: link(index, packets),
                })
                .collect(),
            flows: (0..flows)
                .map(|index| Flow {
                    key: unused_key,
                    kind: MissKind::Tcp,
                    wait_for: WaitFor::Answer,
                    id: 0,
                    since_ns: 0,
                    next_ns: 0,
                    queried: false,
                    is_fetch: false,
                    query_key: None,
                    stale: None,
                    replaced: None,
                    ack: None,
                    claim: None,
                    next_syn_ns: 0,
                    first: NONE,
                    last: NONE,
                    packets: 0,
                    hash_next: link(index, flows),
                    older: NONE,
                    newer: NONE,
                })
                .collect(),
            heads: vec![NONE; (flows as usize * 2).next_power_of_two()],
            hasher,
            free_packet: 0,
            free_flow: 0,
            oldest: NONE,
            newest: NONE,
            used_packets: 0,
            used_flows: 0,
            fragments: 0,
            packets_per_flow: size.packets_per_flow.max(1),
            next_id: 0,
            locked_flows: 0,
            due_ns: 0,
        }
    }

    #[inline]
    pub(in crate::core) fn len(&self) -> u32 {
        self.used_packets
    }

    pub(in crate::core) fn flows(&self) -> u32 {
        self.used_flows
    }

    fn bucket(&self, key: &FlowKey) -> usize {
        self.hasher.hash_one(key) as usize & (self.heads.len() - 1)
    }

    fn flow(&self, index: u32) -> Option<&Flow> {
        self.flows.get(index as usize)
    }

    fn position(&self, key: &FlowKey) -> Option<u32> {
        let mut index = *self.heads.get(self.bucket(key))?;
        while let Some(flow) = self.flow(index) {
            if flow.key == *key {
                return Some(index);
            }
            index = flow.hash_next;
        }
        None
    }

    fn flow_mut(&mut self, key: &FlowKey) -> Option<&mut Flow> {
        let index = self.position(key)?;
        self.flows.get_mut(index as usize)
    }

    /// Whether the packets or the flows exceed this fraction of their capacity.
    pub(in crate::core) fn is_fuller_than(&self, numerator: usize, denominator: usize) -> bool {
        self.used_packets as usize * denominator > self.packets.len() * numerator
            || self.used_flows as usize * denominator > self.flows.len() * numerator
    }

    /// Whether no further flow can wait.
    pub(in crate::core) fn is_full(&self) -> bool {
        self.free_flow == NONE || self.free_packet == NONE
    }

    pub(in crate::core) fn set_fetch(&mut self, key: &FlowKey, is_fetch: bool) {
        if let Some(flow) = self.flow_mut(key) {
            flow.is_fetch = is_fetch;
        }
    }

    pub(in crate::core) fn is_fetch(&self, key: &FlowKey) -> bool {
        self.position(key).and_then(|index| self.flow(index)).is_some_and(|flow| flow.is_fetch)
    }

    pub(in crate::core) fn set_query_key(&mut self, key: &FlowKey, query_key: FlowKey) {
        if let Some(flow) = self.flow_mut(key) {
            flow.query_key.get_or_insert(query_key);
        }
    }

    pub(in crate::core) fn set_claim(&mut self, key: &FlowKey, claim: Claim) {
        if let Some(flow) = self.flow_mut(key) {
            flow.claim = Some(claim);
        }
    }

    pub(in crate::core) fn postpone_syn(&mut self, key: &FlowKey, until_ns: u64) {
        if let Some(flow) = self.flow_mut(key) {
            flow.next_syn_ns = until_ns;
        }
    }

    /// Whether packets of this flow wait.
    pub(in crate::core) fn contains(&self, key: &FlowKey) -> bool {
        self.used_flows > 0 && self.position(key).is_some()
    }

    /// Whether any flow is waiting for a lock.
    pub(in crate::core) fn waits_for_lock(&self) -> bool {
        self.locked_flows > 0
    }

    /// The time at which a flow began to wait.
    pub(in crate::core) fn since_ns(&self, key: &FlowKey) -> Option<u64> {
        self.position(key).and_then(|index| self.flow(index)).map(|flow| flow.since_ns)
    }

    /// Stores the possibly stale session record that a waiting flow will use unless its query finds a newer record.
    pub(in crate::core) fn set_stale(&mut self, key: &FlowKey, stale: StaleRecord) {
        if let Some(flow) = self.flow_mut(key) {
            flow.stale = Some(stale);
        }
    }

    /// Makes a waiting flow's query ask for a session that is newer than the one that the flow will replace.
    pub(in crate::core) fn set_replaced(&mut self, key: &FlowKey, replaced: Incarnation) {
        if let Some(flow) = self.flow_mut(key) {
            flow.replaced = Some(replaced);
        }
    }

    /// The kind of packet for which a flow waits.
    pub(in crate::core) fn kind_of(&self, key: &FlowKey) -> Option<MissKind> {
        self.position(key).and_then(|index| self.flow(index)).map(|flow| flow.kind)
    }

    /// The possibly stale record of a waiting flow.
    pub(in crate::core) fn stale_of(&self, key: &FlowKey) -> Option<StaleRecord> {
        self.position(key).and_then(|index| self.flow(index)).and_then(|flow| flow.stale)
    }

    /// Records the acknowledgement number that a waiting flow's query carries, unless the query already has one.
    pub(in crate::core) fn set_ack(&mut self, key: &FlowKey, ack: u32) {
        if let Some(flow) = self.flow_mut(key) {
            flow.ack.get_or_insert(ack);
        }
    }

    /// The acknowledgement number that a waiting flow's query carries.
    pub(in crate::core) fn ack_of(&self, key: &FlowKey) -> Option<u32> {
        self.position(key).and_then(|index| self.flow(index)).and_then(|flow| flow.ack)
    }

    pub(in crate::core) fn postpone_query(&mut self, key: &FlowKey, from_ns: u64) {
        if let Some(flow) = self.flow_mut(key)
            && flow.wait_for == WaitFor::Answer
        {
            flow.next_ns = from_ns;
        }
    }

    /// Postpones the retry of a flow that waits for a lock or for capacity.
    pub(in crate::core) fn postpone_retry(&mut self, key: &FlowKey, until_ns: u64) {
        if let Some(flow) = self.flow_mut(key)
            && flow.wait_for != WaitFor::Answer
        {
            flow.next_ns = until_ns;
        }
    }

    /// Sets the time at which a flow began to wait.
    pub(in crate::core) fn restart_wait(&mut self, key: &FlowKey, now_ns: u64) {
        if let Some(flow) = self.flow_mut(key) {
            flow.since_ns = now_ns;
        }
    }

    fn held_share(&self) -> usize {
        self.packets.len().min(self.flows.len()) / HELD_SHARE_DIVISOR
    }

    /// Whether another flow of this client may wait for capacity.
    pub(in crate::core) fn may_hold(&self, client: &Addr) -> bool {
        let flows = std::iter::successors(self.flow(self.oldest), |flow| self.flow(flow.newer));
        let of_client = flows.filter(|flow| flow.key.src == *client);
        (self.used_packets as usize) < self.held_share()
            && of_client.count() < self.held_share() / HELD_SHARE_DIVISOR
    }

    /// Copies a packet into the room, at the end of its flow's chain.
    pub(in crate::core) fn park(
        &mut self,
        key: &FlowKey,
        kind: MissKind,
        wait_for: WaitFor,
        since_ns: u64,
        bytes: &[u8],
    ) -> Result<(), DropReason> {
        let known = self.position(key);
        let packets = known.and_then(|index| self.flow(index)).map_or(0, |flow| flow.packets);
        let fragment = kind == MissKind::Fragment;
        if fragment {
            let max_fragments = self.packets.len() as u32 / FRAGMENT_SHARE_DIVISOR;
            if packets >= MAX_FRAGMENTS || self.fragments >= max_fragments {
                return Err(DropReason::FragmentRoomFull);
            }
        } else if packets >= self.packets_per_flow {
            return Err(DropReason::WaitingFlowFull);
        }
        let is_held = |flow: &Flow| matches!(flow.wait_for, WaitFor::Capacity(_));
        if known.and_then(|index| self.flow(index)).is_some_and(is_held)
            && self.used_packets as usize >= self.held_share()
        {
            return Err(DropReason::WaitingFlowFull);
        }
        // Half of the buffers are kept for first packets, so that a few busy flows cannot delay the other fetches.
        if known.and_then(|index| self.flow(index)).is_some_and(|flow| flow.is_fetch)
            && self.used_packets.saturating_sub(self.used_flows) as usize >= self.packets.len() / 2
        {
            return Err(DropReason::WaitingFlowFull);
        }
        let packet_index = self.free_packet;
        let Some(packet) = self.packets.get_mut(packet_index as usize) else {
            return Err(DropReason::WaitingRoomFull);
        };
        if bytes.len() + HEADROOM > packet.data.len() {
            return Err(DropReason::ParkTooLarge);
        }
        let flow_index = match known {
            Some(index) => index,
            None => self
                .insert_flow(key, kind, wait_for, since_ns)
                .ok_or(DropReason::WaitingRoomFull)?,
        };
        let (Some(packet), Some(flow)) =
            (self.packets.get_mut(packet_index as usize), self.flows.get_mut(flow_index as usize))
        else {
            return Err(DropReason::Internal);
        };
        self.free_packet = packet.next;
        packet.next = NONE;
        packet.len = bytes.len() as u32;
        if let Some(to) = packet.data.get_mut(HEADROOM..HEADROOM + bytes.len()) {
            to.copy_from_slice(bytes);
        }
        if wait_for == WaitFor::Answer && flow.wait_for == WaitFor::Lock {
            // The flow was waiting for a lock, but its session has turned out to be unknown, so it now needs a query.
            (flow.wait_for, flow.next_ns) = (WaitFor::Answer, 0);
            self.locked_flows -= 1;
            self.due_ns = 0;
        }
        if flow.kind == MissKind::IcmpError {
            flow.kind = kind;
        }
        flow.packets += 1;
        self.fragments += u32::from(fragment);
        let before = std::mem::replace(&mut flow.last, packet_index);
        match self.packets.get_mut(before as usize) {
            Some(before) => before.next = packet_index,
            None => flow.first = packet_index,
        }
        self.used_packets += 1;
        Ok(())
    }

    fn insert_flow(
        &mut self,
        key: &FlowKey,
        kind: MissKind,
        wait_for: WaitFor,
        since_ns: u64,
    ) -> Option<u32> {
        let (index, bucket) = (self.free_flow, self.bucket(key));
        let (newest, id) = (self.newest, self.next_id << 32 | u64::from(index));
        let head = self.heads.get_mut(bucket)?;
        let flow = self.flows.get_mut(index as usize)?;
        self.free_flow = flow.hash_next;
        *flow = Flow {
            key: *key,
            kind,
            wait_for,
            id,
            since_ns,
            next_ns: 0,
            queried: false,
            is_fetch: false,
            query_key: None,
            stale: None,
            replaced: None,
            ack: None,
            claim: None,
            next_syn_ns: 0,
            first: NONE,
            last: NONE,
            packets: 0,
            hash_next: std::mem::replace(head, index),
            older: newest,
            newer: NONE,
        };
        match self.flows.get_mut(newest as usize) {
            Some(newest) => newest.newer = index,
            None => self.oldest = index,
        }
        self.newest = index;
        self.used_flows += 1;
        match wait_for {
            WaitFor::Lock => self.locked_flows += 1,
            WaitFor::Answer => self.due_ns = 0,
            WaitFor::Capacity(_) => {}
        }
        self.next_id = (self.next_id + 1) & u64::from(u32::MAX);
        Some(index)
    }

    /// Takes a flow out of the room. The caller must then take the flow's packets one by one with [`Self::take`].
    pub(in crate::core) fn detach(&mut self, key: &FlowKey) -> Option<Chain> {
        let index = self.position(key)?;
        let bucket = self.bucket(key);
        let flow = self.flow(index)?;
        let (hash_next, older, newer) = (flow.hash_next, flow.older, flow.newer);
        let chain = Chain {
            since_ns: flow.since_ns,
            queried: flow.queried,
            claim: flow.claim,
            first: flow.first,
        };
        // Unlink the flow from its hash chain.
        let head = self.heads.get_mut(bucket)?;
        if *head == index {
            *head = hash_next;
        } else {
            let mut before = *head;
            while let Some(flow) = self.flows.get_mut(before as usize) {
                if flow.hash_next == index {
                    flow.hash_next = hash_next;
                    break;
                }
                before = flow.hash_next;
            }
        }
        // Unlink the flow from the list by age.
        match self.flows.get_mut(older as usize) {
            Some(older) => older.newer = newer,
            None => self.oldest = newer,
        }
        match self.flows.get_mut(newer as usize) {
            Some(newer) => newer.older = older,
            None => self.newest = older,
        }
        let free = std::mem::replace(&mut self.free_flow, index);
        let flow = self.flows.get_mut(index as usize)?;
        flow.hash_next = free;
        flow.id = u64::MAX;
        self.used_flows -= 1;
        self.locked_flows -= u32::from(flow.wait_for == WaitFor::Lock);
        if flow.kind == MissKind::Fragment {
            self.fragments -= flow.packets;
        }
        Some(chain)
    }

    /// The frame that has waited longest among those with this key.
    pub(in crate::core) fn first_packet(&self, key: &FlowKey) -> Option<&[u8]> {
        let packet = self.packets.get(self.flow(self.position(key)?)?.first as usize)?;
        packet.data.get(HEADROOM..HEADROOM + packet.len as usize)
    }

    pub(in crate::core) fn take(&mut self, chain: &mut Chain) -> Option<TakenPacket> {
        let index = chain.first;
        let packet = self.packets.get_mut(index as usize)?;
        chain.first = packet.next;
        self.used_packets -= 1;
        // `mem::take` leaves an empty box in place of the buffer, which needs no allocation.
        Some(TakenPacket {
            data: std::mem::take(&mut packet.data),
            len: packet.len as usize,
            index,
        })
    }

    /// Returns a packet's buffer to the room's free list.
    pub(in crate::core) fn recycle(&mut self, taken: TakenPacket) {
        if let Some(packet) = self.packets.get_mut(taken.index as usize) {
            packet.data = taken.data;
            packet.next = std::mem::replace(&mut self.free_packet, taken.index);
        }
    }

    /// The flow of query `id`, if it is still waiting.
    pub(in crate::core) fn key_of_query(&self, id: u64) -> Option<FlowKey> {
        self.flow(id as u32).filter(|flow| flow.id == id).map(|flow| flow.key)
    }

    /// Makes query `id` due again. A cookie's claim would otherwise never be repeated.
    pub(in crate::core) fn repeat_query(&mut self, id: u64, at_ns: u64) {
        if let Some(key) = self.key_of_query(id) {
            self.postpone_query(&key, at_ns);
            self.due_ns = self.due_ns.min(at_ns);
        }
    }

    /// Calls `emit` for every flow whose query is due, oldest first. Queries are repeated every `repeat_ns`.
    pub(in crate::core) fn for_each_due_query(
        &mut self,
        now_ns: u64,
        repeat_ns: u64,
        mut emit: impl FnMut(MissQuery, bool),
    ) {
        if now_ns < self.due_ns {
            return;
        }
        let (mut index, mut next_ns) = (self.oldest, u64::MAX);
        while let Some(flow) = self.flows.get_mut(index as usize) {
            if flow.wait_for == WaitFor::Answer {
                if flow.next_ns <= now_ns {
                    let known = flow.stale.map(|stale| stale.incarnation).or(flow.replaced);
                    let (id, key, kind) = (flow.id, flow.query_key.unwrap_or(flow.key), flow.kind);
                    let ack = flow.ack.filter(|_| known.is_none());
                    emit(MissQuery { id, key, kind, known, ack }, flow.queried);
                    flow.queried = true;
                    flow.next_ns = match kind {
                        MissKind::Cookie(_) => u64::MAX,
                        MissKind::Udp if flow.is_fetch => next_bulk_fetch_ns(now_ns + repeat_ns),
                        _ if kind == MissKind::Connect || flow.is_fetch => {
                            now_ns + (now_ns.saturating_sub(flow.since_ns) / 2).max(repeat_ns)
                        }
                        _ => now_ns + repeat_ns,
                    };
                }
                next_ns = next_ns.min(flow.next_ns);
            }
            index = flow.newer;
        }
        self.due_ns = next_ns;
    }

    /// Appends the waiting flows to `list`, oldest first, until `list` reaches its capacity.
    pub(in crate::core) fn list(&self, list: &mut Vec<WaitingFlow>) {
        let mut index = self.oldest;
        while let Some(flow) = self.flow(index)
            && list.len() < list.capacity()
        {
            list.push(WaitingFlow {
                key: flow.key,
                kind: flow.kind,
                wait_for: flow.wait_for,
                since_ns: flow.since_ns,
                next_ns: flow.next_ns,
                next_syn_ns: flow.next_syn_ns,
                claim: flow.claim,
                packets: flow.packets,
                is_fetch: flow.is_fetch,
                stale_slot: flow.stale.map(|stale| stale.slot),
            });
            index = flow.newer;
        }
    }
}

#[cfg(test)]
mod tests;
