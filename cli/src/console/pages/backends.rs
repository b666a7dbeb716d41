//! Renders tables of backends. For a single group, the table is also the form for their weights.
//!
//! A backend is *failing* if all its requests of the last 10 seconds ended with a 5xx status, or at least five and over
//! 5 % of them.

use std::collections::{HashMap, HashSet};

use holdfast_admin::{BackendStatus, ClusterStatus, HttpCounts, Route};
use holdfast_schema::cluster::{is_owned, source_of};
use holdfast_schema::config::{ClusterSpec, GroupSpec, endpoint_text, limits};
use maud::{Html, html};

use crate::console::html::layout::{Page, Refresh};
use crate::console::html::listing::{Listing, Row};
use crate::console::html::{Tone, badge, empty, link_button, review_button, span};
use crate::console::problem::Problem;
use crate::console::view::{SESSIONS, View};
use crate::console::visit::{Visit, child, url};
use crate::operations::rates::Numbers;

/// The backends that a table lists.
#[derive(Clone, Copy)]
pub enum Scope<'s> {
    All,
    Groups(&'s HashSet<&'s str>),
    Group(&'s GroupSpec),
}

impl Scope<'_> {
    fn contains(self, group: &str) -> bool {
        match self {
            Scope::All => true,
            Scope::Groups(names) => names.contains(group),
            Scope::Group(own) => own.name == group,
        }
    }
}

/// Describes the server errors among recent requests, if they are many or the only responses.
fn errors(counts: &HttpCounts) -> Option<String> {
    let fails_all = counts.total() > 0 && counts.classes[4] == counts.total();
    counts
        .errors()
        .or_else(|| fails_all.then(|| "all recent requests ended with a 5xx status".to_owned()))
}

fn recent_requests(cluster: &ClusterStatus, backend: &BackendStatus) -> HttpCounts {
    let counts = cluster.http.as_ref().and_then(|http| http.backends.get(&full_name(backend)));
    counts.copied().unwrap_or_default()
}

pub fn backend_state(cluster: &ClusterStatus, backend: &BackendStatus) -> (Tone, &'static str) {
    match backend.healthy {
        _ if backend.draining => (Tone::Warn, "draining"),
        _ if !backend.unusable_by.is_empty() => (Tone::Bad, "unusable"),
        Some(false) if backend.may_fail_check() => (Tone::Idle, "unhealthy"),
        Some(false) => (Tone::Bad, "unhealthy"),
        _ if errors(&recent_requests(cluster, backend)).is_some() => (Tone::Bad, "failing"),
        _ if backend.weight == 0 => (Tone::Idle, "weight 0"),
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
    cluster: &'t ClusterStatus,
    direct_groups: HashSet<&'t str>,
    proxied_groups: HashSet<&'t str>,
    requests: HashMap<&'t str, u64>,
}

impl<'t> Traffic<'t> {
    pub fn new(view: &'t View, cluster: &'t ClusterStatus, spec: &'t ClusterSpec) -> Traffic<'t> {
        let uses = spec.group_uses();
        let groups = |proxied: bool| -> HashSet<&'t str> {
            let uses =
                uses.iter().filter(|(_, listener)| listener.protocol.is_proxied() == proxied);
            uses.map(|(group, _)| *group).collect()
        };
        let mut requests = HashMap::new();
        for (name, number) in cluster.proxies.iter().flat_map(|proxy| &proxy.requests) {
            *requests.entry(name.as_str()).or_default() += number;
        }
        Traffic {
            view,
            cluster,
            direct_groups: groups(false),
            proxied_groups: groups(true),
            requests,
        }
    }

    pub fn of<'b>(&self, backend: &'b BackendStatus) -> Row<&'b BackendStatus> {
        let (name, group, rates) =
            (full_name(backend), backend.group.as_str(), &self.view.rates.backends);
        let idle = if self.direct_groups.contains(group) { rates.idle } else { Numbers::default() };
        let mut numbers = rates.by_name.get(&name).copied().unwrap_or(idle);
        let is_proxied = self.proxied_groups.contains(group);
        if is_proxied {
            let requests = self.requests.get(name.as_str()).copied().unwrap_or(0);
            numbers[SESSIONS] = Some(numbers[SESSIONS].unwrap_or(0.0) + requests as f64);
        }
        let requests = is_proxied.then(|| recent_requests(self.cluster, backend));
        Row { item: backend, tone: backend_state(self.cluster, backend).0, numbers, requests }
    }
}

pub async fn list(visit: &Visit) -> Result<Page, Problem> {
    let body = section(visit, &visit.config().await?.spec, Scope::All)?;
    let summary = html! { "The servers of all groups. Open a group to change its weights." };
    Ok(Page::new("/backends", "Backends", Refresh::Live, body).summary(summary))
}

pub fn section(visit: &Visit, spec: &ClusterSpec, scope: Scope<'_>) -> Result<Html, Problem> {
    let cluster = visit.cluster()?;
    let traffic = Traffic::new(&visit.view, cluster, spec);
    let selected = cluster.backends.iter().filter(|backend| scope.contains(&backend.group));
    let rows = selected.map(|backend| traffic.of(backend));
    let listing = Listing::new(visit, "backend", rows.collect(), |backend| {
        format!("{} {} {}", full_name(backend), backend.address, backend_state(cluster, backend).1)
    });
    let group = if let Scope::Group(group) = scope { Some(group) } else { None };
    let rows = html! {
        @for row in &listing.rows {
            (backend_row(visit, cluster, row, limit(spec, row.item), listing.numbers(row), group.is_some()))
        }
    };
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
        (super::requests::queues(cluster, |group| scope.contains(group)))
    })
}

/// The value of `max-connections` for a declared or discovered backend.
fn limit(spec: &ClusterSpec, backend: &BackendStatus) -> Option<u32> {
    let group = spec.groups.iter().find(|group| group.name == backend.group)?;
    match source_of(&backend.name) {
        Some(name) => group.discovery.iter().find(|source| source.name == name)?.max_connections,
        None => group.backends.iter().find(|own| own.name == backend.name)?.max_connections,
    }
}

fn backend_row(
    visit: &Visit,
    cluster: &ClusterStatus,
    row: &Row<&BackendStatus>,
    limit: Option<u32>,
    numbers: Html,
    is_in_group: bool,
) -> Html {
    let (backend, name) = (row.item, full_name(row.item));
    let (denial, is_declared) = (
        visit.deploy_denial(&backend.group),
        source_of(&backend.name).is_none() && !is_owned(&backend.group),
    );
    let fields = [("group", backend.group.as_str()), ("name", &backend.name)];
    let site = visit.path.strip_prefix("/sites/").unwrap_or_default();
    let editor = url("/edit/backend", &[fields[0], fields[1], ("site", site)]);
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
                @if let Some(limit) = limit { span.tag { "limit " (limit) } }
                @if backend.is_standby() { span.tag { "standby" } } @else if backend.active == Some(true) { span.tag { "active" } }
            }
            td {
                (badge(backend_state(cluster, backend)))
                @if let Some(reason) = backend.reason.clone().or_else(|| errors(&row.requests?)) {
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
            (numbers)
            td { .actions {
                (review_button(label, &url(action, &fields), &denial))
                @if is_in_group && is_declared {
                    (link_button("Edit", &editor, &visit.denial(Route::PutBackend)))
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
