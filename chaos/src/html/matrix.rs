//! Renders the HTML report of a fault matrix. The report shows each fault's totals over all seeds, each lab's verdict,
//! and the details of each run.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::run::AGES_NOTE;
use super::text::{date, duration, escape, number};
use super::{Head, queries, run, section, tables, verdict_label, web};
use crate::scenario::loss_totals::LossTotals;
use crate::scenario::report::{MatrixReport, Report, Verdict};

/// Builds the page header.
pub fn head(report: &MatrixReport) -> Head {
    let seeds: BTreeSet<u64> = report.runs.iter().map(|r| r.seed).collect();
    let seeds: Vec<String> = seeds.iter().map(u64::to_string).collect();
    let first = report.runs.first();
    let began = first.map_or_else(String::new, |r| {
        let e = &r.environment;
        format!(" · commit {} · {}", e.commit, date(e.began_unix_ms))
    });
    let mut totals = LossTotals::default();
    report.faults.iter().for_each(|f| totals.add(f.name, &f.ages));
    let headline = if report.faults.is_empty() {
        "No step was evaluated.".to_owned()
    } else {
        run::summarize_losses(&totals, report.verdict, report.faults.iter().map(|f| f.runs).sum())
    };
    Head {
        subtitle: format!(
            "Holdfast fault matrix · seeds {}{began} · {}",
            seeds.join(", "),
            duration(report.took_ms)
        ),
        headline,
        reason: report.reason.clone(),
    }
}

/// Renders everything below the page header.
pub fn body(report: &MatrixReport) -> String {
    let mut html = section("Results by fault, over all seeds", AGES_NOTE, &tables::faults(report));
    let modes = tables::modes(report);
    if !modes.is_empty() {
        let note =
            "Connections that had to survive. Taken over: another director had to continue them.";
        html += &section("By forwarding mode", note, &modes);
    }
    html += &queries::render(report.runs.iter().flat_map(|run| &run.steps));
    html += &web::render(report.runs.iter().flat_map(|run| &run.steps));
    let hint = if report.runs.iter().any(|run| repro_command(run).is_some()) {
        " The command below each reason reruns only that lab."
    } else {
        ""
    };
    let note = format!("Each lab is created once per seed and runs its faults in sequence.{hint}");
    html += &section("Labs", &note, &labs(report));
    let commit = report.runs.first().map_or("", |r| r.environment.commit.as_str());
    html += &section("Reproduction", "", &run::repro_html(commit, &report.command));
    for (index, lab_report) in report.runs.iter().enumerate() {
        let open =
            if lab_report.verdict == Verdict::Pass && report.runs.len() > 1 { "" } else { " open" };
        writeln!(
            html,
            "<details class=\"run\" id=\"run-{index}\"{open}><summary>{} {}</summary>{}{}</details>",
            verdict(lab_report),
            escape(&title(lab_report)),
            run::body(lab_report),
            run::environment(lab_report),
        )
        .ok();
    }
    html
}

fn title(report: &Report) -> String {
    format!("lab {}, seed {}", report.lab, report.seed)
}

fn verdict(report: &Report) -> String {
    let word = verdict_label(report.verdict);
    format!("<span class=\"verdict small {}\">{word}</span>", word.to_lowercase())
}

/// Returns the command that repeats only this lab. Returns `None` if the report has no such `make` command.
fn repro_command(report: &Report) -> Option<&str> {
    Some(report.environment.command.as_str()).filter(|command| command.starts_with("make "))
}

fn labs(report: &MatrixReport) -> String {
    let mut html = String::from(
        "<table class=\"whole\"><thead><tr><th>lab<th class=\"n\">faults<th class=\"n\">took<th>verdict\
         <th>reason</thead><tbody>",
    );
    for (index, lab_report) in report.runs.iter().enumerate() {
        write!(
            html,
            "<tr><td class=\"name\"><a href=\"#run-{index}\">{}</a><td class=\"n\">{}<td class=\"n\">{}<td>{}\
             <td>{}{}</tr>",
            escape(&title(lab_report)),
            number(lab_report.steps.len() as u64),
            duration(lab_report.took_ms),
            verdict(lab_report),
            escape(&lab_report.reason),
            repro_command(lab_report).map(|c| format!("<br><code>{}</code>", escape(c))).unwrap_or_default()
        )
        .ok();
    }
    html + "</tbody></table>"
}
