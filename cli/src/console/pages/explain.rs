//! Renders the explanation of a client's connections or of an HTTP request.

use holdfast_admin::{ExplainQuery, Explanation, Route};
use holdfast_schema::flow::Protocol;
use holdfast_schema::proxy::RequestQuery;
use hyper::Method;
use maud::{Html, html};

use crate::console::html::layout::{Page, Refresh};
use crate::console::html::{Tone, card, empty, notice, prose, query_choice, query_field};
use crate::console::problem::Problem;
use crate::console::visit::Visit;
use crate::describe::explain::{details, request, verdict};

pub async fn page(visit: &Visit) -> Result<Page, Problem> {
    visit.require(Route::Explain)?;
    let result = match (visit.text("url"), visit.text("client")) {
        ("", "") => Ok(html! {
            .card {
                (empty(
                    "Enter a client or a URL",
                    "A client shows its connections and their backends. A URL shows its rule and its backend.",
                ))
            }
        }),
        ("", _) => connection(visit).await,
        (url, _) => http_request(visit, url).await,
    };
    let body = html! {
        form #query .card.query action="/explain" {
            (query_field("client", "Client", "ADDRESS[:PORT]", visit.text("client")))
            (query_field("vip", "VIP", "ADDRESS:PORT", visit.text("vip")))
            (query_choice("protocol", "Protocol", &["tcp", "udp"], visit.text("protocol")))
            (query_field("url", "URL of an HTTP request", "https://HOST/PATH", visit.text("url")))
            button.primary { "Explain" }
        }
        @match result { Ok(explanation) => { (explanation) } Err(problem) => { (problem) } }
    };
    let summary = html! { "Where a client's connections went or would go, and why." };
    Ok(Page::new("/explain", "Explain", Refresh::Never, body).summary(summary))
}

async fn connection(visit: &Visit) -> Result<Html, Problem> {
    let client = visit
        .parameters
        .parse("client")?
        .ok_or_else(|| Problem::in_field("client", "enter a client"))?;
    let protocol =
        [Protocol::Tcp, Protocol::Udp].into_iter().find(|p| p.word() == visit.text("protocol"));
    let query = ExplainQuery { client, vip: visit.parameters.parse("vip")?, protocol };
    let explanation: Explanation =
        visit.get(&format!("/v1/explain?{}", query.to_query_string())).await?;
    let flow = &explanation.flow;
    let lan = visit.view.status.as_ref().and_then(|status| status.lan.as_ref());
    let vip = lan.and_then(|lan| lan.addresses.iter().find(|entry| entry.address == flow.vip.ip()));
    Ok(html! {
        @for missing in &explanation.missing {
            (notice(Tone::Warn, &format!("the report of {} is incomplete: {}", missing.name, missing.cause)))
        }
        (card("Result", html! {
            span.muted { (flow.protocol.word()) " " (flow.client.to_string()) " → " (flow.vip.to_string()) }
        }
        , html! {
            .text { @for paragraph in verdict::paragraphs(&explanation, vip) { p { (prose(&paragraph)) } } }
        }))
        (card("Details", html! {}, html! {
            .text { @for section in details::sections(&explanation) { pre tabindex="0" { (section) } } }
        }))
    })
}

async fn http_request(visit: &Visit, url: &str) -> Result<Html, Problem> {
    let (client, vip) = (visit.parameters.parse("client")?, visit.parameters.parse("vip")?);
    let query =
        RequestQuery { url: url.to_owned(), method: None, headers: Vec::new(), client, vip };
    let response = visit.login.client.send(Method::POST, "/v1/explain/request", &query).await?;
    let text = request::text(&response.value, &query)
        .replace("set it with --from", "enter a client to set it");
    Ok(card("Result", html! {}, html! { .text { pre tabindex="0" { (text) } } }))
}
