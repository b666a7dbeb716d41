//! Renders the result of a run as one short table, for a reader who does not know the lab's terms.

use super::report::{Age, AgeReport, Report, StepReport, Verdict};
use super::steps::StepName;
use super::table::{aligned, verdict_label};

/// The limits that keep the overview within 20 lines, including the caller's line about the reports.
const MAX_ROWS: usize = 8;
const MAX_VERDICT_LINES: usize = 3;
/// The width at which the verdict is wrapped.
const WIDTH: usize = 100;

/// Describes a default step of the demo in a few words.
pub fn event(step: StepName) -> Option<&'static str> {
    Some(match step {
        StepName::KillDaemon => "a director crashes",
        StepName::HangDaemon => "a director freezes",
        StepName::LoseMachine => "a whole machine fails",
        StepName::AddNode => "a director joins",
        StepName::DrainNode => "a director leaves service",
        StepName::UndrainNode => "the director returns",
        StepName::Partition => "a director is cut off",
        StepName::LoseRouter => "one of two routers fails",
        StepName::LoseRack => "a whole rack fails",
        _ => return None,
    })
}

/// Summarises a step that has just ended. A connection that is silent now may still count as lost later.
pub fn result(step: &StepReport) -> String {
    let [all, moved, lost] = counts(std::slice::from_ref(step));
    let caveat = if step.happened { "" } else { "; the step is inconclusive" };
    format!("{all} connections, {moved} moved to another director, {lost} lost so far{caveat}")
}

/// Renders the table, every kind of loss, and the verdict with its cause.
pub fn render(report: &Report) -> String {
    let steps = report.steps.as_slice();
    let mut lines = vec![String::new()];
    if !steps.is_empty() {
        lines.push(table(steps));
        lines.push("Moved: to another director. Pause: the longest delay of data on a long-lived connection.".into());
    }
    let losses = losses(steps);
    let reason = match report.verdict {
        Verdict::Pass if losses.is_empty() => "no connection was lost, however new it was.",
        Verdict::Pass => {
            "these losses are within the limits in docs/concepts/protection.md#lost-connections."
        }
        _ => &report.reason,
    };
    lines.extend(losses);
    lines.extend(wrap(&format!("{}: {reason}", verdict_label(report.verdict))));
    if report.verdict != Verdict::Pass {
        lines.push(format!("To repeat the run: {}", report.environment.command));
    }
    lines.join("\n") + "\n"
}

fn sum(steps: &[StepReport], count: impl Fn(&AgeReport) -> u64) -> u64 {
    steps.iter().flat_map(|step| &step.ages).map(count).sum()
}

/// The established, moved and lost connections of all ages.
fn counts(steps: &[StepReport]) -> [u64; 3] {
    [sum(steps, |age| age.eligible), sum(steps, |age| age.moved), sum(steps, |age| age.lost)]
}

/// The last row sums up the steps that do not fit.
fn table(steps: &[StepReport]) -> String {
    let row = |steps: &[StepReport]| {
        let mut cells = match steps {
            [step] => {
                let event = if step.happened { event(step.name) } else { Some("(inconclusive)") };
                vec![step.name.name().to_owned(), event.unwrap_or("-").to_owned()]
            }
            _ => vec![format!("{} more", steps.len()), "-".to_owned()],
        };
        cells.extend(counts(steps).map(|count| count.to_string()));
        cells.extend(steps.iter().map(|step| step.stall_ms.max).max().map(|ms| format!("{ms} ms")));
        cells
    };
    let head = ["step", "event", "connections", "moved", "lost", "pause"];
    let (single, rest) = steps.split_at(steps.len().min(MAX_ROWS) - 1);
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(single.chunks(1).chain([rest]).map(row));
    aligned(&rows)
}

/// Returns a line about the table's lost connections and a line about other failures, each only if there are any.
fn losses(steps: &[StepReport]) -> Vec<String> {
    let line = |title: &str, counts: &[(u64, &str)]| {
        let occurred = counts.iter().filter(|(count, _)| *count > 0);
        let parts = Vec::from_iter(occurred.map(|(count, text)| format!("{count} {text}")));
        (!parts.is_empty()).then(|| format!("{title}: {}.", parts.join(", ")))
    };
    let by_age = Age::ALL.map(|age| {
        (sum(steps, |group| if group.age == age { group.lost } else { 0 }), age.description())
    });
    let web = steps.iter().flat_map(|step| &step.web);
    let queries = steps.iter().filter_map(|step| step.queries);
    let others = [
        (sum(steps, |age| age.unconnected), "of the attempts to connect"),
        (web.map(|web| web.permitted + web.failed).sum(), "of the connections through proxies"),
        (queries.map(|queries| queries.unanswered).sum(), "of the UDP queries"),
    ];
    line("Lost connections", &by_age).into_iter().chain(line("Failed", &others)).collect()
}

fn wrap(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < WIDTH => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    if lines.len() > MAX_VERDICT_LINES {
        lines.truncate(MAX_VERDICT_LINES);
        lines[MAX_VERDICT_LINES - 1] += " ...";
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crash(lost: u64, unconnected: u64) -> StepReport {
        let group =
            |age| AgeReport { eligible: 100, moved: 30, ..AgeReport::new(age, String::new()) };
        let ages = vec![group(Age::Long), AgeReport { lost, unconnected, ..group(Age::Newborn) }];
        StepReport { ages, ..StepReport::test_crash() }
    }

    /// Renders a report, checks its length and terms, and returns it with single spaces.
    fn words(verdict: Verdict, reason: &str, steps: Vec<StepReport>) -> String {
        let text = render(&Report { verdict, reason: reason.into(), steps, ..Report::default() });
        assert!(text.lines().count() < 20, "{text}");
        assert!(!text.contains("eligible") && !text.contains("newborn"), "{text}");
        Vec::from_iter(text.split_whitespace()).join(" ")
    }

    #[test]
    fn passing_run_shows_its_permitted_losses() {
        for (step, expected) in [
            (crash(0, 0), "PASS: no connection was lost, however new it was."),
            (crash(2, 0), "kill-daemon a director crashes 200 60 2 0 ms"),
            (crash(2, 0), "Lost connections: 2 under 50 ms old at the fault. PASS: these losses"),
            (crash(0, 3), "Failed: 3 of the attempts to connect. PASS: these losses"),
        ] {
            let text = words(Verdict::Pass, "", vec![step]);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn long_failed_run_shows_cause_and_all_losses() {
        let text =
            words(Verdict::Fail, &"the routes moved late;\n".repeat(50), vec![crash(1, 1); 12]);
        for expected in [
            "5 more - 1000 300 5",
            "Lost connections: 12 ",
            "FAIL: the routes moved late",
            "... To repeat",
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn inconclusive_run_claims_no_crash() {
        for steps in [Vec::new(), vec![StepReport { happened: false, ..crash(0, 0) }]] {
            let text = words(Verdict::Unknown, "the cause", steps);
            assert!(text.contains("UNKNOWN: the cause") && !text.contains("crashes"), "{text}");
        }
    }
}
