//! Reads the settings of a director that joins by itself, and derives the keys of its node file from the machine.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use holdfast_config::peer_list;
use holdfast_config::{ConfigErrors, GENERATED_NODE_FILE, NodeSpec, TextError, decode, parse_node};
use holdfast_node_api::admin::machines;
use holdfast_schema::config::limits::LAN_SESSIONS;
use holdfast_state_store::life::roster::PeerList;
use holdfast_state_store::peer::shared_secret::SharedSecret;
use holdfast_state_store::{Peers, set_aside_if_removed};

use super::attachment::{Attachment, RANGE};
use super::peer_list::Names;

/// The interval between two readings of the list and the secret.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

fn read(path: &str) -> anyhow::Result<String> {
    let bytes = std::fs::read(path).with_context(|| format!("cannot read {path}"))?;
    decode(bytes).map_err(|e| anyhow!("{}; {}", e.in_file(path), TextError::HINT))
}

/// The value of the variable `name`, or the contents of the file that `name_FILE` names.
fn setting(name: &str) -> anyhow::Result<String> {
    match (variable(name), variable(&format!("{name}_FILE"))) {
        // The variable may have been filled from a file with a byte order mark.
        (Some(value), None) => decode(value.into()).map_err(|e| anyhow!(e.in_file(name))),
        (None, Some(path)) => read(&path),
        _ => bail!("a list of peers needs exactly one of {name} and {name}_FILE"),
    }
}

/// Whether this director has a list of peers.
pub fn are_set() -> bool {
    variable("HOLDFAST_PEERS").or(variable("HOLDFAST_PEERS_FILE")).is_some()
}

fn entries() -> anyhow::Result<Vec<peer_list::Entry>> {
    peer_list::parse(&setting("HOLDFAST_PEERS")?).map_err(|e| anyhow!("HOLDFAST_PEERS: {e}"))
}

fn secret() -> anyhow::Result<SharedSecret> {
    SharedSecret::parse(&setting("HOLDFAST_SECRET")?).map_err(anyhow::Error::msg)
}

fn is_authoritative() -> anyhow::Result<bool> {
    let value = variable("HOLDFAST_PEERS_AUTHORITATIVE").map(|value| value.trim().parse());
    Ok(value.transpose().context("HOLDFAST_PEERS_AUTHORITATIVE")?.unwrap_or(false))
}

/// Fails if the list or the secret is unusable. A member still starts then, because it needs neither.
pub fn check(spec: &NodeSpec) -> anyhow::Result<()> {
    let Peers { list, secret } = current(spec.peer_address, &mut Names::default());
    let list = secret.and(list).map_err(anyhow::Error::msg)?;
    let address = spec.peer_address;
    ensure!(
        list.entries.contains_key(&address),
        "HOLDFAST_PEERS lacks the `peer-address` {address}"
    );
    Ok(())
}

/// Reads the list and the secret of the machine with this peer address. This may wait for a name server.
pub(super) fn current(me: SocketAddr, names: &mut Names) -> Peers {
    let mut list = || -> anyhow::Result<PeerList> {
        let list = names.resolve(&entries()?, me)?;
        Ok(PeerList { is_authoritative: is_authoritative()?, ..list })
    };
    let describe = |error| format!("{error:#}");
    Peers { list: list().map_err(describe), secret: secret().map_err(describe) }
}

/// The addresses of this machine, each with its interface.
fn local_addresses() -> anyhow::Result<Vec<(std::net::IpAddr, String)>> {
    let mut all = Vec::new();
    for interface in &nix::net::if_::if_nameindex()? {
        let name = interface.name().to_string_lossy().into_owned();
        all.extend(machines::addresses(&name).into_iter().map(|ip| (ip, name.clone())));
    }
    Ok(all)
}

/// The listed address of this machine, and its interface.
fn own_entry(names: &mut Names) -> anyhow::Result<(SocketAddr, String)> {
    let listed = names.candidates(&entries()?);
    let mut own = Vec::new();
    for (ip, interface) in local_addresses()? {
        own.extend(listed.iter().filter(|peer| peer.ip() == ip).map(|p| (*p, interface.clone())));
    }
    match &own[..] {
        [only] => Ok(only.clone()),
        [] => bail!(
            "the list of peers has no address of this machine; either the machine is not listed, or its container lacks the host's network"
        ),
        _ => bail!("the list of peers has {} addresses of this machine; keep one", own.len()),
    }
}

/// The listed address that this machine has instead of `address`, if it has lost that one.
pub(super) fn new_address(address: SocketAddr, names: &mut Names) -> Option<SocketAddr> {
    let is_lost = local_addresses().ok()?.iter().all(|(ip, _)| *ip != address.ip());
    Some(is_lost.then(|| own_entry(names).ok())??.0)
}

/// Adapts the node file to a change of the machine's address.
pub fn follow_address(spec: &mut NodeSpec) {
    let old = spec.peer_address;
    let Some(new) = new_address(old, &mut Names::default()) else { return };
    spec.peer_address = new;
    let others = [&mut spec.admin_address, &mut spec.metrics_address, &mut spec.backends_address];
    for address in others.into_iter().flatten().filter(|address| address.ip() == old.ip()) {
        address.set_ip(new.ip());
    }
}

/// Lets the machine of a removed member start like a new one, so that the lists decide whether it joins again.
pub fn forget_removed_member(spec: &NodeSpec) -> anyhow::Result<()> {
    let named = ["PEERS", "SECRET", "NODE", "CLUSTER", "RESTORE", "PASSPHRASE"];
    let named = named.map(|name| variable(&format!("HOLDFAST_{name}_FILE")));
    let mut foreign = Vec::from_iter(named.iter().flatten().map(Path::new));
    foreign.push(Path::new(GENERATED_NODE_FILE));
    let was_removed = set_aside_if_removed(&spec.data_dir, &foreign)
        .with_context(|| format!("cannot empty {}", spec.data_dir.display()))?;
    if was_removed {
        tracing::warn!("this machine's director was removed; starting as a new machine");
    }
    Ok(())
}

/// Like [`node_file`], but a machine that has run before keeps its address if the list does not give one. A new machine
/// waits for a list whose file does not exist yet.
pub fn lasting_node_file() -> anyhow::Result<(String, NodeSpec)> {
    let mut has_logged = false;
    loop {
        let error = match own_entry(&mut Names::default()) {
            Ok((address, interface)) => return derive(address, &interface),
            Err(error) => error,
        };
        if let Ok(text) = std::fs::read_to_string(GENERATED_NODE_FILE) {
            let saved = parse_node(&text, GENERATED_NODE_FILE)?;
            return derive(saved.peer_address, &saved.interface);
        }
        if variable("HOLDFAST_PEERS_FILE").is_none_or(|path| Path::new(&path).exists()) {
            // The file may have appeared since the attempt.
            return node_file();
        }
        if !std::mem::replace(&mut has_logged, true) {
            tracing::warn!(error = format!("{error:#}"), "waiting for the list of peers");
        }
        std::thread::sleep(READ_INTERVAL);
    }
}

/// Generates and parses the node file of this machine. The keys in `HOLDFAST_NODE` take precedence over those in the file
/// `HOLDFAST_NODE_FILE`, and both over the derived ones.
pub fn node_file() -> anyhow::Result<(String, NodeSpec)> {
    let (address, interface) = own_entry(&mut Names::default())?;
    derive(address, &interface)
}

fn derive(address: SocketAddr, interface: &str) -> anyhow::Result<(String, NodeSpec)> {
    let host = nix::sys::utsname::uname()?.nodename().to_string_lossy().into_owned();
    let name = host.split('.').next().unwrap_or_default();
    let file = variable("HOLDFAST_NODE_FILE").map(|path| read(&path)).transpose()?;
    let given = variable("HOLDFAST_NODE").unwrap_or_default();
    let (text, spec) = complete((&given, &file.unwrap_or_default()), name, address, interface)?;
    let Some(ranges) = variable(RANGE) else { return Ok((text, spec)) };
    let attachment = Attachment::read(&ranges)?;
    // A director that has run before keeps running, so that a mistyped range cannot stop a cluster.
    if !Path::new(GENERATED_NODE_FILE).exists() {
        attachment.require_ranges(&spec)?;
    }
    attachment.adapt(&text, &spec)
}

/// A data interface that this machine has gained since it derived `spec`.
pub(super) fn new_interface(spec: &NodeSpec) -> Option<String> {
    variable(RANGE)?;
    let (_, new) = derive(spec.peer_address, &spec.interface).ok()?;
    new.extra_interfaces.into_iter().find(|name| !spec.extra_interfaces.contains(name))
}

/// Whether the list of peers is empty, or lacks this machine. An unreadable list says nothing.
pub(super) fn is_unlisted(spec: &NodeSpec) -> bool {
    let mut names = Names::default();
    let lacks_machine = |entries: Vec<_>| {
        !names.candidates(&entries).contains(&spec.peer_address) && own_entry(&mut names).is_err()
    };
    setting("HOLDFAST_PEERS").is_ok_and(|text| text.is_empty())
        || entries().is_ok_and(lacks_machine)
}

fn complete(
    (given, file): (&str, &str),
    name: &str,
    address: SocketAddr,
    interface: &str,
) -> Result<(String, NodeSpec), ConfigErrors> {
    // A JSON value is also a TOML value.
    let defaults: [(&str, serde_json::Value); 6] = [
        ("kind", "node".into()),
        ("id", name.into()),
        ("peer-address", address.to_string().into()),
        ("interface", interface.into()),
        ("metrics-address", "127.0.0.1:9411".into()),
        ("max-sessions", LAN_SESSIONS.into()),
    ];
    let key = |line: &str| line.split('=').next().unwrap_or_default().trim().to_owned();
    let mut keys = Vec::from_iter(given.lines().map(key).take_while(|key| !key.starts_with('[')));
    let derived = defaults.map(|(key, value)| format!("{key} = {value}"));
    let mut added = String::new();
    for line in derived[..1]
        .iter()
        .map(String::as_str)
        .chain(file.lines())
        .chain(derived.iter().map(String::as_str))
    {
        if !keys.contains(&key(line)) {
            keys.push(key(line));
            added += &format!("{line}\n");
        }
    }
    let has_announce = keys.iter().any(|key| key.starts_with("announce"))
        || given.lines().any(|line| line.trim() == "[announce]");
    let text = format!(
        "{added}{given}\n{}",
        if has_announce { "" } else { "[announce]\nmode = \"lan\"\n" }
    );
    let spec = parse_node(&text, "HOLDFAST_NODE").map_err(|mut errors| {
        for error in &mut errors.0 {
            match error.line.checked_sub(added.lines().count()) {
                Some(line @ 1..) => error.line = line,
                _ => error.file = "the derived keys".to_owned(),
            }
        }
        errors
    })?;
    Ok((text, spec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn given_keys_replace_the_derived_ones() {
        let complete = |given| complete(given, "lb1", ([192, 0, 2, 1], 7_400).into(), "eth0");
        let parse = |given| {
            let spec = complete((given, "")).unwrap().1;
            (spec.is_lan(), spec.id, spec.interface)
        };
        let spec = complete(("workers = 2", "id = 'b'\nworkers = 3\n")).unwrap().1;
        assert_eq!((&*spec.id, spec.workers), ("b", 2));
        assert_eq!(complete(("workers = 2\nwrong = 1", "")).unwrap_err().0[0].line, 2);
        assert_eq!(parse(""), (true, "lb1".into(), "eth0".into()));
        assert_eq!(
            parse("id='a'\r\n[announce]\r\nmode = 'bgp'"),
            (false, "a".into(), "eth0".into())
        );
    }
}
