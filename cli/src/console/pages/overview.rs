//! Renders the overview: totals, directors, graphs, problems and recent events.

use holdfast_admin::ClusterStatus;
use maud::{Markup, html};

use super::{directors, events, requests, traffic_path};
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::{Tone, badge, card, count, empty, graph, prose, sentence};
use crate::console::problem::Problem;
use crate::console::view::{BITS_IN, BITS_OUT, OPENED, Point, SESSIONS, View, total};
use crate::console::visit::Visit;
use crate::describe::{number_text, protection};
use crate::operations::problems::{DOMAIN_REMEDY, http_errors, protection_remedy};

/// The number of problems that are listed. The rest appear as a count.
const MAX_PROBLEMS: usize = 12;

pub async fn page(visit: &Visit) -> Result<Page, Problem> {
    let (view, cluster) = (&*visit.view, visit.cluster()?);
    // Render the page even if the configuration cannot be fetched, because the operator needs to see the directors'
    // state during such a failure.
    let config = visit.config().await.ok();
    let spec = config.as_ref().map(|config| &config.spec);
    let body = html! {
        (totals(view, cluster))
        (directors::cards(visit, cluster))
        (graph::traffic(view, Some(graph::sessions_by_director(view)), &Point::total))
        @if let Some(spec) = spec { (traffic_path::render(visit, cluster, spec)) }
        (requests::section(visit, |kind, _| kind == "listener"))
        (protection_notes(cluster))
        #reports {
            (card("Problems", html! {}, problems(view, cluster)))
            (card("Recent events", html! { a href="/events" { "All events" } }, match &view.events {
                Some(list) => events::entries(list.events.iter()),
                None => empty("No events", "The director has not sent its events."),
            }))
        }
    };
    let summary = html! {
        (count(cluster.nodes.len(), "director")) ", "
            (count(cluster.listeners.as_ref().map_or(0, Vec::len), "listener"))
        " and " (count(cluster.backends.len(), "backend"))
        @if let Some(state) = protection::summary(cluster) { ". Sessions: " (state) }
    };
    Ok(Page::new("/", "Overview", Refresh::Live, body).summary(summary))
}

fn totals(view: &View, cluster: &ClusterStatus) -> Markup {
    let numbers = total(&view.rates.directors);
    let listeners = cluster.listeners.as_deref().unwrap_or_default();
    let throughput = numbers[BITS_IN].zip(numbers[BITS_OUT]).map(|(a, b)| a + b);
    let shares = [
        (
            "Listeners serving",
            "/listeners",
            listeners
                .iter()
                .filter(|l| l.problem.is_none() && http_errors(cluster, &l.name).is_none())
                .count(),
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
            @for (label, path, good, all) in shares {
                a href={ (path) @if good < all { "?faulty=on" } } {
                    span { (label) }
                    b.failing[good < all] { (good) " " small { "of " (all) } }
                }
            }
        }
    }
}

/// Lists the connections that are unprotected without a failure. Failures are among the problems.
fn protection_notes(cluster: &ClusterStatus) -> Markup {
    let notes = Vec::from_iter(cluster.unprotected.iter().filter(|entry| !entry.is_failure));
    let list = html! {
        ul.entries {
            @for entry in &notes {
                li {
                    (badge((Tone::Idle, "note")))
                    div {
                        p { (prose(&sentence(&entry.to_string()))) }
                        p.muted { "Remedy: " (prose(&entry.remedy)) }
                    }
                }
            }
        }
    };
    html! { @if !notes.is_empty() { (card("Unprotected connections", html! {}, list)) } }
}

/// Suggests a remedy for a problem whose text does not include a remedy.
fn remedy(cluster: &ClusterStatus, text: &str) -> Option<String> {
    let is_down = |name: &str| text.strip_prefix(name) == Some(" is down");
    if let Some(name) = cluster.nodes.iter().map(|node| &node.name).find(|name| is_down(name)) {
        return Some(format!(
            "run `systemctl status holdfastd` on its machine; if the machine is lost, run `holdfast node remove {name}`"
        ));
    }
    let remedy = match text {
        _ if text.contains("no majority") => {
            "start the directors that are down; if they are lost, run `holdfast cluster recover`"
        }
        _ if text.contains("takes no new connections") => {
            "repair, undrain or add a backend of its group"
        }
        _ if text.contains(" is not ready") => "run `holdfast doctor` on its machine",
        _ if text.starts_with("failure domain ") => DOMAIN_REMEDY,
        _ => protection_remedy(cluster, text)?,
    };
    Some(remedy.to_owned())
}

fn problems(view: &View, cluster: &ClusterStatus) -> Markup {
    let mut rows = view.problems();
    let is_down = |name: &str| cluster.nodes.iter().any(|node| node.name == name && !node.up);
    rows.extend(view.uncounted.iter().filter(|(name, _)| !is_down(name)).map(|(name, reason)| {
        match name.as_str() {
            "" => (Tone::Warn, format!("there are no traffic figures: {reason}")),
            name => (Tone::Warn, format!("the traffic figures omit {name}: {reason}")),
        }
    }));
    html! {
        @if rows.is_empty() { (empty("No problems", "All directors, listeners and backends are in order.")) }
        ul.entries {
            @for (tone, text) in rows.iter().take(MAX_PROBLEMS) {
                // If the problem is an outage, take the message and the remedy from the outage's fields. Do not parse
                // them out of `text`, because other problems may quote a backend's response, which could look like a
                // remedy.
                @let outage = cluster.outages.iter().flatten().find(|outage| outage.to_string() == *text);
                li {
                    (badge((*tone, if *tone == Tone::Bad { "problem" } else { "warning" })))
                    div {
                        p { (prose(&sentence(outage.map_or(text, |outage| &outage.message)))) }
                        @if let Some(remedy) = outage.map(|outage| outage.remedy.clone())
                            .or_else(|| remedy(cluster, text))
                        {
                            p.muted { "Remedy: " (prose(&remedy)) }
                        }
                    }
                }
            }
            @if rows.len() > MAX_PROBLEMS {
                li.muted { p { (prose(&format!("`holdfast status` lists {} more.", rows.len() - MAX_PROBLEMS))) } }
            }
        }
    }
}
