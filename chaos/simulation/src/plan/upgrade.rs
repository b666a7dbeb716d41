//! Plans rolling upgrades of a cluster that starts with the previous software release.

use holdfast_schema::format::Format;

use super::faults::{Fault, PlannedFault};
use super::{Plan, S};
use crate::rng::Rng;

/// The format of the previous release.
pub const PREVIOUS: Format = Format::ELEVENTH;

/// One seed in this many starts with the previous release.
const ONE_IN: u64 = 8;

/// Draws the upgrades of a seed. Empty if its directors run the current release from the start.
pub fn draw(plan: &Plan) -> Vec<PlannedFault> {
    let rng = &mut Rng::new(plan.seed, "upgrade");
    if rng.chance(1, ONE_IN) { rolling(plan, rng) } else { Vec::new() }
}

/// Upgrades every director that was present at the start, in random order. Directors that join later run the current
/// release.
pub fn rolling(plan: &Plan, rng: &mut Rng) -> Vec<PlannedFault> {
    let mut left: Vec<u32> = (1..=plan.founding).collect();
    let (from_us, until_us) = (5 * S, plan.heal_us - 3 * S);
    let each_us = (until_us - from_us) / u64::from(plan.founding);
    let mut upgrades = Vec::new();
    while !left.is_empty() {
        let id = left.swap_remove(rng.below(left.len() as u64) as usize);
        let at_us = from_us + upgrades.len() as u64 * each_us + rng.below(each_us / 2);
        let until_us = at_us + rng.between(S / 5, 2 * S);
        upgrades.push(PlannedFault { at_us, until_us, fault: Fault::Upgrade(id) });
    }
    upgrades
}
