//! Renders the list of groups, and the page of one group.

use std::collections::HashMap;

use holdfast_admin::{HttpCounts, Route, SourceList};
use holdfast_schema::config::{ClusterSpec, GroupSpec};
use maud::{Html, html};

use super::backends::{self, Scope, Traffic};
use super::listeners::{links, owner_tag};
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::listing::{Listing, Row};
use crate::console::html::{Tone, badge, card, empty, link_button, review_button, settings, table};
use crate::console::problem::Problem;
use crate::console::visit::{Visit, child, url};
use crate::diff;
use crate::operations::rates::{Numbers, add};

/// The backends of a group.
#[derive(Clone, Copy, Default)]
pub struct Tally {
    all: usize,
    serving: usize,
    numbers: Numbers,
    requests: Option<HttpCounts>,
}

impl Tally {
    pub fn state(&self) -> (Tone, String) {
        let tone = match self.serving {
            _ if self.all == 0 => return (Tone::Idle, "empty".to_owned()),
            0 => Tone::Bad,
            serving if serving < self.all => Tone::Warn,
            _ => Tone::Good,
        };
        (tone, format!("{} of {} serving", self.serving, self.all))
    }
}

pub fn tallies<'v>(
    visit: &'v Visit,
    spec: &ClusterSpec,
) -> Result<HashMap<&'v str, Tally>, Problem> {
    let (cluster, mut tallies) = (visit.cluster()?, HashMap::<&str, Tally>::new());
    let traffic = Traffic::new(&visit.view, cluster, spec);
    for backend in &cluster.backends {
        let tally = tallies.entry(&backend.group).or_default();
        tally.all += 1;
        let row = traffic.of(backend);
        tally.serving += usize::from(row.tone == Tone::Good);
        add(&mut tally.numbers, row.numbers);
        tally.requests = row
            .requests
            .map(|own| own.combine(tally.requests.unwrap_or_default(), u64::saturating_add));
    }
    Ok(tallies)
}

/// The listeners of each group.
fn users(spec: &ClusterSpec) -> HashMap<&str, Vec<&str>> {
    let mut users: HashMap<&str, Vec<&str>> = HashMap::new();
    for (group, listener) in spec.group_uses() {
        let listeners = users.entry(group).or_default();
        if !listeners.contains(&listener.name.as_str()) {
            listeners.push(&listener.name);
        }
    }
    users
}

pub async fn list(visit: &Visit) -> Result<Page, Problem> {
    let config = visit.config().await?;
    let (tallies, users) = (tallies(visit, &config.spec)?, users(&config.spec));
    let rows = config.spec.groups.iter().map(|group| {
        let tally = tallies.get(group.name.as_str()).copied().unwrap_or_default();
        Row {
            item: (group, tally),
            tone: tally.state().0,
            numbers: tally.numbers,
            requests: tally.requests,
        }
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by(|a, b| a.item.0.name.cmp(&b.item.0.name));
    let listing = Listing::new(visit, "group", rows, |(group, _)| group.name.clone());
    let rows = html! {
        @for row in &listing.rows {
            @let (group, tally) = row.item;
            tr id={ "group-" (group.name) } {
                th scope="row" { a href=(child("/groups", &group.name)) { (group.name) } }
                td { (badge(tally.state())) }
                td.wide title=(diff::health(&group.health)) {
                    (Vec::from_iter(group.health.checks().map(|check| check.kind.word())).join(" + "))
                }
                td.wide { (links("/listeners", users.get(group.name.as_str()).map_or(&[][..], Vec::as_slice))) }
                (listing.numbers(row))
            }
        }
    };
    let body = html! {
        section #list .card {
            @if listing.total == 0 {
                (empty("No groups yet", "A group is a set of backends with a health check."))
            } @else {
                header { (listing.search()) }
                (listing.table(&["Group", "Backends", "Check~", "Listeners~"], &[], rows))
            }
        }
    };
    let page = Page::new("/groups", "Groups", Refresh::Live, body);
    let page = page
        .summary(html! { "The sets of backends that sites and listeners send their traffic to." });
    Ok(page.actions(link_button("New group", "/edit/group", &visit.denial(Route::PutGroup))))
}

pub async fn one(visit: &Visit, name: &str) -> Result<Page, Problem> {
    let config = visit.config().await?;
    let spec = &config.spec;
    let group = spec
        .groups
        .iter()
        .find(|g| g.name == name)
        .ok_or_else(|| Problem::missing("group", name))?;
    let body = html! {
        (backends::section(visit, spec, Scope::Group(group))?)
        #reports {
            (card(
                "Health check",
                html! {},
                settings(&group.health, &["type", "path", "interval", "timeout", "rise", "fall"]),
            ))
            (card("Settings", html! {}, settings(group, &["kind", "slow-start", "failback-delay", "single-active"])))
        }
        (sources(visit, group).await)
    };
    let sites = spec.sites.iter().filter(|site| site.groups().any(|group| group == name));
    let sites = Vec::from_iter(sites.map(|site| site.name.as_str()));
    let summary = html! {
        (badge(tallies(visit, spec)?.get(name).copied().unwrap_or_default().state()))
        (owner_tag(name)) @if !sites.is_empty() { "Sites: " (links("/sites", &sites)) ". " }
        "Listeners: " (links("/listeners", users(spec).get(name).map_or(&[][..], Vec::as_slice)))
    };
    let denial = |route| visit.item_denial(name, route);
    let actions = html! {
        (link_button("New backend", &url("/edit/backend", &[("group", name)]), &denial(Route::PutBackend)))
        (link_button("Paste servers", &url("/edit/servers", &[("group", name)]), &denial(Route::PutGroup)))
        (link_button("Duplicate", &url("/edit/group", &[("from", name)]), &denial(Route::PutGroup)))
        (link_button("Edit", &url("/edit/group", &[("name", name)]), &denial(Route::PutGroup)))
        (review_button("Remove", &url("/review/remove-group", &[("name", name)]), &denial(Route::RemoveGroup)))
    };
    Ok(Page::new("/groups", name, Refresh::Live, body).summary(summary).actions(actions))
}

pub async fn sources(visit: &Visit, group: &GroupSpec) -> Html {
    let denial = visit.item_denial(&group.name, Route::PutGroup);
    let add = link_button("Add source", &url("/edit/source", &[("group", &group.name)]), &denial);
    if group.discovery.is_empty() {
        return card(
            "Discovery",
            add,
            empty("No sources", "A source adds backends from DNS, etcd or a file."),
        );
    }
    let statuses = match visit.view.failure {
        None => visit
            .get::<SourceList>("/v1/discovery")
            .await
            .map(|list| list.sources)
            .unwrap_or_default(),
        Some(_) => Vec::new(),
    };
    let rows = html! {
        @for source in &group.discovery {
            @let status = statuses.iter().find(|s| s.group == group.name && s.name == source.name);
            @let fields = [("group", group.name.as_str()), ("name", &source.name)];
            @let state = status.map_or("unknown", |status| status.state.as_str());
            tr id={ "source-" (source.name) } {
                th scope="row" { (source.name) }
                td {
                    (badge((match state { "ok" => Tone::Good, "failing" | "empty" => Tone::Bad, _ => Tone::Idle }, state)))
                    @for reason in status.iter().flat_map(|s| s.error.iter().chain(&s.left_out_reasons)) {
                        p.reason { (reason) }
                    }
                }
                td { span.tag { (source.kind.word()) } (status.map_or("", |status| status.target.as_str())) }
                td.number data-label="Backends" { (status.map_or(0, |status| status.backends)) }
                td { .actions {
                    (link_button("Edit", &url("/edit/source", &fields), &denial))
                    (review_button("Remove", &url("/review/remove-source", &fields), &denial))
                } }
            }
        }
    };
    card("Discovery", add, table(&["Source", "State", "Target", ">Backends", ""], rows))
}
