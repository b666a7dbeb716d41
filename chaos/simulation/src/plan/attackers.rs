//! Plans attacks on the simulated cluster: floods, and forged segments for clients' connections.

use super::faults::{Fault, PlannedFault, Stray};
use super::{MS, Plan, S};
use crate::rng::Rng;

/// Each attack occurs in one seed out of this many.
const ONE_IN: u64 = 8;

/// Draws the attacks, each from its own random stream.
pub fn draw(plan: &Plan) -> Vec<PlannedFault> {
    let mut faults = Vec::new();
    let rng = &mut Rng::new(plan.seed, "floods");
    if rng.chance(1, ONE_IN) {
        // A flood has a few thousand SYNs. All directors together have room for half-open sessions for about a quarter
        // of those SYNs.
        let (interval_us, duration_us) = (rng.between(400, 1_200), rng.between(2 * S, 4 * S));
        faults.push(planned(plan, rng, Fault::Flood(interval_us), duration_us));
    }
    let rng = &mut Rng::new(plan.seed, "made-up segments");
    if rng.chance(1, ONE_IN) {
        let (interval_us, duration_us) =
            (rng.between(5 * MS, 100 * MS), rng.between(5 * S, 20 * S));
        faults.push(planned(plan, rng, Fault::Forge(interval_us), duration_us));
    }
    let rng = &mut Rng::new(plan.seed, "stray floods");
    if rng.chance(1, ONE_IN) {
        let stray = [Stray::Acks, Stray::Resets, Stray::Datagrams][rng.below(3) as usize];
        let (interval_us, duration_us) = (rng.between(400, 1_200), rng.between(S, 3 * S));
        faults.push(planned(plan, rng, Fault::StrayFlood(stray, interval_us), duration_us));
    }
    faults
}

fn planned(plan: &Plan, rng: &mut Rng, fault: Fault, duration_us: u64) -> PlannedFault {
    let at_us = rng.between(3 * S, plan.heal_us - S);
    PlannedFault { at_us, until_us: (at_us + duration_us).min(plan.heal_us), fault }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_attacks_leaves_other_faults_of_plan_unchanged() {
        let (mut floods, mut forgers) = (0, 0);
        for seed in 1..=400 {
            let (plan, base) = (Plan::routed(seed), Plan::without_attacks(seed));
            let attackers = plan.faults[base.faults.len()..].to_vec();
            let faults = base.faults.clone();
            let Plan { scheduling, syn_cookies, replays, greetings, .. } = base;
            assert_eq!(
                Plan { faults, scheduling, syn_cookies, replays, greetings, ..plan },
                base.clone().with_forwarding(plan.forwarding)
            );
            floods += attackers.iter().filter(|p| matches!(p.fault, Fault::Flood(_))).count();
            forgers += attackers.iter().filter(|p| matches!(p.fault, Fault::Forge(_))).count();
        }
        assert!((25..75).contains(&floods) && (25..75).contains(&forgers), "{floods} {forgers}");
    }
}
