//! Formats the settings, the plan and the next steps. This module does no I/O. A stored token is never shown.
//!
//! With `-o json`, setup instead reports `director`, `interface`, `peer_address`, `findings`, `changes` and `changed`,
//! and after a start without `--peers` also `cluster`, `ready` and `next_command`.

use std::fmt::Write;
use std::path::Path;

use holdfast_admin::{NodeAdded, Obstacle, Status};
use holdfast_common::text::printable;
use holdfast_config::PeerSpec;
use holdfast_schema::join_token::ANY_NAME;
use serde_json::{Value, json};

use super::files::{self, DAEMON_DROP_IN, ENVIRONMENT};
use super::host::{Goal, Host, PROGRAM_DIR};
use super::plan::{Plan, Replaces, Step};
use super::settings::Settings;
use crate::machine::bird::{PASSWORD, Peering};
use crate::machine::{ARP_INSPECTION, Facts, FirewallManager, NODE_FILE, list};

/// Describes the detected and chosen settings.
pub fn settings(settings: &Settings, facts: &Facts) -> String {
    let Settings { name, link, peer_address, workers, max_sessions, .. } = settings;
    let driver =
        printable(link.kind.as_deref().or(link.driver.as_deref()).unwrap_or("unknown driver"));
    let gateways = Some(list(facts.gateways(&link.name))).filter(|text| !text.is_empty());
    let mode = match &settings.peering {
        None => format!("LAN; on a managed switch, {ARP_INSPECTION}"),
        Some(Peering { peers, local_as, .. }) => {
            let groups = peers.chunk_by(|a, b| a.as_number == b.as_number).map(|peers| {
                format!(
                    "{} in AS {}",
                    list(peers.iter().map(|peer| peer.label())),
                    peers[0].as_number
                )
            });
            format!("BGP from AS {local_as} to {}", list(groups))
        }
    };
    format!(
        "director   {name}, UDP {peer_address}\ninterface  {}, {driver}, MTU {}, {workers} {}\ngateway    {}\n\
         sessions   at most {max_sessions} (--max-sessions)\nmode       {mode}",
        link.summary(),
        link.mtu,
        if *workers == 1 { "worker" } else { "workers" },
        gateways.as_deref().unwrap_or("none"),
    )
}

/// Returns the verb and the object that describe a step.
fn describe(step: &Step) -> (&'static str, String) {
    let (action, object) = match step {
        Step::Write { path, replaces, .. } => {
            let (action, remark) = match replaces {
                Replaces::Nothing => ("create", ""),
                Replaces::Generated => ("update", ""),
                Replaces::Stock => {
                    ("replace", " (the distribution's unedited example; a backup is kept)")
                }
                Replaces::Edited => ("replace", " (WRITTEN OR EDITED BY HAND; a backup is kept)"),
            };
            (action, format!("{}{remark}", path.display()))
        }
        Step::Copy(from) => ("copy", format!("{} to {PROGRAM_DIR}", from.display())),
        Step::StoreToken(Some(_)) => {
            ("store", format!("the token in {ENVIRONMENT}, until the join is complete"))
        }
        Step::StoreToken(None) => ("remove", format!("the token from {ENVIRONMENT}")),
        Step::StoreList(text) => {
            ("store", format!("the peers {} in {}", list(text.lines()), files::PEERS))
        }
        Step::UseList(secret_file) => (
            "store",
            format!("the paths {} and {} in {ENVIRONMENT}", files::PEERS, secret_file.display()),
        ),
        Step::Systemctl(arguments) => ("run", format!("systemctl {}", arguments.join(" "))),
        Step::AwaitRoute(_) => ("wait", "for a default route from the routers".to_owned()),
        Step::CreateCluster => {
            ("create", "a NEW cluster (to join an existing one, pass --join -)".to_owned())
        }
        Step::JoinCluster(id) => ("join", format!("cluster {id}")),
        Step::EnrolProxy { name, address } => ("enrol", format!("proxy {name} at {address}")),
    };
    (action, printable(&object))
}

fn without_passwords(text: &str) -> String {
    let lines = text.split_inclusive('\n');
    lines
        .map(|line| if line.starts_with(PASSWORD) { "  password \"[hidden]\";\n" } else { line })
        .collect()
}

/// Lists the changes. Shows the contents of machine-specific files, or of all files if `in_full` is set.
pub fn plan(plan: &Plan, host: &Host, in_full: bool) -> String {
    let mut out = "changes:\n".to_owned();
    for step in &plan.steps {
        let (action, object) = describe(step);
        // Writing to a String cannot fail.
        let _ = writeln!(out, "  {action:<8} {object}");
        let Step::Write { path, text, .. } = step else { continue };
        let is_node_file = path == Path::new(NODE_FILE);
        if !(in_full || is_node_file || path == Path::new(DAEMON_DROP_IN)) {
            continue;
        }
        // BIRD's old configuration is not shown, because it may contain passwords.
        let old = host.file(path).filter(|_| *path != host.bird_path).unwrap_or_default();
        let is_setting = |line: &&str| !line.trim().is_empty() && !line.starts_with('#');
        for line in old.lines().filter(is_setting).filter(|old| text.lines().all(|new| new != *old))
        {
            let _ = writeln!(out, "           - {}", printable(line));
        }
        for line in without_passwords(text).lines().filter(|line| in_full || is_setting(line)) {
            let _ = writeln!(out, "{}", format!("             {line}").trim_end());
        }
    }
    out
}

/// Lists the changes as JSON.
pub fn plan_json(plan: &Plan) -> Value {
    let entry = |step: &Step| {
        let (action, object) = describe(step);
        let mut entry = json!({ "action": action, "description": object });
        if let Step::Write { path, text, .. } = step {
            entry["path"] = path.to_string_lossy().into();
            entry["contents"] = without_passwords(text).into();
        }
        entry
    };
    plan.steps.iter().map(entry).collect()
}

/// Explains how to start the director on a machine without systemd.
pub fn manual_start(settings: &Settings, plan: &Plan, host: &Host, is_listed: bool) -> String {
    let word = |path: &Path| {
        if files::is_plain_path(path) {
            path.display().to_string()
        } else {
            format!("'{}'", printable(&path.to_string_lossy()).replace('\'', "'\\''"))
        }
    };
    let daemon = format!(
        "{} --config {NODE_FILE}",
        word(host.daemon.as_deref().unwrap_or(Path::new("holdfastd")))
    );
    let mut commands = Vec::new();
    if settings.peering.is_some() {
        commands.push("sysctl -w net.ipv4.ip_local_port_range='49152 65535'".to_owned());
        commands.push(format!(
            "mkdir -p /run/bird && bird -c {} -s /run/bird/bird.ctl",
            word(&host.bird_path)
        ));
    }
    commands.push(format!("{daemon} --install-rules"));
    commands.push(match plan.journal.goal {
        Some(Goal::Join) => format!(
            "HOLDFAST_JOIN_TOKEN=$(sed -n s/^HOLDFAST_JOIN_TOKEN=//p {ENVIRONMENT}) {daemon}"
        ),
        _ if is_listed => format!("(set -a; . {ENVIRONMENT}; exec {daemon})"),
        _ => daemon,
    });
    commands.extend(settings.has_proxy.then(|| "holdfast-proxy run".to_owned()));
    format!(
        "This machine does not run systemd. Have its service manager run these commands now and at boot, in place of \
         any running instances:\n\n  {}\n\nThen run `holdfast setup` again to finish.",
        commands.join("\n  ")
    )
}

/// Builds the command that joins the next machine to the cluster. It reads the token, because other users can see a
/// process's arguments.
pub fn join_command(settings: &Settings, added: &NodeAdded) -> String {
    let naming = if added.name == ANY_NAME { " --name-from-host" } else { "" };
    format!("holdfast setup --join - {}{naming}", settings.shared_options())
}

/// Describes the director for which a token is issued.
pub fn invited(name: &str) -> String {
    if name == ANY_NAME { "a further director".to_owned() } else { format!("director {name}") }
}

/// The commands that open the machine's ports, if firewalld or ufw runs.
pub fn firewall_commands(settings: &Settings, facts: &Facts) -> Vec<String> {
    let ports = settings.ports().into_iter().map(|(port, protocol)| format!("{port}/{protocol}"));
    match facts.firewall_manager {
        None => Vec::new(),
        Some(FirewallManager::Ufw) => ports.map(|port| format!("ufw allow {port}")).collect(),
        Some(FirewallManager::Firewalld) => {
            let options: String = ports.map(|port| format!(" --add-port={port}")).collect();
            vec![format!("firewall-cmd --permanent{options}"), "firewall-cmd --reload".to_owned()]
        }
    }
}

/// Reports the director's state and lists the next steps.
pub fn conclusion(settings: &Settings, status: &Status, added: Option<&NodeAdded>) -> String {
    let name = &settings.name;
    let mut out = match status.not_ready.first() {
        None => format!("{name} is ready\n"),
        Some(_) if status.obstacle == Some(Obstacle::NotAnnounced) => {
            format!("{name} is up, and waits for a BGP session with a router\n")
        }
        Some(reason) => format!("{name} is up, but not ready: {}\n", printable(reason)),
    };
    let mut listeners =
        status.cluster.iter().flat_map(|cluster| cluster.listeners.iter().flatten());
    let mut next = Vec::new();
    if settings.declared().is_some() && added.is_none() {
        next.push("If you have edited the node file:\n  systemctl restart holdfastd".to_owned());
    }
    if listeners.next().is_none() {
        let site =
            if settings.has_proxy { "\nOr add one site:\n  holdfast site add --help" } else { "" };
        next.push(format!("Configure the services:\n  holdfast apply -f cluster.toml{site}"));
    }
    if settings.declared().is_some_and(|peering| peering.peers[0].is_local()) {
        next.push("Connect this machine's FRR, and give further directors the AS of their own FRR in --peer (docs/how-to/routers.md#several-routers):\n  holdfast router-config frr >holdfast.frr && vtysh -f holdfast.frr && vtysh -w".to_owned());
    } else if let Some(peering) = settings.declared() {
        let command =
            |peer: &PeerSpec| format!("\n  holdfast router-config frr --peer {}", peer.label());
        next.push(format!(
            "Configure each router before further directors join, and adapt their --peer options to their own links \
             (docs/how-to/routers.md#several-routers):{}",
            String::from_iter(peering.peers.iter().map(command))
        ));
    }
    if let Some(added) = added {
        next.push(format!(
            "To add {}, run this on its machine within an hour:\n  {}\nIt asks for this token, which is as secret as a password:\n  {}",
            invited(&added.name),
            join_command(settings, added),
            added.token
        ));
    }
    if settings.peering.is_some() && settings.declared().is_none() {
        next.push(
            "When all directors have joined, print the router's configuration for FRR or BIRD:\n  holdfast \
             router-config frr"
                .to_owned(),
        );
    }
    for step in next.iter() {
        out += &format!("\n{step}\n");
    }
    out
}
