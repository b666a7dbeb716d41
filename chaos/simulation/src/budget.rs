//! Limits the number of permitted losses over many seeds.
//!
//! A rule that permits too many losses hides real bugs, and only the number of losses reveals such a rule. Each
//! combination of cause and kind of loss therefore has a budget: twice the measured rate. An exceeded budget means that
//! there is a new bug, or that the rates in `holdfast-losses` must be measured again.

use std::collections::BTreeMap;

use crate::world::losses::{Cause, Loss, LossCounts};

/// The maximum number of losses permitted in `seeds` seeds. Losses are concentrated in a few seeds, so the limit always
/// leaves room for two worst-case seeds. The limit is 2 if no rate has been measured.
fn limit(cause: Cause, loss: Loss, seeds: u64) -> u64 {
    let rate = cause.row().rates.iter().find(|rate| rate.0 == loss);
    let (_, losses, max_per_seed) = rate.copied().unwrap_or((loss, 0, 1));
    2 * losses * seeds / 10_000 + 2 * max_per_seed
}

/// Permitted losses of one cause and kind.
#[derive(Clone, Copy, Default, Debug)]
struct LossTotals {
    losses: u64,
    /// Number of seeds with at least one loss.
    seeds: u64,
    /// The highest number of losses in a single seed, and the seed that had them.
    worst_seed: (u64, u64),
}

/// The permitted losses of many seeds.
#[derive(Clone, Default, Debug)]
pub struct LossReport {
    seeds: u64,
    items: BTreeMap<(Cause, Loss), LossTotals>,
}

impl LossReport {
    /// Adds the permitted losses of one seed.
    pub fn add(&mut self, seed: u64, losses_of_seed: &LossCounts) {
        self.seeds += 1;
        for (key, losses) in losses_of_seed.iter() {
            let item = self.items.entry(key).or_default();
            item.losses += losses;
            item.seeds += 1;
            item.worst_seed = item.worst_seed.max((losses, seed));
        }
    }

    fn exceeds(&self, (cause, loss): (Cause, Loss), item: &LossTotals) -> bool {
        item.losses > limit(cause, loss, self.seeds)
    }

    /// Whether no budget is exceeded.
    pub fn is_within_budget(&self) -> bool {
        !self.items.iter().any(|(key, item)| self.exceeds(*key, item))
    }

    /// Formats the losses and their budgets as a table.
    pub fn table(&self) -> String {
        let line = |(key, item): (&(Cause, Loss), &LossTotals)| {
            let (name, max_losses) =
                (format!("{:?} {:?}", key.0, key.1), limit(key.0, key.1, self.seeds));
            let LossTotals { losses, seeds, worst_seed: (max_per_seed, seed) } = item;
            let status = if self.exceeds(*key, item) { "OVER BUDGET" } else { "permitted" };
            format!(
                "{name:>22}  {losses} ({status}: limit {max_losses}; in {seeds} seeds, {max_per_seed} in seed {seed})"
            )
        };
        self.items.iter().map(line).collect::<Vec<_>>().join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(seeds: u64, losses: u64, (cause, loss): (Cause, Loss)) -> LossReport {
        let mut report = LossReport::default();
        (1..seeds).for_each(|seed| report.add(seed, &LossCounts::default()));
        report.add(seeds, &LossCounts::for_test(cause, loss, losses));
        report
    }

    #[test]
    fn budget_is_twice_the_measured_rate() {
        let rates = Cause::ALL.iter().flat_map(|c| c.row().rates.iter().map(move |rate| (c, rate)));
        for (cause, (loss, losses, max_per_seed)) in rates {
            for seeds in [1, 300, 10_000] {
                let max_losses = 2 * losses * seeds / 10_000 + 2 * max_per_seed;
                let is_within = |losses| report(seeds, losses, (*cause, *loss)).is_within_budget();
                assert!(
                    is_within(max_losses) && !is_within(max_losses + 1),
                    "{cause:?} {loss:?} in {seeds} seeds"
                );
            }
        }
    }

    #[test]
    fn unlisted_loss_gets_the_minimal_budget() {
        let unlisted = (Cause::Flooded, Loss::Reset);
        assert!(
            report(10_000, 2, unlisted).is_within_budget()
                && !report(10_000, 3, unlisted).is_within_budget()
        );
        let table = report(5, 3, unlisted).table();
        assert!(table.contains("3 (OVER BUDGET: limit 2; in 1 seeds, 3 in seed 5)"), "{table}");
    }
}
