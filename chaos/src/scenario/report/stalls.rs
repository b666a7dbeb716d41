//! Defines the report's distributions of connection stalls in each phase of a run.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// The stalls in the phase without faults and around each step.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StallPhases {
    /// The phase before or after all steps. It has no fault, but resembles a step that crashes a daemon: the load
    /// and the batch of new connections are the same, and the duration is about the same.
    #[serde(rename = "calm")]
    pub baseline: Phase,
    /// The stalls around each step, in the order of the steps.
    pub steps: Vec<StepStalls>,
}

/// Stalls around one step.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StepStalls {
    /// The phase from the evaluation of the previous step until this step began. For the first step, it starts at the
    /// end of the baseline, or with the burst if the baseline comes last.
    pub before: Phase,
    /// The phase from the start of the step until its evaluation. A step is evaluated once every connection has either
    /// exchanged data or been lost.
    pub during: Phase,
    /// Like `during`, but only for connections that moved to another director.
    pub moved: Phase,
    /// The phase from the evaluation until the next step or the baseline began, or the run ended.
    pub after: Phase,
}

/// The stalls in a time span. Each connection that was open at the start of the span contributes one value: its longest
/// stall, counting only the part inside the span. Lost connections are excluded.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Phase {
    /// The start of the phase, in milliseconds since the start of the run.
    pub from_ms: u64,
    /// The end of the phase.
    pub until_ms: u64,
    /// The distribution of the stalls, in milliseconds.
    pub stalls: Distribution,
}

/// A distribution of durations in milliseconds, stored as an HDR histogram with two significant digits.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Distribution {
    /// The number of values.
    pub count: u64,
    /// The largest value.
    pub max_ms: u64,
    /// The highest value and the count of each non-empty bucket, in ascending order.
    pub buckets: Vec<(u64, u64)>,
}

/// The largest value that the histogram records, which is one day. Larger values are clamped, but no run is that long.
const MAX_MS: u64 = 86_400_000;

impl Distribution {
    /// Builds the distribution of `values`.
    pub fn from_values(values: impl IntoIterator<Item = u64>) -> Distribution {
        let mut histogram = Histogram::<u64>::new_with_bounds(1, MAX_MS, 2)
            .expect("the histogram bounds are valid");
        let mut max_ms = 0;
        for value in values {
            max_ms = max_ms.max(value);
            histogram.saturating_record(value);
        }
        let buckets = histogram
            .iter_recorded()
            // Cap the last bucket's upper bound at the maximum, which is known exactly.
            .map(|b| (b.value_iterated_to().min(max_ms), b.count_at_value()))
            .collect();
        Distribution { count: histogram.len(), max_ms, buckets }
    }

    /// The quantile at `share` (0 to 1), by the nearest-rank method.
    pub fn quantile(&self, share: f64) -> u64 {
        let rank = ((self.count as f64 * share).ceil() as u64).max(1);
        let mut seen = 0;
        for (value, count) in &self.buckets {
            seen += count;
            if seen >= rank {
                return *value;
            }
        }
        self.max_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_exact_or_within_one_percent() {
        let all = Distribution::from_values([0, 0, 7, 9_999]);
        assert_eq!((all.count, all.max_ms), (4, 9_999));
        assert_eq!(all.buckets, [(0, 2), (7, 1), (9_999, 1)]);
        let many = Distribution::from_values(0..=10_000);
        assert_eq!(many.buckets.iter().map(|(_, count)| count).sum::<u64>(), 10_001);
        assert!(many.buckets.len() < 1_200, "{}", many.buckets.len());
        for share in [0.25, 0.5, 0.99] {
            let exact = 10_000.0 * share;
            let reported = many.quantile(share) as f64;
            assert!((reported - exact).abs() <= exact / 100.0 + 1.0, "{share}: {reported}");
        }
    }

    #[test]
    fn quantiles_use_nearest_rank_method() {
        assert_eq!(Distribution::from_values([]).quantile(0.5), 0);
        let few = Distribution::from_values([1, 2, 3, 200]);
        assert_eq!([0.0, 0.5, 0.75, 0.76, 1.0].map(|q| few.quantile(q)), [1, 2, 3, 200, 200]);
    }
}
