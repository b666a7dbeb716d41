//! Renders the report of a chaos test as a self-contained HTML page. A report covers either one run or a matrix.
//!
//! This program draws the plots itself, so they look the same in every browser. The page's small script only displays
//! the values under the pointer and switches between light and dark colours.

mod labels;
mod lost;
mod matrix;
mod quantiles;
mod queries;
mod run;
mod scale;
mod spans;
mod svg;
mod tables;
mod text;
mod timeline;
mod web;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use text::escape;

use crate::files;
use crate::scenario::report::{MatrixReport, Report, Verdict};
use crate::scenario::table::verdict_label;

/// Renders the report file of a run or a matrix as a page. Returns the page's path.
pub fn render_file(report: &Path, to: Option<&Path>) -> Result<PathBuf> {
    let name = report.display();
    let json = std::fs::read_to_string(report).with_context(|| format!("reading {name}"))?;
    let not_a_report = || format!("{name} is not a report of a run");
    let read: serde_json::Value = serde_json::from_str(&json).with_context(not_a_report)?;
    let html = if read.get("runs").is_some() {
        render_matrix(&serde_json::from_value(read).with_context(not_a_report)?)
    } else {
        render_run(&serde_json::from_value(read).with_context(not_a_report)?)
    };
    let to = to.map_or_else(|| default_path(report), Path::to_owned);
    files::write_as_sudo_user(&to, &html)?;
    Ok(to)
}

/// The default path of a report's page.
pub fn default_path(report: &Path) -> PathBuf {
    report.with_extension("html")
}

/// Renders the page of one run.
pub fn render_run(report: &Report) -> String {
    let head = run::head(report);
    page(report.verdict, &head, &format!("{}{}", run::body(report), run::environment(report)))
}

/// Renders the page of a matrix.
pub fn render_matrix(report: &MatrixReport) -> String {
    page(report.verdict, &matrix::head(report), &matrix::body(report))
}

/// The header of a page.
struct Head {
    /// The line that identifies the run.
    subtitle: String,
    /// A one-sentence summary of the result.
    headline: String,
    /// The reason for the verdict.
    reason: String,
}

fn page(verdict: Verdict, head: &Head, body: &str) -> String {
    let word = verdict_label(verdict);
    let Head { subtitle, headline, reason } = head;
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">\
         <link rel=\"icon\" href=\"data:,\"><title>{word}: {kicker}</title>\n\
         <style>{style}</style></head><body><main>\n\
         <header><button id=\"theme\" type=\"button\" hidden>light / dark</button>\
         <p class=\"kicker\">{kicker}</p>\
         <h1><span class=\"verdict {class}\">{word}</span> {headline}</h1>\
         <p class=\"reason\">{reason}</p></header>\n{body}</main>\
         <script>{script}</script></body></html>\n",
        kicker = escape(subtitle),
        headline = escape(headline),
        reason = escape(reason),
        class = word.to_lowercase(),
        style = include_str!("style.css"),
        script = include_str!("page.js"),
    )
}

fn section(title: &str, note: &str, content: &str) -> String {
    let mut html = format!("<section><h2>{title}</h2>");
    if !note.is_empty() {
        write!(html, "<p class=\"lead\">{note}</p>").ok();
    }
    html + content + "</section>\n"
}
