//! Generates random plans for simulation runs in LAN mode. The faults of these runs do not overlap, so there is only
//! one failure at a time.

use super::cluster::TOKENS;
use super::{Fault, MS, Plan, PlannedFault, S, forwarding};
use crate::rng::Rng;

/// One seed in this many uses LAN mode.
pub const ONE_IN: u64 = 8;

/// How the directors are connected to the LAN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wiring {
    /// Whether the backends and the LIPs are on a second data interface.
    pub two_interfaces: bool,
    /// Whether the messages between directors use the first data interface too.
    pub shared_peer_link: bool,
}

/// One of a director's data interfaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Interface {
    /// The director's interface towards the clients, which carries the VIPs and the heartbeats.
    First,
    /// The director's interface towards the backends.
    Second,
}

/// How a link fails. Except with `Down`, the link keeps its carrier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkFailure {
    /// The link has no carrier.
    Down,
    /// The link carries nothing.
    Silent,
    /// The director can only send.
    SendOnly,
    /// The director can only receive.
    ReceiveOnly,
}

impl Plan {
    /// Generates the plan for a run in LAN mode from `seed`.
    pub fn lan(seed: u64) -> Plan {
        let rng = &mut Rng::new(seed, "LAN");
        let directors = if rng.chance(2, 3) { 2 } else { 3 };
        let wiring =
            Wiring { two_interfaces: rng.chance(1, 2), shared_peer_link: rng.chance(1, 2) };
        let mut plan = Plan {
            lan: Some(wiring),
            directors,
            founding: directors,
            clients_from_us: 5 * S,
            heal_us: rng.between(45, 55) * S,
            ..Plan::base(seed)
        };
        let mut at_us = rng.between(8 * S, 16 * S);
        while at_us + 12 * S < plan.heal_us {
            at_us = plan.add_single_failure(wiring, at_us, rng) + rng.between(8 * S, 14 * S);
        }
        let forwarding = forwarding::draw(&plan);
        plan.with_forwarding(forwarding).with_drawn_scheduling().with_drawn_cookies()
    }

    /// Adds a failure that begins at `at_us`, and returns its end.
    fn add_single_failure(&mut self, wiring: Wiring, at_us: u64, rng: &mut Rng) -> u64 {
        use LinkFailure::{Down, ReceiveOnly, SendOnly, Silent};
        let id = rng.between(1, self.directors.into()) as u32;
        let long_us = rng.between(S / 2, 12 * S);
        let (fault, duration_us) = match rng.below(14) {
            0 => (Fault::Kill(id), long_us),
            1 | 2 => (Fault::Crash(id), long_us),
            3 => (Fault::Freeze(id), rng.between(20 * MS, 5 * S)),
            4 => (Fault::PauseAll, rng.between(100 * MS, 2 * S)),
            5 => (Fault::NewMac(id), 0),
            6 => (Fault::GatewayDown, long_us),
            7 => (Fault::FullDisk(id), long_us),
            8 => (Fault::Drain(id), long_us),
            9 if !wiring.shared_peer_link => (Fault::Partition(vec![id]), long_us),
            _ => {
                let is_second = wiring.two_interfaces && rng.chance(1, 2);
                let interface = if is_second { Interface::Second } else { Interface::First };
                let failure = [Down, Silent, SendOnly, ReceiveOnly][rng.below(4) as usize];
                (Fault::Link(id, interface, failure), long_us)
            }
        };
        self.faults.push(PlannedFault { at_us, until_us: at_us + duration_us, fault });
        if self.directors == 2 && duration_us > 4 * S {
            // Interleave configuration changes with the take-overs, so that either director may accept a change before
            // or after a take-over.
            for step in 0..5 {
                let at_us = at_us + 2 * S + step * (duration_us - 2 * S) / 5;
                let fault = match step {
                    1 => Fault::TakeOver(3 - id),
                    3 if rng.chance(1, 2) => Fault::TakeOver(id),
                    _ => Fault::Reweight(
                        rng.below(self.backends.into()) as u32,
                        rng.between(1, 4) as u16,
                    ),
                };
                if rng.chance(3, 4) {
                    self.faults.push(PlannedFault { at_us, until_us: at_us, fault });
                }
                let revocations = &mut Rng::new(self.seed, &format!("revocation at {at_us}"));
                let fault = Fault::Revoke(
                    revocations.between(1, 2) as u32,
                    revocations.below(TOKENS.into()) as u32,
                );
                self.faults.push(PlannedFault { at_us, until_us: at_us, fault });
            }
        }
        at_us + duration_us
    }
}
