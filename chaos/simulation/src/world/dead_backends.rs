//! Switches the machines of backends off and on, and checks that their clients move.
//!
//! A connection is *doomed* if its SYN went to a machine that was off, or that went off later. No balancer can save it, so
//! its end is no loss. UDP flows, and connections that begin after the health check has failed, must be served.

use std::collections::{BTreeMap, BTreeSet};

use super::World;
use super::coverage::CoveragePoint;
use super::rules::Rule;
use super::trace::FlowId;
use crate::director::frame;
use crate::plan::{Fault, Plan};

/// The time, in microseconds, in which a health check notices a change.
const CHECK_US: u64 = 3_000_000;

/// Each director learns a result this many microseconds after the previous one.
const SPREAD_US: u64 = 100_000;

#[derive(Default)]
pub(super) struct DeadBackends {
    pub(super) off: BTreeSet<u32>,
    /// The backends that are or were off.
    pub(super) failed: BTreeSet<u32>,
    /// The backends that have received the SYN of each client socket's connection.
    tried: BTreeMap<FlowId, BTreeSet<u32>>,
    doomed: BTreeSet<FlowId>,
}

impl DeadBackends {
    /// Forgets the earlier connection of a client socket.
    pub(super) fn begin(&mut self, flow: FlowId) {
        self.tried.remove(&flow);
        self.doomed.remove(&flow);
    }

    pub(super) fn is_doomed(&self, flow: FlowId) -> bool {
        self.doomed.contains(&flow)
    }
}

/// The backends that are unhealthy as far as a director knows, with one bit for each.
pub(super) fn unhealthy_bits(plan: &Plan, director: u32, now_us: u64) -> u64 {
    let checked_us = now_us.saturating_sub(CHECK_US + u64::from(director) * SPREAD_US);
    let mut bits = 0;
    for planned in &plan.faults {
        if let Fault::BackendOff(backend) = planned.fault
            && (planned.at_us..planned.until_us).contains(&checked_us)
        {
            bits |= 1 << backend;
        }
    }
    bits
}

impl World {
    pub(super) fn switch_backend_off(&mut self, backend: u32) {
        let dead = &mut self.dead_backends;
        dead.off.insert(backend);
        dead.failed.insert(backend);
        let connected = dead.tried.iter().filter(|(_, tried)| tried.contains(&backend));
        dead.doomed.extend(connected.map(|(flow, _)| *flow));
        self.hosts.wipe_backend(&self.plan, backend);
    }

    /// Checks a client's packet that director `id` forwards to a backend.
    pub(super) fn check_backend(&mut self, id: u32, flow: FlowId, backend: u32, packet: &[u8]) {
        let dead = &mut self.dead_backends;
        let is_datagram = frame::flags(packet).is_none();
        if frame::is_syn(packet) {
            dead.tried.entry(flow).or_default().insert(backend);
            dead.doomed.extend(dead.off.contains(&backend).then_some(flow));
        } else if !is_datagram {
            return;
        }
        // A packet may have waited in a queue since the director's previous turn.
        let now_us = self.queue.now_us();
        let known = |at_us| unhealthy_bits(&self.plan, id, at_us);
        let unhealthy = known(now_us) & known(now_us.saturating_sub(SPREAD_US));
        let process = self.directors[id as usize - 1].process.as_ref();
        let unhealthy = unhealthy & process.map_or(0, |process| process.tables.health_version);
        if unhealthy & 1 << backend != 0 {
            let description = format!("director {id} sends a SYN or datagram to backend {backend}");
            self.violate(Rule::LiveBackend, description, Some(flow));
        } else if unhealthy != 0 {
            self.coverage.reach(CoveragePoint::DeadBackendAvoided, 1);
        }
    }
}
