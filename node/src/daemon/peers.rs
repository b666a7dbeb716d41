//! Reads the settings of a director that joins by itself, and derives the keys of its node file from the machine.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, anyhow, bail, ensure};
use holdfast_config::{ConfigErrors, NodeSpec, TextError, decode, parse_node};
use holdfast_node_api::admin::machines;
use holdfast_schema::config::limits::LAN_SESSIONS;
use holdfast_state_store::Peers;
use holdfast_state_store::peer::shared_secret::SharedSecret;

const DEFAULT_PORT: u16 = 7_400;

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

fn parse_addresses(list: &str) -> anyhow::Result<BTreeSet<SocketAddr>> {
    let parse = |item: &str| {
        let address =
            item.parse().or_else(|_| item.parse::<IpAddr>().map(|ip| (ip, DEFAULT_PORT).into()));
        address.map_err(|_| {
            anyhow!("HOLDFAST_PEERS: {item:?} is not an IP address with an optional port")
        })
    };
    let items = list.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty());
    let mut addresses = BTreeSet::<SocketAddr>::new();
    for address in items.map(parse) {
        let address: SocketAddr = address?;
        ensure!(
            (1..u16::MAX).contains(&address.port()),
            "HOLDFAST_PEERS: the port of {address} must be 1 to 65534"
        );
        // A mistyped list of two would otherwise create a cluster of one.
        ensure!(addresses.insert(address), "HOLDFAST_PEERS lists {address} twice");
    }
    let families = BTreeSet::from_iter(addresses.iter().map(SocketAddr::is_ipv4));
    ensure!(families.len() == 1, "HOLDFAST_PEERS must list addresses of one family");
    Ok(addresses)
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

/// Reads the current list of peers and the secret.
pub fn current() -> anyhow::Result<Peers> {
    let secret = SharedSecret::parse(&setting("HOLDFAST_SECRET")?).map_err(anyhow::Error::msg)?;
    Ok(Peers { addresses: parse_addresses(&setting("HOLDFAST_PEERS")?)?, secret })
}

/// Generates and parses the node file of this machine. The keys in `HOLDFAST_NODE` take precedence over those in the file
/// `HOLDFAST_NODE_FILE`, and both over the derived ones.
pub fn node_file(peers: &Peers) -> anyhow::Result<(String, NodeSpec)> {
    let mut own = Vec::new();
    for interface in &nix::net::if_::if_nameindex()? {
        let name = interface.name().to_string_lossy().into_owned();
        let addresses = machines::addresses(&name);
        let listed = peers.addresses.iter().filter(|peer| addresses.contains(&peer.ip()));
        own.extend(listed.map(|peer| (*peer, name.clone())));
    }
    let (address, interface) = match &own[..] {
        [only] => only,
        [] => bail!(
            "the list of peers has no address of this machine; either the machine is not listed, or its container lacks the host's network"
        ),
        _ => bail!("the list of peers has {} addresses of this machine; keep one", own.len()),
    };
    let host = nix::sys::utsname::uname()?.nodename().to_string_lossy().into_owned();
    let name = host.split('.').next().unwrap_or_default();
    let file = variable("HOLDFAST_NODE_FILE").map(|path| read(&path)).transpose()?;
    let given = variable("HOLDFAST_NODE").unwrap_or_default();
    Ok(complete((&given, &file.unwrap_or_default()), name, *address, interface)?)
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
    fn list_is_read_as_people_type_it() {
        let clean = parse_addresses("192.0.2.1:7400,192.0.2.2:7400").unwrap();
        assert_eq!(parse_addresses(" 192.0.2.2, 192.0.2.1,\r\n").unwrap(), clean);
        for wrong in [
            ",",
            "lb1",
            "192.0.2.1,192.0.2.1",
            "192.0.2.1:65535",
            "192.0.2.1/24",
            "192.0.2.1,2001:db8::1",
        ] {
            assert!(parse_addresses(wrong).is_err(), "{wrong}");
        }
    }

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
