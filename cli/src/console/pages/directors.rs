//! Renders the directors and the proxies, with the progress of their drains.

use holdfast_admin::{ClusterStatus, DrainStatus, NodeStatus, ProxyCondition, ProxyStatus, Route};
use holdfast_schema::cluster::MemberState;
use maud::{Html, html};

use super::events;
use crate::console::html::graph::colour;
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::{Tone, badge, card, count, empty, review_button, sentence, table};
use crate::console::problem::Problem;
use crate::console::view::{BITS_IN, BITS_OUT, OPENED, SESSIONS};
use crate::console::visit::{Visit, url};
use crate::describe::number_text;
use crate::describe::progress::{drain_activity, switch_off_advice};
use crate::describe::router_cells;

const DRAIN_STEPS: [&str; 9] = [
    "waiting",
    "flushing",
    "moving-votes",
    "vips-worse",
    "lips-worse",
    "quiet",
    "proxy",
    "moving-replicas",
    "drained",
];

const MAX_ADDRESSES: usize = 100;

pub fn page(visit: &Visit) -> Result<Page, Problem> {
    let cluster = visit.cluster()?;
    let lan = visit.view.status.as_ref().and_then(|status| status.lan.as_ref());
    let members = html! {
        @for node in &cluster.nodes {
            tr {
                th scope="row" { (node.name) }
                td { (node.address) }
                td { (node.version.as_deref().unwrap_or("-")) }
                td { (node.announcement.map_or("-", |state| state.label())) }
                td.wide { (node.lips.join(", ")) }
                td.number { @match node.revision { Some(revision) => { (revision) } None => "-", } }
                td.number.wide { (node.votes) }
                @let placed = cluster.placement_of(&node.name);
                td.number.wide { (number_text(placed.map(|p| p.groups.into()))) }
                td.wide { (placed.and_then(|p| p.failure_domain.as_deref()).unwrap_or("-")) }
                td.number.wide { (number_text(visit.view.rates.drops.get(&node.name).copied())) }
            }
        }
    };
    let proxies = if cluster.proxies.is_empty() {
        empty(
            "No proxies",
            "Proxies serve http, https and tls listeners. `holdfast proxy add` enrols one.",
        )
    } else {
        table(
            &["Proxy", "State", "Address~", "Machine of~", "Version~", ">Connections", ""],
            html! { @for proxy in &cluster.proxies { (proxy_row(visit, proxy)) } },
        )
    };
    let body = html! {
        (cards(visit, cluster))
        (card(
            "Membership",
            html! { @if let Some(p) = &cluster.placement { span.muted { "Session copies: " (p.copies) } } },
            table(
                &["Director", "Address", "Version", "Routes", "LIPs~", ">Revision", ">Votes~", ">Groups~", "Domain~", ">Drops/s~"],
                members,
            ),
        ))
        @if !cluster.routers.is_empty() {
            @let headings = ["Router", "Of", "Interface", "BGP", "BFD", "Delivery", "Sent"];
            (card("Routers", html! {}, table(&headings, html! {
                @for router in &cluster.routers { tr { @for cell in router_cells(router) { td { (cell) } } } }
            })))
        }
        (card("Proxies", html! {}, proxies))
        @if let Some(lan) = lan {
            (card("Addresses on the LAN", html! {}, table(&["Address", "Kind", "State", "Holder"], html! {
                @for entry in lan.addresses.iter().take(MAX_ADDRESSES) {
                    tr {
                        th scope="row" { (entry.address) }
                        td { (entry.kind.label().to_uppercase()) }
                        td {
                            (badge((if entry.holder.is_some() { Tone::Good } else { Tone::Bad }, entry.state.label())))
                        }
                        td { (entry.holder.as_deref().unwrap_or("-")) }
                    }
                }
                @if lan.addresses.len() > MAX_ADDRESSES {
                    tr {
                        td.muted colspan="4" {
                            code { "holdfast status" } " lists all " (lan.addresses.len()) " addresses."
                        }
                    }
                }
            })))
        }
    };
    let summary =
        html! { "A drain moves a director's connections to the others without interrupting them." };
    Ok(Page::new("/directors", "Directors", Refresh::Live, body).summary(summary))
}

pub fn cards(visit: &Visit, cluster: &ClusterStatus) -> Html {
    html! {
        #directors {
            @for (index, node) in cluster.nodes.iter().enumerate() { (director(visit, cluster, node, index)) }
        }
    }
}

fn director(visit: &Visit, cluster: &ClusterStatus, node: &NodeStatus, index: usize) -> Html {
    let view = &visit.view;
    let is_silent = view.failure.is_some()
        && node.state != MemberState::Drained
        && view.status.as_ref().is_some_and(|status| status.director == node.name);
    let state =
        if is_silent { (Tone::Bad, "no response".to_owned()) } else { view.director_state(node) };
    let numbers =
        view.rates.directors.get(&node.name).filter(|_| node.up).copied().unwrap_or_default();
    let throughput = numbers[BITS_IN].zip(numbers[BITS_OUT]).map(|(a, b)| a + b);
    let mut failures = cluster.unprotected.iter().filter(|entry| entry.is_failure);
    let is_unprotected =
        state.1 != "unprotected" && failures.any(|entry| entry.directors.contains(&node.name));
    let (label, action, route) = match node.state {
        MemberState::Draining | MemberState::Drained => {
            ("Undrain", "/review/undrain-director", Route::UndrainNode)
        }
        MemberState::Active | MemberState::Joining => {
            ("Drain", "/review/drain-director", Route::DrainNode)
        }
    };
    html! {
        section.card.director.alarm[state.0 == Tone::Bad] id={ "director-" (node.name) } {
            header {
                h2.swatch.(colour(index)) { (node.name) }
                (badge(state))
                @if is_unprotected { (badge((Tone::Bad, "unprotected"))) }
                @if cluster.leader.as_ref() == Some(&node.name) && node.up { span.muted { "leader" } }
                .actions {
                    @if node.up { (review_button(label, &url(action, &[("name", &node.name)]), &visit.denial(route))) }
                }
            }
            dl {
                div {
                    dt { "Sessions" }
                    dd.sessions { (number_text(numbers[SESSIONS].or(node.sessions.map(|n| n as f64)))) }
                }
                div { dt { "New/s" } dd { (number_text(numbers[OPENED])) } }
                div { dt { "Bit/s" } dd { (number_text(throughput)) } }
            }
            @for proxy in cluster.proxies.iter().filter(|proxy| proxy.director.as_ref() == Some(&node.name)) {
                p.note { span.dot.(proxy_tone(proxy).class()) {} "Proxy " (proxy.state.to_string()) }
            }
            @if let Some(drain) = view.drains.get(&node.name).filter(|_| node.state == MemberState::Draining) {
                (progress(drain))
            }
            (events::account(view.events.as_deref(), &node.name))
            @if node.up && node.state == MemberState::Drained {
                p.note { (switch_off_advice(cluster, &node.name)) "." }
            }
        }
    }
}

fn progress(drain: &DrainStatus) -> Html {
    let step = DRAIN_STEPS.iter().position(|step| *step == drain.step).unwrap_or(0) + 1;
    html! {
        progress value=(step) max=(DRAIN_STEPS.len()) aria-label="Progress of the drain" {}
        p.note { (sentence(drain_activity(&drain.step))) "; " (count(drain.owned as usize, "session")) " left." }
        @for note in &drain.notes { p.note { (sentence(note)) } }
    }
}

pub fn proxy_tone(proxy: &ProxyStatus) -> Tone {
    match proxy.state {
        ProxyCondition::Serving if proxy.problems.is_empty() => Tone::Good,
        ProxyCondition::Unhealthy => Tone::Bad,
        ProxyCondition::Drained | ProxyCondition::Enrolling => Tone::Idle,
        _ => Tone::Warn,
    }
}

fn proxy_row(visit: &Visit, proxy: &ProxyStatus) -> Html {
    let (label, action, route) = match proxy.state {
        ProxyCondition::Draining | ProxyCondition::Drained => {
            ("Undrain", "/review/undrain-proxy", Route::UndrainProxy)
        }
        _ => ("Drain", "/review/drain-proxy", Route::DrainProxy),
    };
    html! {
        tr id={ "proxy-" (proxy.name) } {
            th scope="row" { (proxy.name) }
            td {
                (badge((proxy_tone(proxy), proxy.state.to_string())))
                @for problem in &proxy.problems {
                    p.reason { (problem) }
                }
            }
            td.wide { @if let Some(address) = proxy.address { (address) } }
            td.wide { (proxy.director.as_deref().unwrap_or("-")) }
            td.wide { (proxy.version.as_deref().unwrap_or("-")) }
            td.number data-label="Connections" { (number_text(proxy.connections.map(|n| n as f64))) }
            td {
                .actions {
                    @if proxy.address.is_some() {
                        (review_button(label, &url(action, &[("name", &proxy.name)]), &visit.denial(route)))
                    }
                }
            }
        }
    }
}
