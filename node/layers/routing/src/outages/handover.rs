//! Uses probe results to decide whether the routers can deliver traffic without this director's routes. This module
//! does no I/O.
//!
//! A director that drains or stops lowers the preference of its routes, and probes every VIP and LIP through each
//! gateway:
//!
//! - If all probes reach other directors, or the network filters ICMP, the director waits up to 2 s for its traffic to
//!   end, and withdraws the routes.
//! - If some still reach this director, the routes stay for up to `convergence-time`. For up to half of it, the
//!   preference is lowered only slightly while clients still arrive, so that leaf and spine do not route to each other.
//! - If some reach no director for a second, a drain restores the routes, and fails with an error that names the
//!   address and the router. A director that is stopping keeps its routes for up to `convergence-time`. With a
//!   `convergence-time` of 0, a drain never restores its routes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::delivery::{Probe, Router, Test};

/// The number of consecutive lost probes after which an address counts as undelivered. Sending this many probes takes
/// about a second, which is longer than routers need to detect that another director has failed.
const LOSSES: u32 = 10;

/// The number of rounds to wait for each address's first answered probe. After that, the handover begins and ignores
/// the addresses whose probes were never answered.
const FIRST_ATTEMPTS: u32 = 3;

/// The progress of moving a director's traffic to the others. Each `String` names an address and a router.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Handover {
    /// The routes must stay as they are, because it is not yet known which probes are answered.
    Starting,
    /// The probes for a VIP have reached this director, but no other director yet.
    Vips(String),
    /// The probes for a LIP have reached this director, but no other director yet.
    Lips(String),
    /// The probes for every address have reached another director. Addresses whose probes were never answered are
    /// ignored.
    #[default]
    Complete,
    /// The probes for an address used to reach this director, and now reach no director.
    Lost(String),
}

impl Handover {
    /// Whether a router still depends on this director's routes.
    pub fn is_pending(&self) -> bool {
        matches!(self, Handover::Vips(_) | Handover::Lips(_) | Handover::Lost(_))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Seen {
    Nowhere,
    /// A probe has reached this director. The value is the number of probes that were lost since then.
    Here(u32),
    Elsewhere,
}

/// The probe results for each combination of address and router.
pub(super) struct Evidence {
    pub probes: Vec<Probe>,
    seen: Vec<Seen>,
    /// The number of VIP probes. They are at the start of `probes`.
    vips: usize,
    me: u16,
    rounds: u32,
}

impl Evidence {
    pub fn new(me: u16, routers: &[Router], vips: &[IpAddr], lips: &[IpAddr]) -> Evidence {
        let probes = |ip: &IpAddr| {
            let routers = routers.iter().filter(|router| router.receives(ip));
            Vec::from_iter(
                routers.map(|router| Probe { test: Test::Address(*ip), router: router.clone() }),
            )
        };
        let (vips, probes) = (
            vips.iter().flat_map(probes).count(),
            Vec::from_iter(vips.iter().chain(lips).flat_map(probes)),
        );
        Evidence { seen: vec![Seen::Nowhere; probes.len()], probes, vips, me, rounds: 0 }
    }

    /// Picks a *control* for each router: a probe that has reached another director before. A probe counts as lost only
    /// if its router delivered the control or a later probe in the same round.
    fn controls(&self) -> BTreeMap<&Router, usize> {
        let moved = (0..self.seen.len()).filter(|index| self.seen[*index] == Seen::Elsewhere);
        moved.map(|index| (&self.probes[index].router, index)).collect()
    }

    /// The indexes of the next round's probes. The control probes (see `controls`) come last, so that a rate limit
    /// drops them before any other probe.
    pub fn due(&self) -> Vec<usize> {
        let is_due = |index: &usize| self.seen[*index] != Seen::Elsewhere;
        (0..self.seen.len()).filter(is_due).chain(self.controls().into_values()).collect()
    }

    /// Records which director answered each probe. `routers` lists the routers that still work.
    pub fn record(&mut self, answered: &BTreeMap<usize, u16>, routers: &[Router]) -> Handover {
        let controls = self.controls();
        let next = |(index, (probe, seen)): (usize, (&Probe, &Seen))| match (
            *seen,
            answered.get(&index),
        ) {
            _ if !routers.contains(&probe.router) => Seen::Nowhere,
            (Seen::Elsewhere, _) => Seen::Elsewhere,
            (_, Some(responder)) if *responder == self.me => Seen::Here(0),
            (_, Some(_)) => Seen::Elsewhere,
            (Seen::Here(losses), None) => {
                // Count the loss only if this router delivered its control probe (see `controls`) or any later probe.
                // Later probes are needed because `controls` is empty when no other director has routes.
                let mut later =
                    answered.range(index..).map(|(later, _)| &self.probes[*later].router);
                let control = controls.get(&probe.router).is_some_and(|c| answered.contains_key(c))
                    || later.any(|router| *router == probe.router);
                Seen::Here(losses.saturating_add(control.into()))
            }
            (Seen::Nowhere, None) => Seen::Nowhere,
        };
        self.seen = self.probes.iter().zip(&self.seen).enumerate().map(next).collect();
        self.rounds = self.rounds.saturating_add(1);
        if self.rounds < FIRST_ATTEMPTS && self.seen.contains(&Seen::Nowhere) {
            return Handover::Starting;
        }
        let first =
            |min| self.seen.iter().position(|seen| matches!(seen, Seen::Here(n) if *n >= min));
        let path = |index: usize| {
            let (probe, noun) =
                (&self.probes[index], if index < self.vips { "VIP" } else { "LIP" });
            format!("{noun} {} through {}", probe.echo().dst, probe.router)
        };
        match (first(LOSSES), first(0)) {
            (Some(index), _) => {
                Handover::Lost(format!("{} reached no other director", path(index)))
            }
            (None, Some(index)) if index < self.vips => Handover::Vips(path(index)),
            (None, Some(index)) => Handover::Lips(path(index)),
            (None, None) => Handover::Complete,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::delivery::tests::targets;
    use super::*;

    /// Runs rounds of probes on director 1. Each element is `(responders, repetitions)`. The responders are the IDs of
    /// the directors that answer for the VIP and the two LIPs; 9 means that the probe is lost.
    fn run(rounds: &[([u16; 3], u32)]) -> Handover {
        let t = targets();
        let (mut evidence, mut state) =
            (Evidence::new(1, &t.routers[..1], &t.vips, &t.lips), Handover::Starting);
        for (responders, _) in rounds.iter().flat_map(|round| (0..round.1).map(move |_| round)) {
            let answers = evidence.due().into_iter().map(|index| (index, responders[index]));
            state = evidence.record(&answers.filter(|(_, id)| *id != 9).collect(), &t.routers);
        }
        state
    }

    #[test]
    fn handover_completes_when_other_directors_answer() {
        let rounds = [([1, 1, 2], 50), ([2, 1, 2], 50), ([2, 0, 2], 1)];
        assert!(matches!(
            (run(&rounds[..1]), run(&rounds[..2])),
            (Handover::Vips(_), Handover::Lips(_))
        ));
        assert_eq!(run(&rounds), Handover::Complete);
        assert_eq!(run(&[([9; 3], 1)]), Handover::Starting);
        assert_eq!(
            run(&[([9; 3], FIRST_ATTEMPTS)]),
            Handover::Complete,
            "the network filters ICMP"
        );
    }

    #[test]
    fn loss_counts_only_beside_an_answered_control() {
        let lost = "LIP 198.51.100.0 through router 192.0.2.1 on eth0 reached no other director";
        assert_eq!(run(&[([1, 1, 2], 1), ([2, 9, 2], LOSSES)]), Handover::Lost(lost.into()));
        assert!(run(&[([1, 1, 2], 1), ([2, 9, 2], LOSSES - 1)]).is_pending());
        assert!(matches!(run(&[([1; 3], 1), ([9, 1, 1], LOSSES)]), Handover::Lost(_)));
        assert!(run(&[([1, 1, 2], 1), ([9; 3], 50)]).is_pending());
    }
}
