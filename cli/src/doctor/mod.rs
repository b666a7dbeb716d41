//! Implements `holdfast doctor`, which checks a machine and, if a daemon runs on it, the daemon's cluster.

mod cluster;
mod machine;
mod network;
mod report;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use holdfast_admin::{FindingKind, MachineList, Status};
use holdfast_config::{DEFAULT_ADMIN_SOCKET, NodeSpec, parse_node};
use holdfast_schema::config::AnnounceMode;
use holdfast_schema::join_token::TokenFields;
pub use report::{Check, Report, Severity};
use serde_json::json;

use crate::client::Client;
use crate::failure::Failure;
use crate::machine::{Facts, NODE_FILE, interface_name, list, read, token};
use crate::operations::problems;
use crate::output::Context;

#[derive(Args, Debug, Default)]
pub struct Options {
    /// Check for LAN mode [default: the mode of the daemon or the node file]
    #[arg(long, conflicts_with = "bgp")]
    pub lan: bool,
    /// Check for BGP mode
    #[arg(long)]
    pub bgp: bool,
    /// The data interface [default: that of the daemon or the node file, else detected]
    #[arg(long, value_name = "NAME", value_parser = interface_name)]
    pub interface: Option<String>,
    /// Test the path to the directors in this join token, which stays valid; `-` reads it from standard input
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// The node file [default: /etc/holdfast/node.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// The role for which a machine is checked.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// The data interfaces.
    pub interfaces: Vec<String>,
    /// `None` if the mode has not been chosen.
    pub mode: Option<AnnounceMode>,
    /// `None` if the number of workers has not been chosen.
    pub workers: Option<u16>,
    pub peer_address: Option<SocketAddr>,
    pub daemon_runs: bool,
    /// `native` or `skb`, if the daemon forwards.
    pub xdp_mode: Option<String>,
    /// The status of the XDP and tc hooks, if the daemon reports it.
    pub hooks: Vec<holdfast_admin::HookStatus>,
    /// The other directors, with their names.
    pub peers: Vec<(String, SocketAddr)>,
    /// The backends, with their names.
    pub backends: Vec<(String, IpAddr)>,
    /// Whether the cluster has an IPv6 VIP.
    pub uses_ipv6: bool,
    /// Whether the default routes will come from BGP sessions that have yet to start.
    pub awaits_routes: bool,
    /// The lines that BIRD's configuration must contain to implement the policies in the node file.
    pub policy_rules: Option<String>,
    /// Whether the daemon reports a fault of one of this machine's data interfaces.
    pub has_interface_finding: bool,
}

/// The directors in a token, for [`Subject::peers`].
pub fn token_peers(token: &TokenFields) -> Vec<(String, SocketAddr)> {
    token.addresses.iter().map(|address| ("a director".to_owned(), *address)).collect()
}

pub async fn run(context: &Context, options: &Options) -> Result<(), Failure> {
    let Options { config, interface, join, lan, bgp } = options;
    let is_local = config.is_some() || interface.is_some() || join.is_some() || *lan || *bgp;
    if is_local && context.client.socket().is_none() {
        let message =
            format!("these options check this machine, but {} is remote", context.client.target());
        return Err(Failure::usage(
            message,
            "omit them, or select this machine with --socket PATH",
        ));
    }
    let token = options.join.as_deref().map(token::from_argument).transpose()?;
    let report = match &token {
        Some(token) => examine_with(&context.client, options, Some(token)).await,
        None => examine(&context.client, options).await,
    };
    let (problems, warnings) = (report.count(Severity::Problem), report.count(Severity::Warning));
    let json = json!({ "problems": problems, "warnings": warnings, "findings": report.findings });
    context.output.result(&json, || report.text())?;
    let hint = "apply the remedies in order, because later findings often follow from earlier ones";
    match problems {
        0 => Ok(()),
        1 => Err(Failure::unhealthy("1 problem was found", "")),
        _ => Err(Failure::unhealthy(format!("{problems} problems were found"), hint)),
    }
}

/// Checks this machine and its cluster. A check that cannot be made becomes a finding. `options.join` is not used.
pub async fn examine(client: &Client, options: &Options) -> Report {
    examine_with(client, options, None).await
}

/// Checks the machine and its network, without consulting a daemon.
pub async fn examine_machine(facts: &Facts, subject: &Subject) -> Report {
    let mut report = Report::default();
    machine::check(facts, subject, &mut report);
    network::check(facts, subject, &mut report).await;
    report.finish()
}

async fn examine_with(client: &Client, options: &Options, token: Option<&TokenFields>) -> Report {
    if client.socket().is_none() {
        return examine_remotely(client).await;
    }
    let mut report = Report::default();
    let node = node_file(options.config.as_deref(), &mut report);
    let client = match &node {
        Some(node) if client.socket() == Some(Path::new(DEFAULT_ADMIN_SOCKET)) => {
            Client::new(node.admin_socket.clone())
        }
        _ => client.clone(),
    };
    let status = daemon_status(&client, node.is_some(), &mut report).await;
    let machines = match status {
        Some(_) => client.get_parsed::<MachineList>("/v1/machines").await.ok(),
        None => None,
    };
    let mut subject = subject(options, node.as_ref(), status.as_ref(), machines.as_ref());
    subject.policy_rules = node.as_ref().and_then(|node| node.announce.as_ref()).map(|announce| {
        let rules = |peer| {
            announce
                .policies
                .iter()
                .map(move |policy| crate::machine::bird::policy_rules(policy, peer))
        };
        announce.peers.iter().flat_map(rules).collect()
    });
    if let Some(token) = token.filter(|_| subject.peers.is_empty()) {
        subject.peers = token_peers(token);
    }
    match read::facts().await {
        Ok(facts) => {
            detect_interface(&facts, &mut subject, &mut report);
            subject.peer_address =
                subject.peer_address.or_else(|| future_peer_address(&facts, &subject));
            report.findings.extend(examine_machine(&facts, &subject).await.findings);
        }
        Err(failure) => report.problem(Check::Interface, failure.message(), failure.hint()),
    }
    if let Some(status) = &status {
        cluster::check(status, subject.mode, &mut report);
    }
    report.finish()
}

/// Checks only the cluster, because this machine is not one of its directors.
async fn examine_remotely(client: &Client) -> Report {
    let mut report = Report::default();
    let reason = format!(
        "{} is remote; run `holdfast doctor` on a director to check its machine",
        client.target()
    );
    report.skipped(Check::Interface, reason);
    match client.get_parsed::<Status>("/v1/status").await {
        Ok(status) => {
            let machines = client.get_parsed::<MachineList>("/v1/machines").await.ok();
            let own = machines.as_ref().and_then(|list| list.machines.first());
            let mode = own.and_then(|entry| entry.machine.announce);
            cluster::check(&problems::complete(status), mode, &mut report);
        }
        Err(failure) => report.problem(Check::Daemon, failure.message(), failure.hint()),
    }
    report.finish()
}

fn node_file(given: Option<&Path>, report: &mut Report) -> Option<NodeSpec> {
    let path = given.unwrap_or(Path::new(NODE_FILE));
    if given.is_none() && matches!(path.try_exists(), Ok(false)) {
        return None;
    }
    let name = path.display().to_string();
    let parsed = crate::files::read(path)
        .and_then(|text| parse_node(&text, &name).map_err(|e| Failure::config(&e)));
    let remedy = format!("correct the file; `holdfast config check {name}` lists all errors");
    let report_error = |failure: Failure| {
        report.problem(Check::Daemon, failure.message().lines().next().unwrap_or(""), remedy)
    };
    parsed.map_err(report_error).ok()
}

async fn daemon_status(client: &Client, is_set_up: bool, report: &mut Report) -> Option<Status> {
    let failure = match client.get_parsed::<Status>("/v1/status").await {
        Ok(status) => return Some(problems::complete(status)),
        Err(failure) => failure,
    };
    let (message, hint) = (failure.message(), failure.hint());
    let is_expected = is_set_up || client.socket() != Some(Path::new(DEFAULT_ADMIN_SOCKET));
    match failure.code() {
        "unreachable" if is_expected => report.problem(
            Check::Daemon,
            format!("holdfastd does not respond: {message}"),
            "run `holdfast setup` or `systemctl start holdfastd`; `journalctl -u holdfastd` shows why it stopped",
        ),
        "unreachable" => report.skipped(Check::Daemon, "this machine is not set up yet; see `holdfast setup`"),
        _ if hint.is_empty() => report.problem(Check::Daemon, message, "see `journalctl -u holdfastd`"),
        _ => report.problem(Check::Daemon, message, hint),
    }
    None
}

/// Combines the sources of settings. Options override the running daemon, which overrides the node file.
fn subject(
    options: &Options,
    node: Option<&NodeSpec>,
    status: Option<&Status>,
    machines: Option<&MachineList>,
) -> Subject {
    let mut subject = Subject { daemon_runs: status.is_some(), ..Subject::default() };
    subject.has_interface_finding = status.is_some_and(|status| {
        let mut findings = status.findings.iter();
        findings.any(|found| {
            found.kind == FindingKind::Interface && problems::concerns(found, &status.director)
        })
    });
    if let Some(node) = node {
        subject.interfaces = node.interfaces().map(str::to_owned).collect();
        subject.mode = node.announce.as_ref().map(|announce| announce.mode);
        (subject.workers, subject.peer_address) = (Some(node.workers), Some(node.peer_address));
    }
    if let Some(own) = machines.and_then(|list| list.machines.first()).map(|entry| &entry.machine) {
        subject.interfaces =
            own.interfaces.iter().map(|interface| interface.name.clone()).collect();
        (subject.mode, subject.workers) = (own.announce, Some(own.workers));
    }
    if let Some(Status { director, xdp_mode, hooks, cluster: Some(cluster), .. }) = status {
        subject.hooks.clone_from(hooks);
        subject.xdp_mode = Some(xdp_mode.clone()).filter(|mode| mode != "none");
        for node in &cluster.nodes {
            if node.name == *director {
                subject.peer_address = Some(node.address)
            } else {
                subject.peers.push((node.name.clone(), node.address))
            }
        }
        let backends = cluster.backends.iter();
        subject.backends =
            backends.map(|b| (format!("{}/{}", b.group, b.name), b.address.ip())).collect();
        subject.uses_ipv6 =
            cluster.listeners.iter().flatten().any(|listener| listener.front.is_ipv6());
    }
    if let Some(interface) =
        options.interface.clone().filter(|name| !subject.interfaces.contains(name))
    {
        (subject.interfaces, subject.workers, subject.xdp_mode) = (vec![interface], None, None);
    }
    if options.lan || options.bgp {
        subject.mode = Some(if options.lan { AnnounceMode::Lan } else { AnnounceMode::Bgp });
    }
    subject
}

fn detect_interface(facts: &Facts, subject: &mut Subject, report: &mut Report) {
    if !subject.interfaces.is_empty() {
        return;
    }
    let directors: Vec<IpAddr> = subject.peers.iter().map(|(_, address)| address.ip()).collect();
    match facts.candidates(&[], &directors).as_slice() {
        [link] => subject.interfaces.push(link.name.clone()),
        [] => report.problem(
            Check::Interface,
            "no Ethernet interface is up and has an address",
            "configure the interface that is to carry the traffic; `--interface NAME` shows what it lacks",
        ),
        several => report.problem(
            Check::Interface,
            format!("the data interface could be any of {}", list(several.iter().map(|link| link.summary()))),
            "choose one with `--interface NAME`",
        ),
    }
}

/// The address that `holdfast setup` would choose to join directors in a subnet of this machine.
fn future_peer_address(facts: &Facts, subject: &Subject) -> Option<SocketAddr> {
    subject.peers.iter().find_map(|(_, director)| {
        let own = facts.links.iter().find_map(|link| link.address_towards(director.ip()))?;
        Some(SocketAddr::new(own, director.port()))
    })
}
