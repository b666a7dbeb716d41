//! Runs [steady traffic](crate::plan::steady), and checks that only the connections of the failover suffer.
//!
//! The usual permitted losses do not apply, because they can last as long as a failure, and this failure never ends.
//!
//! Every query and 99.9 % of the SYNs must be answered at the first attempt, and no connection may break or stall for
//! five seconds. A connection that begins in the two seconds of the failover may be delayed, and may be lost if it is
//! unprotected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::World;
use super::rules::Rule;
use super::trace::FlowId;
use crate::endpoint::EventKind;
use crate::plan::steady::{FAILURE_US, Steady, Traffic};

/// The time within which a new connection or query must be answered. No client retransmits that early.
const ANSWER_US: u64 = 300_000;

/// One TCP connection in this many may repeat its SYN. On one reused port in 4,096, the ACK from the backend's TIME_WAIT
/// lies so shortly after the new SYN that it could belong to the new connection, and the director must not reset it.
const REPEATED_ONE_IN: u32 = 1_000;

/// The time for which an established connection may wait for data that is due.
pub(super) const STALL_US: u64 = 5_000_000;

/// The new connections of a run with steady traffic.
#[derive(Default)]
pub(super) struct Arrivals {
    /// The deadline of each connection that has no answer yet, or got it late.
    unanswered: BTreeMap<FlowId, u64>,
    /// The connections that began during the failover.
    pub(super) in_failover: BTreeSet<FlowId>,
}

impl World {
    pub(super) fn run_steady(&mut self, steady: Steady) {
        self.begin();
        if self.run_until(FAILURE_US - 1, World::check_arrivals) {
            return;
        }
        if self.plan.lan.is_some() {
            let holder = self.lan.receiver(self.plan.forwarding.tcp().ip());
            let voter = self.processes().find(|(_, process)| process.store.leads_control());
            assert_eq!(
                (holder, voter.map(|(id, _)| id)),
                (Some(steady.victim()), Some(1)),
                "holder and voter"
            );
        }
        self.run_until(
            self.plan.heal_us + steady.keep_alive_us() + STALL_US,
            World::check_arrivals,
        );
    }

    /// The addresses that a director offers to hold on a LAN. The director that will fail is the preferred holder.
    pub(super) fn offers_of(&self, id: u32) -> BTreeMap<IpAddr, u32> {
        let mut offers = self.router.routes_of(id);
        if self.plan.steady.is_some_and(|steady| steady.victim() != id) {
            offers.entry(self.plan.forwarding.tcp().ip()).and_modify(|metric| *metric += 1);
        }
        offers
    }

    /// Records a client's event.
    pub(super) fn note_steady(&mut self, flow: FlowId, event: &EventKind) {
        let Some(steady) = self.plan.steady else { return };
        let now_us = self.now_us();
        let Arrivals { unanswered, in_failover } = &mut self.arrivals;
        match event {
            EventKind::Opened if steady.failover_us().contains(&now_us) => {
                _ = in_failover.insert(flow)
            }
            EventKind::Opened => _ = unanswered.insert(flow, now_us + ANSWER_US),
            EventKind::Connected
                if unanswered.get(&flow).is_some_and(|due_us| now_us <= *due_us) =>
            {
                unanswered.remove(&flow);
            }
            _ => {}
        }
    }

    /// Returns whether too many connections have missed their deadlines, and reports the latest one.
    fn check_arrivals(&mut self) -> bool {
        let is_udp = self.plan.steady.is_some_and(|steady| steady.traffic == Traffic::Dns);
        let permitted = if is_udp { 0 } else { self.plan.connections / REPEATED_ONE_IN };
        let now_us = self.now_us();
        let late = self.arrivals.unanswered.iter().filter(|(_, due_us)| **due_us < now_us);
        let count = late.clone().count();
        let latest = late.max_by_key(|(_, due_us)| **due_us).filter(|_| count > permitted as usize);
        let Some((&flow, _)) = latest else { return false };
        let client = self.plan.forwarding.client_socket(flow);
        self.violate(
            Rule::Steady,
            format!("{count} first packets got no answer, most recently that of {client}"),
            Some(flow),
        );
        true
    }
}
