//! Implements `holdfast explain`, which shows where a client's connections go and why.
//!
//! The output has a prediction, the client's ten newest connections, each director's routes, and the client's recent
//! drops. An open connection that the workers no longer remember is shown without the reason for its backend. A
//! director that is down or does not answer within five seconds is named in a note, and the exit code is still 0.
//! `--output json` prints the response of `GET /v1/explain`, which lacks the VIP's holder in LAN mode.

pub mod request;

use std::net::IpAddr;

use clap::Args;
use holdfast_admin::{Endpoint, ExplainQuery, Explanation, LanAddress, Status};
use holdfast_schema::flow::Protocol;

use super::Context;
use crate::describe::explain::{details, verdict, wrap};
use crate::failure::Failure;

#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// The client's address as the directors see it, or the URL of an HTTP request. An address without a port shows all
    /// of the client's recent connections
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
    let vip = if context.output.is_json() {
        None
    } else {
        lan_address(context, response.value.flow.vip.ip()).await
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
