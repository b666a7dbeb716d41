//! Renders the configuration's history, and the diff of a single revision.

use holdfast_admin::{ConfigDocument, RevisionList, Route};
use holdfast_schema::cluster::RevisionInfo;
use maud::{Html, html};

use crate::console::changes::differences;
use crate::console::html::layout::{Page, Refresh};
use crate::console::html::{Tone, badge, card, empty, review_button, table};
use crate::console::problem::Problem;
use crate::console::visit::{Visit, url};
use crate::describe::history::{message_text, notes_text, time_text, user_text};
use crate::diff;

fn rollback_button(visit: &Visit, revision: u64) -> Html {
    review_button(
        "Roll back to this",
        &url("/review/rollback", &[("revision", &revision.to_string())]),
        &visit.denial(Route::Rollback),
    )
}

pub async fn list(visit: &Visit) -> Result<Page, Problem> {
    let revisions = visit.get::<RevisionList>("/v1/config/history").await?.revisions;
    let rows = html! {
        @for (index, info) in revisions.iter().enumerate() {
            @let author = info.author.as_ref();
            tr id={ "revision-" (info.revision) } {
                th.fit scope="row" { a href={ "/history/" (info.revision) } { "Revision " (info.revision) } }
                td.wrap { (message_text(info)) }
                td.wide { (notes_text(info)) }
                td.wide { (author.map(user_text).unwrap_or_default()) }
                td.wide { (author.and_then(|author| time_text(author.time_s)).unwrap_or_default()) }
                td {
                    .actions {
                        @if index == 0 {
                            (badge((Tone::Good, "current")))
                        } @else {
                            (rollback_button(visit, info.revision))
                        }
                    }
                }
            }
        }
    };
    let body = html! {
        section #list .card {
            @if revisions.is_empty() {
                (empty("No revisions yet", "Every change of the configuration appears here."))
            } @else {
                (table(&["Revision", "Message", "Notes~", "User~", "Time (UTC)~", ""], rows))
            }
        }
    };
    let summary = html! { "The last revisions of the configuration. A rollback restores one as a new revision." };
    let download = html! { button #download type="button" { "Download cluster file" } };
    Ok(Page::new("/history", "History", Refresh::Slow, body).summary(summary).actions(download))
}

pub async fn one(visit: &Visit, revision: &str) -> Result<Page, Problem> {
    let revisions = visit.get::<RevisionList>("/v1/config/history").await?.revisions;
    let index = revisions.iter().position(|info| revision.parse() == Ok(info.revision));
    let index = index.ok_or_else(|| {
        Problem::new(
            "not-found",
            format!("the history has no revision {revision}"),
            "it keeps only the last revisions",
        )
    })?;
    let (info, previous) = (&revisions[index], revisions.get(index + 1));
    let fetch = async |info: &RevisionInfo| {
        visit.get::<ConfigDocument>(&format!("/v1/config/history/{}", info.revision)).await
    };
    let before = match previous {
        Some(previous) => fetch(previous).await?.spec,
        None => Default::default(),
    };
    let changes = diff::changes(&before, &fetch(info).await?.spec);
    let facts = html! {
        dl.facts {
            div { dt { "Message" } dd { (message_text(info)) } }
            @if let Some(author) = &info.author {
                div { dt { "User" } dd { (user_text(author)) } }
                div { dt { "Time (UTC)" } dd { (time_text(author.time_s).unwrap_or_default()) } }
                div { dt { "Director" } dd { (author.director) } }
            }
            @if !notes_text(info).is_empty() { div { dt { "Notes" } dd { (notes_text(info)) } } }
        }
    };
    let body = html! {
        (card("Description", html! {}, facts))
        (card(if previous.is_some() { "Difference" } else { "Contents" }, html! {}, if changes.is_empty() { empty("No difference", "The revision changes no setting that your role can read.") } else { html! { .text { (differences(&changes)) } } }))
    };
    let undo = url("/review/undo", &[("revision", &info.revision.to_string())]);
    let actions = html! {
        @if previous.is_some() { (review_button("Undo this change", &undo, &visit.denial(Route::Rollback))) }
        @if index > 0 { (rollback_button(visit, info.revision)) }
    };
    Ok(Page::new("/history", format!("Revision {}", info.revision), Refresh::Never, body)
        .actions(actions))
}
