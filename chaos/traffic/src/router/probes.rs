//! Determines which director the router sends each IPv6 connection to, by sending probe packets.
//!
//! For IPv6, the kernel computes a different hash for a route query than for the connection's packets. The client
//! therefore sends a probe with the connection's addresses, protocol and ports. The router records the probe's egress
//! interface and drops the probe. If the interface leads to a leaf router, the probe is forwarded instead, and the leaf
//! records the next hop.

use std::collections::BTreeMap;
use std::net::{SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, sendto, socket,
};
use serde_json::Value;
use tokio::sync::Mutex;

use super::paths::{Paths, Router, next_hop};
use crate::command::{DEFAULT_TIMEOUT, in_netns, run_in, run_within};
use crate::delay::ROUND_TRIP;
use crate::machine::backend;
use crate::wait::until;
use crate::workload::messages::Flow;
use crate::workload::record::Transport;

/// The router's rules for probes, which are identified by a DSCP value that no other traffic uses.
pub const RULES: &str = "add table ip6 probes\n\
    add set ip6 probes seen { type inet_proto . inet_service . inet_service . ifname . ipv6_addr; \
    flags dynamic; size 65536; }\n\
    add chain ip6 probes forward { type filter hook forward priority -50; }\n\
    add rule ip6 probes forward ip6 dscp 63 \
    add @seen { meta l4proto . th sport . th dport . oifname . rt ip6 nexthop } oifname != \"r*\" drop\n";

/// Serializes queries, because the router records all probes in one set.
static QUERY_LOCK: Mutex<()> = Mutex::const_new(());

/// Identifies a probe by protocol and ports. The address is omitted, because all probes of a query come from one
/// client.
type Key = (String, u16, u16);

/// Makes the client behind `interface` send a probe for each of its `flows`, and returns the director that the router
/// chose for each probe.
pub async fn query(router: &Router, interface: &str, flows: &[Flow]) -> Result<Paths> {
    let _lock = QUERY_LOCK.lock().await;
    let Some(client) = flows.first().map(|f| f.local.ip()) else { return Ok(Paths::new()) };
    // The last probe is addressed to a backend, so it has a route even if no director is up. Once the router has
    // recorded the last probe, it has also processed all earlier probes.
    let last = Flow {
        id: u64::MAX,
        transport: Transport::Tcp,
        local: SocketAddr::new(client, 9),
        remote: SocketAddr::new(backend(1).addr6().into(), 9),
    };
    let lines: String = flows
        .iter()
        .chain([&last])
        .map(|f| format!("{} {} {}\n", name(f.transport), f.local, f.remote))
        .collect();
    for name in &router.names {
        run_in(&router.netns(name), &["nft", "flush", "set", "ip6", "probes", "seen"]).await?;
    }
    let exe = std::env::current_exe()
        .context("cannot determine the path of this program")?
        .display()
        .to_string();
    run_within(
        &in_netns(&router.netns(interface), &[&exe, "probe"]),
        Some(&lines),
        DEFAULT_TIMEOUT,
    )
    .await?;
    let recorded = async |name| {
        parse(
            &run_in(&router.netns(name), &["nft", "-j", "list", "set", "ip6", "probes", "seen"])
                .await?,
        )
    };
    let mut seen = until("the router records the probes", DEFAULT_TIMEOUT, async || {
        let seen = recorded("r1").await?;
        ensure!(seen.contains_key(&key(&last)), "the last probe is missing");
        Ok(seen)
    })
    .await?;
    for leaf in router.names.iter().skip(1) {
        // Poll, because probes take time to reach a distant leaf. Stop at a deadline, because a dead leaf never records
        // them.
        let deadline = Instant::now() + 2 * ROUND_TRIP;
        let mut is_overdue = false;
        while !is_overdue && seen.values().any(|hop| hop == leaf) {
            is_overdue = Instant::now() > deadline;
            seen.extend(recorded(leaf).await?);
        }
    }
    Ok(flows.iter().filter_map(|f| Some((f.id, seen.get(&key(f))?.clone()))).collect())
}

fn name(transport: Transport) -> &'static str {
    match transport {
        Transport::Tcp => "tcp",
        Transport::Udp => "udp",
    }
}

fn key(flow: &Flow) -> Key {
    (name(flow.transport).into(), flow.local.port(), flow.remote.port())
}

/// Parses the output of `nft -j list set` into the egress interface of each probe.
fn parse(output: &str) -> Result<BTreeMap<Key, String>> {
    let output: Value = serde_json::from_str(output).context("cannot parse the list of probes")?;
    let sets =
        output["nftables"].as_array().context("the output of nft has no list of objects")?.iter();
    let elements = sets.filter_map(|object| object["set"]["elem"].as_array()).flatten();
    let read = |element: &Value| {
        let [protocol, from, to, interface, via] = element["concat"].as_array()?.as_slice() else {
            return None;
        };
        let port = |value: &Value| u16::try_from(value.as_u64()?).ok();
        let key = (protocol.as_str()?.to_owned(), port(from)?, port(to)?);
        Some((key, next_hop(&format!("via {} dev {}", via.as_str()?, interface.as_str()?))?))
    };
    elements.map(|e| read(e).with_context(|| format!("{e} is not a probe"))).collect()
}

/// Runs in the client's namespace and sends a probe for each input line `PROTOCOL FROM TO`.
pub fn send() -> Result<()> {
    let raw =
        socket(AddressFamily::Inet6, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw)
            .context("cannot open a raw socket")?;
    for line in std::io::stdin().lines() {
        let line = line?;
        let words: Vec<&str> = line.split(' ').collect();
        let [protocol, from, to] = words[..] else { bail!("invalid connection: {line}") };
        let protocol = if protocol == "tcp" { libc::IPPROTO_TCP } else { libc::IPPROTO_UDP } as u8;
        let (from, to): (SocketAddrV6, SocketAddrV6) = (from.parse()?, to.parse()?);
        let target = SockaddrIn6::from(SocketAddrV6::new(*to.ip(), 0, 0, 0));
        sendto(raw.as_raw_fd(), &packet(protocol, from, to), &target, MsgFlags::empty())
            .with_context(|| format!("sending to {to}"))?;
    }
    Ok(())
}

/// Builds a probe: an IPv6 header, the ports, and padding.
fn packet(protocol: u8, from: SocketAddrV6, to: SocketAddrV6) -> Vec<u8> {
    const TRANSPORT: u8 = 20;
    // Version 6, traffic class 0xfc (DSCP 63), no flow label.
    let mut packet = vec![0x6f, 0xc0, 0, 0, 0, TRANSPORT, protocol, 64];
    packet.extend(from.ip().octets());
    packet.extend(to.ip().octets());
    packet.extend(from.port().to_be_bytes());
    packet.extend(to.port().to_be_bytes());
    packet.resize(40 + usize::from(TRANSPORT), 0);
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nft_probe_set_is_parsed() {
        let output = r#"{"nftables": [{"metainfo": {"version": "1.0.6"}}, {"set": {"family": "ip6",
            "name": "seen", "elem": [{"concat": ["tcp", 40000, 7001, "d1", "fe80::1"]},
            {"concat": ["udp", 40000, 7004, "lan0", "fd00:47:3::2"]}]}}]}"#;
        let seen = parse(output).unwrap();
        let flow = Flow {
            id: 1,
            transport: Transport::Udp,
            local: "[fd00:48:1::2]:40000".parse().unwrap(),
            remote: "[2001:db8:1::11]:7004".parse().unwrap(),
        };
        assert_eq!((seen.len(), seen[&key(&flow)].as_str()), (2, "d3"));
        assert!(parse(r#"{"nftables": [{"set": {"elem": [{"concat": ["tcp"]}]}}]}"#).is_err());
        assert!(parse(r#"{"nftables": [{"set": {"name": "seen"}}]}"#).unwrap().is_empty());
    }

    #[test]
    fn probe_carries_protocol_ports_and_dscp() {
        let (from, to) = ("[fd00:48:1::2]:40000", "[2001:db8:1::10]:80");
        let packet = packet(6, from.parse().unwrap(), to.parse().unwrap());
        assert_eq!((packet.len(), packet[0] >> 4, packet[6]), (60, 6, 6));
        assert_eq!((packet[0] & 0xf) << 4 | packet[1] >> 4, 63 << 2, "the probe has DSCP 63");
        assert_eq!(packet[40..44], [0x9c, 0x40, 0, 80]);
    }
}
