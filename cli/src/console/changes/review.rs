//! Renders the review of a plan: its refusals and effects, the configuration diff, and the equivalent command.
//!
//! The review begins with any refusal, and with the host names that would lose their site.

use std::rc::Rc;

use holdfast_admin::Forecast;
use holdfast_schema::cluster::MAX_MESSAGE_CHARS;
use maud::{Html, html};

use super::{Force, Plan};
use crate::console::html::{Tone, count, notice};
use crate::console::problem::Problem;
use crate::console::visit::Visit;
use crate::describe::forecast;
use crate::diff::{Change, ChangeKind};

/// The number of changes that are visible at first. The rest are collapsed.
const MAX_CHANGES: usize = 200;

pub fn differences(changes: &[Change]) -> Html {
    let (first, further) = changes.split_at(changes.len().min(MAX_CHANGES));
    html! {
        (list(first))
        @if !further.is_empty() {
            details { summary { (count(further.len(), "further change")) } (list(further)) }
        }
    }
}

fn list(changes: &[Change]) -> Html {
    html! {
        ul.diff {
            @for change in changes {
                @let (tone, verb) = match change.change {
                    ChangeKind::Added => (Tone::Good, "add"),
                    ChangeKind::Changed => (Tone::Warn, "change"),
                    ChangeKind::Removed => (Tone::Bad, "remove"),
                };
                li.(tone.class()) {
                    span.verb { (verb) }
                    div {
                        (change.what) " " strong { (change.name) }
                        @for detail in &change.details { p { code.plain { (detail) } } }
                    }
                }
            }
        }
    }
}

/// Quotes an argument for a shell.
fn quoted(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_.,:/@=".contains(c))
    {
        return word.to_owned();
    }
    if !word.contains(char::is_control) {
        return format!("'{}'", word.replace('\'', r"'\''"));
    }
    let escaped = |c: char| match c {
        '\'' | '\\' => format!("\\{c}"),
        c if c.is_control() => c.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect(),
        c => c.to_string(),
    };
    format!("$'{}'", word.chars().map(escaped).collect::<String>())
}

/// The contents of the dialog. `refusal` is the result of an earlier attempt to apply the plan.
pub fn dialog(visit: &Visit, plan: Rc<Plan>, refusal: Option<&Problem>) -> Html {
    let needs_force = plan.force == Force::Required
        || plan.force == Force::IfRefused && refusal.is_some_and(Problem::can_be_forced);
    let is_unready = |forecast: &Forecast| !forecast.failed_checks.is_empty();
    let skips_checks = plan.undrained.is_some()
        && (plan.forecast.as_ref().is_some_and(is_unready)
            || refusal.is_some_and(|problem| problem.code == "deadline"));
    let needs_reason = needs_force || skips_checks;
    let flags = if needs_reason { " --force REASON" } else { "" };
    let lines = plan.forecast.as_ref().map(forecast::lines).unwrap_or_default();
    let alarm = if plan.loses_service() { Tone::Bad } else { Tone::Warn };
    let line = |words: &Vec<String>| {
        let words: Vec<String> = words.iter().map(|word| quoted(word)).collect();
        format!("holdfast {}{flags}", words.join(" "))
    };
    html! {
        form #review method="post" action="/apply" {
            input type="hidden" name="plan" value=(visit.login.keep(plan.clone()));
            h2 #dialog-title { (plan.title) }
            .body {
                @if let Some(refusal) = refusal { (refusal) }
                @if !plan.refusals.is_empty() { h3 { "Refused unless you force it" } }
                @for refusal in &plan.refusals { (notice(Tone::Bad, refusal)) }
                @if !plan.lost_hosts.is_empty() { h3 { "Lost hosts" } }
                @for hosts in &plan.lost_hosts { (notice(Tone::Bad, hosts)) }
                @for warning in &plan.warnings { (notice(Tone::Warn, warning)) }
                @if !lines.is_empty() { h3 { "New connections" } }
                @for (is_warning, line) in &lines { (notice(if *is_warning { alarm } else { Tone::Idle }, line)) }
                @if plan.ended > 0 || !plan.effects.is_empty() || plan.refusals.is_empty() { h3 { "Existing connections" } }
                #ended {
                    @if plan.ended > 0 {
                        (notice(Tone::Bad, &format!("this ends {}.", count(plan.ended as usize, "live session"))))
                    } @else if plan.effects.is_empty() && plan.refusals.is_empty() {
                        (notice(if plan.lost_hosts.is_empty() { Tone::Good } else { Tone::Idle }, "no session ends."))
                    }
                    @for effect in &plan.effects { (notice(Tone::Warn, effect)) }
                }
                h3 { "Difference" }
                (differences(&plan.changes))
                @if !plan.commands.is_empty() {
                    h3 { "Equivalent command" }
                    .command {
                        pre #command { (plan.commands.iter().map(line).collect::<Vec<_>>().join("\n")) }
                        button type="button" data-copy="command" { "Copy" }
                    }
                }
                @if plan.has_message {
                    label for="message" { "Message for the history " span.muted { "(optional)" } }
                    input #message name="message" value=(visit.text("message")) maxlength=(MAX_MESSAGE_CHARS)
                        autocomplete="off" autofocus;
                }
                @if needs_reason {
                    label for="force" { "Reason for forcing the change" }
                    input #force name="force" value=(visit.text("force")) maxlength=(MAX_MESSAGE_CHARS)
                        autocomplete="off" required;
                }
            }
            footer {
                button type="button" data-close autofocus[!plan.has_message] { "Cancel" }
                button.primary.danger[needs_reason] { (if needs_reason { "Force" } else { "Apply" }) }
            }
        }
    }
}
