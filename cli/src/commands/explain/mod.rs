//! Implements `holdfast explain`, which shows where a client's connections go and why.

pub mod details;
pub mod request;
pub mod verdict;

use std::net::IpAddr;

use clap::Args;
use holdfast_schema::admin::{Endpoint, ExplainQuery, Explanation, LanAddress, Status};
use holdfast_schema::cluster::PROXY_GROUP;
use holdfast_schema::flow::Protocol;

use super::Context;
use super::session::compact_duration;
use crate::failure::Failure;

/// The width to which paragraphs are wrapped.
const WIDTH: usize = 100;

#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// The client's address as the directors see it; without a port, all its recent connections are shown. Or the URL of an HTTP request
    #[arg(value_name = "CLIENT[:PORT]", value_parser = subject)]
    client: Subject,
    /// The address and port that the client connects to; may be omitted if only one listener fits
    #[arg(value_name = "VIP:PORT")]
    vip: Option<Endpoint>,
    /// The transport protocol [default: tcp, unless only a UDP listener fits]
    #[arg(long, value_parser = ["tcp", "udp"])]
    protocol: Option<String>,
    #[command(flatten)]
    request: request::RequestArgs,
}

#[derive(Clone, Debug)]
enum Subject {
    Client(Endpoint),
    Url(String),
}

fn subject(text: &str) -> Result<Subject, String> {
    if text.contains("://") {
        return Ok(Subject::Url(text.to_owned()));
    }
    text.parse()
        .map(Subject::Client)
        .map_err(|error| format!("{error}; a URL begins with http:// or https://"))
}

pub async fn run(context: &Context, args: ExplainArgs) -> Result<(), Failure> {
    let client = match args.client {
        Subject::Url(url) if args.protocol.is_none() => {
            return request::run(context, url, args.vip, args.request).await;
        }
        Subject::Url(_) => {
            return Err(Failure::usage("--protocol does not apply to a URL", "omit it"));
        }
        Subject::Client(client) if args.request == Default::default() => client,
        Subject::Client(_) => {
            return Err(Failure::usage(
                "--method, --header and --from need a URL",
                "give a URL instead of the client",
            ));
        }
    };
    let protocol =
        args.protocol.map(|word| if word == "udp" { Protocol::Udp } else { Protocol::Tcp });
    let query = ExplainQuery { client, vip: args.vip, protocol };
    let path = format!("/v1/explain?{}", query.to_query_string());
    let response = context.client.get::<Explanation>(&path).await?;
    let vip = match context.output.is_json() {
        true => None,
        false => lan_address(context, response.value.flow.vip.ip()).await,
    };
    context.output.result(&response.json, || text(&response.value, vip.as_ref()))
}

/// The state of a VIP in LAN mode. A failed request is ignored, because the explanation is useful without the state.
async fn lan_address(context: &Context, vip: IpAddr) -> Option<LanAddress> {
    let status = context.client.get_parsed::<Status>("/v1/status").await.ok()?;
    status.lan?.addresses.into_iter().find(|entry| entry.address == vip)
}

fn text(explanation: &Explanation, vip: Option<&LanAddress>) -> String {
    let flow = &explanation.flow;
    let mut parts = vec![format!("{} {} > {}\n", flow.protocol, flow.client, flow.vip)];
    parts.extend(verdict::paragraphs(explanation, vip).iter().map(|paragraph| wrap(paragraph)));
    parts.extend(details::sections(explanation));
    for missing in &explanation.missing {
        let has_view = explanation.directors.iter().any(|view| view.name == missing.name);
        let extent = if has_view { "reports only its sessions" } else { "is missing" };
        parts.push(wrap(&format!("note: {} {extent}: {}", missing.name, missing.cause)));
    }
    parts.join("\n")
}

/// Breaks a paragraph into lines. A command in backticks stays on one line.
fn wrap(paragraph: &str) -> String {
    let (mut text, mut column, mut in_command) = (String::new(), 0, false);
    let is_break = |c: char| {
        in_command ^= c == '`';
        c == ' ' && !in_command
    };
    for word in paragraph.split(is_break) {
        if column > 0 {
            let fits = column + 1 + word.len() <= WIDTH;
            text.push(if fits { ' ' } else { '\n' });
            column = if fits { column + 1 } else { 0 };
        }
        text += word;
        column += word.len();
    }
    text + "\n"
}

/// A backend's name for people. A proxy is a backend of an internal group.
pub fn shown(backend: &str) -> String {
    match backend.split_once('/') {
        Some((PROXY_GROUP, name)) => format!("proxy {name}"),
        _ => backend.to_owned(),
    }
}

fn age(millis: u64) -> String {
    compact_duration(u32::try_from(millis).unwrap_or(u32::MAX))
}
