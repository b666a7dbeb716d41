//! Summarizes the reports of several runs. For each step, the summary shows how many connections survived in total. It
//! also shows the highest 99th-percentile stall of any run, next to the bound on that value.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::{Context, Result};

use super::bounds::Bounded;
use super::report::{Report, StepReport, Verdict};
use super::steps::StepName;
use super::table::{aligned, queries, verdict_label, web};

/// Reads the report files and returns their summary as text.
pub fn summarize_files(files: &[PathBuf]) -> Result<String> {
    let read = |file: &PathBuf| -> Result<Report> {
        let name = file.display();
        let text = std::fs::read_to_string(file).with_context(|| format!("reading {name}"))?;
        serde_json::from_str(&text).with_context(|| format!("{name} is not a report of a run"))
    };
    Ok(render(&files.iter().map(read).collect::<Result<Vec<Report>>>()?))
}

/// Renders the summary of `reports` as text.
pub fn render(reports: &[Report]) -> String {
    let mut steps: BTreeMap<StepName, Vec<&StepReport>> = BTreeMap::new();
    for step in reports.iter().flat_map(|r| &r.steps) {
        steps.entry(step.name).or_default().push(step);
    }
    let head =
        ["step", "runs", "taken over", "survived", "young", "routes moved", "stall p99", "bound"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(steps.iter().map(|(name, runs)| row(*name, runs)));
    let mut text = String::from(
        "\nTotals of all runs. Times (ms) are the worst of any run. Reports do not contain individual stalls, so the\n\
         percentile over all runs cannot be computed; it is at most the value shown.\n\n",
    );
    text += &aligned(&rows);
    text += &queries(reports.iter().flat_map(|r| &r.steps));
    text += &web(reports.iter().flat_map(|r| &r.steps));
    text += "\n";
    for report in reports {
        let word = verdict_label(report.verdict);
        writeln!(text, "seed {}: {word}: {}", report.seed, report.reason).ok();
    }
    let passed = reports.iter().filter(|r| r.verdict == Verdict::Pass).count();
    writeln!(text, "{passed} of {} runs passed.", reports.len()).ok();
    text
}

fn row(name: StepName, runs: &[&StepReport]) -> Vec<String> {
    let sum = |field: fn(&StepReport) -> u64| runs.iter().map(|s| field(s)).sum::<u64>();
    let worst = |field: fn(&StepReport) -> u64| runs.iter().map(|s| field(s)).max().unwrap_or(0);
    let survived = sum(|s| s.cohorts.iter().map(|c| c.survived).sum());
    let eligible = sum(|s| s.cohorts.iter().map(|c| c.eligible).sum());
    let moved = runs.iter().filter_map(|s| s.routes_moved_ms).max();
    let bound = |field: fn(&StepReport) -> Option<Bounded>| {
        runs.iter().filter_map(|s| field(s)).max_by_key(Bounded::is_exceeded)
    };
    let moved = match (moved, bound(|s| s.routes_bound)) {
        (Some(ms), Some(bound)) => format!("{ms} ({bound})"),
        (Some(ms), None) => ms.to_string(),
        (None, _) => "-".into(),
    };
    let (p99, bound) = (worst(|s| s.stall_ms.p99), bound(|s| s.stall_bound));
    vec![
        name.name().into(),
        runs.len().to_string(),
        sum(|s| s.eligible_taken_over).to_string(),
        format!("{survived} of {eligible}"),
        format!("{} of {}", sum(|s| s.young.survived), sum(|s| s.young.total)),
        moved,
        p99.to_string(),
        bound.map_or("-".into(), |bound| bound.to_string()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::report::{CohortReport, Stalls, YoungCounts};

    fn report(seed: u64, verdict: Verdict, survived: u64, p99: u64) -> Report {
        let stall_ms = Stalls { p50: 1, p99, max: p99 };
        let step = StepReport {
            routes_moved_ms: Some(p99 / 10),
            routes_bound: Some(Bounded { net_ms: p99 / 10, bound_ms: 100 }),
            stall_bound: Some(Bounded { net_ms: p99, bound_ms: 800 }),
            young: YoungCounts { total: 10, survived: 9, ..YoungCounts::default() },
            cohorts: vec![CohortReport::echo(100, survived, stall_ms)],
            stall_ms,
            ..StepReport::test_crash()
        };
        let reason = "so".into();
        Report { verdict, reason, seed, took_ms: 1, steps: vec![step], ..Report::default() }
    }

    #[test]
    fn summary_totals_connections_and_shows_worst_stall() {
        let runs = [report(1, Verdict::Pass, 100, 400), report(2, Verdict::Fail, 99, 900)];
        let text = render(&runs);
        for part in ["199 of 200", "18 of 20", "80", "90 (< 100)", "900", "< 800 !"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(text.contains("seed 2: FAIL: so"), "{text}");
        assert!(text.contains("1 of 2 runs passed"), "{text}");
    }

    #[test]
    fn invalid_report_error_includes_file_name() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        let error = summarize_files(std::slice::from_ref(&path)).unwrap_err().to_string();
        assert!(error.contains(&path.display().to_string()), "{error}");
    }
}
