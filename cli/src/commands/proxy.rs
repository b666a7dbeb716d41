//! Implements `holdfast proxy`, which lists, adds, drains, undrains and removes proxies.

use std::time::{Duration, Instant};

use clap::Subcommand;
use holdfast_admin::{
    ChangeResponse, DrainRequest, ForceRequest, NodeAddRequest, NodeAdded, ProxyCondition,
    ProxyList, ProxyStatus,
};
use holdfast_schema::config::format_millis;
use hyper::Method;

use super::drain::Wait;
use super::editing::Force;
use super::progress::{Patience, Progress, get_with_retry, signals};
use super::{Context, repeatable};
use crate::client::Response;
use crate::failure::Failure;
use crate::table::Table;
use crate::values;

/// The interval at which a drain's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Proxies.
#[derive(Subcommand, Debug)]
pub enum ProxyCommand {
    /// List the proxies
    List,
    /// Prepare for a proxy to enrol; prints a one-time token and the command to run on the proxy's machine
    ///
    /// If a proxy of this name exists, it keeps serving until the token is used. The enrolment then replaces its key
    /// and address.
    Add {
        /// The proxy's name
        #[arg(value_parser = values::name)]
        name: String,
        /// How long the token is valid
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = values::expiry)]
        expires: u64,
    },
    /// Send a proxy no new connections, and let it end its open connections gracefully
    ///
    /// Shows progress and exits when the proxy has no connections. Interrupting the command does not stop the drain.
    Drain {
        /// The proxy
        #[arg(value_parser = values::name)]
        name: String,
        /// When the proxy closes all connections that remain [default: it waits for transfers, and closes endless
        /// streams within a minute]
        #[arg(long, value_name = "DURATION", value_parser = values::time)]
        deadline: Option<u32>,
        /// How long to wait; the drain continues after a timeout [default: 2m after the last transfer]
        #[arg(long, value_name = "DURATION", value_parser = values::time)]
        timeout: Option<u32>,
        /// Start the drain and exit without waiting
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        force: Force,
    },
    /// Return a drained proxy to service
    Undrain {
        /// The proxy
        #[arg(value_parser = values::name)]
        name: String,
    },
    /// Remove a proxy and revoke its key, or withdraw its unused token
    Remove {
        /// The proxy
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        force: Force,
    },
}

pub async fn run(context: &Context, command: ProxyCommand) -> Result<(), Failure> {
    match command {
        ProxyCommand::List => {
            let response = context.client.get::<ProxyList>("/v1/proxies").await?;
            context.output.result(&response.json, || list_text(&response.value.proxies))
        }
        ProxyCommand::Add { name, expires } => add(context, name, expires).await,
        ProxyCommand::Drain { name, deadline, timeout, no_wait, force } => {
            let request = DrainRequest { force: force.force, deadline_ms: deadline };
            drain(context, &name, &request, Wait { timeout_ms: timeout, no_wait }).await
        }
        ProxyCommand::Undrain { name } => {
            let changed = was_drained(context, &name).await?;
            let path = format!("/v1/proxies/{name}/undrain");
            let response: Response<ChangeResponse> =
                context.client.send(Method::POST, &path, &ForceRequest::default()).await?;
            context.output.change(changed, response.json, || response.value.message)
        }
        ProxyCommand::Remove { name, force } => {
            repeatable::delete(context, &format!("/v1/proxies/{name}"), force.force).await
        }
    }
}

/// Whether a proxy's drain has begun. Only the JSON output needs the answer, so other formats send no request.
async fn was_drained(context: &Context, name: &str) -> Result<bool, Failure> {
    if !context.output.is_json() {
        return Ok(false);
    }
    let proxy: ProxyStatus = context.client.get_parsed(&format!("/v1/proxies/{name}")).await?;
    Ok(matches!(proxy.state, ProxyCondition::Draining | ProxyCondition::Drained))
}

fn list_text(proxies: &[ProxyStatus]) -> String {
    if proxies.is_empty() {
        return "the cluster has no proxies; `holdfast proxy add NAME` adds one".to_owned();
    }
    let mut out = table(proxies);
    for proxy in proxies {
        out.extend(proxy.problems.iter().map(|p| format!("warning: proxy {}: {p}\n", proxy.name)));
    }
    out
}

/// Formats the proxies as a table.
pub fn table(proxies: &[ProxyStatus]) -> String {
    let mut table = Table::new(&[
        "PROXY",
        "ADDRESS",
        "STATE",
        ">CONNECTIONS",
        ">REVISION",
        "VERSION",
        "DIRECTOR",
    ]);
    let number = |value: Option<u64>| value.map(|n| n.to_string()).unwrap_or_default();
    for proxy in proxies {
        table.row([
            proxy.name.clone(),
            proxy.address.map(|address| address.to_string()).unwrap_or_default(),
            proxy.state.to_string(),
            number(proxy.connections),
            number(proxy.revision),
            proxy.version.clone().unwrap_or_default(),
            proxy.director.clone().unwrap_or_default(),
        ]);
    }
    table.print()
}

async fn add(context: &Context, name: String, expires_in_s: u64) -> Result<(), Failure> {
    let request = NodeAddRequest { name, expires_in_s, tie_breaker: false };
    let response = context.client.send::<NodeAdded>(Method::POST, "/v1/proxies", &request).await?;
    context.output.change(true, response.json, || {
        let NodeAdded { name, command, expires_in_s, .. } = response.value;
        let millis = u32::try_from(expires_in_s.saturating_mul(1_000)).unwrap_or(u32::MAX);
        format!(
            "Proxy {name} can now enrol. On its machine, with an ADDRESS of that machine that the routers can reach, \
             run:\n\n  {command}\n\nThen start holdfast-proxy. The token can be used once, within {}. Any machine \
             with it can obtain the certificates' private keys, so treat it like a password.",
            format_millis(millis)
        )
    })
}

async fn drain(
    context: &Context,
    name: &str,
    request: &DrainRequest,
    Wait { timeout_ms, no_wait }: Wait,
) -> Result<(), Failure> {
    let started = Instant::now();
    let changed = request.deadline_ms.is_some() || !was_drained(context, name).await?;
    // Install the signal handlers first. The drain continues if this command is interrupted, which it must report.
    let (mut interrupt, mut terminate) = signals()?;
    let patience = Patience::new(timeout_ms);
    let watching = async {
        let path = format!("/v1/proxies/{name}/drain");
        let response = context.client.send(Method::POST, &path, request).await?;
        if no_wait { Ok(response) } else { watch(context, name, response, &patience).await }
    };
    let outcome = tokio::select! {
        watched = watching => Some(Ok(watched)),
        limit_ms = patience.end() => Some(Err(limit_ms)),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    };
    let hint = format!(
        "`holdfast proxy drain {name}` watches it again, `holdfast proxy undrain {name}` ends it"
    );
    let response: Response<ProxyStatus> = match outcome {
        Some(Ok(watched)) => watched?,
        Some(Err(limit_ms)) => {
            let after = format_millis(limit_ms);
            let message = format!("proxy {name} is not drained after {after}; the drain continues");
            return Err(Failure::deadline(message, hint));
        }
        None => {
            let message = format!("interrupted: the drain of proxy {name} continues");
            return Err(Failure::interrupted(message, hint));
        }
    };
    context.output.change(changed, response.json, || match response.value.state {
        ProxyCondition::Drained => format!(
            "proxy {name} is drained ({:.1} s) and may be stopped; it closed {} streams or transfers",
            started.elapsed().as_secs_f64(),
            response.value.closed_by_drain
        ),
        _ => format!("proxy {name} is draining; `holdfast proxy drain {name}` watches it"),
    })
}

/// Polls until the proxy is drained, and shows the progress.
async fn watch(
    context: &Context,
    name: &str,
    mut response: Response<ProxyStatus>,
    patience: &Patience,
) -> Result<Response<ProxyStatus>, Failure> {
    let mut progress = Progress::new(context.output);
    let started = Instant::now();
    loop {
        match (response.value.state, response.value.connections) {
            (ProxyCondition::Drained, _) => return Ok(response),
            (ProxyCondition::Draining, Some(_)) => patience.extend(),
            (ProxyCondition::Draining, None) => {}
            _ => {
                return Err(Failure::precondition(
                    format!(
                        "proxy {name} is no longer being drained: another request undrained it"
                    ),
                    "find out why it was undrained, or drain it again",
                ));
            }
        }
        // Without a terminal, one line is printed every ten seconds.
        progress
            .show(&response.value.drain_progress(), (started.elapsed().as_secs() / 10).to_string());
        tokio::time::sleep(POLL_INTERVAL).await;
        response = get_with_retry(context, &format!("/v1/proxies/{name}")).await?;
    }
}
