//! Implements `holdfast node`, which lists, adds, drains, undrains and removes directors.

use clap::Subcommand;
use holdfast_admin::{
    ChangeResponse, ClusterStatus, DrainRequest, ForceRequest, NodeAddRequest, NodeAdded, Status,
    StolenMachine,
};
use holdfast_schema::config::format_millis;
use hyper::Method;
use serde_json::json;

use super::editing::Force;
use super::{Context, drain, repeatable};
use crate::describe::yes_no;
use crate::diff::variant_name;
use crate::failure::Failure;
use crate::table::Table;
use crate::values;

/// Directors.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List the directors
    List,
    /// Prepare for a new director to join; prints a one-time token and the command to run on the new machine
    Add {
        /// The new director's name: `id` in its node file
        #[arg(value_parser = values::name)]
        name: String,
        /// How long the token is valid
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = values::expiry)]
        expires: u64,
        /// Add a tie-breaker to two directors: a member that votes but forwards nothing
        #[arg(long)]
        tie_breaker: bool,
    },
    /// Move a director's traffic to the other directors
    ///
    /// Forwarded connections continue. The proxies on the director's machine finish their transfers, and close their
    /// WebSockets and other endless streams within a minute. Shows progress and exits when all of them are drained and the
    /// director's replicas have moved. Interrupting the command does not stop the drain.
    Drain {
        /// The director
        #[arg(value_parser = values::name)]
        name: String,
        /// How long to wait; the drain continues after a timeout [default: 2m after the last transfer of a proxy]
        #[arg(long, value_name = "DURATION", value_parser = values::time)]
        timeout: Option<u32>,
        /// When a proxy on the machine closes all connections that remain [default: it waits for transfers]
        #[arg(long, value_name = "DURATION", value_parser = values::time)]
        proxy_deadline: Option<u32>,
        /// Start the drain and exit without waiting
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        force: Force,
    },
    /// Return a drained director to service, with the proxies that were drained with it
    Undrain {
        /// The director
        #[arg(value_parser = values::name)]
        name: String,
    },
    /// Remove a director from the cluster; revokes its key and quarantines its LIPs
    ///
    /// The removal is final, and the daemon stops. A machine that the lists of peers name joins again as a new director,
    /// unless it was stolen. The next director that joins inherits the LIPs.
    Remove {
        /// The director
        #[arg(value_parser = values::name)]
        name: String,
        /// How long to wait until the replicas of the drained director have moved
        #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = values::time)]
        timeout: u32,
        /// The machine or its disk was stolen: also remove its proxies, replace the secrets that the disk held, and list
        /// those that only you can replace. Removes all tokens of the admin API
        #[arg(long)]
        stolen: bool,
        #[command(flatten)]
        force: Force,
    },
}

pub async fn run(context: &Context, command: NodeCommand) -> Result<(), Failure> {
    match command {
        NodeCommand::List => list(context).await,
        NodeCommand::Add { name, expires, tie_breaker: true } => {
            add_tie_breaker(context, name, expires).await
        }
        NodeCommand::Add { name, expires, .. } => add(context, name, expires).await,
        NodeCommand::Drain { name, timeout, proxy_deadline, no_wait, force } => {
            let wait = drain::Wait { timeout_ms: timeout, no_wait };
            let request = DrainRequest { force: force.force, deadline_ms: proxy_deadline };
            drain::run(context, &name, wait, request).await
        }
        NodeCommand::Undrain { name } => {
            let path = format!("/v1/nodes/{name}/undrain");
            send_and_print(context, Method::POST, &path, &ForceRequest::default()).await
        }
        NodeCommand::Remove { name, stolen: true, .. } => remove_stolen(context, &name).await,
        NodeCommand::Remove { name, timeout, force, .. } => {
            let path = format!("/v1/nodes/{name}");
            let remove = || repeatable::delete(context, &path, force.force.clone());
            let first = remove().await;
            let is_refused = first.as_ref().is_err_and(|failure| failure.code() == "precondition");
            if is_refused && drain::wait_for_replicas(context, &name, timeout).await? {
                return remove().await;
            }
            first
        }
    }
}

async fn remove_stolen(context: &Context, name: &str) -> Result<(), Failure> {
    let path = format!("/v1/nodes/{name}/stolen");
    let response = context.client.send::<StolenMachine>(Method::POST, &path, &()).await?;
    context.output.result(&response.json, || {
        let StolenMachine { removed_proxies, to_do, .. } = &response.value;
        let proxies: String = removed_proxies.iter().map(|proxy| format!(", and so was its proxy {proxy}")).collect();
        format!(
            "{name} was removed{proxies}.\nThe cluster has a new CA, storage key and proxies' secret, and new keys for LAN heartbeats \
             and PROXY headers.\nYou must still:\n- {}",
            to_do.join("\n- ")
        )
    })
}

pub async fn send_and_print(
    context: &Context,
    method: Method,
    path: &str,
    body: &ForceRequest,
) -> Result<(), Failure> {
    let response = context.client.send::<ChangeResponse>(method, path, body).await?;
    context.output.result(&response.json, || response.value.message)
}

async fn list(context: &Context) -> Result<(), Failure> {
    let response = context.client.get::<Status>("/v1/status").await?;
    let Some(cluster) = response.value.cluster else {
        return Err(no_cluster(&response.value.director));
    };
    let mut json = json!({ "nodes": response.json["cluster"]["nodes"] });
    if let Some(tie_breaker) = &cluster.tie_breaker {
        json["tie_breaker"] = json!(tie_breaker);
    }
    context.output.result(&json, || table(&cluster, &response.value.director))
}

/// The error for a director that belongs to no cluster yet.
pub fn no_cluster(director: &str) -> Failure {
    Failure::unhealthy(
        format!("director {director} belongs to no cluster yet"),
        "create a cluster with `holdfast cluster init`, or run `holdfast node add NAME` on a member to join one",
    )
}

/// Formats the cluster's members as a table. The director that answered the request is marked with an asterisk.
pub fn table(cluster: &ClusterStatus, local_name: &str) -> String {
    let mut table = Table::new(&[
        "NODE",
        "ADDRESS",
        "STATE",
        "UP",
        "READY",
        "ANNOUNCED",
        ">SESSIONS",
        ">VOTES",
        ">GROUPS",
        "DOMAIN",
        "VERSION",
        "LIPS",
    ]);
    for node in cluster.nodes.iter().chain(&cluster.tie_breaker) {
        let placed = cluster.placement_of(&node.name);
        let marker = if node.name == local_name { "*" } else { "" };
        table.row([
            format!("{}{marker}", node.name),
            node.address.to_string(),
            if cluster.nodes.contains(node) {
                variant_name(&node.state)
            } else {
                "tie-breaker".to_owned()
            },
            yes_no(Some(node.up)),
            yes_no(node.ready),
            node.announcement.map_or("", |state| state.label()).to_owned(),
            node.sessions.map(|n| n.to_string()).unwrap_or_default(),
            node.votes.to_string(),
            placed.map(|p| p.groups.to_string()).unwrap_or_default(),
            placed.and_then(|p| p.failure_domain.clone()).unwrap_or_default(),
            node.version.clone().unwrap_or_default(),
            node.lips.join(" "),
        ]);
    }
    table.omit_if_empty("GROUPS");
    table.omit_if_empty("DOMAIN");
    table.omit_if_empty("VERSION");
    table.print()
}

async fn add_tie_breaker(
    context: &Context,
    name: String,
    expires_in_s: u64,
) -> Result<(), Failure> {
    let status = context.client.get::<Status>("/v1/status").await?.value;
    let cluster = status.cluster.ok_or_else(|| no_cluster(&status.director))?;
    if cluster.nodes.len() != 2 || cluster.tie_breaker.is_some() {
        return Err(Failure::unhealthy(
            "a tie-breaker needs a cluster with exactly two directors and no other tie-breaker",
            "`holdfast status` shows the members",
        ));
    }
    let request = NodeAddRequest { name, expires_in_s, tie_breaker: true };
    let mut added =
        context.client.send::<NodeAdded>(Method::POST, "/v1/nodes", &request).await?.value;
    added.command = format!(
        "HOLDFAST_JOIN_TOKEN={} holdfastd --tie-breaker ~/holdfast-tie-breaker",
        added.token
    );
    context.output.result(&json!(added), || {
        format!(
            "Tie-breaker {} can now join. On a third machine, run as any user:\n\n  {}\n\nor, as a service:\n\n  \
             echo HOLDFAST_JOIN_TOKEN={} | sudo install -m 600 /dev/stdin /etc/holdfast-tie-breaker.env\n  \
             sudo systemctl enable --now holdfast-tie-breaker",
            added.name, added.command, added.token
        )
    })
}

async fn add(context: &Context, name: String, expires_in_s: u64) -> Result<(), Failure> {
    let request = NodeAddRequest { name, expires_in_s, tie_breaker: false };
    let response = context.client.send::<NodeAdded>(Method::POST, "/v1/nodes", &request).await?;
    context.output.result(&response.json, || {
        let NodeAdded { name, token, command, expires_in_s } = response.value;
        let millis = u32::try_from(expires_in_s.saturating_mul(1_000)).unwrap_or(u32::MAX);
        let lifetime = format_millis(millis);
        format!(
            "Director {name} can now join. On the new machine, with `id = \"{name}\"` in its \
             node file, run:\n\n  {command}\n\n\
             token: {token}\nThe token can be used once, within {lifetime}. Any machine with it can join, so treat it \
             like a password."
        )
    })
}
