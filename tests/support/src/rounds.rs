//! Repeats the rounds of a benchmark until its result is precise enough, and summarizes them.

use std::fmt;

/// The results of repeated measurements.
///
/// Formatting prints the median and its *range*, which contains the true median with a probability of at least 93 %,
/// whatever the distribution of the noise. With up to seven rounds, the range extends from the lowest to the highest
/// result; with fewer than five, the probability is lower.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Summary {
    /// The median.
    pub median: f64,
    /// The ends of the range.
    pub range: (f64, f64),
    /// The lowest result.
    pub lowest: f64,
    /// The number of results.
    pub rounds: usize,
}

impl Summary {
    /// Summarizes at least one result.
    pub fn of(results: impl IntoIterator<Item = f64>) -> Summary {
        let mut all: Vec<f64> = results.into_iter().collect();
        all.sort_by(f64::total_cmp);
        let (rounds, outside) = (all.len(), results_outside_range(all.len()));
        Summary {
            median: f64::midpoint(all[(rounds - 1) / 2], all[rounds / 2]),
            range: (all[outside], all[rounds - 1 - outside]),
            lowest: all[0],
            rounds,
        }
    }

    /// Whether both ends of the range are within a tenth of the median.
    pub fn is_narrow(&self) -> bool {
        (self.median - self.range.0).max(self.range.1 - self.median) <= self.median.abs() / 10.0
    }
}

/// The number of results that lie beyond each end of the range. The number of results below the true median has a
/// binomial distribution.
fn results_outside_range(rounds: usize) -> usize {
    let mut probability = 0.5f64.powi(rounds as i32);
    let mut sum = probability;
    for outside in 0..rounds / 2 {
        probability *= (rounds - outside) as f64 / (outside + 1) as f64;
        sum += probability;
        if sum > 0.035 {
            return outside;
        }
    }
    0
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (digits, width) = (f.precision().unwrap_or(2), f.width().unwrap_or(0));
        let Summary { median, range: (low, high), .. } = self;
        let text = format!("{median:.digits$} ({low:.digits$} to {high:.digits$})");
        write!(f, "{text:<width$}")
    }
}

/// The limits on the number of rounds.
#[derive(Clone, Copy, Debug)]
pub struct Rounds {
    /// The number of rounds that always run.
    pub min: usize,
    /// The number of rounds after which a benchmark ends although its ranges are wide.
    pub max: usize,
}

impl Rounds {
    /// Parses `MIN-MAX`, or one number for both.
    pub fn parse(text: &str) -> Result<Rounds, String> {
        let (min, max) = text.split_once('-').unwrap_or((text, text));
        match (min.parse(), max.parse()) {
            (Ok(min), Ok(max)) if 1 <= min && min <= max && max <= 1_000 => Ok(Rounds { min, max }),
            _ => Err(format!(
                "--rounds: `{text}` is not a number from 1 to 1000, or a range such as 5-15"
            )),
        }
    }

    /// Whether another round must follow `done` rounds. `is_narrow` is called only after the first round.
    pub fn continues(self, done: usize, is_narrow: impl FnOnce() -> bool) -> bool {
        done < self.min || done < self.max && !is_narrow()
    }
}

/// Prints a row for the table with which `make bench` ends.
pub fn print_row(what: &str, target: &str, result: Summary, digits: usize) {
    let note = if result.is_narrow() { "" } else { ", still wide" };
    println!("result | {what} | {result:.digits$} | {target} | {}{note}", result.rounds);
}

/// Prints a row that gives the reason why a measurement has no result.
pub fn print_missing_row(what: &str, target: &str, reason: &str) {
    println!("result | {what} | {reason} | {target} | 0");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_narrows_with_more_rounds() {
        let summary = |rounds: u8| format!("{:.1}", Summary::of((1..=rounds).rev().map(f64::from)));
        assert_eq!(summary(1), "1.0 (1.0 to 1.0)");
        assert_eq!(summary(5), "3.0 (1.0 to 5.0)");
        assert_eq!(summary(10), "5.5 (2.0 to 9.0)");
        assert_eq!(summary(20), "10.5 (6.0 to 15.0)");
    }

    #[test]
    fn rounds_continue_until_narrow_or_limit() {
        let rounds = Rounds::parse("2-4").unwrap();
        let continues = |results: &[f64]| {
            rounds.continues(results.len(), || Summary::of(results.to_vec()).is_narrow())
        };
        assert!(continues(&[]) && continues(&[1.0]) && continues(&[1.0, 2.0]));
        assert!(!continues(&[1.0, 1.1]) && !continues(&[1.0, 2.0, 3.0, 4.0]));
        assert!(["0", "5-3", "many"].iter().all(|text| Rounds::parse(text).is_err()));
    }
}
