//! Places the labels of the report's timeline chart so that they do not overlap.

use super::scale::Linear;
use super::spans::Span;
use super::svg::text_width;
use super::timeline::{LEFT, MAX_ROWS, RIGHT};
use crate::scenario::report::Fault;

/// The number of rows available for fault labels.
const LABEL_ROWS: usize = 3;

/// Returns the row of each fault's label, and whether the full label fits. If the full label does not fit, only the
/// fault's number is shown.
pub fn label_rows(faults: &[Fault], x: &Linear) -> Vec<(usize, bool)> {
    let mut row_ends = [f64::MIN; LABEL_ROWS];
    let mut rows = Vec::new();
    for (index, fault) in faults.iter().enumerate() {
        let from = x.at(fault.begin_ms as f64);
        let place = |text: &str, row_ends: &mut [f64; LABEL_ROWS]| {
            let (from, until) = label_extent(from, text);
            let row = row_ends.iter().position(|t| *t < from)?;
            row_ends[row] = until + 14.0;
            Some(row)
        };
        let long = fault_name(index, fault);
        rows.push(match place(&long, &mut row_ends) {
            Some(row) => (row, true),
            None => (place(&(index + 1).to_string(), &mut row_ends).unwrap_or(0), false),
        });
    }
    rows
}

/// The start and end coordinates of a label, shifted if necessary to stay within the plot.
pub fn label_extent(from: f64, text: &str) -> (f64, f64) {
    let width = text_width(text);
    let from = from.min(RIGHT - width).max(LEFT);
    (from, from + width)
}

/// A fault's label: its number, kind and target.
pub fn fault_name(index: usize, fault: &Fault) -> String {
    format!("{} {} {}", index + 1, fault.kind, fault.target)
}

/// Assigns each planned change to the first free row. Concurrent changes get separate rows. Each change also reserves
/// room for its label to the right of its bar.
pub fn planned_change_rows(planned: &[Span<String>], x: &Linear) -> Vec<usize> {
    let mut row_ends: Vec<f64> = Vec::new();
    let mut rows = Vec::new();
    for change in planned {
        let (from, until) = (x.at(change.from as f64), x.at(change.until as f64));
        let row =
            row_ends.iter().position(|t| *t <= from).unwrap_or(row_ends.len()).min(MAX_ROWS - 1);
        if row == row_ends.len() {
            row_ends.push(0.0);
        }
        row_ends[row] = until + text_width(&change.value) + 8.0;
        rows.push(row);
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(begin_ms: u64) -> Fault {
        let (kind, target) = ("kill-daemon".into(), "d1".into());
        Fault { kind, target, begin_ms, done_ms: begin_ms + 50, end_ms: begin_ms + 4_000 }
    }

    #[test]
    fn overlapping_labels_get_separate_rows_or_are_shortened() {
        let x = Linear::new((0.0, 100_000.0), (LEFT, RIGHT));
        let rows = |begins: &[u64]| {
            let faults: Vec<Fault> = begins.iter().map(|at| fault(*at)).collect();
            label_rows(&faults, &x)
        };
        assert_eq!(rows(&[1_000, 60_000]), [(0, true), (0, true)]);
        assert_eq!(rows(&[1_000, 2_000, 3_000]), [(0, true), (1, true), (2, true)]);
        assert!(
            !rows(&[1_000, 2_000, 3_000, 4_000])[3].1,
            "only the number of the fourth fault fits"
        );
        let (from, until) = label_extent(RIGHT, "kill-daemon");
        assert!(from < RIGHT && until <= RIGHT);
    }

    #[test]
    fn concurrent_changes_get_separate_rows() {
        let x = Linear::new((0.0, 100_000.0), (LEFT, RIGHT));
        let span = |from, until| Span { from, until, value: "drain d1".to_owned() };
        assert_eq!(
            planned_change_rows(&[span(0, 9_000), span(1_000, 2_000), span(60_000, 61_000)], &x),
            [0, 1, 0]
        );
    }
}
