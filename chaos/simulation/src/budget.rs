//! Limits on the number of permitted losses.
//!
//! A rule that permits too much hides real bugs, and only the number of losses reveals that. Each cause and kind of
//! loss therefore has a budget: twice the measured rate. An exceeded budget means that there is a new bug, or that
//! `BUDGETS` must be measured again.

use std::collections::BTreeMap;

use crate::world::excuses::{Cause, Excused, Loss};

/// The measured rate of one cause and kind of loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Budget {
    cause: Cause,
    loss: Loss,
    /// Losses in ten thousand seeds.
    losses: u64,
    /// The most losses in a single seed.
    at_once: u64,
}

const fn budget(cause: Cause, loss: Loss, losses: u64, at_once: u64) -> Budget {
    Budget { cause, loss, losses, at_once }
}

/// Measured over three thousand seeds. The last three occur in hardly one seed in a thousand, so their `at_once` is a
/// guess.
const BUDGETS: &[Budget] = &[
    budget(Cause::Orphaned, Loss::TimedOut, 790, 12),
    budget(Cause::Orphaned, Loss::Reset, 160, 5),
    budget(Cause::Stranded, Loss::TimedOut, 150, 5),
    budget(Cause::Stranded, Loss::Reset, 40, 3),
    budget(Cause::Unserved, Loss::TimedOut, 40, 12),
    budget(Cause::Flooded, Loss::TimedOut, 5, 6),
    budget(Cause::Orphaned, Loss::Stalled, 5, 6),
    budget(Cause::InVain, Loss::Reset, 5, 6),
];

/// `losses` and `at_once` for a cause and kind of loss that is not in `BUDGETS`.
const NOTHING: (u64, u64) = (0, 1);

impl Budget {
    /// The most losses permitted in `seeds` seeds. Losses cluster in a few seeds, so the limit always leaves room for
    /// two worst-case seeds.
    fn of(cause: Cause, loss: Loss, seeds: u64) -> u64 {
        let found = BUDGETS.iter().find(|budget| (budget.cause, budget.loss) == (cause, loss));
        let (losses, at_once) = found.map_or(NOTHING, |budget| (budget.losses, budget.at_once));
        2 * losses * seeds / 10_000 + 2 * at_once
    }
}

/// Permitted losses of one cause and kind.
#[derive(Clone, Copy, Default, Debug)]
struct Item {
    losses: u64,
    /// Number of seeds with at least one loss.
    seeds: u64,
    /// The most losses in a single seed, and that seed.
    most: (u64, u64),
}

/// The permitted losses of many seeds.
#[derive(Clone, Default, Debug)]
pub struct Bill {
    seeds: u64,
    items: BTreeMap<(Cause, Loss), Item>,
}

impl Bill {
    /// Adds the permitted losses of one seed.
    pub fn add(&mut self, seed: u64, excused: &Excused) {
        self.seeds += 1;
        for (what, losses) in excused.each() {
            let item = self.items.entry(what).or_default();
            item.losses += losses;
            item.seeds += 1;
            item.most = item.most.max((losses, seed));
        }
    }

    fn exceeds(&self, (cause, loss): (Cause, Loss), item: &Item) -> bool {
        item.losses > Budget::of(cause, loss, self.seeds)
    }

    /// Whether no budget is exceeded.
    pub fn is_paid(&self) -> bool {
        !self.items.iter().any(|(what, item)| self.exceeds(*what, item))
    }

    /// Formats the losses and their budgets as a table.
    pub fn table(&self) -> String {
        let line = |(what, item): (&(Cause, Loss), &Item)| {
            let (name, most) =
                (format!("{:?} {:?}", what.0, what.1), Budget::of(what.0, what.1, self.seeds));
            let Item { losses, seeds, most: (at_once, seed) } = item;
            let word = if self.exceeds(*what, item) { "OVER BUDGET" } else { "permitted" };
            format!(
                "{name:>22}  {losses} ({word}: limit {most}; in {seeds} seeds, {at_once} in seed {seed})"
            )
        };
        self.items.iter().map(line).collect::<Vec<_>>().join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bill(seeds: u64, losses: u64, (cause, loss): (Cause, Loss)) -> Bill {
        let mut bill = Bill::default();
        (1..seeds).for_each(|seed| bill.add(seed, &Excused::default()));
        bill.add(seeds, &Excused::of_a_test(cause, loss, losses));
        bill
    }

    #[test]
    fn budget_is_twice_the_measured_rate() {
        for Budget { cause, loss, losses, at_once } in BUDGETS {
            for seeds in [1, 300, 10_000] {
                let most = 2 * losses * seeds / 10_000 + 2 * at_once;
                let paid = |losses| bill(seeds, losses, (*cause, *loss)).is_paid();
                assert!(paid(most) && !paid(most + 1), "{cause:?} {loss:?} in {seeds} seeds");
            }
        }
    }

    #[test]
    fn unlisted_loss_gets_the_minimal_budget() {
        // A flood never permits a reset.
        let never = (Cause::Flooded, Loss::Reset);
        assert!(bill(10_000, 2, never).is_paid() && !bill(10_000, 3, never).is_paid());
        let told = bill(5, 3, never).table();
        assert!(told.contains("3 (OVER BUDGET: limit 2; in 1 seeds, 3 in seed 5)"), "{told}");
    }
}
