//! Renders the sessions that match a filter.

use holdfast_admin::{Route, SESSION_STATES, SessionEntry, SessionList, SessionQuery};
use maud::{Html, html};

use crate::console::html::layout::{Page, Refresh};
use crate::console::html::{
    Tone, badge, count, empty, notice, query_choice, query_field, span, table,
};
use crate::console::problem::Problem;
use crate::console::visit::{Visit, child, url};
use crate::describe::state_text;

const MAX_SESSIONS: usize = 200;

pub async fn page(visit: &Visit) -> Result<Page, Problem> {
    visit.require(Route::Sessions)?;
    let body = html! {
        form #query .card.query action="/sessions" {
            (query_field("client", "Client", "ADDRESS[:PORT]", visit.text("client")))
            (query_field("vip", "VIP", "ADDRESS[:PORT]", visit.text("vip")))
            (query_field("backend", "Backend", "GROUP/NAME", visit.text("backend")))
            (query_choice("state", "State", &SESSION_STATES, visit.text("state")))
            button.primary { "Show" }
        }
        @match fetch(visit).await { Ok(list) => { (results(&list)) } Err(problem) => { (problem) } }
    };
    let summary = html! { "The connections and flows of all directors, at the time of the query." };
    Ok(Page::new("/sessions", "Sessions", Refresh::Never, body).summary(summary))
}

async fn fetch(visit: &Visit) -> Result<SessionList, Problem> {
    let fields = &visit.parameters;
    let query = SessionQuery {
        client: fields.parse("client")?,
        vip: fields.parse("vip")?,
        backend: fields.parse("backend")?,
        state: fields.parse("state")?,
        limit: Some(MAX_SESSIONS),
    };
    visit.get(&format!("/v1/sessions?{}", query.to_query_string())).await
}

fn results(list: &SessionList) -> Html {
    let headings = [
        "Client",
        "Listener",
        "Backend",
        "State",
        "Director",
        "Replicated~",
        ">Age~",
        ">Idle~",
        "",
    ];
    html! {
        @if !list.missing.is_empty() {
            (notice(
                Tone::Warn,
                &format!("sessions may be missing, because {} did not respond", list.missing.join(", ")),
            ))
        }
        section #list .card {
            @if list.sessions.is_empty() {
                (empty(
                    "No sessions",
                    "No director has a session that matches. Explain also shows connections that have ended.",
                ))
            } @else {
                (table(&headings, html! { @for session in &list.sessions { (row(session)) } }))
                footer.pager.muted {
                    (count(list.sessions.len(), "session")) @if list.truncated {
                        " of many; narrow the filter to see the others"
                    }
                }
            }
        }
    }
}

fn row(session: &SessionEntry) -> Html {
    let (record, key) = (&session.record, &session.record.key);
    let (client, vip, protocol) =
        (key.source().to_string(), key.destination().to_string(), key.protocol.to_string());
    let tone = if session.state == "established" { Tone::Good } else { Tone::Idle };
    html! {
        tr {
            td { span.tag { (protocol) } (client) }
            td { a href=(child("/listeners", &session.listener)) title=(vip) { (session.listener) } }
            td { (crate::describe::explain::shown(&session.backend)) }
            td { (badge((tone, &state_text(session)))) }
            td data-label="Director" { (session.director) }
            td.wide { (if session.replicated { "yes" } else { "no" }) }
            td.number.wide { (span(u64::from(record.created_age_ms / 1_000))) }
            td.number.wide { (span(u64::from(record.idle_ms() / 1_000))) }
            td {
                .actions {
                    a.button href=(url("/explain", &[("client", &client), ("vip", &vip), ("protocol", &protocol)])) {
                        "Explain"
                    }
                }
            }
        }
    }
}
