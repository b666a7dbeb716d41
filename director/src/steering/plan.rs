//! Encodes a *plan*: the listeners whose SYNs or UDP requests the BPF program handles without a session, and their
//! backends. The layouts are those of `bpf/plan.h`. If a listener does not fit in a plan, the workers handle its packets.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{BackendId, GroupId};
use holdfast_schema::config::Scheduler;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::ForwardingMode;
use zerocopy::{Immutable, IntoBytes};

use crate::counter_slots::CounterSlots;
use crate::fast_lane::requests::kind_number;
use crate::rewrite::{Rewrite, own_lip};
use crate::tables::{ForwardingTables, ListenerEntry, RequestService, hop_of_flow};

pub(super) const PLAN_LISTENERS: usize = 1_024;
pub(super) const PLAN_TARGETS: usize = 4_096;
pub(super) const PLAN_SLOTS: usize = 524_288;
pub(super) const PLAN_PAGES: usize = 16_384;

/// The field offsets and the total length of `struct plan`, all in words.
pub(super) mod offset {
    pub const VERSION: usize = 0;
    pub const COOKIE_KEY: usize = 1;
    pub const HASH_KEY: usize = 4;
    pub const LISTENERS: usize = 6;
    pub const TARGETS: usize = LISTENERS + super::PLAN_LISTENERS * 4;
    pub const SLOTS: usize = TARGETS + super::PLAN_TARGETS * 8;
    pub const END: usize = SLOTS + super::PLAN_SLOTS / 4;
}

/// A VIP and the high byte of a port.
pub(super) type PageKey = [u8; 20];

/// Maps the low byte of a port number to the index of that port's listener in the plan.
pub(super) type Page = [u16; 256];

const NO_LISTENER: u16 = u16::MAX;

/// `struct plan_listener`.
#[derive(Clone, Copy, Default, PartialEq, Eq, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct PlanListener {
    id: u32,
    offer: u32,
    slots: u32,
    first_slot: u32,
    first_target: u32,
    port_mask: u32,
    kind: u8,
    has_lists: bool,
    rotates: bool,
    unused: u8,
    turn_slot: u16,
    reply_mtu: u16,
}

#[derive(Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) listeners: Vec<PlanListener>,
    pub(super) targets: Vec<[u8; 64]>,
    pub(super) slots: Vec<u16>,
    pub(super) pages: BTreeMap<PageKey, Page>,
    /// The position in `slots` of each group's Maglev table, and of its table of turns.
    first_slots: BTreeMap<(GroupId, bool), usize>,
}

fn page_key(vip: &Addr, port: u16) -> PageKey {
    let mut key = [0; 20];
    key[..16].copy_from_slice(&vip.0);
    key[16..].copy_from_slice(&u32::from(port >> 8).to_ne_bytes());
    key
}

/// Encodes the window and the MSS that a listener advertises when it sends a SYN cookie.
fn offer(tables: &ForwardingTables, listener: &ListenerEntry) -> u32 {
    u32::from(listener.flood.offer.window()) << 16 | u32::from(tables.cookie_mss(listener))
}

/// Encodes `struct plan_target`, unless the backend's next hop is unresolved, or its packets need more than a
/// translation within one address family.
fn target(
    tables: &ForwardingTables,
    counters: &CounterSlots,
    listener: &ListenerEntry,
    id: BackendId,
) -> Option<[u8; 64]> {
    let backend = tables.backend(id)?;
    let vip = listener.vip;
    // A translation keeps the source of this key, which with full NAT is the LIP.
    let src = match listener.mode {
        ForwardingMode::FullNat if backend.addr.is_v4() != vip.is_v4() => return None,
        ForwardingMode::FullNat => own_lip(tables, &vip)?,
        _ => vip,
    };
    let key = FlowKey { src, dst: vip, src_port: 0, dst_port: 0, protocol: listener.protocol };
    let resolved = hop_of_flow(
        tables.routes().resolved_hops(&backend.addr),
        &FlowKey { src: backend.addr, ..key },
    )?;
    let Rewrite { hop, src, dst, action, .. } =
        Rewrite::compile(&listener.direction(&key, backend), tables, |_| Some(resolved)).ok()?;
    let fields: [&[u8]; 11] = [
        &hop.dst_mac,
        &hop.src_mac,
        &hop.mtu.to_ne_bytes(),
        &u16::from(hop.port()).to_ne_bytes(),
        &src.0,
        &dst.0,
        &id.0.to_ne_bytes(),
        &listener.backend_port(backend, 0).to_ne_bytes(),
        &counters.slot_for(listener.id, Some(id)).0.to_ne_bytes(),
        &(action as u32).to_ne_bytes(),
        &u32::from(!dst.is_v4()).to_ne_bytes(),
    ];
    fields.concat().try_into().ok()
}

impl Plan {
    /// Builds the plan for the SYNs of the listeners in `defended`, in that order. Each element is an index into
    /// `tables.listeners()`.
    pub(super) fn for_syns(
        tables: &ForwardingTables,
        counters: &CounterSlots,
        defended: &[usize],
    ) -> Plan {
        let mut plan = Plan::default();
        for (index, position) in (0..).zip(defended) {
            let listener = &tables.listeners()[*position];
            let entry = match listener.mode {
                ForwardingMode::FullNat => Some(PlanListener {
                    id: listener.id.0,
                    offer: offer(tables, listener),
                    ..PlanListener::default()
                }),
                // The XDP program does not edit a SYN's TCP options.
                _ if listener.options.mss.is_some() || !listener.options.fast_lane => None,
                _ => plan.add_backends(tables, counters, listener),
            };
            plan.listeners.push(entry.unwrap_or_default());
            if entry.is_some() {
                plan.add_ports(listener, index);
            }
        }
        // A single-port listener takes precedence over a port range, so overwrite the entry of its port. Do so even for
        // a listener outside the plan, because its SYNs would otherwise get the range's flood defence.
        for (position, listener) in tables.listeners().iter().enumerate() {
            if listener.protocol == Protocol::Tcp
                && listener.options.ports.is_none()
                && let Some(page) = plan.pages.get_mut(&page_key(&listener.vip, listener.port))
            {
                let index = defended.binary_search(&position).ok();
                let index = index.filter(|index| plan.listeners[*index] != PlanListener::default());
                page[usize::from(listener.port as u8)] = index.map_or(NO_LISTENER, |i| i as u16);
            }
        }
        plan
    }

    /// Builds the plan for UDP requests.
    pub(super) fn for_requests(
        tables: &ForwardingTables,
        counters: &CounterSlots,
        services: &[RequestService],
    ) -> Plan {
        let mut plan = Plan::default();
        let reply_mtu = if services.is_empty() { 0 } else { tables.routes().smallest_mtu() };
        for service in services.iter().take(PLAN_LISTENERS) {
            let listener = &tables.listeners()[service.listener];
            let Some(entry) = plan.add_backends(tables, counters, listener) else { continue };
            let index = plan.listeners.len() as u16;
            plan.listeners.push(PlanListener {
                kind: kind_number(service.kind),
                has_lists: tables.access().filter_id(&listener.vip).is_some(),
                turn_slot: if entry.rotates { counters.slot_for(listener.id, None).0 } else { 0 },
                reply_mtu,
                ..entry
            });
            for port in service.ports(tables) {
                if plan.pages.len() < PLAN_PAGES {
                    let page = plan.pages.entry(page_key(&listener.vip, port));
                    page.or_insert([NO_LISTENER; 256])[usize::from(port as u8)] = index;
                }
            }
        }
        plan
    }

    /// Whether the plan still has each listener's current window and MSS (see `offer`). These can change while the
    /// tables stay the same.
    pub(super) fn has_current_offers(&self, tables: &ForwardingTables, defended: &[usize]) -> bool {
        let listeners = defended.iter().map(|position| &tables.listeners()[*position]);
        listeners.zip(&self.listeners).all(|(listener, planned)| {
            listener.mode != ForwardingMode::FullNat || planned.offer == offer(tables, listener)
        })
    }

    fn add_ports(&mut self, listener: &ListenerEntry, index: u16) {
        for range in listener.ports.ranges() {
            for base in (range.start() & 0xff00..=*range.end()).step_by(256) {
                if self.pages.len() == PLAN_PAGES {
                    return;
                }
                let first = range.start().saturating_sub(base);
                let last = (range.end() - base).min(255);
                let page = self.pages.entry(page_key(&listener.vip, base));
                page.or_insert([NO_LISTENER; 256])[first.into()..=last.into()].fill(index);
            }
        }
    }

    /// Adds a listener's backends, and the table from which a hash or a turn selects one.
    fn add_backends(
        &mut self,
        tables: &ForwardingTables,
        counters: &CounterSlots,
        listener: &ListenerEntry,
    ) -> Option<PlanListener> {
        let schedule = listener.schedule()?;
        let scheduler = listener.options.scheduler;
        let rotates = scheduler == Scheduler::RoundRobin;
        let table = (listener.group?, rotates);
        let slots = if rotates { schedule.turns() as usize } else { schedule.slots().len() };
        let first_target = self.targets.len();
        let first_slot = self.first_slots.get(&table).copied().unwrap_or(self.slots.len());
        let fits = first_slot + slots <= PLAN_SLOTS
            && first_target + schedule.eligible().len() <= PLAN_TARGETS;
        if !fits || slots == 0 {
            return None;
        }
        if self.first_slots.insert(table, first_slot).is_none() {
            if rotates {
                let turns = (0..schedule.turns()).filter_map(|turn| schedule.in_turn(turn));
                self.slots.extend(turns.map(|index| index as u16));
            } else {
                self.slots.extend_from_slice(schedule.slots());
            }
        }
        // Use an all-zero target for a backend that cannot be encoded. Its MTU of 0 makes the BPF program pass that
        // backend's packets to the workers.
        let encode = |(id, _): &_| target(tables, counters, listener, *id).unwrap_or([0; 64]);
        self.targets.extend(schedule.eligible().iter().map(encode));
        Some(PlanListener {
            id: listener.id.0,
            slots: slots as u32,
            first_slot: first_slot as u32,
            first_target: first_target as u32,
            port_mask: if scheduler == Scheduler::SourceHash { 0 } else { 0xffff },
            rotates,
            ..PlanListener::default()
        })
    }
}
