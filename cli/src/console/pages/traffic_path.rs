//! Draws the path from the busiest listeners through the directors and proxies to the backends. The width of a line
//! shows its share of the sessions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use holdfast_admin::{ClusterStatus, Route};
use holdfast_schema::config::{ClusterSpec, ListenerSpec};
use maud::{Html, html};

use super::backends::backend_state;
use super::listeners::Groups;
use crate::console::html::graph::colour;
use crate::console::html::{Tone, card, count, empty, link_button};
use crate::console::view::{SESSIONS, verdict_state};
use crate::console::visit::{Visit, child};
use crate::operations::problems::listener_verdicts;

/// The number of listeners, and of groups, that are drawn.
const MAX_ROWS: usize = 6;

/// The maximum number of dots drawn for a group. Each dot is one backend.
const MAX_DOTS: usize = 16;

const WIDTH: f64 = 1_100.0;
const TOP: f64 = 28.0;
const ROW: f64 = 54.0;
const BOX_HEIGHT: f64 = 44.0;

/// The left edge and the width of a column.
type Column = (f64, f64);
const LISTENERS: Column = (1.0, 220.0);
const DIRECTORS: Column = (380.0, 140.0);
const PROXIES: Column = (620.0, 130.0);
const GROUPS: Column = (850.0, 249.0);

/// A column, and the vertical centre of a box in it.
type Place = (Column, f64);

struct Line {
    from: Place,
    to: Place,
    class: String,
    sessions: u64,
}

pub fn render(visit: &Visit, cluster: &ClusterStatus, spec: &ClusterSpec) -> Html {
    if spec.listeners.is_empty() {
        let add = link_button("New site", "/edit/site", &visit.denial(Route::PutConfig));
        return card(
            "Traffic path",
            add,
            empty(
                "No listeners yet",
                "One form creates a site from an address, servers and a certificate.",
            ),
        );
    }
    let view = &visit.view;
    let verdicts = listener_verdicts(cluster);
    let tone =
        |listener: &ListenerSpec| verdict_state(verdicts.get(listener.name.as_str()).copied()).0;
    let sessions = |listener: &ListenerSpec| {
        view.rates.listeners.get(&listener.name)[SESSIONS].unwrap_or(0.0) as u64
    };
    let mut listeners: Vec<&ListenerSpec> = spec.listeners.iter().collect();
    listeners.sort_by_cached_key(|l| (tone(l), Reverse(sessions(l))));
    listeners.truncate(MAX_ROWS);
    // Sort the selected listeners again by kind and name, so that the boxes do not move when the traffic changes.
    listeners.sort_by(|a, b| {
        (a.protocol.is_proxied(), &a.name).cmp(&(b.protocol.is_proxied(), &b.name))
    });
    let uses = Groups::new(spec);
    let mut seen = HashSet::new();
    let groups: Vec<&str> = listeners
        .iter()
        .flat_map(|l| uses.of(l).iter().copied())
        .filter(|g| seen.insert(*g))
        .take(MAX_ROWS)
        .collect();
    let rows = listeners.len().max(groups.len()).max(cluster.nodes.len());
    let place = |column: Column, index: usize, of: usize| {
        (column, TOP + ROW * (index as f64 + (rows - of + 1) as f64 / 2.0))
    };
    let group_place =
        |name: &str| Some(place(GROUPS, groups.iter().position(|g| *g == name)?, groups.len()));
    let (has_proxies, proxies) =
        (listeners.iter().any(|l| l.protocol.is_proxied()), place(PROXIES, rows - 1, rows));

    let mut lines: Vec<Line> = Vec::new();
    let mut connect = |from: Place, to: Place, class: &str, sessions: u64| match lines
        .iter_mut()
        .find(|line| (line.from, line.to) == (from, to))
    {
        Some(line) => line.sessions += sessions,
        None => lines.push(Line { from, to, class: class.to_owned(), sessions }),
    };
    for (row, listener) in listeners.iter().enumerate() {
        let targets: Vec<Place> =
            uses.of(listener).iter().copied().filter_map(group_place).collect();
        for (index, node) in cluster.nodes.iter().enumerate().filter(|(_, node)| node.up) {
            let counters = view
                .counters
                .get(&node.name)
                .and_then(|traffic| traffic.listeners.get(&listener.name));
            let sessions = counters.map_or(0, |counters| counters.sessions);
            if sessions == 0 && view.director_state(node).0 == Tone::Idle {
                continue;
            }
            let director = place(DIRECTORS, index, cluster.nodes.len());
            connect(place(LISTENERS, row, listeners.len()), director, &colour(index), sessions);
            if let Some(next) = if listener.protocol.is_proxied() {
                Some(proxies)
            } else {
                targets.first().copied()
            } {
                connect(director, next, &colour(index), sessions);
            }
        }
        for target in targets.into_iter().filter(|_| listener.protocol.is_proxied()) {
            connect(proxies, target, "idle", sessions(listener));
        }
    }
    let busiest = lines.iter().map(|line| line.sessions).max().unwrap_or(0).max(1);

    let mut tones: BTreeMap<&str, Vec<Tone>> =
        groups.iter().map(|name| (*name, Vec::new())).collect();
    for backend in &cluster.backends {
        if let Some(tones) = tones.get_mut(backend.group.as_str()) {
            tones.push(backend_state(cluster, backend).0);
        }
    }
    for tones in tones.values_mut() {
        tones.sort();
    }
    let serving = cluster.proxies.iter().filter(|proxy| proxy.state.receives_connections()).count();
    let drawing = html! {
        @let height = TOP + ROW * rows as f64;
        .scroll { svg.path viewBox={ "0 0 " (WIDTH) " " (height) } role="group" aria-label="Traffic path" {
            @for ((x, _), title) in [
                (LISTENERS, "Listeners and VIPs"),
                (DIRECTORS, "Directors"),
                (GROUPS, "Groups and backends"),
            ] {
                text.heading x=(x) y="14" { (title) }
            }
            g { @for line in &lines { (curve(line, busiest)) } }
            @for (row, listener) in listeners.iter().enumerate() {
                @let detail = format!("{} {}", listener.protocol, listener.front());
                (labelled_box(
                    place(LISTENERS, row, listeners.len()),
                    &child("/listeners", &listener.name),
                    tone(listener),
                    &listener.name,
                    &detail,
                ))
            }
            @for (index, node) in cluster.nodes.iter().enumerate() {
                @let (tone, state) = view.director_state(node);
                (labelled_box(place(DIRECTORS, index, cluster.nodes.len()), "/directors", tone, &node.name, &state))
            }
            @if has_proxies {
                @let detail = format!("{serving} of {} serving", cluster.proxies.len());
                (labelled_box(
                    proxies,
                    "/directors",
                    if serving == 0 { Tone::Bad } else { Tone::Good },
                    "Proxies",
                    &detail,
                ))
            }
            @for (row, name) in groups.iter().enumerate() {
                (group(place(GROUPS, row, groups.len()), name, &tones[name]))
            }
        } }
    };
    let selection = html! {
        @if spec.listeners.len() > MAX_ROWS {
            a href="/listeners?sort=sessions" { (MAX_ROWS) " of " (count(spec.listeners.len(), "listener")) }
        }
    };
    card("Traffic path", selection, drawing)
}

fn curve(line: &Line, busiest: u64) -> Html {
    let (((left, width), y1), ((x2, _), y2)) = (line.from, line.to);
    let (x1, middle) = (left + width, (left + width + x2) / 2.0);
    let thickness = format!("{:.1}", 1.0 + 7.0 * line.sessions as f64 / busiest as f64);
    html! {
        path.line.(line.class).unused[line.sessions == 0] stroke-width=(thickness)
            d=(format!("M{x1} {y1}C{middle} {y1} {middle} {y2} {x2} {y2}")) {
            title { (count(line.sessions as usize, "session")) }
        }
    }
}

fn group(place: Place, name: &str, backends: &[Tone]) -> Html {
    let ((left, width), y) = place;
    let healthy = backends.iter().filter(|tone| **tone == Tone::Good).count();
    let tone = if healthy == 0 { Tone::Bad } else { backends[0] };
    let detail = format!("{healthy} of {} serving", backends.len());
    let (shown, per_row) = (backends.len().min(MAX_DOTS), MAX_DOTS / 2);
    html! {
        (labelled_box(
            place,
            &child("/groups", name),
            if healthy > 0 { tone.max(Tone::Warn) } else { tone },
            name,
            &detail,
        ))
        g {
            @for (index, tone) in backends.iter().take(MAX_DOTS).enumerate() {
                @let x = left + width - 4.0 - 11.0 * (shown.min(per_row) - index % per_row) as f64;
                @let offset = if shown <= per_row { 0.0 } else if index < per_row { -6.0 } else { 6.0 };
                circle.(tone.class()) cx=(x) cy=(y + offset) r="4" {}
            }
        }
    }
}

fn labelled_box(
    ((left, width), y): Place,
    link: &str,
    tone: Tone,
    name: &str,
    detail: &str,
) -> Html {
    // Truncate the labels here, because SVG does not truncate text. A group's label has less room, because the right
    // part of its box holds the backends' dots.
    let room = ((width.min(if left == GROUPS.0 { 170.0 } else { width }) - 24.0) / 7.0) as usize;
    let fitted = |text: &str| {
        if text.chars().count() > room {
            text.chars().take(room - 1).chain(['…']).collect()
        } else {
            text.to_owned()
        }
    };
    html! {
        a.box.(tone.class()) href=(link) {
            title { (name) ": " (detail) }
            rect x=(left) y=(y - BOX_HEIGHT / 2.0) width=(width) height=(BOX_HEIGHT) rx="8" {}
            text.name x=(left + 12.0) y=(y - 3.0) { (fitted(name)) }
            text x=(left + 12.0) y=(y + 13.0) { (fitted(detail)) }
        }
    }
}
