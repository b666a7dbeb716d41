//! Renders the recent HTTP requests of listeners, sites and rules, and the queues of groups.

use holdfast_admin::{ClusterStatus, HttpTraffic};
use maud::{Html, html};

use crate::console::html::listing::Pager;
use crate::console::html::{card, table};
use crate::console::visit::{Visit, child};
use crate::describe::number_text;
use crate::operations::rates;

/// Whether an item's name is `parent`, or begins with `parent/`.
pub fn belongs_to(name: &str, parent: &str) -> bool {
    name.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Renders the table of HTTP request statistics. `is_shown` filters the rows: it receives an item's kind and name.
pub fn section(visit: &Visit, is_shown: impl Fn(&str, &str) -> bool) -> Html {
    let Some(traffic) = visit.view.cluster().and_then(|cluster| cluster.http.as_ref()) else {
        return html! {};
    };
    let items = rates::http_items(traffic);
    let mut items: Vec<_> =
        items.filter(|(kind, name, _)| *kind != "backend" && is_shown(kind, name)).collect();
    items.sort_by_key(|(.., counts)| counts.errors().is_none());
    let pager = Pager::new(visit, "requests", items.len());
    let rows = html! {
        @for (kind, name, counts) in pager.select(items.iter()) {
            @let [all, failed, mean_ms, ok, redirects, refused] = rates::http(counts).map(number_text);
            @let listener = name.split('/').next().unwrap_or(name);
            tr {
                th scope="row" { a href=(child("/listeners", listener)) { (name) } span.tag { (kind) } }
                td.number { (all) }
                @for rate in [ok, redirects, refused] { td.number.wide { (rate) } }
                td.number.failing[counts.classes[4] > 0] { (failed) }
                td.number { (mean_ms) " ms" }
            }
        }
    };
    let headings = ["Item", ">Requests/s", ">2xx/s~", ">3xx/s~", ">4xx/s~", ">5xx/s", ">Mean time"];
    let scope = html! {
        span.muted { "Last " (HttpTraffic::WINDOW_S) " s" @if traffic.truncated { ", only the busiest items" } }
    };
    html! {
        @if !items.is_empty() { (card("HTTP requests", scope, html! { (table(&headings, rows)) (pager.render("item")) })) }
    }
}

/// Renders the groups whose requests have recently waited for a backend.
pub fn queues(cluster: &ClusterStatus, is_shown: impl Fn(&str) -> bool) -> Html {
    let queues = cluster.http.iter().flat_map(|traffic| &traffic.queues);
    let shown = Vec::from_iter(queues.filter(|(group, _)| is_shown(group)));
    let rows = html! {
        @for (group, counts) in &shown {
            tr {
                th scope="row" { a href=(child("/groups", group)) { (group) } }
                td.number { (counts.waiting) }
                td.number { (counts.waited) }
                td.number { (counts.time_us / 1_000 / counts.waited.max(1)) " ms" }
            }
        }
    };
    let scope = html! { span.muted { "Last " (HttpTraffic::WINDOW_S) " s" } };
    html! {
        @if !shown.is_empty() { (card("Queued requests", scope, table(&["Group", ">Waiting now", ">Have waited", ">Mean wait"], rows))) }
    }
}
