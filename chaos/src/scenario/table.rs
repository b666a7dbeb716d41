//! Renders the report of a chaos run as text tables.
//!
//! The table of ages groups a step's connections by how old they were when the step began.

use std::fmt::Write as _;

use super::queries::by_fault;
use super::report::{AgeReport, Environment, ModeReport, Report, StepReport, Verdict, WebReport};
use super::reproduce::describe_checkout;

/// Renders the whole report as text.
pub fn render(report: &Report) -> String {
    let mut text = String::new();
    let head = [
        "step",
        "director",
        "took",
        "repair",
        "routes moved",
        "taken over",
        "survived",
        "young",
        "stall p50",
        "p99",
        "bound",
        "max",
        "paused",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(report.steps.iter().map(step_row));
    text += "\nBy step. Stalls are the ms of silence beyond the expected gap, over all eligible connections.\n\
             Paused: the ms for which this machine paused. Bounds apply after subtracting pauses.\n\n";
    text += &aligned(&rows);
    let head = [
        "step",
        "connections",
        "eligible",
        "survived",
        "other backend",
        "corrupt",
        "stall p50",
        "p99",
        "max",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for step in &report.steps {
        rows.extend(cohort_rows(step));
    }
    text += "\nBy kind of connection.\n\n";
    text += &aligned(&rows);
    let mut rows = vec![AGE_HEAD.map(str::to_owned).to_vec()];
    for step in &report.steps {
        rows.extend(age_rows(step.name.name(), "1", &step.ages));
    }
    text += AGE_INTRO;
    text += &aligned(&rows);
    text += &by_mode(report.steps.iter().map(|s| (s.name.name(), s.modes.as_slice())));
    text += &super::fast_lane::render(std::iter::once(&report.fast_lane));
    text += &queries(&report.steps);
    text += &web(&report.steps);
    for step in &report.steps {
        if let Some(line) = unconnected(&step.ages) {
            writeln!(text, "{}: {line}", step.name.name()).ok();
        }
        for line in step.notes.iter().chain(&step.losses) {
            writeln!(text, "{}: {line}", step.name.name()).ok();
        }
    }
    let verdict = verdict_label(report.verdict);
    let (seed, took) = (report.seed, report.took_ms / 1000);
    writeln!(text, "\n{verdict}: {} (seed {seed}, {took} s)", report.reason).ok();
    let Environment { commit, command, .. } = &report.environment;
    if !command.is_empty() {
        writeln!(text, "To reproduce, run {}: {command}", describe_checkout(commit)).ok();
    }
    text
}

/// The verdict's label in reports.
pub fn verdict_label(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Pass => "PASS",
        Verdict::Fail => "FAIL",
        Verdict::Unknown => "UNKNOWN",
    }
}

fn step_row(step: &StepReport) -> Vec<String> {
    let seconds = |ms: u64| format!("{:.1} s", ms as f64 / 1000.0);
    let moved = match (step.routes_moved_ms, step.routes_bound) {
        (Some(ms), Some(bound)) => format!("{ms} ms ({bound})"),
        (Some(ms), None) => format!("{ms} ms"),
        (None, _) => "-".into(),
    };
    let eligible: u64 = step.cohorts.iter().map(|c| c.eligible).sum();
    let survived: u64 = step.cohorts.iter().map(|c| c.survived).sum();
    vec![
        step.name.name().into(),
        step.director.clone(),
        seconds(step.took_s.ms),
        seconds(step.repair_s.ms),
        moved,
        step.eligible_taken_over.to_string(),
        format!("{survived} of {eligible}"),
        format!("{} of {}", step.young.survived, step.young.total),
        step.stall_ms.p50.to_string(),
        step.stall_ms.p99.to_string(),
        step.stall_bound.map_or("-".into(), |bound| bound.to_string()),
        step.stall_ms.max.to_string(),
        step.paused_ms.to_string(),
    ]
}

fn cohort_rows(step: &StepReport) -> Vec<Vec<String>> {
    let row = |(i, c): (usize, &super::report::CohortReport)| {
        vec![
            if i == 0 { step.name.name().to_owned() } else { String::new() },
            c.name.clone(),
            c.eligible.to_string(),
            c.survived.to_string(),
            c.moved_backend.to_string(),
            c.corrupt.to_string(),
            c.stall_ms.p50.to_string(),
            c.stall_ms.p99.to_string(),
            c.stall_ms.max.to_string(),
        ]
    };
    step.cohorts.iter().enumerate().map(row).collect()
}

/// The column headings of the table of ages.
pub const AGE_HEAD: [&str; 10] = [
    "step",
    "age",
    "runs",
    "connections",
    "moved",
    "lost",
    "of moved",
    "reset",
    "other backend",
    "bound",
];

/// The explanation that is printed above the table of ages.
pub const AGE_INTRO: &str = "\nBy age at the fault: long, young (at least 50 ms), newborn, or opened later.\n\
    Reset: lost by a reset; a connection that was already lost by silence does not count.\n\
    Bound: if none was lost, the upper limit of the loss rate with 95 % confidence (3/n).\n\n";

/// Returns the rows for one step in the table of ages.
pub fn age_rows(step: &str, runs: &str, ages: &[AgeReport]) -> Vec<Vec<String>> {
    let nonempty = ages.iter().filter(|a| a.eligible > 0).enumerate();
    nonempty
        .map(|(i, age)| {
            let [step, runs] = if i == 0 { [step, runs] } else { [""; 2] };
            vec![
                step.into(),
                age.age.name().into(),
                runs.into(),
                age.eligible.to_string(),
                age.moved.to_string(),
                age.lost.to_string(),
                age.moved_lost.to_string(),
                age.reset.to_string(),
                age.wrong_backend.to_string(),
                age.bound.map_or("-".into(), |b| format!("< {:.2} %", b * 100.0)),
            ]
        })
        .collect()
}

/// Renders the lost connections of each step by forwarding mode. Steps in which all connections used full NAT are
/// omitted.
pub fn by_mode<'a>(steps: impl Iterator<Item = (&'a str, &'a [ModeReport])>) -> String {
    let steps: Vec<_> = steps.filter(|(_, modes)| !modes.is_empty()).collect();
    let Some((_, first)) = steps.first() else { return String::new() };
    let head = first.iter().map(|mode_report| mode_report.mode.clone());
    let mut rows: Vec<Vec<String>> = vec![["step".to_owned()].into_iter().chain(head).collect()];
    for (step, modes) in steps {
        let cells =
            modes.iter().map(|m| format!("{} of {} ({})", m.lost, m.eligible, m.taken_over));
        rows.push([step.to_owned()].into_iter().chain(cells).collect());
    }
    let intro = "\nLosses among the connections that had to survive, by forwarding mode. Failovers are in \
                 parentheses.\n\n";
    format!("{intro}{}", aligned(&rows))
}

/// Renders a table of the DNS-like UDP queries that the clients sent during `steps`, summed by kind of fault. Returns
/// an empty string if no queries were sent.
pub fn queries<'a>(steps: impl IntoIterator<Item = &'a StepReport>) -> String {
    let faults = by_fault(steps);
    if faults.is_empty() {
        return String::new();
    }
    let head = ["step", "queries", "unanswered", "in outage", "other", "limit"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for fault in faults {
        let (total, mark) = (fault.total, if fault.exceeded { " !" } else { "" });
        let counts = [total.sent, total.unanswered, total.in_outage, total.unexplained()];
        let mut row = vec![fault.name.name().to_owned()];
        row.extend(counts.map(|count| count.to_string()));
        row.push(format!("{}{mark}", total.limit));
        rows.push(row);
    }
    let intro = "\nDNS-like queries: each is a new UDP flow, sent once. In outage: sent while the router still used a\n\
                 failed or isolated director. The limit applies to the other unanswered queries of each run.\n\n";
    format!("{intro}{}", aligned(&rows))
}

/// Renders a table of the traffic through proxies during `steps`, summed by kind of fault. Returns an empty string if
/// there was no such traffic.
pub fn web<'a>(steps: impl IntoIterator<Item = &'a StepReport>) -> String {
    let sums = super::web::by_fault(steps);
    if sums.is_empty() {
        return String::new();
    }
    let head = ["step", "traffic"].into_iter().chain(WebReport::HEADINGS);
    let mut rows: Vec<Vec<String>> = vec![head.map(str::to_owned).collect()];
    for of_fault in sums.chunk_by(|a, b| a.0 == b.0) {
        for (index, (fault, kind, counts)) in of_fault.iter().enumerate() {
            let names = [if index == 0 { fault.name() } else { "" }, kind.name()];
            let cells = names.map(str::to_owned).into_iter().chain(counts.map(|n| n.to_string()));
            rows.push(cells.collect());
        }
    }
    let intro = "\nRequests and stream messages through proxies. GOAWAY: not processed, and sent on a new connection.\n\
                 At deadline: streams that a draining proxy closed. Permitted: connections that were lost with their\n\
                 proxy's machine, or before they were replicated.\n\n";
    format!("{intro}{}", aligned(&rows))
}

/// Describes the connection attempts that failed, because the table of ages does not include them. Returns `None` if no
/// attempt failed.
pub fn unconnected(ages: &[AgeReport]) -> Option<String> {
    let count: u64 = ages.iter().map(|a| a.unconnected).sum();
    let not_permitted = match ages.iter().map(|a| a.refused).sum::<u64>() {
        0 => String::new(),
        refused => format!(", {refused} of them not permitted"),
    };
    (count > 0).then(|| format!("{count} connections could not be opened{not_permitted}"))
}

/// Formats rows as a table whose columns are as wide as their widest cell. The first two columns are aligned left and
/// the others right.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter().filter_map(|r| r.get(column)).map(|c| c.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for (number, row) in rows.iter().enumerate() {
        let mut line = String::from(" ");
        for (column, cell) in row.iter().enumerate() {
            let width = widths[column];
            if column < 2 {
                write!(line, " {cell:<width$} ").ok();
            } else {
                write!(line, " {cell:>width$} ").ok();
            }
        }
        writeln!(text, "{}", line.trim_end()).ok();
        if number == 0 {
            let total: usize = widths.iter().map(|w| w + 2).sum();
            writeln!(text, "  {}", "-".repeat(total.saturating_sub(2))).ok();
        }
    }
    text
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::scenario::bounds::Bounded;
    use crate::scenario::report::{Age, CohortReport, Stalls};

    #[test]
    fn report_shows_limits_next_to_measured_values() {
        let stalls = Stalls { p50: 12, p99: 900, max: 950 };
        let report = Report {
            verdict: Verdict::Pass,
            reason: "nothing was lost".into(),
            seed: 3,
            took_ms: 200_000,
            steps: vec![StepReport {
                routes_moved_ms: Some(7),
                routes_bound: Some(Bounded { net_ms: 7, bound_ms: 100 }),
                stall_bound: Some(Bounded { net_ms: 900, bound_ms: 800 }),
                cohorts: vec![CohortReport::echo(120, 120, stalls)],
                stall_ms: stalls,
                ages: vec![AgeReport {
                    unconnected: 3,
                    refused: 1,
                    ..AgeReport::new(Age::Later, String::new())
                }],
                ..StepReport::test_crash()
            }],
            environment: Environment {
                commit: "0123456789ab".into(),
                command: "make demo SEED=3".into(),
                ..Environment::default()
            },
            ..Report::default()
        };
        let text = render(&report);
        let unopened = "kill-daemon: 3 connections could not be opened, 1 of them not permitted";
        assert!(text.contains(unopened), "{text}");
        assert!(text.contains("7 ms (< 100)"), "{text}");
        assert!(text.contains("120 of 120"), "{text}");
        assert!(text.contains("< 800 !"), "a bound that was missed is marked: {text}");
        assert!(text.contains("PASS: nothing was lost (seed 3, 200 s)"), "{text}");
        let again = "To reproduce, run in a checkout of commit 0123456789ab: make demo SEED=3\n";
        assert!(text.ends_with(again), "{text}");
    }

    #[test]
    fn each_forwarding_mode_gets_its_own_column() {
        let mode_report =
            |mode: &str, lost| ModeReport { mode: mode.into(), eligible: 27, taken_over: 9, lost };
        let modes = [mode_report("full-nat", 0), mode_report("dsr-l2", 2)];
        let text = by_mode([("kill-daemon", &modes[..]), ("cut-off", &[])].into_iter());
        assert!(text.contains("full-nat") && text.contains("dsr-l2"), "{text}");
        assert!(text.contains("0 of 27 (9)") && text.contains("2 of 27 (9)"), "{text}");
        assert!(!text.contains("cut-off"), "{text}");
        assert_eq!(by_mode([("cut-off", &[][..])].into_iter()), "");
    }
}
