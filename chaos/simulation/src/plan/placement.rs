//! Generates random plans in which each shard is stored on only a subset of the directors.

use holdfast_schema::config::SessionCopies;

use super::{Fault, MS, Plan, PlannedFault, S, upgrade};
use crate::rng::Rng;

/// One seed in `ONE_IN` stores each shard on only a subset of the directors. Such a run costs several times as much as
/// the others.
const ONE_IN: u64 = 16;
const FIRST_SEED: u64 = 10;

/// Whether this seed's plan stores each shard on only a subset of the directors.
pub fn is_placed(seed: u64) -> bool {
    seed % ONE_IN == FIRST_SEED
}

/// Returns the `n`-th seed, counted from 1, whose plan stores each shard on a subset of the directors.
pub fn nth_seed(n: u64) -> u64 {
    n.saturating_sub(1) * ONE_IN + FIRST_SEED
}

/// The settings that decide which directors store a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placement {
    /// The setting `session-copies`.
    pub copies: SessionCopies,
    /// The failure domains of directors 1, 2 and so on. Further directors have none.
    pub domains: Vec<u32>,
}

impl Placement {
    /// The failure domain of director `id`. A director without a configured domain gets a unique number.
    pub fn domain(&self, id: u32) -> u32 {
        self.domains.get(id as usize - 1).copied().unwrap_or(u32::MAX - id)
    }
}

/// How directors fail in a fault whose victims are chosen at run time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// See [`Fault::Kill`].
    Kill,
    /// See [`Fault::Crash`].
    Crash,
    /// See [`Fault::Partition`].
    Partition,
}

impl Failure {
    /// Returns the faults that inflict this kind of failure on all of `directors` at once.
    pub fn of(self, directors: Vec<u32>) -> Vec<Fault> {
        match self {
            Failure::Kill => directors.into_iter().map(Fault::Kill).collect(),
            Failure::Crash => directors.into_iter().map(Fault::Crash).collect(),
            Failure::Partition => vec![Fault::Partition(directors)],
        }
    }

    fn draw(rng: &mut Rng) -> Failure {
        [Failure::Kill, Failure::Crash, Failure::Partition][rng.below(3) as usize]
    }
}

impl Plan {
    /// Generates a plan that stores each shard on a subset of the directors. It can also contain any fault of
    /// [`Plan::routed`].
    pub fn placed(seed: u64) -> Plan {
        let rng = &mut Rng::new(seed, "placement");
        let directors = [4, 4, 5, 5, 6, 6, 6, 6, 7, 7, 8, 9, 10, 11, 12][rng.below(15) as usize];
        let is_upgraded = directors > 5 && rng.chance(1, 8);
        let copies = if directors > 5 && rng.chance(1, 3) {
            SessionCopies::Five
        } else {
            SessionCopies::Three
        };
        let mut domains = Vec::new();
        if rng.chance(1, 2) {
            let (count, named) = (rng.between(2, 5), directors - rng.below(2) as u32);
            domains.extend((0..named).map(|_| rng.below(count) as u32));
        }
        let has_long_outage = rng.chance(1, 4);
        let base = Plan::base(seed);
        let mut plan = Plan {
            directors,
            founding: directors - u32::from(rng.chance(1, 4)),
            shards: [2, 4, 4, 8][rng.below(4) as usize],
            placement: Some(Placement { copies, domains }),
            heal_us: base.heal_us + if has_long_outage { 22 * S } else { 0 },
            ..base
        };
        plan = plan.with_mild_faults().with_harsh_faults();
        if is_upgraded {
            let upgrades = upgrade::rolling(&plan, rng);
            plan = plan.with_upgrades(upgrades);
        }
        if has_long_outage {
            let (at_us, id) = (rng.between(6 * S, 12 * S), plan.draw_director(rng));
            plan.add(at_us, rng.between(35 * S, 42 * S), Failure::draw(rng).of(vec![id]));
            plan.add_failure_in_move(at_us + 30 * S, rng);
        }
        plan.add_moves(copies, rng);
        plan.add_joint_failure(rng);
        for _ in 0..rng.below(4) {
            plan.add(rng.between(5 * S, plan.heal_us), 0, [Fault::Rehash]);
        }
        plan.with_drawn_traffic()
    }

    /// Enables placement, with `shards` shards. `domains` lists the failure domains of directors 1, 2 and so on.
    #[must_use]
    pub fn placing(self, shards: u16, copies: SessionCopies, domains: &[u32]) -> Plan {
        Plan { shards, placement: Some(Placement { copies, domains: domains.to_vec() }), ..self }
    }

    fn draw_director(&self, rng: &mut Rng) -> u32 {
        rng.between(1, self.directors.into()) as u32
    }

    fn add(&mut self, at_us: u64, duration_us: u64, faults: impl IntoIterator<Item = Fault>) {
        let until_us = (at_us + duration_us).min(self.heal_us);
        self.faults.extend(faults.into_iter().map(|fault| PlannedFault { at_us, until_us, fault }));
    }

    /// Adds drains and changes of `session-copies`, which move replicas. Some changes come so soon after the previous
    /// change that they reverse a move in progress.
    fn add_moves(&mut self, mut copies: SessionCopies, rng: &mut Rng) {
        use SessionCopies::{All, Five, Three};
        let mut at_us = rng.between(6 * S, self.heal_us - 5 * S);
        for _ in 0..rng.below(5) {
            let pause_us = if rng.chance(1, 3) { 2 * S } else { 12 * S };
            let pause_us = rng.between(200 * MS, pause_us);
            let fault = if rng.chance(1, 3) {
                Fault::Drain(self.draw_director(rng))
            } else {
                let others = [Three, Three, Five, All].into_iter().filter(|other| *other != copies);
                copies = rng.pick(&others.collect::<Vec<_>>()).copied().unwrap_or(Three);
                Fault::SetCopies(copies)
            };
            self.add(at_us, pause_us, [fault]);
            self.add_failure_in_move(at_us, rng);
            at_us += pause_us;
            if at_us + S > self.heal_us {
                break;
            }
        }
    }

    fn add_failure_in_move(&mut self, at_us: u64, rng: &mut Rng) {
        if rng.chance(1, 2) {
            self.add(at_us, rng.between(2 * S, 10 * S), [Fault::FailInMove(Failure::draw(rng))]);
        }
    }

    /// May add the simultaneous failure of a failure domain, or of several replicas of one shard.
    fn add_joint_failure(&mut self, rng: &mut Rng) {
        let Some(placement) = &self.placement else { return };
        let (failure, domain) = (Failure::draw(rng), placement.domain(self.draw_director(rng)));
        let in_domain = (1..=self.directors).filter(|id| placement.domain(*id) == domain);
        let faults = match rng.below(4) {
            0 => failure.of(in_domain.collect()),
            1 => vec![Fault::FailReplicas(rng.between(2, 3) as usize, failure)],
            _ => return,
        };
        self.add(rng.between(10 * S, self.heal_us - S), rng.between(S, 12 * S), faults);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn placed_seeds_cover_all_sizes_and_settings() {
        let mut drawn = BTreeSet::new();
        for plan in (1..=500).map(nth_seed).map(Plan::from_seed) {
            assert!(
                plan.faults.iter().all(|p| p.at_us <= p.until_us && p.until_us <= plan.heal_us)
            );
            let copies = plan.placement.expect("the seed has placed shards").copies;
            drawn.insert((plan.directors, copies == SessionCopies::Five));
        }
        let expected = (4..=12).map(|n| (n, false)).chain((6..=12).map(|n| (n, true)));
        assert_eq!(drawn, expected.collect());
    }
}
