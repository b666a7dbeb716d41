//! Renders tables of backends. On a group's page, the table is also the form for their weights.

use std::collections::{HashMap, HashSet};

use holdfast_admin::{BackendStatus, ClusterStatus, Route};
use holdfast_schema::cluster::{is_owned, source_of};
use holdfast_schema::config::{ClusterSpec, GroupSpec, endpoint_text, limits};
use maud::{Markup, html};

use crate::console::html::layout::{Page, Refresh};
use crate::console::html::listing::{Listing, Row, number_cells};
use crate::console::html::{Tone, badge, empty, link_button, review_button, span};
use crate::console::problem::Problem;
use crate::console::view::{SESSIONS, View};
use crate::console::visit::{Visit, child, url};
use crate::operations::rates::Numbers;

/// The backends that a table lists.
#[derive(Clone, Copy)]
pub enum Scope<'s> {
    All,
    Groups(&'s [&'s str]),
    Group(&'s GroupSpec),
}

pub fn backend_state(backend: &BackendStatus) -> (Tone, &'static str) {
    match backend.healthy {
        _ if backend.draining => (Tone::Warn, "draining"),
        _ if !backend.unusable_by.is_empty() => (Tone::Bad, "unusable"),
        Some(false) if backend.may_fail_check() => (Tone::Idle, "unhealthy"),
        Some(false) => (Tone::Bad, "unhealthy"),
        Some(true) => (Tone::Good, "healthy"),
        None => (Tone::Idle, "unchecked"),
    }
}

fn full_name(backend: &BackendStatus) -> String {
    format!("{}/{}", backend.group, backend.name)
}

/// The traffic of each backend. Directors do not see the traffic between proxies and backends, so the proxies' requests
/// in flight count as sessions.
pub struct Traffic<'t> {
    view: &'t View,
    direct_groups: HashSet<&'t str>,
    proxied_groups: HashSet<&'t str>,
    requests: HashMap<&'t str, u64>,
}

impl<'t> Traffic<'t> {
    pub fn new(view: &'t View, cluster: &'t ClusterStatus, spec: &'t ClusterSpec) -> Traffic<'t> {
        let groups = |proxied: bool| -> HashSet<&'t str> {
            spec.listeners
                .iter()
                .filter(|l| l.protocol.is_proxied() == proxied)
                .flat_map(|l| l.groups())
                .collect()
        };
        let mut requests = HashMap::new();
        for (name, number) in cluster.proxies.iter().flat_map(|proxy| &proxy.requests) {
            *requests.entry(name.as_str()).or_default() += number;
        }
        Traffic { view, direct_groups: groups(false), proxied_groups: groups(true), requests }
    }

    pub fn of(&self, backend: &BackendStatus) -> Numbers {
        let (name, group, rates) =
            (full_name(backend), backend.group.as_str(), &self.view.rates.backends);
        let idle = if self.direct_groups.contains(group) { rates.idle } else { Numbers::default() };
        let mut numbers = rates.by_name.get(&name).copied().unwrap_or(idle);
        if self.proxied_groups.contains(group) {
            let requests = self.requests.get(name.as_str()).copied().unwrap_or(0);
            numbers[SESSIONS] = Some(numbers[SESSIONS].unwrap_or(0.0) + requests as f64);
        }
        numbers
    }
}

pub async fn list(visit: &Visit) -> Result<Page, Problem> {
    let body = section(visit, &visit.config().await?.spec, Scope::All)?;
    let body = html! { (body) (super::requests::section(visit, |kind, _| kind == "backend")) };
    let summary = html! { "The servers of all groups. Open a group to change its weights." };
    Ok(Page::new("/backends", "Backends", Refresh::Live, body).summary(summary))
}

pub fn section(visit: &Visit, spec: &ClusterSpec, scope: Scope<'_>) -> Result<Markup, Problem> {
    let cluster = visit.cluster()?;
    let traffic = Traffic::new(&visit.view, cluster, spec);
    let selected = cluster.backends.iter().filter(|backend| match scope {
        Scope::All => true,
        Scope::Groups(names) => names.contains(&backend.group.as_str()),
        Scope::Group(group) => group.name == backend.group,
    });
    let rows =
        selected.map(|item| Row { item, tone: backend_state(item).0, numbers: traffic.of(item) });
    let listing = Listing::new(visit, "backend", rows.collect(), |backend| {
        format!("{} {} {}", full_name(backend), backend.address, backend_state(backend).1)
    });
    let group = if let Scope::Group(group) = scope { Some(group) } else { None };
    let rows = html! { @for row in &listing.rows { (backend_row(visit, row, group.is_some())) } };
    let table = listing.table(&["Backend", "Health", "Address~", ">Weight"], &[""], rows);
    Ok(html! {
        section #backends .card {
            @if listing.total == 0 {
                (empty("No backends yet", "Add a backend or a discovery source on a group's page."))
            } @else {
                header { @if !matches!(scope, Scope::All) { h2 { "Backends" } } (listing.search()) }
                @if let Some(group) = group {
                    form #weights method="post" action=(url("/review/weights", &[("group", &group.name)]))
                        data-changes {
                        (table)
                        .unsaved {
                            span data-count {} .actions {
                                button type="reset" { "Discard" } button.primary { "Review" }
                            }
                        }
                    }
                } @else { (table) }
            }
        }
    })
}

fn backend_row(visit: &Visit, row: &Row<&BackendStatus>, is_in_group: bool) -> Markup {
    let (backend, name) = (row.item, full_name(row.item));
    let (denial, is_declared) = (
        visit.deploy_denial(&backend.group),
        source_of(&backend.name).is_none() && !is_owned(&backend.group),
    );
    let fields = [("group", backend.group.as_str()), ("name", &backend.name)];
    let (label, action) = if backend.draining {
        ("Undrain", "/review/undrain-backend")
    } else {
        ("Drain", "/review/drain-backend")
    };
    html! {
        tr id={ "backend-" (name) } {
            th scope="row" {
                @if !is_in_group { a href=(child("/groups", &backend.group)) { (backend.group) } span.muted { " / " } }
                (backend.name)
                @if backend.backup { span.tag { "backup" } }
                @if let Some(priority) = backend.priority { span.tag { "priority " (priority) } }
                @if backend.is_standby() { span.tag { "standby" } } @else if backend.active == Some(true) { span.tag { "active" } }
            }
            td {
                (badge(backend_state(backend)))
                @if let Some(reason) = &backend.reason {
                    p.reason { (reason) }
                } @else if let Some((at, reason)) = visit.view.last_failures.get(&name) {
                    p.reason { "Last failure " (span(at.elapsed().as_secs())) " ago: " (reason) }
                }
            }
            td.wide { (endpoint_text(backend.address)) }
            td.number data-label="Weight" {
                @if is_in_group && is_declared {
                    input.weight type="number" name={ "weight." (backend.name) } value=(backend.weight) required
                        min=(limits::WEIGHT.start()) max=(limits::WEIGHT.end())
                            aria-label={ "Weight of " (backend.name) }
                        disabled[denial.is_some()] title=[&denial];
                } @else { (backend.weight) }
            }
            (number_cells(&row.numbers))
            td { .actions {
                (review_button(label, &url(action, &fields), &denial))
                @if is_in_group && is_declared {
                    (link_button("Edit", &url("/edit/backend", &fields), &visit.denial(Route::PutBackend)))
                    (review_button(
                        "Remove",
                        &url("/review/remove-backend", &fields),
                        &visit.denial(Route::RemoveBackend),
                    ))
                }
            } }
        }
    }
}
