//! Reads the settings of a director that joins by itself, and derives the keys of its node file from the machine.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, anyhow, bail, ensure};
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

/// Reads `HOLDFAST_PEERS`, if it is set, and the secret.
pub fn from_environment() -> anyhow::Result<Option<Peers>> {
    let Some(list) = variable("HOLDFAST_PEERS") else { return Ok(None) };
    let secret = match (variable("HOLDFAST_SECRET"), variable("HOLDFAST_SECRET_FILE")) {
        (Some(secret), None) => secret,
        (None, Some(path)) => {
            std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?
        }
        _ => bail!("HOLDFAST_PEERS needs exactly one of HOLDFAST_SECRET and HOLDFAST_SECRET_FILE"),
    };
    let secret = SharedSecret::parse(&secret).map_err(anyhow::Error::msg)?;
    Ok(Some(Peers { addresses: parse_addresses(&list)?, secret }))
}

/// Generates the node file of this machine. The keys in `HOLDFAST_NODE` take precedence.
pub fn node_file(peers: &Peers) -> anyhow::Result<String> {
    let mut own = Vec::new();
    for interface in &nix::net::if_::if_nameindex()? {
        let name = interface.name().to_string_lossy().into_owned();
        let addresses = machines::addresses(&name);
        let listed = peers.addresses.iter().filter(|peer| addresses.contains(&peer.ip()));
        own.extend(listed.map(|peer| (*peer, name.clone())));
    }
    let [(address, interface)] = &own[..] else {
        bail!(
            "HOLDFAST_PEERS must list one address of this machine, but lists {}; a container needs the host's network",
            own.len()
        );
    };
    let host = nix::sys::utsname::uname()?.nodename().to_string_lossy().into_owned();
    let name = host.split('.').next().unwrap_or_default();
    Ok(complete(&variable("HOLDFAST_NODE").unwrap_or_default(), name, *address, interface))
}

fn complete(given: &str, name: &str, address: SocketAddr, interface: &str) -> String {
    // A JSON value is also a TOML value.
    let defaults: [(&str, serde_json::Value); 6] = [
        ("kind", "node".into()),
        ("id", name.into()),
        ("peer-address", address.to_string().into()),
        ("interface", interface.into()),
        ("metrics-address", "127.0.0.1:9411".into()),
        ("max-sessions", LAN_SESSIONS.into()),
    ];
    let top = || given.lines().map(str::trim).take_while(|line| !line.starts_with('['));
    let is_given = |key: &str| top().any(|line| line.split('=').next().map(str::trim) == Some(key));
    let missing = defaults.iter().filter(|(key, _)| !is_given(key));
    let keys: String = missing.map(|(key, value)| format!("{key} = {value}\n")).collect();
    let has_announce =
        is_given("announce") || given.lines().any(|line| line.trim() == "[announce]");
    format!("{keys}{given}\n{}", if has_announce { "" } else { "[announce]\nmode = \"lan\"\n" })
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
        let parse = |given| {
            let text = complete(given, "lb1", ([192, 0, 2, 1], 7_400).into(), "eth0");
            let spec = holdfast_config::parse_node(&text, "").unwrap();
            (spec.is_lan(), spec.id, spec.interface)
        };
        assert_eq!(parse(""), (true, "lb1".into(), "eth0".into()));
        assert_eq!(
            parse("id='a'\r\n[announce]\r\nmode = 'bgp'"),
            (false, "a".into(), "eth0".into())
        );
    }
}
