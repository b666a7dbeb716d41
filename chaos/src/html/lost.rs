//! Renders the report's section about lost connections. The connections are grouped by cause, and each group can be
//! expanded into a list.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::text::{escape, number};
use crate::scenario::faults::{connect_failure_rule, excess};
use crate::scenario::report::{LossCause, LostConnection, Report, StepReport};

/// A group of losses that fail the run is expanded by default if it has at most this many connections.
const MAX_EXPANDED: usize = 50;

/// Whether the rules permit a loss.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum LossClass {
    /// The loss is not permitted.
    NotPermitted,
    /// Some losses are permitted among connections of this age, but there were too many. It is not possible to tell
    /// which of the connections exceeded the limit.
    TooMany,
    /// The loss is within the share of connections that may be lost.
    WithinShare,
    /// The fault puts the connection at risk, and the loss is within the limit.
    AtRisk,
}

/// The properties that all connections of a group share.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LossGroup<'a> {
    classification: LossClass,
    cause: LossCause,
    /// The error message.
    error: &'a str,
    /// The rule that applies to these losses.
    rule: &'a str,
}

/// Renders the lost connections of each step.
pub fn render(report: &Report) -> String {
    let mut html = String::new();
    for (index, step) in report.steps.iter().enumerate().filter(|(_, step)| !step.lost.is_empty()) {
        let mut groups: BTreeMap<LossGroup, Vec<&LostConnection>> = BTreeMap::new();
        for lost in &step.lost {
            groups.entry(group_key(step, lost)).or_default().push(lost);
        }
        write!(
            html,
            "<details class=\"losses\"{}><summary><b>{} {} {}</b>: {}</summary>",
            if step.lost.iter().all(|l| l.permitted) { "" } else { " open" },
            index + 1,
            step.name.name(),
            escape(&step.director),
            escape(&summarize_losses(step)),
        )
        .ok();
        let name = step.name.name();
        for (key, lost) in groups.iter() {
            group(&mut html, name, key, lost);
        }
        let all: u64 = step.ages.iter().map(|a| a.lost + a.unconnected).sum();
        let listed = step.lost.len() as u64;
        if all > listed {
            let more = number(all - listed);
            write!(html, "<p class=\"note\">and {more} more that this report does not list</p>")
                .ok();
        }
        html.push_str("</details>");
    }
    if html.is_empty() {
        html.push_str("<p>None.</p>");
    }
    html
}

fn group_key<'a>(step: &'a StepReport, lost: &'a LostConnection) -> LossGroup<'a> {
    let age = step.ages.iter().find(|a| a.age == lost.age);
    let rule = match lost.cause {
        LossCause::NotOpened => connect_failure_rule(step.name).reason(),
        _ => age.map_or("", |a| a.rule.as_str()),
    };
    LossGroup {
        classification: classification(step, lost),
        cause: lost.cause,
        error: split_error(lost).0,
        rule,
    }
}

fn classification(step: &StepReport, lost: &LostConnection) -> LossClass {
    if lost.permitted {
        return LossClass::AtRisk;
    }
    let Some(age) = step.ages.iter().find(|a| a.age == lost.age) else {
        return LossClass::NotPermitted;
    };
    if lost.cause == LossCause::NotOpened {
        return if age.refused > 0 { LossClass::NotPermitted } else { LossClass::WithinShare };
    }
    let comparable =
        |l: &&LostConnection| !l.permitted && l.age == lost.age && l.cause != LossCause::NotOpened;
    match excess(step.name, age) {
        0 => LossClass::WithinShare,
        n if n >= step.lost.iter().filter(comparable).count() as u64 => LossClass::NotPermitted,
        _ => LossClass::TooMany,
    }
}

/// Splits a loss's error into the common message and the suffix that is specific to this connection.
fn split_error(lost: &LostConnection) -> (&str, &str) {
    let at = lost.error.find(" (opened after ").unwrap_or(lost.error.len());
    lost.error.split_at(at)
}

/// Summarizes a step's losses by cause, for example `7 lost; 5 reset, 2 silence; 1 not opened`.
fn summarize_losses(step: &StepReport) -> String {
    let unopened: u64 = step.ages.iter().map(|a| a.unconnected).sum();
    let parts = [summarize_established_losses(step), format!("{} not opened", number(unopened))];
    let present = [step.ages.iter().any(|a| a.lost > 0), unopened > 0];
    let parts =
        parts.into_iter().zip(present).filter(|(_, present)| *present).map(|(text, _)| text);
    parts.collect::<Vec<_>>().join("; ")
}

/// Summarizes the losses of established connections by cause.
fn summarize_established_losses(step: &StepReport) -> String {
    let mut counts: BTreeMap<LossCause, u64> = BTreeMap::new();
    let opened = || step.lost.iter().filter(|l| l.cause != LossCause::NotOpened);
    for lost in opened() {
        *counts.entry(lost.cause).or_default() += 1;
    }
    let parts =
        counts.iter().map(|(cause, count)| format!("{} {}", number(*count), cause_name(*cause)));
    let parts: Vec<String> = parts.collect();
    let all: u64 = step.ages.iter().map(|a| a.lost).sum();
    let listed = opened().count() as u64;
    let listed_prefix =
        if all > listed { format!("of the {} listed: ", number(listed)) } else { String::new() };
    format!("{} lost; {listed_prefix}{}", number(all.max(listed)), parts.join(", "))
}

/// The report's name for a cause of loss.
fn cause_name(cause: LossCause) -> String {
    let word = serde_json::to_value(cause).ok();
    word.and_then(|w| w.as_str().map(str::to_owned)).unwrap_or_default()
}

fn group(html: &mut String, fault: &str, key: &LossGroup, lost: &[&LostConnection]) {
    let (class, name, label) = match key.classification {
        LossClass::NotPermitted => ("bad", "held", "not permitted"),
        LossClass::TooMany => ("bad", "too-many", "more than permitted"),
        LossClass::WithinShare => ("some", "within", "within the permitted share"),
        LossClass::AtRisk => ("note", "excused", "permitted"),
    };
    let open = if key.classification == LossClass::NotPermitted && lost.len() <= MAX_EXPANDED {
        " open"
    } else {
        ""
    };
    let cause = cause_name(key.cause);
    write!(
        html,
        "<details class=\"fate\" data-fault=\"{fault}\" data-how=\"{cause}\" data-standing=\"{name}\"{open}><summary><b>{}</b> \
         <b>{cause}</b> {} · <b class=\"{class}\">{label}</b> <span class=\"note\">{}</span></summary>\
         <div class=\"wide high\"><table class=\"lost\"><thead><tr><th>age<th class=\"n\">ms old<th>kind\
         <th>client &gt; VIP<th>backend<th class=\"n\">at, ms<th class=\"n\">last byte, ms\
         <th class=\"n\">exchanges<th>director<th></thead><tbody>",
        number(lost.len() as u64),
        escape(key.error),
        escape(key.rule),
    )
    .ok();
    for lost in lost.iter() {
        row(html, lost);
    }
    html.push_str("</tbody></table></div></details>");
}

fn row(html: &mut String, lost: &LostConnection) {
    let text = |render_step: &Option<String>| {
        render_step.as_deref().map_or_else(|| "?".to_owned(), escape)
    };
    let client = lost.client.map_or_else(|| "?".to_owned(), |c| c.to_string());
    let last = lost.last_byte_ms.map_or_else(|| "never".to_owned(), |ms| ms.to_string());
    let director = match (&lost.director_before, &lost.director_after) {
        (Some(before), Some(after)) if before == after => escape(before),
        (before, after) => format!("{} → {}", text(before), text(after)),
    };
    write!(
        html,
        "<tr><td>{}<td class=\"n\">{}<td>{}<td>{client} &gt; {}<td>{}<td class=\"n\">{}\
         <td class=\"n\">{last}<td class=\"n\">{}<td>{director}<td>{}</tr>",
        lost.age.name(),
        lost.age_ms,
        escape(&lost.kind),
        lost.vip,
        text(&lost.backend),
        lost.at_ms,
        number(lost.exchanges),
        escape(split_error(lost).1.trim()),
    )
    .ok();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::report::{Age, AgeReport};

    fn lost(age: Age, cause: LossCause, error: &str, permitted: bool) -> LostConnection {
        LostConnection {
            id: 1,
            kind: "young".into(),
            age,
            age_ms: 1_000,
            client: None,
            vip: "203.0.113.10:7001".parse().unwrap(),
            backend: None,
            cause,
            error: error.into(),
            errno: None,
            at_ms: 400,
            last_byte_ms: None,
            exchanges: 3,
            director_before: None,
            director_after: None,
            permitted,
        }
    }

    fn step(age: Age, excess: u64, lost: &[LostConnection]) -> StepReport {
        let unopened = lost.iter().filter(|l| l.cause == LossCause::NotOpened).count() as u64;
        let ages = vec![AgeReport {
            lost: lost.len() as u64 - unopened,
            unconnected: unopened,
            excess: Some(excess),
            ..AgeReport::new(age, "the rule's text".into())
        }];
        StepReport { ages, lost: lost.to_vec(), ..StepReport::test_crash() }
    }

    /// Returns the classification, cause and size of each group.
    fn groups(step: StepReport) -> Vec<(String, String, usize)> {
        let html = render(&Report { steps: vec![step], ..Report::default() });
        let word = |text: &str| text.split('"').next().unwrap().to_owned();
        let group = |part: &str| {
            let classification = part.split("data-standing=\"").nth(1).unwrap();
            (word(classification), word(part), part.matches("<td>?<td").count())
        };
        html.split("data-how=\"").skip(1).map(group).collect()
    }

    #[test]
    fn groups_that_fail_the_run_are_listed_first() {
        let young = |cause, error, permitted| lost(Age::Young, cause, error, permitted);
        let all = [
            young(LossCause::Silence, "no data was received in time", true),
            young(LossCause::Reset, "reading: reset", false),
            young(LossCause::Silence, "no data was received in time (opened after 2000 ms)", true),
            young(LossCause::Silence, "no data was received in time", false),
            young(LossCause::NotOpened, "connecting: refused", true),
        ];
        let expected = [
            ("held", "reset", 1),
            ("held", "silence", 1),
            ("excused", "silence", 2),
            ("excused", "not-opened", 1),
        ];
        let expected = expected.map(|(s, h, n)| (s.to_owned(), h.to_owned(), n));
        assert_eq!(groups(step(Age::Young, 2, &all)), expected);
    }

    #[test]
    fn group_is_classified_by_how_many_losses_exceed_the_limit() {
        let two = [(); 2]
            .map(|()| lost(Age::Young, LossCause::Silence, "no data was received in time", false));
        let classification = |excess| groups(step(Age::Young, excess, &two))[0].0.clone();
        assert_eq!([0, 1, 2].map(classification), ["within", "too-many", "held"]);
    }

    #[test]
    fn all_losses_are_listed() {
        let many = vec![lost(Age::Young, LossCause::Reset, "reading: reset", true); 2_000];
        let render_step = |step| render(&Report { steps: vec![step], ..Report::default() });
        let html = render_step(step(Age::Young, 0, &many));
        assert_eq!(html.matches("<tr><td>young").count(), 2_000);
        assert!(html.contains("2,000 lost; 2,000 reset") && !html.contains("more that"), "{html}");
        let mut older = step(Age::Young, 0, &many[..200]);
        older.ages[0].lost = 2_000;
        let html = render_step(older);
        assert!(html.contains("2,000 lost; of the 200 listed: 200 reset"), "{html}");
        assert!(html.contains("and 1,800 more that this report does not list"), "{html}");
    }
}
