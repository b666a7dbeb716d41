//! Renders the list of listeners, and the page of one listener.

use std::collections::HashMap;

use holdfast_admin::{ListenerStatus, Route, SynStatus};
use holdfast_schema::cluster::ServiceName;
use holdfast_schema::config::{ListenerSpec, bypassed_rules, shadowed_rules};
use maud::{Markup, html};

use super::{backends, requests};
use crate::console::changes::rule_version;
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::listing::{Listing, Pager, Row, number_cells};
use crate::console::html::{
    Tone, badge, card, empty, graph, link_button, notice, prose, review_button, settings, table,
};
use crate::console::problem::Problem;
use crate::console::view::Point;
use crate::console::visit::{Visit, child, url};
use crate::describe::rule::sentence;
use crate::describe::syn_floods;
use crate::operations::problems::http_errors;

/// The number of groups that are shown in a listener's row. The rest appear as a count.
const MAX_GROUPS: usize = 3;

fn problem(visit: &Visit, status: Option<&ListenerStatus>) -> Option<String> {
    status?.problem.clone().or_else(|| http_errors(visit.view.cluster()?, &status?.name))
}

fn state(visit: &Visit, status: Option<&ListenerStatus>) -> (Tone, &'static str) {
    match status {
        None => (Tone::Idle, "unknown"),
        Some(status) if status.problem.is_some() => (Tone::Bad, "down"),
        _ if problem(visit, status).is_some() => (Tone::Bad, "failing"),
        Some(status) if status.served_by_backups => (Tone::Warn, "on backups"),
        Some(status) => {
            syn_floods::state(status).map_or((Tone::Good, "serving"), |state| (Tone::Warn, state))
        }
    }
}

/// Names the owner of a listener or group that belongs to a service.
pub fn owner_tag(item: &str) -> Markup {
    html! { @if let Some(service) = ServiceName::of(item) { span.tag { "owner " (service.owner) } } }
}

/// Renders links to the first `MAX_GROUPS` of `names`, followed by the number of remaining names.
pub fn links(path: &str, names: &[&str]) -> Markup {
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
    let rows = config.spec.listeners.iter().map(|listener| {
        let status = statuses.get(listener.name.as_str()).copied();
        Row {
            item: (listener, status),
            tone: state(visit, status).0,
            numbers: visit.view.rates.listeners.get(&listener.name),
        }
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by(|a, b| a.item.0.name.cmp(&b.item.0.name));
    let listing = Listing::new(visit, "listener", rows, |(l, _)| {
        let hosts =
            Vec::from_iter(l.options.http.rules.iter().map(|rule| rule.hosts.join(" "))).join(" ");
        format!("{} {} {} {} {hosts}", l.name, l.protocol, l.front(), l.groups().join(" "))
    });
    let rows = html! {
        @for Row { item: (listener, status), numbers, .. } in &listing.rows {
            tr id={ "listener-" (listener.name) } {
                th scope="row" { a href=(child("/listeners", &listener.name)) { (listener.name) } }
                td {
                    (badge(state(visit, *status)))
                    @if let Some(problem) = problem(visit, *status) {
                        p.reason { (problem) }
                    }
                }
                td { span.tag { (listener.protocol.word()) } (listener.front()) }
                td.wide { (links("/groups", &listener.groups())) }
                (number_cells(numbers))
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
    visit.view.display(name);
    let numbers =
        |point: &Point| point.listeners.get(name).copied().unwrap_or(point.other_listeners);
    let groups = listener.groups();
    let body = html! {
        #problem { @if let Some(problem) = problem(visit, status) { (notice(Tone::Bad, &problem)) } }
        @if let Some(syns) = status.and_then(|s| s.syns.as_ref()) { (syn_defence(syns)) }
        (graph::traffic(&visit.view, None, &numbers))
        (requests::section(visit, |kind, of| if kind == "backend" { groups.contains(&of) } else { of == name }))
        @if !groups.is_empty() { (backends::section(visit, &config.spec, backends::Scope::Groups(&groups))?) }
        @if listener.protocol.is_proxied() { (rules(visit, listener)) }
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
        (badge(state(visit, status))) (owner_tag(name)) span.tag { (listener.protocol.word()) } (listener.front())
        @if !groups.is_empty() { " to " (links("/groups", &groups)) }
    };
    Ok(Page::new("/listeners", name, Refresh::Live, body).summary(summary).actions(actions))
}

fn syn_defence(syns: &SynStatus) -> Markup {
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

fn rules(visit: &Visit, listener: &ListenerSpec) -> Markup {
    let (rules, denial) = (&listener.options.http.rules, visit.denial(Route::PutListener));
    let pager = Pager::new(visit, "rules", rules.len());
    let [shadowed, bypassed] =
        [shadowed_rules, bypassed_rules].map(|find| HashMap::<_, _>::from_iter(find(rules)));
    let rows = html! {
        @for (index, rule) in pager.select(rules.iter().enumerate()) {
            @let (position, version) = ((index + 1).to_string(), rule_version(rule));
            @let fields = [("listener", listener.name.as_str()), ("rule", &position), ("version", &version)];
            tr {
                td.number.fit { (position) }
                td.wrap {
                    @if let Some(name) = &rule.name { strong { (name) ": " } }
                    (prose(&sentence(rule)))
                    @if let Some(earlier) = shadowed.get(&index) {
                        (notice(Tone::Warn, &format!("never matches: rule {} matches its requests first.", earlier + 1)))
                    } @else if let Some(later) = bypassed.get(&index) {
                        (notice(Tone::Warn, &format!("bypasses the restriction of rule {}.", later + 1)))
                    }
                }
                td { .actions {
                    (link_button("Edit", &url("/edit/rule", &fields), &denial))
                    (link_button("Duplicate", &url("/edit/rule", &[fields[0], ("from", &position)]), &denial))
                    (review_button("Remove", &url("/review/remove-rule", &fields), &denial))
                } }
            }
        }
    };
    let actions =
        link_button("Add rule", &url("/edit/rule", &[("listener", &listener.name)]), &denial);
    card(
        "Rules",
        actions,
        match rules.is_empty() {
            true => empty(
                "No rules",
                "Rules send some requests to other groups, redirect them, or restrict them.",
            ),
            false => html! { (table(&[">No.", "Rule", ""], rows)) (pager.render("rule")) },
        },
    )
}
