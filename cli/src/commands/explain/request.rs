//! Implements `holdfast explain URL`, which shows a request's rule, its rewritten form and its backend.
//!
//! The output names one backend if a cookie or the hash of `--from` determines it, and otherwise up to 100 candidates.

use clap::Args;
use holdfast_admin::Endpoint;
use holdfast_schema::config::split_header;
use holdfast_schema::proxy::RequestQuery;
use hyper::Method;

use crate::describe::explain::request::text;
use crate::failure::Failure;
use crate::output::Context;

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
