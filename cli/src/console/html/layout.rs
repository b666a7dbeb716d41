//! Renders the document, the login page, and the frame around every other page.

use holdfast_admin::{Route, Severity};
use maud::{DOCTYPE, Html, html};

use super::{Tone, badge, count, prose, review_button, sentence, span};
use crate::console::problem::Problem;
use crate::console::visit::{Visit, url};
use crate::describe::progress::pending_text;

/// Each section's URL path, label and icon outline.
const SECTIONS: [(&str, &str, &str); 11] = [
    ("/", "Overview", "M2 10h4l2-6 4 12 2-6h4"),
    ("/sites", "Sites", "M2 4h16v12H2zM2 8h16M5 6h1"),
    ("/directors", "Directors", "M10 2l7 4v8l-7 4-7-4V6zM10 8v4M8 10h4"),
    ("/listeners", "Listeners", "M2 10h10M9 6l4 4-4 4M13 3h4v14h-4"),
    ("/groups", "Groups", "M3 3h5v5H3zM12 3h5v5h-5zM3 12h5v5H3zM12 12h5v5h-5z"),
    ("/backends", "Backends", "M3 3h14v5H3zM3 12h14v5H3zM6 5.5h1M6 14.5h1"),
    ("/certificates", "Certificates", "M4 9h12v8H4zM7 9V6a3 3 0 0 1 6 0v3"),
    ("/sessions", "Sessions", "M3 7h13l-3-3M17 13H4l3 3"),
    ("/explain", "Explain", "M9 3a6 6 0 1 0 0 12A6 6 0 0 0 9 3zM13.5 13.5L18 18"),
    ("/events", "Events", "M11 2L4 11h5l-1 7 8-10h-5z"),
    ("/history", "History", "M10 2a8 8 0 1 0 0 16 8 8 0 0 0 0-16zM10 6v4l3 2"),
];

/// How often the browser fetches a page again. The frame's status is always kept up to date.
#[derive(Clone, Copy)]
pub enum Refresh {
    /// The page shows only data that the monitor polls.
    Live,
    /// The page needs a request to the director.
    Slow,
    Never,
}

pub struct Page {
    /// The path of the section that the page belongs to.
    pub section: &'static str,
    pub title: String,
    pub summary: Html,
    pub actions: Html,
    pub body: Html,
    pub refresh: Refresh,
}

impl Page {
    pub fn new(
        section: &'static str,
        title: impl Into<String>,
        refresh: Refresh,
        body: Html,
    ) -> Page {
        Page { section, title: title.into(), summary: html! {}, actions: html! {}, body, refresh }
    }

    pub fn summary(self, summary: Html) -> Page {
        Page { summary, ..self }
    }

    pub fn actions(self, actions: Html) -> Page {
        Page { actions, ..self }
    }
}

/// Renders the HTML document that is served for every page URL. It contains no data.
pub fn document() -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Holdfast" }
                link rel="icon" href="/assets/icon.svg";
                @for name in ["base", "components", "graphs"] {
                    link rel="stylesheet" href={ "/assets/" (name) ".css" };
                }
                script src="/assets/theme.js" {}
                script type="module" src="/assets/main.js" {}
            }
            body {
                #offline .notice.bad role="alert" hidden {
                    p {
                        strong { "The console does not respond." }
                        " This page is out of date. Check that " code { "holdfast console" } " is running."
                    }
                }
                #app { .gate { (brand()) p.muted { "Loading…" } noscript { "The console needs JavaScript." } } }
                dialog #dialog aria-labelledby="dialog-title" {}
                #toasts role="status" {}
            }
        }
    }
}

fn brand() -> Html {
    html! { span.brand { img src="/assets/icon.svg" alt="" width="26" height="26"; "Holdfast" } }
}

pub fn login(is_team: bool, problem: Option<&Problem>) -> Html {
    html! {
        #app data-title="Log in" {
            main #login .gate {
                (brand())
                .card.padded {
                    h1 tabindex="-1" { "Log in" }
                    @if let Some(problem) = problem { (problem) }
                    @if is_team {
                        form method="post" action="/login" {
                            label for="token" { "Token" }
                            input #token name="token" type="password" required autofocus
                                autocomplete="current-password";
                            p.help { (prose("An administrator creates your token with `holdfast token add`.")) }
                            button.primary { "Log in" }
                        }
                    } @else {
                        p { (prose("Open the newest link that `holdfast console` has printed. Each link works once.")) }
                    }
                }
            }
        }
    }
}

pub fn frame(visit: &Visit, page: Page) -> Html {
    let identity = &visit.login.identity;
    let refresh_ms = match page.refresh {
        Refresh::Live => Some(0),
        Refresh::Slow => Some(3_000),
        Refresh::Never => None,
    };
    let parent = SECTIONS
        .iter()
        .find(|(path, ..)| *path == page.section && *path != visit.path && *path != "/");
    html! {
        #app .frame.stale[visit.view.failure.is_some()] data-title=(page.title) data-refresh=[refresh_ms] {
            a.skip href="#content" { "Skip to the content" }
            aside #side {
                a href="/" { (brand()) }
                nav aria-label="Sections" {
                    @for (path, label, icon) in SECTIONS {
                        a href=(path) aria-current=[(path == page.section).then_some("page")] {
                            svg viewBox="0 0 20 20" aria-hidden="true" { path d=(icon) {} }
                            (label)
                        }
                    }
                }
                footer {
                    p {
                        strong { (identity.token.as_deref().unwrap_or("Local socket")) }
                        span.muted {
                            (identity.role.name())
                            @if let Some(seconds) = identity.expires_in_s {
                                @let left = seconds.saturating_sub(visit.login.started.elapsed().as_secs());
                                ", " (span(left)) " left"
                            }
                        }
                    }
                    button #theme type="button" { "Theme" }
                    button #logout type="button" { "Log out" }
                }
            }
            #column {
                (status(visit))
                main #content tabindex="-1" {
                    header #heading {
                        div {
                            @if let Some((path, label, _)) = parent { a.parent href=(path) { "← " (label) } }
                            h1 tabindex="-1" { (page.title) }
                            p.summary { (page.summary) }
                        }
                        .actions { (page.actions) }
                    }
                    (page.body)
                }
            }
        }
    }
}

/// Renders the cluster status that appears at the top of every page.
pub fn status(visit: &Visit) -> Html {
    let view = &visit.view;
    let number = |severity| view.findings().iter().filter(|f| f.severity == severity).count();
    let state = match (number(Severity::Problem), number(Severity::Warning)) {
        _ if view.failure.is_some() => (Tone::Bad, "No connection".to_owned()),
        (0, 0) => (Tone::Good, "Healthy".to_owned()),
        (0, warnings) => (Tone::Warn, count(warnings, "warning")),
        (problems, _) => (Tone::Bad, count(problems, "problem")),
    };
    let first = view.findings().first().filter(|found| found.severity != Severity::Note);
    html! {
        header #status {
            .bar {
                a #state href="/" {
                    span aria-live="polite" { (badge(state)) }
                    @if let Some(finding) = first.filter(|_| view.failure.is_none()) {
                        span.first.wide { (sentence(&finding.message).replace('`', "")) }
                    }
                }
                @if let (Some(status), Some(cluster)) = (&view.status, view.cluster()) {
                    span { "Revision " a href="/history" { (cluster.revision) } }
                    span.wide { "Leader " b { (cluster.leader.as_deref().unwrap_or("none")) } }
                    span { "Connected to " b { (status.director) } }
                    span.wide { "Version " b { (status.version) } }
                }
            }
            @if let Some(failure) = &view.failure {
                #unreachable .notice.bad {
                    p {
                        strong role="alert" {
                            @match &view.status {
                                Some(status) => { "Director " (status.director) " does not respond to the console." }
                                None => "No director responds to the console.",
                            }
                        }
                        @if let Some(updated) = view.updated {
                            " The data below is " (span(updated.elapsed().as_secs())) " old."
                        }
                    }
                    p { (prose(&sentence(&failure.message))) ". " (prose(&sentence(&failure.hint))) }
                }
            }
            @if let Some(pending) = view.cluster().and_then(|cluster| cluster.pending.as_ref()) {
                #pending .notice.warn.with-action {
                    p { (prose(&sentence(&pending_text(pending)))) }
                    @let review = url("/review/confirm", &[("revision", &pending.revision.to_string())]);
                    (review_button("Keep the change", &review, &visit.denial(Route::Confirm)))
                }
            }
        }
    }
}
