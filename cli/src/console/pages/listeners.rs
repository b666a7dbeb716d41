//! Renders the list of listeners, and the page of one listener.

use std::collections::{HashMap, HashSet};

use holdfast_admin::{ListenerStatus, Route, SynStatus, Verdict};
use holdfast_schema::cluster::ServiceName;
use holdfast_schema::config::{ClusterSpec, Fronts, ListenerSpec};
use maud::{Html, html};

use super::{backends, requests, rules};
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::listing::{Listing, Row};
use crate::console::html::{
    Tone, badge, card, empty, graph, link_button, notice, review_button, settings, table,
};
use crate::console::problem::Problem;
use crate::console::view::{Point, verdict_state};
use crate::console::visit::{Visit, child, url};
use crate::describe::syn_floods;
use crate::operations::problems::{listener_verdicts, verdict_text};

/// The number of groups that are shown in a listener's row. The rest appear as a count.
const MAX_GROUPS: usize = 3;

fn state(status: Option<&ListenerStatus>, verdict: Option<&Verdict>) -> (Tone, &'static str) {
    let state = verdict_state(verdict);
    match status.filter(|_| state.0 != Tone::Bad) {
        Some(status) if status.served_by_backups => (Tone::Warn, "on backups"),
        status => status.and_then(syn_floods::state).map_or(state, |state| (Tone::Warn, state)),
    }
}

/// Explains a verdict other than `served`.
pub fn verdict_notice(verdict: Option<&Verdict>) -> Html {
    let failing = verdict.filter(|_| verdict_state(verdict).0 == Tone::Bad);
    html! { #problem { @if let Some(verdict) = failing { (notice(Tone::Bad, &verdict_text(verdict))) } } }
}

/// The groups of each listener, including those of its sites.
pub struct Groups<'s>(HashMap<&'s str, Vec<&'s str>>);

impl<'s> Groups<'s> {
    pub fn new(spec: &'s ClusterSpec) -> Groups<'s> {
        let mut groups: HashMap<&str, Vec<&str>> = HashMap::new();
        let mut seen = HashSet::new();
        for (group, listener) in spec.group_uses() {
            if seen.insert((group, &listener.name)) {
                groups.entry(&listener.name).or_default().push(group);
            }
        }
        Groups(groups)
    }

    pub fn of(&self, listener: &ListenerSpec) -> &[&'s str] {
        self.0.get(listener.name.as_str()).map_or(&[], Vec::as_slice)
    }
}

/// Names the owner of a listener or group that belongs to a service.
pub fn owner_tag(item: &str) -> Html {
    html! { @if let Some(service) = ServiceName::of(item) { span.tag { "owner " (service.owner) } } }
}

/// Renders links to the first `MAX_GROUPS` of `names`, followed by the number of remaining names.
pub fn links(path: &str, names: &[&str]) -> Html {
    html! {
        @for (index, name) in names.iter().take(MAX_GROUPS).enumerate() {
            @if index > 0 { ", " } a href=(child(path, name)) { (name) }
        }
        @if names.len() > MAX_GROUPS { " and " (names.len() - MAX_GROUPS) " more" }
        @if names.is_empty() { span.muted { "none" } }
    }
}

pub async fn list(visit: &Visit) -> Result<Page, Problem> {
    let config = visit.config().await?;
    let statuses: HashMap<&str, &ListenerStatus> = visit
        .cluster()?
        .listeners
        .iter()
        .flatten()
        .map(|status| (status.name.as_str(), status))
        .collect();
    let verdicts = listener_verdicts(visit.cluster()?);
    let rows = config.spec.listeners.iter().map(|listener| {
        let name = listener.name.as_str();
        let state = state(statuses.get(name).copied(), verdicts.get(name).copied());
        Row {
            item: (listener, state),
            tone: state.0,
            numbers: visit.view.rates.listeners.get(&listener.name),
            requests: None,
        }
    });
    let groups = Groups::new(&config.spec);
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by(|a, b| a.item.0.name.cmp(&b.item.0.name));
    let listing = Listing::new(visit, "listener", rows, |(l, _)| {
        let hosts =
            Vec::from_iter(l.options.http.rules.iter().map(|rule| rule.hosts.join(" "))).join(" ");
        format!("{} {} {} {} {hosts}", l.name, l.protocol, l.front(), groups.of(l).join(" "))
    });
    let rows = html! {
        @for row in &listing.rows {
            @let (listener, state) = &row.item;
            tr id={ "listener-" (listener.name) } {
                th scope="row" { a href=(child("/listeners", &listener.name)) { (listener.name) } }
                td {
                    (badge(*state))
                    @if let Some(cause) = verdicts.get(listener.name.as_str()).and_then(|v| v.explanation.as_ref()) {
                        p.reason { (cause) }
                    }
                }
                td { span.tag { (listener.protocol.word()) } (listener.front()) }
                td.wide { (links("/groups", groups.of(listener))) }
                (listing.numbers(row))
            }
        }
    };
    let body = html! {
        section #list .card {
            @if listing.total == 0 {
                (empty(
                    "No listeners yet",
                    "A listener accepts connections on a VIP, and sends them to a group of backends.",
                ))
            } @else {
                header { (listing.search()) }
                (listing.table(&["Listener", "State", "Address", "Groups~"], &[], rows))
            }
        }
        (requests::section(visit, |kind, _| kind == "listener"))
    };
    let page = Page::new("/listeners", "Listeners", Refresh::Live, body);
    let page = page.summary(html! { "The VIPs and ports that clients connect to." });
    let denial = visit.denial(Route::PutListener);
    Ok(page.actions(html! {
        (link_button("Add listener", "/edit/listener", &denial)) (link_button("New site", "/edit/site", &denial))
    }))
}

pub async fn one(visit: &Visit, name: &str) -> Result<Page, Problem> {
    let config = visit.config().await?;
    let listener = config
        .spec
        .listeners
        .iter()
        .find(|l| l.name == name)
        .ok_or_else(|| Problem::missing("listener", name))?;
    let status = visit.cluster()?.listeners.iter().flatten().find(|status| status.name == name);
    let verdict = listener_verdicts(visit.cluster()?).remove(name);
    visit.view.display(name);
    let numbers =
        |point: &Point| point.listeners.get(name).copied().unwrap_or(point.other_listeners);
    let groups = Groups::new(&config.spec);
    let groups = groups.of(listener);
    let fronts = Fronts::of(&config.spec);
    let sites = config.spec.sites.iter();
    let sites = sites.filter(|site| {
        fronts.serving(site).chain(fronts.redirecting(site)).any(|l| l.name == name)
    });
    let sites = Vec::from_iter(sites.map(|site| site.name.as_str()));
    let body = html! {
        (verdict_notice(verdict))
        @if let Some(syns) = status.and_then(|s| s.syns.as_ref()) { (syn_defence(syns)) }
        (graph::traffic(&visit.view, None, &numbers))
        (requests::section(visit, |_, item| requests::belongs_to(item, name)))
        @if !groups.is_empty() { (backends::section(visit, &config.spec, backends::Scope::Groups(&groups.iter().copied().collect()))?) }
        @if listener.protocol.is_proxied() { (rules::section(visit, ("listener", name), &listener.options.http.rules)) }
        (card(
            "Settings",
            html! {},
            settings(listener, &["protocol", "mode", "scheduler", "idle-timeout", "replicate-after"]),
        ))
    };
    let actions = html! {
        (link_button("Sessions", &url("/sessions", &[("vip", &vip_filter(listener))]), &visit.denial(Route::Sessions)))
        (link_button("Edit", &url("/edit/listener", &[("name", name)]), &visit.item_denial(name, Route::PutListener)))
        (link_button("Duplicate", &url("/edit/listener", &[("from", name)]), &visit.item_denial(name, Route::PutListener)))
        (review_button(
            "Remove",
            &url("/review/remove-listener", &[("name", name)]),
            &visit.item_denial(name, Route::RemoveListener),
        ))
    };
    let summary = html! {
        (badge(state(status, verdict))) (owner_tag(name)) span.tag { (listener.protocol.word()) } (listener.front())
        @if !groups.is_empty() { " to " (links("/groups", groups)) }
        @if !sites.is_empty() { ". Sites: " (links("/sites", &sites)) }
    };
    Ok(Page::new("/listeners", name, Refresh::Live, body).summary(summary).actions(actions))
}

fn syn_defence(syns: &SynStatus) -> Html {
    let [defence, numbers @ ..] = syn_floods::cells(syns);
    let row = html! { tr { td { (defence) } @for number in &numbers { td.number { (number) } } } };
    let headings = ["Defence", ">SYN flood", ">Sent", ">Accepted", ">Rejected"];
    html! {
        @if syns.flood_rate.is_some() { (notice(Tone::Warn, &format!("SYN flood: {}", syns.defence.description()))) }
        @if let Some(reason) = &syns.failure {
            (notice(Tone::Warn, &format!("most connections are refused after their SYN cookie (`{reason}`)")))
        }
        (card("SYN defence", html! {}, table(&headings, row)))
    }
}

/// The listener's address as a filter for the session list. The port is omitted if the listener has the key `ports`.
fn vip_filter(listener: &ListenerSpec) -> String {
    if listener.options.ports.is_some() { listener.vip.to_string() } else { listener.front() }
}
