//! Generates the files that `holdfast setup` writes. This module does no I/O.
//!
//! The only values inserted into systemd units and BIRD's configuration are addresses, numbers, validated names and
//! [plain paths](is_plain_path).

use std::fmt::Write;
use std::path::Path;

use holdfast_config::DEFAULT_ADMIN_SOCKET;
use holdfast_schema::config::limits::DEFAULT_SESSIONS;
use sha2::{Digest, Sha256};

use super::host::Host;
use super::settings::Settings;

/// The environment file of the daemon's unit, which passes the join token or the list of peers to the daemon.
pub const ENVIRONMENT: &str = "/etc/holdfast/environment";
/// The list of peers, which the daemon follows without a restart.
pub const PEERS: &str = "/etc/holdfast/peers";
pub const DAEMON_DROP_IN: &str = "/etc/systemd/system/holdfastd.service.d/setup.conf";
pub const BIRD_DROP_IN: &str = "/etc/systemd/system/bird.service.d/holdfast.conf";
pub const NETWORKD_DROP_IN: &str = "/etc/systemd/networkd.conf.d/holdfast.conf";

/// The path and the template of each systemd unit.
pub const UNITS: [(&str, &str); 2] = [
    (
        "/etc/systemd/system/holdfastd.service",
        include_str!("../../../deploy/systemd/holdfastd.service"),
    ),
    (
        "/etc/systemd/system/holdfast-rules.service",
        include_str!("../../../deploy/systemd/holdfast-rules.service"),
    ),
];

const BIRD_DROP_IN_TEMPLATE: &str =
    include_str!("../../../deploy/systemd/bird.service.d/priority.conf");

const TOKEN_VARIABLE: &str = "HOLDFAST_JOIN_TOKEN=";

fn header(body: &str) -> String {
    let hash = Sha256::digest(body);
    let checksum = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
    format!(
        "# Written by `holdfast setup`, which asks before it replaces your edits. Checksum {checksum:08x}"
    )
}

/// Prefixes a file with a checksum, by which a later run detects edits.
pub fn sealed(body: &str) -> String {
    format!("{}\n{body}", header(body))
}

/// Whether setup wrote this file and it has not been edited since.
pub fn is_unedited(text: &str) -> bool {
    text.split_once('\n').is_some_and(|(first, body)| first == header(body))
}

/// Whether a path needs no quoting in a unit or in a shell.
pub fn is_plain_path(path: &Path) -> bool {
    path.to_str()
        .is_some_and(|text| text.chars().all(|c| c.is_ascii_alphanumeric() || "/._+-".contains(c)))
}

/// Generates the node file.
pub fn node(settings: &Settings, host: &Host) -> String {
    let Settings { name, link, peer_address, workers, .. } = settings;
    let mut text = format!(
        "kind = \"node\"\nid = \"{name}\"\npeer-address = \"{peer_address}\"\ninterface = \"{}\"\nworkers = {workers}\n",
        link.name
    );
    // Writing to a String cannot fail.
    let mut further = settings.interfaces().skip(1);
    text.extend(further.next().map(|name| format!("second-interface = \"{name}\"\n")));
    if settings.uplinks.len() > 1 {
        let _ = writeln!(text, "extra-interfaces = {:?}", Vec::from_iter(further));
    }
    if settings.max_sessions != DEFAULT_SESSIONS {
        let _ = writeln!(text, "max-sessions = {}", settings.max_sessions);
    }
    if let Some(address) = settings.admin_address {
        let _ = writeln!(text, "admin-address = \"{address}\"");
    }
    if let Some(address) = settings.metrics_address {
        let _ = writeln!(text, "metrics-address = \"{address}\"");
    }
    // A new node file keeps the old file's data directory, because that directory holds the director's identity.
    let paths = [
        ("admin-socket", &host.admin_socket, DEFAULT_ADMIN_SOCKET),
        ("data-dir", &host.data_dir, super::host::DEFAULT_DATA_DIR),
    ];
    for (key, path, _) in paths.iter().filter(|(_, path, default)| *path != Path::new(default)) {
        // A JSON string is also a TOML string.
        let _ = writeln!(text, "{key} = {}", serde_json::Value::from(path.to_string_lossy()));
    }
    let mode = if settings.peering.is_some() { "bgp" } else { "lan" };
    let _ = writeln!(text, "\n[announce]\nmode = \"{mode}\"");
    if let Some(peering) = settings.declared() {
        let _ = writeln!(text, "local-as = {}", peering.local_as);
        text.extend(peering.peers.iter().map(|peer| format!("\n{}", peer.table())));
    }
    text.extend(settings.policies.iter().map(|policy| format!("\n{}", policy.table())));
    sealed(&text)
}

/// Removes a shipped file's installation instructions.
fn without_instructions(template: &str) -> impl Iterator<Item = &str> {
    template.lines().filter(|line| !(line.starts_with('#') && line.contains("Install to ")))
}

/// Generates a systemd unit that starts `daemon`. The path must satisfy `is_plain_path`.
pub fn unit(template: &str, daemon: &Path) -> String {
    let adapt = |line: &str| match line
        .strip_prefix("ExecStart=")
        .and_then(|command| command.split_once(' '))
    {
        Some((_, arguments)) => format!("ExecStart={} {arguments}\n", daemon.display()),
        None => format!("{line}\n"),
    };
    sealed(&without_instructions(template).map(adapt).collect::<String>())
}

pub fn bird_drop_in() -> String {
    sealed(
        &without_instructions(BIRD_DROP_IN_TEMPLATE)
            .flat_map(|line| [line, "\n"])
            .collect::<String>(),
    )
}

pub fn networkd_drop_in() -> String {
    sealed(
        "# systemd-networkd would otherwise remove the director's routing rule and routes.\n\
         [Network]\nManageForeignRoutingPolicyRules=no\nManageForeignRoutes=no\n",
    )
}

/// Generates the drop-in for the daemon's unit. Returns `None` if the machine needs no drop-in.
pub fn daemon_drop_in(settings: &Settings, host: &Host) -> Option<String> {
    let mut lines = String::new();
    if settings.peering.is_some() && host.has_bird_group {
        lines += "SupplementaryGroups=bird\n";
    }
    let is_needed = !lines.is_empty() || host.file(DAEMON_DROP_IN).is_some();
    is_needed.then(|| sealed(&format!("[Service]\n{lines}")))
}

/// Extracts the join token from the text of an environment file.
pub fn stored_token(environment: &str) -> Option<&str> {
    let value = environment.lines().rev().find_map(|line| line.strip_prefix(TOKEN_VARIABLE))?;
    Some(value.trim().trim_matches(['"', '\''])).filter(|token| !token.is_empty())
}

/// Sets or removes the token in an environment file, and keeps the other variables.
pub fn with_token(environment: &str, token: Option<&str>) -> String {
    let others = environment.lines().filter(|line| !line.starts_with(TOKEN_VARIABLE));
    let mut text: String = others.flat_map(|line| [line, "\n"]).collect();
    text.extend(token.map(|token| format!("{TOKEN_VARIABLE}{token}\n")));
    text
}

fn variable_name(line: &str) -> &str {
    line.split('=').next().unwrap_or_default().trim()
}

/// Whether an environment file gives the daemon a list of peers.
pub fn has_list(environment: &str) -> bool {
    let mut names = environment.lines().map(variable_name);
    names.any(|name| matches!(name, "HOLDFAST_PEERS" | "HOLDFAST_PEERS_FILE"))
}

/// Makes an environment file name the list's and the secret's files, and removes the variables that conflict with them.
/// Returns `None` if the file needs no change.
pub fn with_list(environment: &str, secret_file: &Path) -> Option<String> {
    let wanted = [
        format!("HOLDFAST_PEERS_FILE={PEERS}"),
        format!("HOLDFAST_SECRET_FILE={}", secret_file.display()),
    ];
    let is_ours = |line: &&str| {
        let name = variable_name(line);
        let name = name.strip_suffix("_FILE").unwrap_or(name);
        matches!(name, "HOLDFAST_PEERS" | "HOLDFAST_SECRET" | "HOLDFAST_JOIN_TOKEN")
    };
    let (mut ours, mut lines): (Vec<&str>, Vec<&str>) = environment.lines().partition(is_ours);
    ours.sort_unstable();
    lines.extend(wanted.iter().map(String::as_str));
    (ours != wanted).then(|| lines.join("\n") + "\n")
}
