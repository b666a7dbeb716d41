//! Decides which changes turn a machine into a director with the given settings. This module does no I/O.
//!
//! Setup writes the node file, BIRD's configuration, and any missing systemd units and drop-ins. It recognises the
//! operator's edits by a checksum in a file's first line, and keeps them while they agree with the settings.
//!
//! Without a package, setup copies the programs to `/usr/local/sbin` if they are in a home or temporary directory, or
//! do not belong to root. A run after an upgrade renews the copies. Setup does not wait for BGP, because the router's
//! configuration is generated from the cluster afterwards.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use holdfast_config::{NodeSpec, parse_node};
use holdfast_schema::join_token::TokenFields;

use super::args::SetupArgs;
use super::bird_file;
use super::files::{self, BIRD_DROP_IN, DAEMON_DROP_IN, ENVIRONMENT, NETWORKD_DROP_IN, UNITS};
use super::host::{Goal, Host, Journal, PROXY};
use super::peer_list;
use super::settings::Settings;
use crate::failure::Failure;
use crate::machine::bird::{Peering, without_comments};
use crate::machine::{NODE_FILE, token};

/// The kind of existing file that a write replaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replaces {
    Nothing,
    /// An unedited file from an earlier run.
    Generated,
    /// The distribution's unedited example. A backup is kept.
    Stock,
    /// A file that the operator wrote or edited. Replacing it requires confirmation, and a backup is kept.
    Edited,
}

/// One change to the machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    Write {
        path: PathBuf,
        text: String,
        replaces: Replaces,
    },
    /// Copies a program into the directory from which the units run it.
    Copy(PathBuf),
    /// Sets or removes the join token in the daemon's environment file.
    StoreToken(Option<String>),
    /// Replaces the list of peers with this text.
    StoreList(String),
    /// Makes the daemon's environment file name the list of peers and this file with the secret.
    UseList(PathBuf),
    /// Runs systemctl with these arguments.
    Systemctl(Vec<&'static str>),
    /// Waits until the kernel has a route to the given address of an existing director.
    AwaitRoute(SocketAddr),
    CreateCluster,
    /// Waits for the daemon to join the cluster with this ID.
    JoinCluster(String),
    /// Enrols this machine's proxy with a token from the local director.
    EnrolProxy {
        name: String,
        address: IpAddr,
    },
}

/// The changes of one run, in order.
#[derive(Clone, Debug)]
pub struct Plan {
    pub steps: Vec<Step>,
    /// The journal that lets a later run resume the setup after a failure.
    pub journal: Journal,
    /// Whether the daemon will be running once the steps are complete.
    pub daemon_runs: bool,
}

impl Plan {
    /// The files whose replacement the operator must confirm.
    pub fn edited_files(&self) -> impl Iterator<Item = &Path> {
        self.steps.iter().filter_map(|step| match step {
            Step::Write { path, replaces: Replaces::Edited, .. } => Some(path.as_path()),
            _ => None,
        })
    }

    /// Whether the steps change nothing that needs a restart.
    fn changes_only_the_list(&self) -> bool {
        self.steps.iter().all(|step| matches!(step, Step::StoreList(_)))
    }

    fn writes(&self, wanted: impl AsRef<Path>) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step, Step::Write { path, .. } if path == wanted.as_ref()))
    }

    /// Plans to write a file, unless it already has these contents.
    fn write(&mut self, host: &Host, path: impl Into<PathBuf>, text: String) {
        let path = path.into();
        let replaces = match host.file(&path) {
            Some(old) if old == text => return,
            None => Replaces::Nothing,
            Some(old) if files::is_unedited(old) => Replaces::Generated,
            Some(_) if path == host.bird_path && host.bird_is_stock => Replaces::Stock,
            Some(_) => Replaces::Edited,
        };
        self.steps.push(Step::Write { path, text, replaces });
    }
}

/// Plans a run.
pub fn plan(
    args: &SetupArgs,
    token: Option<&TokenFields>,
    settings: &Settings,
    host: &Host,
) -> Result<Plan, Failure> {
    let is_listed = peer_list::applies(args, host);
    let goal = if host.is_member {
        check_member(args, token, settings, host).map(|()| None)?
    } else if is_listed {
        None
    } else {
        Some(goal(args, token, host)?)
    };
    let earlier = host.journal.clone().unwrap_or_default();
    let SetupArgs { proxy: has_proxy, name_from_host, .. } = *args;
    let journal = Journal {
        goal: goal.or(earlier.goal).filter(|_| !is_listed),
        proxy: has_proxy,
        name_from_host,
        ..earlier
    };
    let mut plan = Plan { steps: Vec::new(), journal, daemon_runs: false };
    configuration(&mut plan, settings, host)?;
    system_files(&mut plan, settings, host)?;
    let stored = host.file(ENVIRONMENT).and_then(files::stored_token);
    let wanted = token.map(TokenFields::encode);
    if goal.is_some() && stored != wanted.as_deref() {
        plan.steps.push(Step::StoreToken(wanted));
    }
    list(&mut plan, args, host);
    mark_stale_units(&mut plan, host);
    if args.proxy && !host.has_proxy {
        return Err(Failure::precondition(
            "holdfast-proxy is not installed",
            "install the package holdfast-proxy",
        ));
    }
    if args.writes_only() {
        return Ok(plan);
    }
    if host.has_systemd {
        services(&mut plan, settings, host, host.is_member || is_listed);
        let start =
            plan.steps.iter().position(|s| *s == Step::Systemctl(vec!["restart", "holdfastd"]));
        let director = token.filter(|_| settings.learns_routes()).and_then(|t| t.addresses.first());
        if let (Some(start), Some(director)) = (start, director) {
            plan.steps.insert(start, Step::AwaitRoute(*director));
        }
    }
    // The daemon reads its files and the join token only at startup, and setup cannot restart it without systemd. A
    // daemon that is already running is therefore usable only if the plan changes no file and joins no cluster.
    let is_current = plan.changes_only_the_list() && goal != Some(Goal::Join);
    plan.daemon_runs = host.has_systemd || host.daemon_runs && is_current;
    match token {
        _ if !plan.daemon_runs => {}
        // This case includes an existing member whose daemon is stopped, because its cluster ID is unknown until the
        // daemon starts. The join step then checks that the token is for the member's cluster.
        Some(token) if host.cluster_id.is_none() => {
            plan.steps.push(Step::JoinCluster(token::cluster_id(token)))
        }
        _ if goal == Some(Goal::Create) => plan.steps.push(Step::CreateCluster),
        _ => {}
    }
    if args.proxy && plan.daemon_runs {
        proxy(&mut plan, settings, host);
    }
    Ok(plan)
}

/// Plans the files with which the daemon creates or joins the cluster by itself.
fn list(plan: &mut Plan, args: &SetupArgs, host: &Host) {
    let (Some(list), Some(secret_file)) = (&args.peer_list, &args.secret_file) else { return };
    if host.file(files::PEERS) != Some(&list.text()) {
        plan.steps.push(Step::StoreList(list.text()));
    }
    if files::with_list(host.file(ENVIRONMENT).unwrap_or_default(), secret_file).is_some() {
        plan.steps.push(Step::UseList(secret_file.clone()));
        plan.journal.stale.insert("holdfastd".to_owned());
    }
}

fn proxy(plan: &mut Plan, settings: &Settings, host: &Host) {
    // The proxy of a machine that is not a member was enrolled in another cluster, or before the machine's removal.
    let enrols = !(host.is_proxy_enrolled && host.is_member);
    if enrols {
        plan.steps.push(Step::EnrolProxy {
            name: settings.name.clone(),
            address: settings.proxy_address(),
        });
    }
    let verbs = [
        ("restart", enrols || !host.active.contains(PROXY)),
        ("enable", !host.enabled.contains(PROXY)),
    ];
    let needed = verbs.into_iter().filter(|(_, is_needed)| *is_needed && host.has_systemd);
    plan.steps.extend(needed.map(|(verb, _)| Step::Systemctl(vec![verb, PROXY])));
}

/// Decides how a machine that is not a member becomes one. A cluster is created only if nothing suggests that the
/// machine belongs to an existing cluster.
fn goal(args: &SetupArgs, token: Option<&TokenFields>, host: &Host) -> Result<Goal, Failure> {
    let earlier = host.journal.as_ref().and_then(|journal| journal.goal);
    let evidence = match (earlier, &host.lan_director) {
        _ if token.is_some() => return Ok(Goal::Join),
        _ if args.new_cluster => None,
        (Some(Goal::Create), _) => None,
        (Some(Goal::Join), _) => {
            Some("an earlier run on this machine began to join a cluster".to_owned())
        }
        (None, Some(mac)) => Some(format!("a director already runs on this LAN, at {mac}")),
        (None, None) => host
            .file(NODE_FILE)
            .map(|_| format!("{NODE_FILE} exists, but this machine has no cluster data")),
    };
    match evidence {
        None => Ok(Goal::Create),
        Some(evidence) => Err(Failure::precondition(
            format!("{evidence}, so no new cluster was created"),
            "to join, run `holdfast setup --invite` on a director and use the command that it prints; to create a \
             separate cluster, pass --new-cluster",
        )),
    }
}

/// Rejects options that would change a member's identity or break its cluster.
fn check_member(
    args: &SetupArgs,
    token: Option<&TokenFields>,
    settings: &Settings,
    host: &Host,
) -> Result<(), Failure> {
    let leave = format!(
        "to start over, run `holdfast node remove` on another director if there is one, stop holdfastd, and empty {}",
        host.data_dir.display()
    );
    if let (Some(token), Some(current)) = (token, &host.cluster_id)
        && token::cluster_id(token) != *current
    {
        let message = format!(
            "this machine belongs to cluster {current}, and the token is for another cluster"
        );
        return Err(Failure::precondition(message, leave));
    }
    let Some(node) = &host.node else {
        return if args.name.is_some() || token.is_some() {
            Ok(())
        } else {
            Err(Failure::precondition(
                format!("this machine belongs to a cluster, but {NODE_FILE} is missing or invalid"),
                format!(
                    "correct it (`holdfast config check {NODE_FILE}`), or pass the director's --name"
                ),
            ))
        };
    };
    if node.id != settings.name {
        let message =
            format!("this machine is director {}, and cannot become {}", node.id, settings.name);
        let hint = format!("run the command on the new machine instead; or, {leave}");
        return Err(Failure::precondition(message, hint));
    }
    if !has_same_network(node, settings) && !args.overwrite {
        return Err(Failure::precondition(
            format!("this would change the mode, interface or address of director {}", node.id),
            "if that is intended, drain the director and pass --overwrite; all directors need the same mode",
        ));
    }
    Ok(())
}

fn has_same_network(node: &NodeSpec, settings: &Settings) -> bool {
    node.interface == settings.link.name
        && node.peer_address == settings.peer_address
        && node.announce.as_ref().map(|announce| announce.mode) == Some(settings.mode())
}

/// Plans the node file and BIRD's configuration. An edited file is kept if it matches the settings.
fn configuration(plan: &mut Plan, settings: &Settings, host: &Host) -> Result<(), Failure> {
    let kept = host.node.as_ref().filter(|node| {
        let declared = node.announce.as_ref().and_then(|a| Some((a.local_as?, &a.peers)));
        has_same_network(node, settings)
            && declared == settings.declared().map(|p| (p.local_as, &p.peers))
            && node.announce.iter().flat_map(|a| &a.policies).eq(&settings.policies)
            && settings.interfaces().all(|name| node.interfaces().any(|other| other == name))
            && (&node.id, node.workers) == (&settings.name, settings.workers)
            && (node.admin_address, node.metrics_address, &node.admin_socket)
                == (settings.admin_address, settings.metrics_address, &host.admin_socket)
    });
    if kept.is_none() {
        let text = files::node(settings, host);
        parse_node(&text, NODE_FILE).map_err(|errors| Failure::config(&errors))?;
        plan.write(host, NODE_FILE, text);
    }
    let Some(peering) = &settings.peering else { return Ok(()) };
    let announce = kept.and_then(|node| node.announce.as_ref());
    let generated = bird_file::generate(settings, peering, announce, host)?;
    let agrees = |old: &str| {
        // The first line holds the checksum of the text that setup generated. Equal first lines therefore mean that the
        // files differ only by the operator's edits.
        old.lines().next() == generated.lines().next() && peering.is_declared
            || Peering::parse(old).as_ref() == Some(peering)
                && without_comments(old).contains(&bird_file::table_statement(announce))
    };
    if !host.file(&host.bird_path).is_some_and(|old| !files::is_unedited(old) && agrees(old)) {
        plan.write(host, &host.bird_path, generated);
    }
    Ok(())
}

/// Plans the systemd units and drop-ins. Files that the operator has edited are kept.
fn system_files(plan: &mut Plan, settings: &Settings, host: &Host) -> Result<(), Failure> {
    if host.daemon.is_none() && !host.has_foreign_units {
        return Err(Failure::precondition(
            "holdfastd and holdfast-guard are not installed",
            "install the package holdfast-director, or put both programs beside holdfast or on PATH",
        ));
    }
    if !host.has_systemd {
        return Ok(());
    }
    plan.steps.extend(host.copies.iter().cloned().map(Step::Copy));
    let mut wanted: Vec<(&str, String)> = Vec::new();
    if let Some(daemon) = host.daemon.as_ref().filter(|_| !host.has_foreign_units) {
        wanted.extend(UNITS.map(|(path, template)| (path, files::unit(template, daemon))));
    }
    wanted.extend(files::daemon_drop_in(settings, host).map(|text| (DAEMON_DROP_IN, text)));
    if settings.peering.is_some() && !host.has_foreign_bird_drop_in {
        wanted.push((BIRD_DROP_IN, files::bird_drop_in()));
    }
    if host.has_networkd {
        wanted.push((NETWORKD_DROP_IN, files::networkd_drop_in()));
    }
    for (path, text) in wanted {
        let has_all_settings = |old: &str| {
            let mut lines = text.lines().filter(|line| !line.starts_with('#'));
            lines.all(|line| old.lines().any(|old| old.trim() == line))
        };
        // Keep a file that the operator has edited, with one exception. The daemon's systemd drop-in is replaced if it
        // lacks a line that the current settings require.
        let is_kept = |old: &str| {
            !files::is_unedited(old) && (path != DAEMON_DROP_IN || has_all_settings(old))
        };
        if !host.file(path).is_some_and(is_kept) {
            plan.write(host, path, text);
        }
    }
    Ok(())
}

/// Records the units that must restart for the planned files to take effect.
fn mark_stale_units(plan: &mut Plan, host: &Host) {
    let node_changes = plan.writes(NODE_FILE);
    let stale = [
        ("systemd-networkd", plan.writes(NETWORKD_DROP_IN)),
        ("bird", plan.writes(&host.bird_path)),
        ("holdfast-rules", node_changes),
        ("holdfastd", node_changes || !host.copies.is_empty()),
    ];
    plan.journal
        .stale
        .extend(stale.iter().filter(|(_, is)| *is).map(|(unit, _)| (*unit).to_owned()));
}

/// Plans the commands of systemd. With `keeps_running`, a running unit restarts only if its files have changed.
fn services(plan: &mut Plan, settings: &Settings, host: &Host, keeps_running: bool) {
    let is_stale = |unit: &str| plan.journal.stale.contains(unit);
    let mut commands = Vec::new();
    if !plan.changes_only_the_list() || host.journal.is_some() {
        commands.push(vec!["daemon-reload"]);
    }
    if is_stale("systemd-networkd") {
        commands.push(vec!["try-restart", "systemd-networkd"]);
    }
    let mut units = vec!["bird", "holdfast-rules", "holdfastd"];
    units.retain(|unit| *unit != "bird" || settings.peering.is_some());
    for &unit in &units {
        let verb = match (keeps_running && host.active.contains(unit), is_stale(unit)) {
            (true, false) => continue,
            // A reload keeps the unchanged BGP sessions up.
            (true, true) if unit == "bird" => "reload",
            _ => "restart",
        };
        commands.push(vec![verb, unit]);
    }
    units.retain(|unit| !host.enabled.contains(*unit));
    if !units.is_empty() {
        commands.push([vec!["enable"], units].concat());
    }
    plan.steps.extend(commands.into_iter().map(Step::Systemctl));
}
