//! Renders the overview: verdicts, findings, totals, directors, graphs and recent events.
//!
//! The findings are those of `holdfast status`, and the first four are shown with their remedies. The card of a
//! director that has failed shows the latest account of its failover, also after the director has returned.

use holdfast_admin::{ClusterStatus, Served, Severity, Verdict};
use maud::{Html, html};

use super::{directors, events, requests, traffic_path};
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::{Tone, badge, card, count, empty, graph, prose, sentence};
use crate::console::problem::Problem;
use crate::console::view::{
    BITS_IN, BITS_OUT, OPENED, Point, SESSIONS, View, total, verdict_state,
};
use crate::console::visit::{Visit, child};
use crate::describe::{number_text, protection};

/// The number of findings that fit on a laptop's screen together with the verdicts.
const FIRST_FINDINGS: usize = 4;

/// The number of findings that are listed on request.
const MAX_FINDINGS: usize = 500;

/// The number of listeners, and of sites, that are named for each verdict.
const MAX_NAMES: usize = 5;

pub async fn page(visit: &Visit) -> Result<Page, Problem> {
    let (view, cluster) = (&*visit.view, visit.cluster()?);
    // Render the page even if the configuration cannot be fetched, because the operator needs to see the directors'
    // state during such a failure.
    let config = visit.config().await.ok();
    let spec = config.as_ref().map(|config| &config.spec);
    let body = html! {
        section #verdicts .card { ul.entries { (verdicts(cluster)) } }
        section #findings .card { ul.entries { (findings(visit, cluster)) } }
        (totals(view, cluster))
        (directors::cards(visit, cluster))
        (graph::traffic(view, Some(graph::sessions_by_director(view)), &Point::total))
        @if let Some(spec) = spec { (traffic_path::render(visit, cluster, spec)) }
        (requests::section(visit, |kind, _| kind == "listener"))
        (card("Recent events", html! { a href="/events" { "All events" } }, match &view.events {
            Some(list) => events::entries(list.events.iter()),
            None => empty("No events", "The director has not sent its events."),
        }))
    };
    let summary = html! {
        (count(cluster.nodes.len(), "director")) ", "
            (count(cluster.listeners.as_ref().map_or(0, Vec::len), "listener"))
        " and " (count(cluster.backends.len(), "backend"))
        @if let Some(state) = protection::summary(cluster) { ". Sessions: " (state) }
    };
    Ok(Page::new("/", "Overview", Refresh::Live, body).summary(summary))
}

fn totals(view: &View, cluster: &ClusterStatus) -> Html {
    let numbers = total(&view.rates.directors);
    let listeners = cluster.listeners.as_deref().unwrap_or_default();
    let throughput = numbers[BITS_IN].zip(numbers[BITS_OUT]).map(|(a, b)| a + b);
    let shares = [
        (
            "Listeners served",
            "/listeners",
            cluster.verdicts.iter().filter(|v| !v.is_site && v.state == Served::Served).count(),
            listeners.len(),
        ),
        (
            "Backends healthy",
            "/backends",
            cluster.backends.iter().filter(|b| b.healthy == Some(true)).count(),
            cluster
                .backends
                .iter()
                .filter(|b| b.healthy == Some(true) || !b.may_fail_check())
                .count(),
        ),
    ];
    html! {
        #totals .card {
            @for (label, number, unit) in [
                ("Sessions", numbers[SESSIONS], ""),
                ("New connections", numbers[OPENED], "per second"),
                ("Throughput", throughput, "bit/s"),
            ] {
                div { span { (label) } b { (number_text(number)) " " small { (unit) } } }
            }
            // An older daemon has no verdict on the listeners that it serves.
            @for (label, path, good, all) in shares.into_iter().skip(usize::from(lacks_verdicts(cluster))) {
                a href={ (path) @if good < all { "?faulty=on" } } {
                    span { (label) }
                    b.failing[good < all] { (good) " " small { "of " (all) } }
                }
            }
        }
    }
}

fn lacks_verdicts(cluster: &ClusterStatus) -> bool {
    let judged = cluster.verdicts.iter().filter(|verdict| !verdict.is_site).count();
    judged < cluster.listeners.as_ref().map_or(0, Vec::len)
}

/// One row for each verdict that a listener or site has, beginning with `down`.
fn verdicts(cluster: &ClusterStatus) -> Html {
    html! {
        @for state in Served::ALL.iter() {
            @let alike = Vec::from_iter(cluster.verdicts.iter().filter(|verdict| verdict.state == *state));
            @if let Some(first) = alike.first() {
                @let (sites, listeners): (Vec<_>, Vec<_>) = alike.iter().copied().partition(|verdict| verdict.is_site);
                li id=(state.label()) {
                    (badge(verdict_state(Some(first))))
                    div { (names("listener", &listeners)) (names("site", &sites)) }
                }
            }
        }
        @if lacks_verdicts(cluster) {
            li { (badge(verdict_state(None))) p { "This director does not report whether all listeners are served." } }
        } @else if cluster.verdicts.is_empty() {
            li.muted { p { "No listener is configured yet." } }
        }
    }
}

/// Counts the listeners or sites that have the same verdict, and links to the first of them.
fn names(noun: &str, alike: &[&Verdict]) -> Html {
    let Some(first) = alike.first() else { return html! {} };
    let section = format!("/{noun}s");
    let filter = if first.state == Served::Served { "" } else { "?faulty=on" };
    html! {
        p {
            b { (count(alike.len(), noun)) } ": "
            @for (index, verdict) in alike.iter().take(MAX_NAMES).enumerate() {
                @if index > 0 { ", " }
                a href=(child(&section, &verdict.name)) title=[&verdict.explanation] { (verdict.name) }
            }
            @if alike.len() > MAX_NAMES { " and " a href={ (section) (filter) } { (alike.len() - MAX_NAMES) " more" } }
        }
    }
}

fn entry(severity: Severity, message: &str, remedy: &str) -> Html {
    let tone = match severity {
        Severity::Problem => Tone::Bad,
        Severity::Warning => Tone::Warn,
        Severity::Note => Tone::Idle,
    };
    html! {
        li {
            (badge((tone, severity.label())))
            div {
                p { (prose(&sentence(message))) }
                @if !remedy.is_empty() { p.muted { "Remedy: " (prose(remedy)) } }
            }
        }
    }
}

/// Lists the findings, the steps that are in progress, and the gaps in the page's figures.
fn findings(visit: &Visit, cluster: &ClusterStatus) -> Html {
    let view = &visit.view;
    let limit = if visit.text("findings").is_empty() { FIRST_FINDINGS } else { MAX_FINDINGS };
    let found = view.findings().iter().map(|f| entry(f.severity, &f.message, &f.remedy));
    let mut notes = cluster.in_progress.clone();
    let is_down = |name: &str| cluster.nodes.iter().any(|node| node.name == name && !node.up);
    for (name, reason) in view.uncounted.iter().filter(|(name, _)| !is_down(name)) {
        notes.push(match name.as_str() {
            "" => format!("there are no traffic figures: {reason}"),
            name => format!("the traffic figures omit {name}: {reason}"),
        });
    }
    let more = (view.findings().len() + notes.len()).saturating_sub(limit);
    html! {
        @if view.findings().is_empty() { li { (badge((Tone::Good, "no findings"))) p { "No director reports a fault." } } }
        @for row in found.chain(notes.iter().map(|note| entry(Severity::Note, note, ""))).take(limit) { (row) }
        @if more > 0 && limit == FIRST_FINDINGS {
            li { p { a href="/?findings=all" { "Show " (more) " more" } } }
        } @else if more > 0 {
            li.muted { p { (prose(&format!("`holdfast status -o json` lists {more} more."))) } }
        }
    }
}
