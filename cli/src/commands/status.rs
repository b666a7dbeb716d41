//! Implements `holdfast status`, which shows the state of a director and its cluster and optionally checks their
//! health.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io::IsTerminal;

use clap::Args;
use holdfast_admin::{
    BackendStatus, CertificateStatus, ClusterStatus, FastLaneStatus, FormatStatus, LanStatus,
    LeadingDrop, Outage, PlacementStatus, RaftGroupStatus, Status,
};
use holdfast_schema::cluster::{MemberState, name_list, source_of};
use holdfast_schema::config::endpoint_text;

use super::{Context, node, proxy};
use crate::describe::router_cells;
use crate::describe::{protection, syn_floods};
use crate::diff::variant_name;
use crate::failure::Failure;
use crate::operations::problems;
use crate::table::Table;

#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Exit with 5 unless this director is ready and the cluster has settled
    #[arg(long)]
    pub check: bool,
    /// Exit with 5 if a listener has no healthy backend, no director announces the VIPs, or there is an outage
    #[arg(long)]
    pub check_services: bool,
    /// Show every Raft group
    #[arg(long)]
    pub groups: bool,
}

pub async fn run(context: &Context, args: &StatusArgs) -> Result<(), Failure> {
    let response = context.client.get::<Status>("/v1/status").await?;
    let status = response.value;
    context
        .output
        .result(&response.json, || text(&status, args.groups, std::io::stdout().is_terminal()))?;
    let mut problems = Vec::new();
    if args.check {
        problems.extend(problems::director_problems(&status));
    }
    if args.check_services {
        problems.extend(services(&status)?);
    }
    match problems.is_empty() {
        true => Ok(()),
        false => Err(Failure::unhealthy(problems.join("; "), "`holdfast status` shows details")),
    }
}

/// Lists the problems for `--check-services`.
fn services(status: &Status) -> Result<Vec<String>, Failure> {
    let Some(cluster) = &status.cluster else {
        return Err(node::no_cluster(&status.director));
    };
    // Older releases of Holdfast stop updating backend health while the cluster has no leader. They can be recognised
    // by the missing `outages` field. In newer releases, each director falls back to its own health checks.
    if cluster.leader.is_none() && cluster.outages.is_none() {
        return Ok(vec![problems::STALE_HEALTH_MESSAGE.to_owned()]);
    }
    let outages = cluster.outages.iter().flatten().map(Outage::to_string);
    let all =
        problems::service_problems(cluster).map(|listeners| outages.chain(listeners).collect());
    all.ok_or_else(|| {
        let Status { director, version, .. } = status;
        Failure::error(
            format!("{director} runs holdfastd {version}, which does not report whether listeners have healthy \
                 backends"),
            "run the check on an upgraded director",
        )
    })
}

/// Says whether the listeners are served, and whether their connections are protected.
fn headline(cluster: &ClusterStatus) -> String {
    let listeners = cluster.listeners.as_deref().unwrap_or_default();
    let failing = listeners
        .iter()
        .filter(|l| l.problem.is_some() || problems::http_errors(cluster, &l.name).is_some());
    let failing = name_list(failing.map(|listener| listener.name.as_str()));
    let has_outage = cluster.outages.iter().flatten().next().is_some();
    let state = match problems::service_problems(cluster) {
        None => "not reported".to_owned(),
        Some(_) if listeners.is_empty() => {
            "none yet: `holdfast site add` or `holdfast apply`".to_owned()
        }
        Some(_) if !failing.is_empty() => format!("NOT SERVED: {failing}"),
        Some(found) if !found.is_empty() => "NOT SERVED: all".to_owned(),
        Some(_) if has_outage => "OUTAGE".to_owned(),
        Some(_) => format!(
            "served: {}",
            name_list(listeners.iter().map(|listener| listener.name.as_str()))
        ),
    };
    let sessions = protection::summary(cluster).map(|summary| format!("sessions  {summary}\n"));
    format!("listeners {state}\n{}", sessions.unwrap_or_default())
}

/// Formats the status. For a terminal, the text begins with the headline and the problems, and ends with the details.
fn text(status: &Status, all_groups: bool, is_terminal: bool) -> String {
    let (mut out, mut tables, mut findings) = (String::new(), String::new(), String::new());
    let ready = if status.not_ready.is_empty() { "ready" } else { "not ready" };
    let Status { director, version, xdp_mode, .. } = status;
    // Fall back to `xdp_mode` for releases up to 0.4.0, which do not report `hooks`.
    let mode = if status.hooks.is_empty() && xdp_mode != "none" {
        format!("{xdp_mode} XDP, ")
    } else {
        String::new()
    };
    // Writing to a String cannot fail.
    let _ = writeln!(out, "director  {director}, holdfastd {version}, {mode}{ready}");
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
    let outages = status.cluster.as_ref().and_then(|c| c.outages.as_deref()).unwrap_or_default();
    let with_remedy = |outage: &Outage| format!("{}\n remedy: {}", outage.message, outage.remedy);
    let mut problems: Vec<String> = outages.iter().map(with_remedy).collect();
    problems.extend(problems::director_problems(status).into_iter().map(|text| {
        match status.cluster.as_ref().and_then(|c| problems::protection_remedy(c, &text)) {
            Some(remedy) => format!("{text}\n remedy: {remedy}"),
            None => text,
        }
    }));
    let stated =
        status.cluster.iter().flat_map(|c| &c.unprotected).filter(|entry| !entry.is_failure);
    let mut notes =
        Vec::from_iter(stated.map(|entry| format!("{entry}\n remedy: {}", entry.remedy)));
    // Programs may parse the piped output, in which a planned change has always been a problem.
    notes.extend(
        problems.extract_if(.., |text| is_terminal && text.starts_with("a planned change of ")),
    );
    let mut warnings = status.warnings.clone();
    warnings.retain(|warning| outages.iter().all(|outage| outage.to_string() != *warning));
    match &status.cluster {
        None => out += "cluster   none yet\n",
        Some(cluster) => {
            cluster_text(&mut out, cluster, !is_terminal);
            cluster_tables(&mut tables, cluster, director, all_groups);
            if let Some(lan) = status.lan.as_ref().filter(|lan| !lan.addresses.is_empty()) {
                let _ = write!(tables, "\n{}", addresses(lan));
            }
            problems.extend(problems::service_problems(cluster).unwrap_or_default());
            problems.extend(problems::http_problems(cluster));
            let remedy = problems::DOMAIN_REMEDY;
            problems.extend(
                problems::domain_problems(cluster).map(|text| format!("{text}\n remedy: {remedy}")),
            );
            warnings.extend(problems::proxy_warnings(&cluster.proxies));
            notes.extend(problems::sole_proxy(cluster));
            warnings.extend(problems::backup_warnings(cluster));
            warnings.extend(problems::backend_warnings(cluster));
            // In LAN mode, a director without a leader follows its own health checks.
            warnings.retain(|text| status.lan.is_none() || text != problems::STALE_HEALTH_MESSAGE);
        }
    }
    if !problems.is_empty() || !warnings.is_empty() || !notes.is_empty() {
        findings.push('\n');
    }
    for (sign, lines) in [("problem:", problems), ("warning:", warnings), ("   note:", notes)] {
        for line in lines {
            let _ = writeln!(findings, "{sign} {line}");
        }
    }
    match status.cluster.as_ref().filter(|_| is_terminal) {
        Some(cluster) => format!("{}{findings}{tables}\n{out}", headline(cluster)),
        None => out + &tables + &findings,
    }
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

fn cluster_text(out: &mut String, cluster: &ClusterStatus, with_protection: bool) {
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
    let state = match (cluster.outages.as_ref().map_or(0, Vec::len), cluster.settled) {
        (0, true) => "settled",
        (0, false) => "not settled",
        (_, true) => "OUTAGE",
        (_, false) => "OUTAGE, not settled",
    };
    let _ = writeln!(out, "state     {state}");
    if let Some(summary) = protection::summary(cluster).filter(|_| with_protection) {
        let _ = writeln!(out, "sessions  {summary}");
    }
    if let Some(pending) = &cluster.pending {
        let _ = writeln!(out, "pending   {}", crate::operations::problems::pending_text(pending));
    }
    for planned in &cluster.planned {
        let _ = writeln!(out, "planned   {} of {}", variant_name(&planned.kind), planned.director);
    }
    for node in cluster.nodes.iter().filter(|n| n.up && n.state == MemberState::Drained) {
        let _ = writeln!(out, "drained   {}", problems::switch_off_advice(cluster, &node.name));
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
    let _ = write!(out, "\n{}", node::table(cluster, director));
    // Show the router table only if a director has several routers. With a single router, the list of outages already
    // gives the same information.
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
