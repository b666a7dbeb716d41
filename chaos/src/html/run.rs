//! Renders the sections of the HTML report for one run.

use std::fmt::Write as _;

use super::text::{date, duration, escape, number};
use super::{Head, lost, quantiles, queries, section, tables, timeline, web};
use crate::scenario::loss_totals::LossTotals;
use crate::scenario::report::{Report, Verdict};
use crate::scenario::reproduce::describe_checkout;

/// The explanation of the age groups and of permitted losses.
pub const AGES_NOTE: &str = "Connections are grouped by their age at the time of the fault: <b>long</b> (older than \
    <code>replicate-after</code> plus one second), <b>young</b> (at least 50 ms), <b>newborn</b>, and opened \
    <b>later</b>, during the fault. <b>Moved</b> connections were routed to another director, even if only briefly. \
    <b>Reset</b> counts losses by a reset; a connection that was already silent for too long counts as lost by \
    silence. In bold rows, every connection is expected to survive. In grey rows, some losses are permitted. If a \
    row has losses, its rule is shown below it. <b class=\"bad\">Red</b> losses fail the run, and \
    <b class=\"some\">amber</b> ones are within the permitted share. <b>Not opened</b> counts connections that failed \
    to open or took 10 s (<code>kill-all</code>: 40 s). They fail the run if any director was serving, unless they \
    got an error because the router still sent them to a failed director. A share with &lt; is an upper bound: none \
    of <i>n</i> connections was lost, so the true share is below 3/<i>n</i> with 95 % confidence.";

/// Builds the page header.
pub fn head(report: &Report) -> Head {
    let e = &report.environment;
    let mut totals = LossTotals::default();
    report.steps.iter().for_each(|step| totals.add(step.name, &step.ages));
    Head {
        subtitle: format!(
            "Holdfast chaos run · seed {} · commit {} · {} · {}",
            report.seed,
            e.commit,
            date(e.began_unix_ms),
            duration(report.took_ms)
        ),
        headline: headline(report, &totals),
        reason: report.reason.clone(),
    }
}

/// Summarizes the result in one sentence.
fn headline(report: &Report, totals: &LossTotals) -> String {
    if report.steps.is_empty() {
        return "The run was aborted before any step was evaluated.".to_owned();
    }
    summarize_losses(totals, report.verdict, report.steps.len() as u64)
}

/// Summarizes the losses in a few sentences. The page shows them before the reason for the verdict.
pub fn summarize_losses(totals: &LossTotals, verdict: Verdict, faults: u64) -> String {
    let each = if faults == 1 { "" } else { " (counted once per fault)" };
    let faults = match faults {
        1 => "One fault".to_owned(),
        n => format!("{} faults", number(n)),
    };
    let [all, moved, lost] = [totals.all, totals.moved, totals.lost].map(number);
    let allowed =
        [totals.describe_permitted(false, number), totals.describe_unopened(false, number)];
    let allowed: String =
        allowed.iter().filter(|a| !a.is_empty()).map(|a| format!(" {a}.")).collect();
    let refused = match totals.refused {
        0 => String::new(),
        n => format!(" {} connections could not be opened, which is not permitted.", number(n)),
    };
    if totals.lost > 0 {
        return format!(
            "{faults}: {lost} of {all} connections that had to survive were lost{each}.{refused}{allowed}"
        );
    }
    let survived = match totals.within_share {
        0 => format!("{faults}: all {all} connections that had to survive did{each}"),
        n => format!(
            "{faults}: {} of {all} connections that had to survive did{each}, and the losses are within the \
             permitted share",
            number(totals.all.saturating_sub(n))
        ),
    };
    match verdict {
        Verdict::Pass => format!("{survived}; {moved} of them changed director.{allowed}"),
        Verdict::Fail if totals.refused > 0 => format!("{survived}.{allowed} But{refused}"),
        Verdict::Fail => format!("{survived}.{allowed} But the run failed other checks:"),
        Verdict::Unknown => format!("{survived}.{allowed} But the run is inconclusive:"),
    }
}

/// Renders all sections except the one about the environment.
pub fn body(report: &Report) -> String {
    let mut html = String::new();
    if !report.steps.is_empty() {
        html += &section("Results by fault", AGES_NOTE, &tables::results_by_step(report));
    }
    html += &queries::render(&report.steps);
    html += &web::render(&report.steps);
    html += &section(
        "Lost connections",
        "Lost connections, including those that could not be opened, are grouped by what the client observed and by \
         whether the loss is permitted. Groups that fail the run come first, and permitted losses are grey. Expand \
         a group to list its connections. Times are relative to the fault. The director column shows the router's \
         choice before the fault and after it took effect. A ? means that the path was not queried, because the \
         connection was opened or ended in between.",
        &lost::render(report),
    );
    html += &timeline_section(report);
    html + &stalls(report)
}

/// Renders the section that describes the environment and how to reproduce the run.
pub fn environment(report: &Report) -> String {
    let repro_html = repro_html(&report.environment.commit, &report.environment.command);
    let content = format!("{}{repro_html}", tables::environment(report));
    section("Environment and reproduction", "", &content)
}

/// Renders the command that repeats the run, and names the checkout in which to run that command.
pub fn repro_html(commit: &str, command: &str) -> String {
    let (checkout, command) = (escape(&describe_checkout(commit)), escape(command));
    format!(
        "<p class=\"note\">To reproduce, run {checkout}:</p><pre class=\"command\">{command}</pre>"
    )
}

fn timeline_section(report: &Report) -> String {
    if report.timeline.stalls.max_ms.is_empty() {
        let nothing = "<p>The run was aborted before any data was recorded.</p>";
        return section("Timeline", "", nothing);
    }
    // Escape `<`, the only character that could end the script element early.
    let series = timeline::series(&report.timeline).to_string().replace('<', "\\u003c");
    let content = format!(
        "<div class=\"wide\">{}</div><script type=\"application/json\" class=\"series\">{series}</script>",
        timeline::draw(&report.timeline)
    );
    section(
        "Timeline",
        "Faults are shaded: dark until they took effect at the router, and light until the cluster was repaired and \
         had settled. The peaks are bursts of young connections: one in the baseline, and one before each fault. \
         Hover over the chart to see values.",
        &content,
    )
}

fn stalls(report: &Report) -> String {
    if report.stalls.steps.is_empty() {
        return String::new();
    }
    let mut plots = String::from("<div class=\"plots\">");
    let targets = report.steps.iter().filter_map(|step| step.stall_bound).map(|b| b.bound_ms);
    let max_ms = targets.max().unwrap_or(0).max(quantiles::longest(&report.stalls));
    for (index, (step, stalls)) in report.steps.iter().zip(&report.stalls.steps).enumerate() {
        let name = step.name.name();
        let target = step.stall_bound.map(|bound| bound.bound_ms);
        let paused = match step.paused_ms {
            0 => String::new(),
            ms => format!(" (the machine paused for {})", duration(ms)),
        };
        write!(
            plots,
            "<figure><figcaption>{} {name} {}{paused}</figcaption>{}{}</figure>",
            index + 1,
            escape(&step.director),
            quantiles::draw(name, &report.stalls, stalls, target, max_ms),
            tables::stalls(&report.stalls, stalls)
        )
        .ok();
    }
    plots.push_str("</div>\n");
    section(
        "How long connections stalled",
        "A stall is silence beyond a connection's expected gap. Each connection that was open at the start of a \
         phase counts once, with its longest stall in that phase; lost connections are excluded. A curve that stays \
         low until 90 and then rises means that one connection in ten stalled. <i>Without faults</i> is a baseline \
         before or after all faults, with the load, burst of young connections and duration of a crash step. \
         <i>Before</i> and <i>after</i> cover the time between two faults, in which a burst of young connections \
         begins.",
        &plots,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::report::{Age, AgeReport, StepReport};
    use crate::scenario::steps::StepName;

    #[test]
    fn headline_agrees_with_verdict() {
        let headline_for = |verdict, lost, within| {
            let totals = LossTotals::for_test(3_178, 890, lost, within);
            summarize_losses(&totals, verdict, 6)
        };
        let all =
            "6 faults: all 3,178 connections that had to survive did (counted once per fault)";
        assert_eq!(
            headline_for(Verdict::Pass, 0, 0),
            format!("{all}; 890 of them changed director.")
        );
        let lost = "6 faults: 7 of 3,178 connections that had to survive were lost (counted once per fault).";
        assert_eq!(headline_for(Verdict::Fail, 7, 1), lost);
        assert!(headline_for(Verdict::Fail, 0, 0).contains(". But the run failed"));
        assert!(headline_for(Verdict::Unknown, 0, 0).contains(". But the run is inconclusive"));
        let within = headline_for(Verdict::Pass, 0, 1);
        assert!(
            within.contains("3,177 of 3,178") && within.contains("within the permitted share"),
            "{within}"
        );
    }

    #[test]
    fn header_of_passing_run_lists_permitted_losses() {
        let none = AgeReport::new(Age::Young, String::new());
        let young = AgeReport { eligible: 1_700, lost: 1_664, excess: Some(0), ..none };
        let step =
            StepReport { name: StepName::KillAll, ages: vec![young], ..StepReport::test_crash() };
        let reason = "no connection that had to survive was lost".to_owned();
        let report =
            Report { verdict: Verdict::Pass, reason, steps: vec![step], ..Report::default() };
        let head = head(&report);
        let expected = "1,664 more were lost, which is permitted: 1,664 in kill-all.";
        assert!(head.headline.ends_with(expected), "{}", head.headline);
        assert_eq!(head.reason, report.reason, "the stored reason is shown unchanged");
    }
}
