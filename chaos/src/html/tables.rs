//! Renders the tables of the HTML report.

use std::fmt::Write as _;

use super::quantiles::{PHASES, phases};
use super::text::{date, duration, escape, number, percent};
use crate::scenario::faults::{LossRule, excess, rule};
use crate::scenario::report::{
    AgeReport, CohortReport, MatrixReport, Report, StallPhases, StepReport, StepStalls,
};
use crate::scenario::steps::StepName;

/// Renders two tables of each step's results: one by connection age, and a collapsible one by cohort.
pub fn results_by_step(report: &Report) -> String {
    let mut ages = String::from(AGES_HEAD);
    for (index, step) in report.steps.iter().enumerate() {
        let first = |rows| fault(index, step, rows);
        age_rows(&mut ages, step.name, &step.ages, &first);
    }
    let mut kinds = String::from(
        "<div class=\"wide\"><table class=\"whole kinds\"><thead><tr><th>fault<th>kind\
         <th class=\"n\">connec-<br>tions<th class=\"n\">survived<th class=\"n\">lost\
         <th class=\"n\">wrong<br>backend<th class=\"n\">corrupt<th class=\"n\">share<br>lost</thead>",
    );
    for (index, step) in report.steps.iter().enumerate() {
        kinds.push_str("<tbody>");
        for (number, cohort) in step.cohorts.iter().enumerate() {
            let first = (number == 0).then(|| fault(index, step, step.cohorts.len()));
            kind_row(&mut kinds, step.name.name(), cohort, &first.unwrap_or_default());
        }
        kinds.push_str("</tbody>");
    }
    format!(
        "{ages}</table></div><details><summary>Connections that had to survive, by kind</summary>\
         {kinds}</table></div></details>\n"
    )
}

/// Renders each fault's totals over all runs.
pub fn faults(report: &MatrixReport) -> String {
    let mut html = String::from(AGES_HEAD);
    for fault_report in &report.faults {
        let happened = if fault_report.happened == fault_report.runs {
            format!("took effect in {} of {} runs", fault_report.happened, fault_report.runs)
        } else {
            format!(
                "<b class=\"doubt\">took effect in {} of {} runs</b>",
                fault_report.happened, fault_report.runs
            )
        };
        let first = |rows: usize| {
            format!(
                "<th scope=\"rowgroup\" rowspan=\"{rows}\"><b>{}</b><br><span class=\"note\">{}; \
                 {happened}</span></th>",
                fault_report.name.name(),
                escape(&fault_report.description)
            )
        };
        age_rows(&mut html, fault_report.name, &fault_report.ages, &first);
    }
    html + "</table></div>"
}

/// Renders the results of every fault by forwarding mode. Returns an empty string if all connections used full NAT.
pub fn modes(report: &MatrixReport) -> String {
    let with_modes: Vec<_> = report.faults.iter().filter(|entry| !entry.modes.is_empty()).collect();
    let Some(first) = with_modes.first() else { return String::new() };
    let mut html = String::from("<div class=\"wide\"><table class=\"whole\"><thead><tr><th>fault");
    for entry in &first.modes {
        let name = escape(&entry.mode);
        write!(html, "<th class=\"n\">{name}<th class=\"n\">taken<br>over<th class=\"n\">lost")
            .ok();
    }
    html.push_str("</thead><tbody>");
    for fault in with_modes {
        write!(html, "<tr><td class=\"name\">{}", fault.name.name()).ok();
        for entry in &fault.modes {
            let (eligible, taken_over) = (number(entry.eligible), number(entry.taken_over));
            let class = if entry.lost > 0 { "n bad" } else { "n" };
            write!(
                html,
                "<td class=\"n\">{eligible}<td class=\"n\">{taken_over}<td class=\"{class}\">{}",
                number(entry.lost)
            )
            .ok();
        }
        html.push_str("</tr>");
    }
    html + "</tbody></table></div>"
}

const AGES_HEAD: &str = "<div class=\"wide\"><table class=\"whole survivors\"><thead><tr><th>fault\
    <th>age<th class=\"n\">connec-<br>tions<th class=\"n\">moved<th class=\"n\">survived\
    <th class=\"n\">lost<th class=\"n\">lost of<br>moved<th class=\"n\">reset\
    <th class=\"n\">wrong<br>backend<th class=\"n\">share<br>lost<th class=\"n\">share of<br>moved lost\
    <th class=\"n\">not<br>opened</thead>";

/// Writes a fault's rows, one for each age group that has connections.
fn age_rows(
    html: &mut String,
    step: StepName,
    ages: &[AgeReport],
    first: &dyn Fn(usize) -> String,
) {
    let fault = step.name();
    let nonempty: Vec<&AgeReport> =
        ages.iter().filter(|a| a.eligible + a.unconnected > 0).collect();
    html.push_str("<tbody>");
    if nonempty.is_empty() {
        write!(html, "<tr>{}<td colspan=\"11\" class=\"note\">no connections</tr>", first(1)).ok();
    }
    for (index, age) in nonempty.iter().enumerate() {
        // If an age group lost connections, an extra row shows the text of the rule that applies to those losses.
        let rows = nonempty.len() + nonempty.iter().filter(|a| a.lost > 0).count();
        let first = if index == 0 { first(rows) } else { String::new() };
        let allowed = rule(step, age.age);
        let (row_class, lost) = match (allowed, excess(step, age)) {
            (LossRule::AtRisk(_), 0) => ("shown", "n"),
            (LossRule::AtRisk(_), _) => ("shown", "n bad"),
            (_, 0) => ("judged", "n some"),
            _ => ("judged", "n bad"),
        };
        let class = |n: u64| if n > 0 { lost } else { "n" };
        let name = age.age.name();
        write!(
            html,
            "<tr class=\"{row_class}\" data-fault=\"{fault}\" data-cohort=\"{name}\">{first}\
             <td title=\"{}\">{name}<td class=\"n\">{}<td class=\"n\">{}<td class=\"n\">{}\
             <td class=\"{}\">{}<td class=\"{}\">{}<td class=\"{}\">{}<td class=\"{}\">{}\
             <td class=\"n\">{}<td class=\"n\">{}<td class=\"{}\">{}</tr>",
            escape(&age.rule),
            number(age.eligible),
            number(age.moved),
            number(age.survived),
            class(age.lost),
            number(age.lost),
            class(age.moved_lost),
            number(age.moved_lost),
            class(age.reset),
            number(age.reset),
            if age.wrong_backend > 0 { "n bad" } else { "n" },
            number(age.wrong_backend),
            format_loss_rate(age.eligible, age.lost),
            format_loss_rate(age.moved, age.moved_lost),
            if age.refused > 0 { "n bad" } else { "n" },
            number(age.unconnected),
        )
        .ok();
        if age.lost > 0 {
            let rule_text = escape(&age.rule);
            write!(html, "<tr><td colspan=\"11\" class=\"rule note\">{rule_text}</tr>").ok();
        }
    }
    html.push_str("</tbody>");
}

/// Renders the header cell that spans all rows of a step.
fn fault(index: usize, step: &StepReport, rows: usize) -> String {
    let mut html = format!(
        "<th scope=\"rowgroup\" rowspan=\"{rows}\"><b>{} {}</b> {}<br><span class=\"note\">",
        index + 1,
        step.name.name(),
        escape(&step.director)
    );
    if step.happened {
        let reports_span = step.name.is_planned() || step.name == StepName::ClockJump;
        match (step.routes_moved_ms, step.routes_changed) {
            (Some(ms), _) if reports_span => {
                write!(html, "routes moved within {}", duration(ms)).ok()
            }
            (Some(ms), _) => write!(html, "routes moved after {}", duration(ms)).ok(),
            // The step did not wait for route changes, but some directors temporarily gave up their traffic.
            (None, n @ 1..) => write!(html, "routes moved {n} times").ok(),
            (None, 0) => write!(html, "no route had to move").ok(),
        };
    } else {
        html.push_str("<b class=\"doubt\">did not take effect</b>");
    }
    write!(html, ", settled after {}", duration(step.took_s.ms + step.repair_s.ms)).ok();
    if let Some(ms) = step.slowest_opening_ms {
        write!(html, ", slowest opening {}", duration(ms)).ok();
    }
    html.push_str("</span>");
    for note in &step.notes {
        write!(html, "<br><span class=\"note\">{}</span>", escape(note)).ok();
    }
    html + "</th>"
}

fn kind_row(html: &mut String, fault: &str, cohort: &CohortReport, first: &str) {
    let lost = cohort.eligible.saturating_sub(cohort.survived);
    let class = |n: u64| if n > 0 { "n bad" } else { "n" };
    let name = escape(&cohort.name);
    write!(
        html,
        "<tr data-fault=\"{fault}\" data-cohort=\"{name}\">{first}<td>{name}<td class=\"n\">{}\
         <td class=\"n\">{}<td class=\"{}\">{}<td class=\"{}\">{}<td class=\"{}\">{}<td class=\"n\">{}</tr>",
        number(cohort.eligible),
        number(cohort.survived),
        class(lost),
        number(lost),
        class(cohort.moved_backend),
        number(cohort.moved_backend),
        class(cohort.corrupt),
        number(cohort.corrupt),
        format_loss_rate(cohort.eligible, lost),
    )
    .ok();
}

/// Formats the share of `n` connections that were lost. If none was lost, shows the statistical upper bound 3/n instead
/// (the rule of three).
fn format_loss_rate(n: u64, lost: u64) -> String {
    match (n, lost) {
        (0, _) => "–".to_owned(),
        (_, 0) => format!("&lt; {}", percent((3.0 / n as f64).min(1.0))),
        _ => format!("{} lost", percent(lost as f64 / n as f64)),
    }
}

/// Renders the table of stall percentiles before, during and after a step.
pub fn stalls(all: &StallPhases, step: &StepStalls) -> String {
    let mut html = String::from(
        "<table class=\"small\"><thead><tr><th>phase<th class=\"n\">count<th class=\"n\">p50\
         <th class=\"n\">p99<th class=\"n\">longest</thead><tbody>",
    );
    for ((class, name), entry) in PHASES.iter().zip(phases(all, step)) {
        let some = |ms| if entry.count > 0 { duration(ms) } else { "–".to_owned() };
        let [p50, p99] = [0.5, 0.99].map(|share| some(entry.quantile(share)));
        write!(
            html,
            "<tr data-phase=\"{class}\"><td><i class=\"key {class}\"></i>{name}<td class=\"n\">{}\
             <td class=\"n\">{p50}<td class=\"n\">{p99}<td class=\"n\">{}</tr>",
            number(entry.count),
            some(entry.max_ms)
        )
        .ok();
    }
    html + "</tbody></table>"
}

/// Renders the description of the host and the settings of the run.
pub fn environment(report: &Report) -> String {
    let e = &report.environment;
    let load = |hundredths: u64| format!("{:.2}", hundredths as f64 / 100.0);
    let rows = [
        ("began", date(e.began_unix_ms)),
        ("took", duration(report.took_ms)),
        ("commit", e.commit.clone()),
        ("seed", report.seed.to_string()),
        (
            "lab",
            format!("{} directors, {} backends, {} clients", e.directors, e.backends, e.clients),
        ),
        (
            "settings",
            format!(
                "replicate-after {}, guard-timeout {} ms",
                e.replicate_after, e.guard_timeout_ms
            ),
        ),
        ("kernel", e.kernel.clone()),
        ("processors", format!("{} × {}", e.cores, e.processor)),
        ("memory", format!("{} MiB", number(e.memory_mib))),
        ("load", format!("{} before, {} at the end", load(e.load_before), load(e.load_after))),
    ];
    let mut html = String::from("<dl>");
    for (name, value) in rows {
        write!(html, "<dt>{name}<dd>{}", escape(&value)).ok();
    }
    html + "</dl>"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_rate_is_upper_bound_if_nothing_was_lost() {
        assert_eq!(format_loss_rate(400, 0), "&lt; 0.75 %");
        assert_eq!(format_loss_rate(2, 0), "&lt; 100 %");
        assert_eq!(format_loss_rate(400, 2), "0.5 % lost");
        assert_eq!(format_loss_rate(0, 0), "–");
    }

    #[test]
    fn number_of_route_changes_is_shown_if_their_time_is_unknown() {
        let render = |routes_moved_ms, routes_changed| {
            let step = StepReport { routes_moved_ms, routes_changed, ..StepReport::test_crash() };
            fault(0, &step, 1)
        };
        assert!(render(Some(30), 2).contains("routes moved after 30 ms"));
        assert!(render(None, 6).contains("routes moved 6 times"));
        assert!(render(None, 0).contains("no route had to move"));
    }
}
