//! Draws the harsher network and disk faults: partitions of the cluster into groups, a cut link between two directors,
//! a degraded network between directors, and stalled disks. A seed's plan without these faults is called its mild plan.
//! Each kind of fault has its own random stream, so a seed that draws none of these faults behaves exactly like its
//! mild plan.

use super::faults::{Fault, PlannedFault, Stream};
use super::{MS, Plan, S};
use crate::rng::Rng;

/// Each kind occurs in one seed out of this many.
const ONE_IN: u64 = 4;

/// A function that draws one fault and the fault's duration in microseconds.
type Kind = fn(&Plan, &mut Rng) -> (Fault, u64);

/// Draws the additional faults of a plan.
pub fn draw(plan: &Plan) -> Vec<PlannedFault> {
    let mut faults = Vec::new();
    let kinds: [(&str, u64, Kind); 3] = [
        ("groups and pairs cut off", 3, cut),
        ("bad network between directors", 4, degrade),
        ("disks that stall", 2, stall),
    ];
    for (name, max_count, kind) in kinds {
        let rng = &mut Rng::new(plan.seed, name);
        if !rng.chance(1, ONE_IN) {
            continue;
        }
        for _ in 0..rng.between(1, max_count) {
            let at_us = rng.between(3 * S, plan.heal_us - S);
            let (fault, duration_us) = kind(plan, rng);
            faults.push(PlannedFault {
                at_us,
                until_us: (at_us + duration_us).min(plan.heal_us),
                fault,
            });
        }
    }
    faults
}

fn director(plan: &Plan, rng: &mut Rng) -> u32 {
    rng.between(1, u64::from(plan.directors)) as u32
}

/// Draws two different directors.
fn pair(plan: &Plan, rng: &mut Rng) -> (u32, u32) {
    let a = director(plan, rng);
    let b = 1 + (a + rng.below(u64::from(plan.directors) - 1) as u32) % plan.directors;
    (a, b)
}

/// Either partitions a group of directors from the rest, or cuts only the link between two directors.
fn cut(plan: &Plan, rng: &mut Rng) -> (Fault, u64) {
    // The fault is either so short that connections only stall, or long enough for the other directors to react.
    let duration_us =
        if rng.chance(1, 4) { rng.between(50 * MS, 2 * S) } else { rng.between(2 * S, 20 * S) };
    if plan.directors > 2 && rng.chance(1, 2) {
        let (a, b) = pair(plan, rng);
        return (Fault::CutLink(a, b), duration_us);
    }
    let mut all: Vec<u32> = (1..=plan.directors).collect();
    // The group contains at least one director and at most half of all directors. The rest form the other side.
    let size = rng.between(1, u64::from(plan.directors / 2));
    let group = (0..size).map(|_| all.swap_remove(rng.below(all.len() as u64) as usize));
    let mut group: Vec<u32> = group.collect();
    group.sort_unstable();
    (Fault::Partition(group), duration_us)
}

/// Draws one of two faults: the network between directors loses and delays packets, or a director stops reading one of
/// its incoming message streams.
fn degrade(plan: &Plan, rng: &mut Rng) -> (Fault, u64) {
    if rng.chance(1, 2) {
        let (from, to) = pair(plan, rng);
        let stream = if rng.chance(1, 2) { Stream::Control } else { Stream::Log };
        return (Fault::StallStream(from, to, stream), rng.between(100 * MS, 5 * S));
    }
    let bad = Fault::DegradedPeerNetwork {
        of: rng.chance(1, 2).then(|| director(plan, rng)),
        lost: rng.between(0, 600_000) as u32,
        late: rng.between(10_000, 500_000) as u32,
        late_us: rng.between(5 * MS, 80 * MS),
    };
    (bad, rng.between(S, 15 * S))
}

fn stall(plan: &Plan, rng: &mut Rng) -> (Fault, u64) {
    (Fault::StallDisk(director(plan, rng)), rng.between(S, 12 * S))
}

#[cfg(test)]
mod tests {
    use super::super::upgrade;
    use super::*;

    fn drawn() -> Vec<(u32, Fault)> {
        let plans = (1..=600).map(Plan::routed);
        plans
            .flat_map(|plan| draw(&plan).into_iter().map(move |p| (plan.directors, p.fault)))
            .collect()
    }

    #[test]
    fn every_harsh_fault_kind_is_drawn() {
        let drawn = drawn();
        let has = |predicate: &dyn Fn(u32, &Fault) -> bool| {
            drawn.iter().any(|(n, fault)| predicate(*n, fault))
        };
        for (all, size) in [(2, 1), (3, 1), (4, 1), (4, 2), (5, 1), (5, 2)] {
            let is_partition = |n, fault: &Fault| {
                n == all && matches!(fault, Fault::Partition(g) if g.len() == size)
            };
            assert!(has(&is_partition), "{size} of {all}");
        }
        assert!(has(&|n, fault| matches!(fault, Fault::CutLink(a, b) if a != b && n > 2)));
        assert!(
            !has(&|n, fault| n == 2 && matches!(fault, Fault::CutLink(..))),
            "a cut link needs a third director"
        );
        for stream in [Stream::Control, Stream::Log] {
            assert!(has(
                &|_, fault| matches!(fault, Fault::StallStream(a, b, s) if a != b && *s == stream)
            ));
        }
        assert!(has(&|_, fault| matches!(fault, Fault::DegradedPeerNetwork { of: None, .. })));
        assert!(has(&|_, fault| matches!(fault, Fault::DegradedPeerNetwork { of: Some(_), .. })));
        assert!(has(&|_, fault| matches!(fault, Fault::StallDisk(_))));
    }

    #[test]
    fn adding_harsh_faults_keeps_faults_of_mild_plan() {
        let same = (1..=100)
            .filter(|seed| Plan::without_attacks(*seed).faults == Plan::mild(*seed).faults)
            .count();
        assert!((20..80).contains(&same), "{same}");
        for seed in 1..=100 {
            let (all, mild) = (Plan::without_attacks(seed), Plan::mild(seed));
            assert_eq!(all.faults[..mild.faults.len()], mild.faults);
            let more = draw(&mild).len() + upgrade::draw(&mild).len();
            assert_eq!(all.faults.len() - mild.faults.len(), more);
            assert!(all.faults.iter().all(|p| p.until_us <= all.heal_us));
        }
    }
}
