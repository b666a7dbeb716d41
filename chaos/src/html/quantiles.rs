//! Plots the percentiles of connection stalls before, during and after one step.

use super::scale::{LogMillis, TailScale};
use super::svg::{Anchor, Svg};
use super::text::duration;
use crate::scenario::report::{Distribution, StallPhases, StepStalls};

const WIDTH: f64 = 350.0;
const HEIGHT: f64 = 230.0;
const LEFT: f64 = 52.0;
const RIGHT: f64 = 338.0;
const TOP: f64 = 12.0;
const BOTTOM: f64 = 190.0;

/// The CSS class and the label of each phase.
pub const PHASES: [(&str, &str); 5] = [
    ("q-calm", "without faults"),
    ("q-before", "before"),
    ("q-during", "during"),
    ("q-moved", "during, moved"),
    ("q-after", "after"),
];

/// Returns the stall distribution of each phase of a step, in the order of [`PHASES`].
pub fn phases<'a>(all: &'a StallPhases, step: &'a StepStalls) -> [&'a Distribution; 5] {
    [&all.baseline, &step.before, &step.during, &step.moved, &step.after].map(|phase| &phase.stalls)
}

/// Returns the longest stall in any phase of any step, so that all steps can be drawn on the same scale.
pub fn longest(all: &StallPhases) -> u64 {
    let steps = all.steps.iter().flat_map(|step| phases(all, step));
    steps.map(|d| d.max_ms).max().unwrap_or(0).max(all.baseline.stalls.max_ms)
}

/// Draws one step on a scale up to `max_ms`. `target_ms` is the target for the 99th percentile.
pub fn draw(
    name: &str,
    all: &StallPhases,
    step: &StepStalls,
    target_ms: Option<u64>,
    max_ms: u64,
) -> String {
    let mut svg = Svg::new(WIDTH);
    svg.height(HEIGHT);
    let (x, y) = (TailScale::new((LEFT, RIGHT)), LogMillis::new(max_ms, (BOTTOM, TOP)));
    svg.millis(&y, LEFT, RIGHT);
    for (share, name) in TailScale::ticks() {
        let position = x.at(share);
        svg.line("grid", &[(position, TOP), (position, BOTTOM)]);
        svg.text("tick", (position, BOTTOM + 16.0), Anchor::Middle, name);
    }
    let middle = (LEFT + RIGHT) / 2.0;
    svg.text("tick", (middle, BOTTOM + 34.0), Anchor::Middle, "percentile of connections");
    // Mark the target for the 99th percentile.
    if let Some(ms) = target_ms {
        let (at, target_y) = (x.at(0.99), y.at(ms));
        svg.line("aim", &[(at - 16.0, target_y), (at + 16.0, target_y)]);
        svg.text(
            "small",
            (at - 20.0, target_y + 4.0),
            Anchor::End,
            &format!("bound: p99 < {}", duration(ms)),
        );
    }
    for ((class, _), distribution) in PHASES.iter().zip(phases(all, step)) {
        svg.line(&format!("quantile {class}"), &curve(distribution, &x, &y));
    }
    let during = &step.during.stalls;
    let label = format!(
        "Stalls around {name}: p99 {} during it, {} without faults",
        duration(during.quantile(0.99)),
        duration(all.baseline.stalls.quantile(0.99))
    );
    svg.end("quantiles", &label, " data-plot=\"stalls\"")
}

/// Returns the points of a staircase curve. Each histogram bucket is one stair, whose width is the bucket's share of
/// the connections and whose height is the bucket's stall duration.
fn curve(distribution: &Distribution, x: &TailScale, y: &LogMillis) -> Vec<(f64, f64)> {
    let mut points = Vec::new();
    let (mut seen, count) = (0, distribution.count.max(1) as f64);
    for (ms, in_bucket) in &distribution.buckets {
        let from = x.at(seen as f64 / count);
        seen += in_bucket;
        let until = x.at(seen as f64 / count);
        if until > from {
            points.push((from, y.at(*ms)));
            points.push((until, y.at(*ms)));
        }
    }
    points
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn curve_spans_all_percentiles() {
        let (x, y) = (TailScale::new((0.0, 340.0)), LogMillis::new(1_000, (100.0, 0.0)));
        let all = Distribution::from_values((0..90).map(|_| 0).chain((0..10).map(|_| 1_100)));
        let points = curve(&all, &x, &y);
        let rounded: Vec<(i64, i64)> =
            points.iter().map(|(x, y)| (x.round() as i64, y.round() as i64)).collect();
        assert_eq!(rounded, [(0, 100), (100, 100), (100, 0), (340, 0)]);
        assert!(curve(&Distribution::default(), &x, &y).is_empty());
    }
}
