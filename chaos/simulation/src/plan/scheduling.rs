//! Draws the listeners' schedulers, the backends' weights and session persistence, and the changes that an operator
//! makes to them during a run.

use holdfast_schema::config::Scheduler;
use holdfast_schema::flow::Protocol;

use super::{Fault, Plan, PlannedFault, S};
use crate::rng::Rng;

/// All schedulers.
pub const SCHEDULERS: [Scheduler; 4] =
    [Scheduler::Maglev, Scheduler::SourceHash, Scheduler::RoundRobin, Scheduler::LeastConnections];

/// The number of client hosts in a run with persistence. With fewer hosts, nearly every client always has an open
/// connection, so that entries are rarely created and never expire.
const PERSISTENT_CLIENTS: u32 = 15;

/// The listeners' persistence settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Persistence {
    /// How long a client keeps its backend after its last connection, in milliseconds.
    pub timeout_ms: u32,
    /// The number of trailing address bits in which the clients that share a backend may differ.
    pub host_bits: u8,
    /// Whether the TCP and the UDP listener use the same table.
    pub shared: bool,
}

/// The settings that decide which backend a new session gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scheduling {
    /// The scheduler of the TCP listener.
    pub tcp: Scheduler,
    /// The scheduler of the UDP listener.
    pub udp: Scheduler,
    /// The weight of each backend.
    pub weights: [u16; 4],
    /// The persistence of both listeners, if any.
    pub persistence: Option<Persistence>,
    /// The number of client hosts.
    pub clients: u32,
}

impl Default for Scheduling {
    fn default() -> Scheduling {
        Scheduling::all(Scheduler::Maglev)
    }
}

impl Scheduling {
    /// Gives both listeners this scheduler, with equal weights and without persistence.
    pub fn all(scheduler: Scheduler) -> Scheduling {
        Scheduling {
            tcp: scheduler,
            udp: scheduler,
            weights: [1; 4],
            persistence: None,
            clients: 3,
        }
    }

    /// Adds persistence.
    #[must_use]
    pub fn with_persistence(self, persistence: Persistence) -> Scheduling {
        Scheduling { persistence: Some(persistence), clients: PERSISTENT_CLIENTS, ..self }
    }

    /// The scheduler of the listener with this protocol.
    pub fn scheduler(&self, protocol: Protocol) -> Scheduler {
        if protocol == Protocol::Tcp { self.tcp } else { self.udp }
    }
}

impl Plan {
    /// Draws the scheduling and its changes, from a separate random stream. A third of the seeds keep the defaults.
    #[must_use]
    pub(super) fn with_drawn_scheduling(mut self) -> Plan {
        let rng = &mut Rng::new(self.seed, "scheduling");
        if rng.chance(1, 3) {
            return self;
        }
        let scheduler = |rng: &mut Rng| SCHEDULERS[rng.below(4) as usize];
        let weight = |rng: &mut Rng| rng.between(1, 4) as u16;
        let (tcp, udp, weights) = (scheduler(rng), scheduler(rng), [(); 4].map(|()| weight(rng)));
        self.scheduling = Scheduling { tcp, udp, weights, ..self.scheduling };
        if rng.chance(1, 2) {
            self.scheduling = self.scheduling.with_persistence(Persistence {
                timeout_ms: rng.between(2_000, 15_000) as u32,
                host_bits: [0, 0, 1, 2][rng.below(4) as usize],
                shared: rng.chance(1, 2),
            });
        }
        for _ in 0..rng.below(4) {
            let at_us = rng.between(3 * S, self.heal_us - S);
            let fault = if rng.chance(1, 2) {
                Fault::Reschedule(scheduler(rng), scheduler(rng))
            } else {
                Fault::Reweight(rng.below(self.backends.into()) as u32, weight(rng))
            };
            self.faults.push(PlannedFault { at_us, until_us: at_us, fault });
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seeds_cover_every_scheduler_in_every_mode() {
        let mut drawn = BTreeSet::new();
        for plan in (1..=2_000).map(Plan::routed) {
            let Scheduling { tcp, udp, persistence, .. } = plan.scheduling;
            for listener in [format!("tcp {tcp:?}"), format!("udp {udp:?}")] {
                drawn.insert((
                    listener,
                    format!("{:?}", plan.forwarding.mode),
                    persistence.is_some(),
                ));
            }
            assert_eq!(Plan::without_attacks(plan.seed).scheduling, Scheduling::default());
        }
        // Two listeners, four schedulers, four modes, and persistence on or off.
        assert_eq!(drawn.len(), 2 * 4 * 4 * 2, "{drawn:?}");
    }
}
