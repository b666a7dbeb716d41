//! Totals the lost connections of a run, including permitted losses. Even the report of a passing run must show how
//! many connections were lost, in which fault, and why the loss is permitted.

use super::faults::{LossRule, connect_failure_rule, excess, rule};
use super::report::AgeReport;
use super::steps::StepName;

/// The losses caused by faults.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LossTotals {
    /// The number of connections that had to survive. A connection counts once for each fault that it was exposed to.
    pub all: u64,
    /// The number of connections in `all` that moved to another director.
    pub moved: u64,
    /// The number of losses that are not permitted.
    pub lost: u64,
    /// The number of connections in `all` that were lost, but within the small share of losses that the fault permits.
    pub within_share: u64,
    /// Permitted losses, by reason.
    allowed: Vec<PermittedLosses>,
    /// Permitted connect failures, by fault.
    unopened: Vec<(StepName, u64)>,
    /// The number of connect failures that are not permitted.
    pub refused: u64,
}

/// The losses that are permitted for one reason, counted by fault.
#[derive(Clone, PartialEq, Eq, Debug)]
struct PermittedLosses {
    reason: String,
    faults: Vec<(StepName, u64)>,
}

#[cfg(test)]
impl LossTotals {
    /// A value with only these counts set.
    pub fn for_test(all: u64, moved: u64, lost: u64, within_share: u64) -> LossTotals {
        LossTotals { all, moved, lost, within_share, ..LossTotals::default() }
    }
}

impl LossTotals {
    /// Adds the counts of a fault.
    pub fn add(&mut self, fault: StepName, ages: &[AgeReport]) {
        let unopened = ages.iter().map(|a| a.unconnected.saturating_sub(a.refused)).sum();
        if unopened > 0 {
            self.unopened.push((fault, unopened));
        }
        self.refused += ages.iter().map(|a| a.refused).sum::<u64>();
        for age_report in ages {
            let rule = rule(fault, age_report.age);
            let excess = excess(fault, age_report);
            let permitted = age_report.lost.saturating_sub(excess);
            self.lost += excess;
            self.add_permitted(rule, fault, permitted);
            if let LossRule::AtRisk(_) = rule {
                self.all += excess;
                continue;
            }
            self.all += age_report.eligible;
            self.moved += age_report.moved;
            self.within_share += permitted;
        }
    }

    /// Describes the permitted connect failures. Returns an empty string if there are none.
    pub fn describe_unopened(&self, reasons: bool, number: fn(u64) -> String) -> String {
        let parts = self.unopened.iter().map(|(name, count)| {
            let reason = if reasons {
                format!(" ({})", connect_failure_rule(*name).reason())
            } else {
                String::new()
            };
            format!("{} could not be opened in {}{reason}", number(*count), name.name())
        });
        parts.collect::<Vec<_>>().join(", ")
    }

    fn add_permitted(&mut self, rule: LossRule, fault: StepName, count: u64) {
        if count == 0 {
            return;
        }
        let reason = rule.reason();
        let at = self.allowed.iter().position(|a| a.reason == reason).unwrap_or_else(|| {
            self.allowed.push(PermittedLosses { reason, faults: Vec::new() });
            self.allowed.len() - 1
        });
        let faults = &mut self.allowed[at].faults;
        match faults.iter_mut().find(|(name, _)| *name == fault) {
            Some((_, sum)) => *sum += count,
            None => faults.push((fault, count)),
        }
    }

    /// Describes the permitted losses by fault, optionally with reasons. Returns an empty string if there are none.
    pub fn describe_permitted(&self, reasons: bool, number: fn(u64) -> String) -> String {
        if self.allowed.is_empty() {
            return String::new();
        }
        let all: u64 = self.allowed.iter().flat_map(|a| &a.faults).map(|(_, count)| count).sum();
        let parts = self.allowed.iter().map(|allowed| {
            let faults: Vec<String> = allowed
                .faults
                .iter()
                .map(|(name, count)| format!("{} in {}", number(*count), name.name()))
                .collect();
            let reason = if reasons { format!(" ({})", allowed.reason) } else { String::new() };
            faults.join(", ") + &reason
        });
        let parts: Vec<String> = parts.collect();
        format!("{} more were lost, which is permitted: {}", number(all), parts.join(", "))
    }

    /// Formats the permitted losses and connect failures as a suffix for the text that explains the run's verdict.
    pub fn reason_suffix(&self) -> String {
        let plain = |n: u64| n.to_string();
        let parts = [self.describe_permitted(true, plain), self.describe_unopened(true, plain)];
        parts.iter().filter(|t| !t.is_empty()).map(|t| format!("; {t}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::report::Age;

    fn age_report(age: Age) -> AgeReport {
        let none = AgeReport::new(age, String::new());
        AgeReport { eligible: 1_000, moved: 1_000, maybe_hit: 1_000, ..none }
    }

    #[test]
    fn totals_exclude_permitted_losses() {
        let young = AgeReport { lost: 3, moved_lost: 3, ..age_report(Age::Young) };
        let newborn =
            AgeReport { lost: 9, moved_lost: 9, not_covered: 3, ..age_report(Age::Newborn) };
        let mut totals = LossTotals::default();
        totals.add(StepName::KillWithLeader, &[age_report(Age::Long), young]);
        totals.add(StepName::KillAll, &[newborn]);
        assert_eq!(
            (totals.all, totals.moved, totals.lost, totals.within_share),
            (2_003, 2_000, 4, 2)
        );
        let mut reshuffled = LossTotals::default();
        reshuffled.add(StepName::Reshuffle, &[AgeReport { lost: 1, ..age_report(Age::Later) }]);
        let LossTotals { all, moved, lost, within_share, .. } = reshuffled;
        assert_eq!((all, moved, lost, within_share), (1_000, 1_000, 1, 0));
        assert_eq!(reshuffled.reason_suffix(), "", "only permitted losses are listed");
    }

    #[test]
    fn permitted_losses_show_count_and_reason() {
        let mut totals = LossTotals::default();
        assert_eq!(totals.reason_suffix(), "");
        let lost = |age, lost| AgeReport { lost, moved_lost: lost, ..age_report(age) };
        let young = lost(Age::Young, 10);
        totals.add(StepName::KillAll, &[young, lost(Age::Newborn, 9)]);
        totals.add(StepName::KillWithLeader, &[lost(Age::Young, 1), lost(Age::Later, 2)]);
        totals.add(StepName::KillInSynFlood, &[lost(Age::Newborn, 3)]);
        let short = totals.describe_permitted(false, |n| n.to_string());
        let expected = "25 more were lost, which is permitted: 19 in kill-all, 3 in kill-with-leader, \
                     3 in kill-in-syn-flood";
        assert_eq!(short, expected);
        let none = AgeReport::new(Age::Later, String::new());
        totals.add(StepName::KillAll, &[AgeReport { unconnected: 3, refused: 1, ..none }]);
        assert_eq!(totals.refused, 1);
        let ending = totals.reason_suffix();
        assert!(ending.ends_with("; 2 could not be opened in kill-all (no director was serving)"));
        for part in [
            "; 25 more were lost, which is permitted: 19 in kill-all (all daemons were killed",
            "3 in kill-with-leader (at most 2 in 1000 of those that changed director)",
            "3 in kill-in-syn-flood (only the failed",
        ] {
            assert!(ending.contains(part), "{part}: {ending}");
        }
    }
}
