//! Implements `holdfast status`, which shows the state of a director and its cluster and optionally checks their
//! health.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use clap::{ArgGroup, Args};
use holdfast_admin::{
    BackendStatus, CertificateStatus, ClusterStatus, FastLaneStatus, Finding, FormatStatus,
    LanStatus, LeadingDrop, Outage, PlacementStatus, RaftGroupStatus, Served, Status,
};
use holdfast_schema::cluster::{MemberState, name_list, source_of};
use holdfast_schema::config::{endpoint_text, format_millis};

use super::progress::Progress;
use super::{Context, node, proxy};
use crate::client::Response;
use crate::describe::progress::{pending_text, switch_off_advice};
use crate::describe::{protection, router_cells, served_text, syn_floods};
use crate::diff::variant_name;
use crate::failure::Failure;
use crate::operations::problems;
use crate::table::Table;
use crate::values;

/// The pause between two checks of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const HINT: &str = "`holdfast status` shows details";

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("checks").multiple(true)))]
pub struct StatusArgs {
    /// Exit with 5 unless this director is ready and the cluster has settled
    #[arg(long, group = "checks")]
    pub check: bool,
    /// Exit with 5 if a listener or site is degraded or down, a listener has no healthy backend, or there is an outage
    #[arg(long, group = "checks")]
    pub check_services: bool,
    /// Wait until the daemon responds and the checks pass; a drained director need not be ready
    #[arg(long, requires = "checks")]
    pub wait: bool,
    /// How long to wait; exit with 7 afterwards
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = values::time, requires = "wait")]
    pub timeout: u32,
    /// Show every Raft group
    #[arg(long)]
    pub groups: bool,
}

pub async fn run(context: &Context, args: &StatusArgs) -> Result<(), Failure> {
    let response = if args.wait { wait(context, args).await? } else { fetch(context).await? };
    context.output.result(&response.json, || text(&response.value, args.groups))?;
    check(&response.value, args)
}

async fn fetch(context: &Context) -> Result<Response<Status>, Failure> {
    let response = context.client.get::<Status>("/v1/status").await?;
    Ok(Response { value: problems::complete(response.value), ..response })
}

/// Returns the first status that passes the checks.
async fn wait(context: &Context, args: &StatusArgs) -> Result<Response<Status>, Failure> {
    let mut progress = Progress::new(context.output);
    let mut cause = "the director does not respond".to_owned();
    let polls = async {
        loop {
            match fetch(context).await.and_then(|r| check(&r.value, args).map(|()| r)) {
                Err(failure)
                    if matches!(failure.code(), "unhealthy" | "unreachable" | "unavailable") =>
                {
                    failure.message().clone_into(&mut cause)
                }
                result => return result,
            }
            progress.show(&format!("waiting: {cause}"), cause.clone());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let result = tokio::time::timeout(Duration::from_millis(args.timeout.into()), polls).await;
    result.unwrap_or_else(|_| {
        let after = format_millis(args.timeout);
        Err(Failure::deadline(format!("the check still fails after {after}: {cause}"), HINT))
    })
}

/// Fails unless the status passes the requested checks.
fn check(status: &Status, args: &StatusArgs) -> Result<(), Failure> {
    if !args.check && !args.check_services {
        return Ok(());
    }
    let unready = format!("{} is not ready: {}", status.director, status.not_ready.join("; "));
    // A drained director becomes ready only when it is undrained, so waiting for that would never end.
    let is_ready = status.not_ready.is_empty() || args.wait && problems::is_drained(status);
    let mut causes = Vec::new();
    match &status.cluster {
        _ if args.check && !is_ready => causes.push(unready),
        None => return Err(node::no_cluster(&status.director)),
        Some(cluster) if args.check && !cluster.settled => {
            causes.push(cluster.unsettled.join("; "))
        }
        Some(_) => {}
    }
    if let Some(cluster) = status.cluster.as_ref().filter(|_| args.check_services) {
        causes.extend(cluster.outages.iter().flatten().map(Outage::to_string));
        for verdict in cluster.verdicts.iter().filter(|verdict| verdict.state != Served::Served) {
            let as_outage = format!("listener {} (", verdict.name);
            if verdict.is_site || !causes.iter().any(|cause| cause.starts_with(&as_outage)) {
                causes.push(problems::verdict_text(verdict));
            }
        }
        // One of a listener's groups may lack backends before any client has asked for it.
        for listener in cluster.listeners.iter().flatten() {
            let problem =
                listener.problem.as_ref().filter(|p| !causes.iter().any(|c| c.contains(*p)));
            causes.extend(problem.map(|problem| format!("listener {}: {problem}", listener.name)));
        }
    }
    if causes.is_empty() { Ok(()) } else { Err(Failure::unhealthy(causes.join("; "), HINT)) }
}

/// States the verdicts with the failing ones first, and whether connections are protected.
fn headline(cluster: &ClusterStatus) -> String {
    let parts = |is_site: bool| {
        let mut parts = Vec::new();
        for &state in Served::ALL.iter() {
            let alike =
                cluster.verdicts.iter().filter(|v| v.is_site == is_site && v.state == state);
            let names = name_list(alike.map(|verdict| verdict.name.as_str()));
            if !names.is_empty() {
                parts.push(format!("{}: {names}", served_text(state)));
            }
        }
        parts
    };
    let mut listeners = parts(false);
    let judged = problems::listener_verdicts(cluster);
    let names = cluster.listeners.iter().flatten().map(|listener| listener.name.as_str());
    let unknown = name_list(names.filter(|name| !judged.contains_key(name)));
    if !unknown.is_empty() {
        listeners.push(format!("without a verdict: {unknown}"));
    } else if listeners.is_empty() {
        listeners.push("none yet: `holdfast site add` or `holdfast apply`".to_owned());
    }
    let mut out = format!("listeners {}\n", listeners.join("; "));
    let sites = parts(true);
    if !sites.is_empty() {
        let _ = writeln!(out, "sites     {}", sites.join("; "));
    }
    if let Some(summary) = protection::summary(cluster) {
        let _ = writeln!(out, "sessions  {summary}");
    }
    out
}

/// Lists the findings, and the steps that are in progress.
fn findings(status: &Status) -> String {
    let mut out = String::new();
    for Finding { severity, message, remedy, .. } in &status.findings {
        let _ = writeln!(out, "{:>7}: {message}\n remedy: {remedy}", severity.label());
    }
    for step in status.cluster.as_ref().map_or(&status.not_ready, |cluster| &cluster.in_progress) {
        let _ = writeln!(out, "   note: {step}");
    }
    out
}

/// Formats the status. The text begins with the verdicts and the findings, and ends with the details.
fn text(status: &Status, all_groups: bool) -> String {
    let mut out = String::new();
    let ready = if status.not_ready.is_empty() { "ready" } else { "not ready" };
    let Status { director, version, .. } = status;
    // Writing to a String cannot fail.
    let _ = writeln!(out, "director  {director}, holdfastd {version}, {ready}");
    for alike in status.hooks.chunk_by(|a, b| a.describe() == b.describe()) {
        let names = crate::machine::list(alike.iter().map(|hook| &hook.interface));
        let _ = writeln!(out, "hook      {names}: {}", alike[0].describe());
    }
    if let Some(fast_lane) = &status.fast_lane {
        let _ = writeln!(out, "fast lane {}", fast_lane_text(fast_lane));
    }
    if let Some(LeadingDrop { reason, packets, of_packets, seconds }) = &status.leading_drop {
        let _ = writeln!(
            out,
            "drops     mostly {reason}: {packets} of {of_packets} packets in the last {seconds} s"
        );
    }
    let mut head = String::new();
    let mut tables = String::new();
    match &status.cluster {
        None => out += "cluster   none yet\n",
        Some(cluster) => {
            head = headline(cluster);
            cluster_text(&mut out, cluster);
            cluster_tables(&mut tables, cluster, director, all_groups);
            if let Some(lan) = status.lan.as_ref().filter(|lan| !lan.addresses.is_empty()) {
                let _ = write!(tables, "\n{}", addresses(lan));
            }
        }
    }
    let mut parts = vec![head, findings(status), tables, out];
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

/// Describes the fast lane. The text gives either the fast lane's share of the traffic or the reason why the fast lane
/// is disabled.
fn fast_lane_text(fast_lane: &FastLaneStatus) -> String {
    match (&fast_lane.closed, fast_lane.of_packets) {
        (Some(reason), _) => format!("closed: {reason}"),
        (None, 0) => "open, nothing forwarded yet".to_owned(),
        (None, all) => {
            format!("{} % of {all} packets of established sessions", fast_lane.packets * 100 / all)
        }
    }
}

fn cluster_text(out: &mut String, cluster: &ClusterStatus) {
    let leader = cluster.leader.as_deref().unwrap_or("none");
    let ClusterStatus { id, revision, membership_epoch, .. } = cluster;
    let _ = writeln!(
        out,
        "cluster   {id}, revision {revision}, membership epoch {membership_epoch}, leader {leader}"
    );
    if let Some(format) = &cluster.format {
        let _ = writeln!(out, "format    {}", format_text(format));
    }
    if !cluster.certificates.is_empty() {
        let _ = writeln!(out, "certs     {}", certificates_text(&cluster.certificates));
    }
    let _ = writeln!(out, "state     {}", if cluster.settled { "settled" } else { "not settled" });
    if let Some(pending) = &cluster.pending {
        let _ = writeln!(out, "pending   {}", pending_text(pending));
    }
    for planned in &cluster.planned {
        let _ = writeln!(out, "planned   {} of {}", variant_name(&planned.kind), planned.director);
    }
    for node in cluster.nodes.iter().filter(|n| n.up && n.state == MemberState::Drained) {
        let _ = writeln!(out, "drained   {}", switch_off_advice(cluster, &node.name));
    }
    let _ = writeln!(out, "groups    {}", groups_summary(&cluster.groups));
    if let Some(PlacementStatus { copies, moving, lacking_copies, .. }) = &cluster.placement {
        let counts = [("that lack a copy", lacking_copies), ("that are moving", moving)];
        let counts = counts.iter().filter(|(_, count)| **count > 0);
        let moves: Vec<_> =
            counts.map(|(what, count)| format!("; groups {what}: {count}")).collect();
        let moves = moves.concat();
        let _ = writeln!(out, "copies    {copies} of each replicated session{moves}");
    }
}

fn cluster_tables(out: &mut String, cluster: &ClusterStatus, director: &str, all_groups: bool) {
    *out += &node::table(cluster, director);
    // Show the router table only if a director has several routers. With a single router, the findings already
    // give the same information.
    if cluster.routers.windows(2).any(|pair| pair[0].director == pair[1].director) {
        let mut table =
            Table::new(&["ROUTER", "OF", "INTERFACE", "BGP", "BFD", "DELIVERY", "SENT"]);
        cluster.routers.iter().for_each(|router| table.row(router_cells(router)));
        let _ = write!(out, "\n{}", table.print());
    }
    if !cluster.proxies.is_empty() {
        let _ = write!(out, "\n{}", proxy::table(&cluster.proxies));
    }
    let listeners = cluster.listeners.iter().flatten();
    let syns: Vec<_> = listeners.filter_map(|l| Some((&l.name, l.syns.as_ref()?))).collect();
    if let Some(table) = syn_floods::table("LISTENER", &syns) {
        let _ = write!(out, "\n{table}");
    }
    if all_groups {
        let _ = write!(out, "\n{}", groups(&cluster.groups));
    }
    if !cluster.backends.is_empty() {
        let _ = write!(out, "\n{}", backends(cluster.backends.iter()));
    }
}

/// Describes the remaining lifetime of the CA certificate and of the director certificate that expires first.
fn certificates_text(certificates: &[CertificateStatus]) -> String {
    let mut sorted: Vec<_> = certificates.iter().collect();
    sorted.sort_by_key(|c| (c.director.is_none(), c.ends_in_s));
    let first = sorted.first().filter(|c| c.director.is_some());
    let authority = sorted.last().filter(|c| c.director.is_none());
    let describe = |c: &&CertificateStatus| {
        let (days, director) = (c.ends_in_s.div_euclid(86_400), c.director.as_deref());
        format!("{days} days left for {}", director.unwrap_or("the CA"))
    };
    first.iter().chain(&authority).map(|c| describe(c)).collect::<Vec<_>>().join(", ")
}

/// Describes the cluster's data format, and why a newer format is not in use yet.
fn format_text(format: &FormatStatus) -> String {
    let FormatStatus { in_use, newest, waits_for, switches_in_s, postponed } = format;
    let state = match (
        in_use < newest,
        waits_for.is_empty(),
        switches_in_s.map(|s| s.div_ceil(3_600)),
    ) {
        (false, ..) => return in_use.to_string(),
        (true, true, Some(hours @ 2..)) => {
            format!(
                "upgrading to {newest} in {hours} hours, or with `holdfast cluster switch-format`; a downgrade is possible until then"
            )
        }
        (true, true, _) if switches_in_s.is_some_and(|s| s > 60) => {
            format!("upgrading to {newest} within an hour")
        }
        (true, true, _) => format!("upgrading to {newest} in a minute"),
        (true, false, _) => format!("upgrade to {newest} is waiting: {}", waits_for.join(", ")),
    };
    let postponed: String = postponed
        .iter()
        .map(|what| format!("\n          waiting for the switch: {what}"))
        .collect();
    format!("{in_use}, {state}{postponed}")
}

/// Summarises the Raft groups in one line: how many groups each director leads, which groups have no leader, and which
/// group has the most unapplied entries.
fn groups_summary(groups: &[RaftGroupStatus]) -> String {
    let mut leaders: BTreeMap<&str, usize> = BTreeMap::new();
    let mut leaderless = Vec::new();
    for group in groups {
        match &group.leader {
            Some(leader) => *leaders.entry(leader).or_default() += 1,
            None => leaderless.push(group.name.as_str()),
        }
    }
    let leader_counts: Vec<String> =
        leaders.iter().map(|(name, n)| format!("{name} leads {n}")).collect();
    let sessions: u64 = groups.iter().map(|g| g.sessions).sum();
    let leader_counts = if leader_counts.is_empty() {
        String::new()
    } else {
        format!(" ({})", leader_counts.join(", "))
    };
    let mut text = format!("{}{leader_counts}, {sessions} replicated sessions", groups.len());
    match leaderless.as_slice() {
        [] => {}
        all if all.len() == groups.len() => text += "; WITHOUT LEADER: all",
        [first, .., last] if leaderless.len() > 3 => {
            let _ = write!(text, "; WITHOUT LEADER: {} from {first} to {last}", leaderless.len());
        }
        few => {
            let _ = write!(text, "; WITHOUT LEADER: {}", few.join(", "));
        }
    }
    let behind = |g: &RaftGroupStatus| g.committed.saturating_sub(g.applied);
    if let Some(worst) = groups.iter().max_by_key(|g| behind(g)).filter(|g| behind(g) > 0) {
        let _ = write!(text, "; {} is {} entries behind here", worst.name, behind(worst));
    }
    text
}

/// Formats the holders of the addresses in LAN mode as a table.
fn addresses(lan: &LanStatus) -> String {
    let mut table = Table::new(&["ADDRESS", "KIND", "STATE", "HOLDER", "OTHER HOST"]);
    for address in &lan.addresses {
        table.row([
            address.address.to_string(),
            address.kind.label().to_uppercase(),
            address.state.label().to_owned(),
            address.holder.clone().unwrap_or_default(),
            address.foreign_mac.clone().unwrap_or_default(),
        ]);
    }
    table.print()
}

fn groups(groups: &[RaftGroupStatus]) -> String {
    let mut table = Table::new(&[
        "RAFT GROUP",
        "LEADER",
        ">TERM",
        ">COMMITTED",
        ">APPLIED",
        ">SESSIONS",
        "VOTERS",
        "LEARNERS",
    ]);
    for group in groups {
        table.row([
            group.name.clone(),
            group.leader.clone().unwrap_or_default(),
            group.term.to_string(),
            group.committed.to_string(),
            group.applied.to_string(),
            group.sessions.to_string(),
            group.voters.join(" "),
            group.learners.join(" "),
        ]);
    }
    table.print()
}

/// Formats backends and their health as a table.
pub fn backends<'b>(backends: impl Iterator<Item = &'b BackendStatus>) -> String {
    let mut table = Table::new(&["BACKEND", "ADDRESS", ">WEIGHT", "HEALTH", "WHY"]);
    for backend in backends {
        let health = match backend.healthy {
            _ if !backend.unusable_by.is_empty() => "UNUSABLE",
            Some(true) => "healthy",
            Some(false) => "UNHEALTHY",
            None => "unknown",
        };
        let backup = if backend.backup { ", backup" } else { "" };
        let priority = backend.priority.map(|p| format!(", priority {p}")).unwrap_or_default();
        let role = match backend.active {
            _ if backend.is_standby() => ", standby",
            Some(true) => ", active",
            _ => "",
        };
        let drains = if backend.draining { ", draining" } else { "" };
        let origin = source_of(&backend.name)
            .filter(|_| !holdfast_schema::cluster::is_owned(&backend.group))
            .map_or("", |_| ", discovered");
        table.row([
            format!("{}/{}", backend.group, backend.name),
            endpoint_text(backend.address),
            backend.weight.to_string(),
            format!("{health}{role}{backup}{priority}{drains}{origin}"),
            backend.reason.clone().unwrap_or_default(),
        ]);
    }
    table.print()
}
