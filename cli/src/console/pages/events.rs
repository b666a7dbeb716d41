//! Renders the events that the directors have recorded.

use holdfast_admin::{Event, EventList};
use holdfast_schema::cluster::name_list;
use maud::{Html, html};

use crate::console::html::layout::{Page, Refresh};
use crate::console::html::listing::Pager;
use crate::console::html::{Tone, empty, notice, sentence};
use crate::console::problem::Problem;
use crate::console::visit::Visit;
use crate::describe::history::time_text;

fn details(event: &Event) -> Html {
    html! {
        p.help {
            (time_text(event.time_s).unwrap_or_default()) " UTC, "
            @if let Some(author) = &event.author { "by " (author) " on " } @else { "seen by " }
            (name_list(event.directors.iter().map(String::as_str)))
            @if let Some(reason) = &event.reason { ": " (reason) }
        }
    }
}

/// The account of a director's latest failover, if it has had one.
pub fn account(list: Option<&EventList>, director: &str) -> Html {
    html! {
        @if let Some(event) = list.and_then(|list| list.failovers.get(director)) {
            div.account { p { (sentence(&event.text)) } (details(event)) }
        }
    }
}

pub fn entries<'e>(events: impl Iterator<Item = &'e Event>) -> Html {
    let events = Vec::from_iter(events);
    html! {
        @if events.is_empty() { (empty("No events yet", "Failures, recoveries and changes appear here.")) }
        ul.entries {
            @for event in events {
                li {
                    span.dot.bad[event.is_failure].good[!event.is_failure] {}
                    div {
                        p { (sentence(&event.text)) }
                        (details(event))
                    }
                }
            }
        }
    }
}

pub async fn page(visit: &Visit) -> Result<Page, Problem> {
    let EventList { events, missing, .. } = visit.get("/v1/events?limit=1000").await?;
    let pager = Pager::new(visit, "page", events.len());
    let body = html! {
        @for (name, reason) in missing { (notice(Tone::Warn, &format!("the events of {name} are missing: {reason}"))) }
        section #list .card { (entries(pager.select(events.iter()))) (pager.render("event")) }
    };
    let summary =
        html! { "The failures, recoveries and changes that the directors have recorded." };
    Ok(Page::new("/events", "Events", Refresh::Slow, body).summary(summary))
}
