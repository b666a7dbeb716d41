//! Reads the neighbour table of a LAN's gateway. An entry for a VIP or LIP names the director that last answered for
//! the address or announced it, so the entry takes the place of a route.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::Result;

use super::monitor::Interfaces;
use super::paths::word_after;
use crate::command::{ip_batch, run};
use crate::machine::{GATEWAY_INTERFACE, Machine, MachineKind};

/// Makes the gateway resolve those of `addresses` that it has not resolved yet. A kernel applies announcements only to
/// existing entries. The flag `extern_learn` exempts the entries from garbage collection, and marks them for [`parse`].
pub async fn track(gateway: &str, addresses: &[IpAddr]) -> Result<()> {
    let line =
        |address| format!("neigh replace {address} dev {GATEWAY_INTERFACE} use extern_learn\n");
    ip_batch(Some(gateway), &addresses.iter().map(line).collect::<String>()).await.map(drop)
}

/// The director, if any, to which the gateway sends each tracked address.
pub async fn table(gateway: &str) -> Result<BTreeMap<String, Interfaces>> {
    Ok(run(&["ip", "-n", gateway, "neigh", "show"]).await?.lines().filter_map(parse).collect())
}

/// Parses a line of `ip neigh show` about a tracked address.
pub fn parse(line: &str) -> Option<(String, Interfaces)> {
    let address = line.split_whitespace().next().filter(|_| line.contains(" extern_learn"))?;
    let machine = word_after(line, "lladdr").and_then(Machine::with_mac);
    let director = machine.filter(|machine| machine.kind == MachineKind::Director);
    Some((address.to_owned(), director.map(Machine::name).into_iter().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracked_entry_names_its_director() {
        let director = |line| parse(line).map(|(_, directors)| Vec::from_iter(directors).concat());
        let held = "10.75.0.10 dev lan0 lladdr 02:00:0a:47:0c:02 extern_learn STALE";
        assert_eq!(director(held).unwrap(), "d12");
        assert_eq!(director("fd00:4b::10 dev lan0 extern_learn FAILED").unwrap(), "");
        assert_eq!(director("10.71.1.2 dev lan0 lladdr 02:00:0a:47:01:02 STALE"), None);
    }
}
