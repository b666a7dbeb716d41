//! Implements `holdfast explain URL`, which shows a request's rule, its rewritten form and its backend.

use clap::Args;
use holdfast_schema::admin::Endpoint;
use holdfast_schema::config::split_header;
use holdfast_schema::proxy::{RequestExplanation, RequestQuery};
use hyper::Method;

use crate::commands::Context;
use crate::failure::Failure;

#[derive(Args, Debug, Default, PartialEq)]
pub struct RequestArgs {
    /// With a URL: the method [default: GET]
    #[arg(long)]
    method: Option<Method>,
    /// With a URL: a header; may be repeated
    #[arg(long, value_name = "NAME: VALUE", value_parser = header)]
    header: Vec<(String, String)>,
    /// With a URL: the source of the connection
    #[arg(long, value_name = "CLIENT[:PORT]")]
    from: Option<Endpoint>,
}

fn header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = split_header(text).ok_or("write it as \"Name: value\"")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub async fn run(
    context: &Context,
    url: String,
    vip: Option<Endpoint>,
    args: RequestArgs,
) -> Result<(), Failure> {
    let method = args.method.map(|method| method.as_str().to_ascii_uppercase());
    let query = RequestQuery { url, method, headers: args.header, client: args.from, vip };
    let response = context.client.send(Method::POST, "/v1/explain/request", &query).await?;
    context.output.result(&response.json, || text(&response.value, &query))
}

/// Formats the explanation as a table.
pub fn text(explanation: &RequestExplanation, query: &RequestQuery) -> String {
    let mut out = String::new();
    let mut row = |mut key: &str, values: Vec<String>| {
        for value in values {
            out += &format!(
                "{:<9} {}\n",
                std::mem::take(&mut key),
                value.replace(char::is_control, " ")
            );
        }
    };
    let note = if query.client.is_some() { "" } else { " (an example; set it with --from)" };
    row("listener", vec![explanation.listener.clone()]);
    row("client", explanation.client.iter().map(|client| format!("{client}{note}")).collect());
    row("rule", vec![explanation.rule.clone().unwrap_or("none".to_owned())]);
    row("requires", explanation.restrictions.clone());
    if let Some(request) = &explanation.request {
        row("request", vec![format!("{} {}", request.method, request.target)]);
        row("", request.headers.iter().map(|(name, value)| format!("{name}: {value}")).collect());
    }
    let backends = explanation
        .backends
        .iter()
        .map(|backend| format!("{} ({})", backend.name, backend.address));
    let choice = (backends.len() > 1).then(|| "the scheduler chooses one of:".to_owned());
    row("backend", choice.into_iter().chain(backends).collect());
    let status = explanation.status.map(|status| format!("status {status} from the proxy"));
    let location = explanation.location.as_ref().map(|target| format!("location: {target}"));
    row("response", [status, location, explanation.error.clone()].into_iter().flatten().collect());
    out
}
