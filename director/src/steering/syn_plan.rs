//! Encodes the *plan*: the listeners whose SYNs the XDP program handles without a session, and their backends. The
//! layouts are those of `bpf/syn_defence.h`. If a listener does not fit in the plan, the workers handle its SYNs.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{BackendId, GroupId};
use holdfast_schema::config::Scheduler;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::ForwardingMode;

use crate::counter_slots::CounterSlots;
use crate::rewrite::Rewrite;
use crate::tables::{ForwardingTables, ListenerEntry, hop_of_flow};

pub(super) const SYN_LISTENERS: usize = 1_024;
pub(super) const SYN_TARGETS: usize = 4_096;
pub(super) const SYN_SLOTS: usize = 524_288;
pub(super) const SYN_PAGES: usize = 16_384;

/// The field offsets and the total length of `struct syn_plan`, all in words.
pub(super) mod offset {
    pub const VERSION: usize = 0;
    pub const COOKIE_KEY: usize = 1;
    pub const HASH_KEY: usize = 4;
    pub const LISTENERS: usize = 6;
    pub const TARGETS: usize = LISTENERS + super::SYN_LISTENERS * 3;
    pub const SLOTS: usize = TARGETS + super::SYN_TARGETS * 8;
    pub const END: usize = SLOTS + super::SYN_SLOTS / 4;
}

/// A VIP and the high byte of a port.
pub(super) type PageKey = [u8; 20];

/// Maps the low byte of a port number to the index of that port's listener in the plan.
pub(super) type Page = [u16; 256];

const NO_LISTENER: u16 = u16::MAX;

#[derive(Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) listeners: Vec<[u32; 6]>,
    pub(super) targets: Vec<[u8; 64]>,
    pub(super) slots: Vec<u16>,
    pub(super) pages: BTreeMap<PageKey, Page>,
    /// The position of each group's Maglev table in `slots`.
    first_slots: BTreeMap<GroupId, usize>,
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

/// Encodes `struct syn_target`, unless the backend's next hop is unresolved.
fn target(
    tables: &ForwardingTables,
    counters: &CounterSlots,
    listener: &ListenerEntry,
    id: BackendId,
) -> Option<[u8; 64]> {
    let backend = tables.backend(id)?;
    let vip = listener.vip;
    let key = FlowKey { src: vip, dst: vip, src_port: 0, dst_port: 0, protocol: Protocol::Tcp };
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
    /// Builds the plan for the listeners in `defended`, in that order. Each element is an index into
    /// `tables.listeners()`.
    pub(super) fn new(
        tables: &ForwardingTables,
        counters: &CounterSlots,
        defended: &[usize],
    ) -> Plan {
        let mut plan = Plan::default();
        for (index, position) in (0..).zip(defended) {
            let listener = &tables.listeners()[*position];
            let entry = match listener.mode {
                ForwardingMode::FullNat => {
                    Some([listener.id.0, offer(tables, listener), 0, 0, 0, 0])
                }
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
                let index = index.filter(|index| plan.listeners[*index] != [0; 6]);
                page[usize::from(listener.port as u8)] = index.map_or(NO_LISTENER, |i| i as u16);
            }
        }
        plan
    }

    /// Whether the plan still has each listener's current window and MSS (see `offer`). These can change while the
    /// tables stay the same.
    pub(super) fn has_current_offers(&self, tables: &ForwardingTables, defended: &[usize]) -> bool {
        let listeners = defended.iter().map(|position| &tables.listeners()[*position]);
        listeners.zip(&self.listeners).all(|(listener, [_, planned, ..])| {
            listener.mode != ForwardingMode::FullNat || *planned == offer(tables, listener)
        })
    }

    fn add_ports(&mut self, listener: &ListenerEntry, index: u16) {
        for range in listener.ports.ranges() {
            for base in (range.start() & 0xff00..=*range.end()).step_by(256) {
                if self.pages.len() == SYN_PAGES {
                    return;
                }
                let first = range.start().saturating_sub(base);
                let last = (range.end() - base).min(255);
                let page = self.pages.entry(page_key(&listener.vip, base));
                page.or_insert([NO_LISTENER; 256])[first.into()..=last.into()].fill(index);
            }
        }
    }

    /// Adds a listener's Maglev table and backends, and returns its `struct syn_listener`.
    fn add_backends(
        &mut self,
        tables: &ForwardingTables,
        counters: &CounterSlots,
        listener: &ListenerEntry,
    ) -> Option<[u32; 6]> {
        let schedule = listener.schedule()?;
        let group = listener.group?;
        let options = &listener.options;
        let slots = schedule.slots();
        let first_target = self.targets.len();
        let first_slot = self.first_slots.get(&group).copied().unwrap_or(self.slots.len());
        let fits = first_slot + slots.len() <= SYN_SLOTS
            && first_target + schedule.eligible().len() <= SYN_TARGETS;
        // Leave listeners with `mss` to the workers, because the XDP program does not edit a SYN's TCP options.
        if !fits || slots.is_empty() || options.mss.is_some() || !options.fast_lane {
            return None;
        }
        if self.first_slots.insert(group, first_slot).is_none() {
            self.slots.extend_from_slice(slots);
        }
        // Use an all-zero target for a backend that cannot be encoded. Its MTU of 0 makes the XDP program pass that
        // backend's SYNs to the workers.
        let encode = |(id, _): &_| target(tables, counters, listener, *id).unwrap_or([0; 64]);
        self.targets.extend(schedule.eligible().iter().map(encode));
        let port_mask = if options.scheduler == Scheduler::SourceHash { 0 } else { 0xffff };
        Some([
            listener.id.0,
            0,
            slots.len() as u32,
            first_slot as u32,
            first_target as u32,
            port_mask,
        ])
    }
}
