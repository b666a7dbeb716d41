//! Determines each connection's path. IPv4 paths are queried from the router's kernel (RTM_GETROUTE with the client's
//! interface, addresses, protocol and ports). IPv6 paths are determined by sending test packets; see [`probes`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use futures_util::future::LocalBoxFuture;

use super::{neighbours, probes};
use crate::command::{DEFAULT_TIMEOUT, run_unchecked};
use crate::machine::{DATA_INTERFACE, LAN_INTERFACE, director};
use crate::workload::messages::Flow;
use crate::workload::record::Transport;

/// The router's egress interface for each connection, by connection ID. Each interface has its director's name.
/// Connections without a path are omitted.
pub type Paths = BTreeMap<u64, String>;

/// The router, or the gateway of a LAN.
#[derive(Clone, Debug, Default)]
pub struct Router {
    /// The prefix of the lab's namespaces.
    pub prefix: String,
    /// This router's name, followed by the names of its leaves.
    pub names: Vec<String>,
    /// Whether it finds directors by ARP and neighbour discovery instead of by routes.
    pub is_gateway: bool,
}

impl Router {
    /// The namespace of a machine of the same lab.
    pub fn netns(&self, machine: &str) -> String {
        format!("{}{machine}", self.prefix)
    }
}

/// Asks the router for the paths of connections whose packets enter it through `interface`. On a LAN, the gateway's
/// neighbour table also stands for those of the on-link clients, which receive the same announcements.
pub fn query<'a>(
    router: &'a Router,
    interface: &'a str,
    flows: &'a [Flow],
) -> LocalBoxFuture<'a, Result<Paths>> {
    Box::pin(query_routers(router, interface, flows))
}

async fn query_routers(router: &Router, interface: &str, flows: &[Flow]) -> Result<Paths> {
    if router.is_gateway {
        let table = neighbours::table(&router.netns("r1")).await?;
        let path = |f: &Flow| Some((f.id, table.get(&f.remote.ip().to_string())?.first()?.clone()));
        return Ok(flows.iter().filter_map(path).collect());
    }
    let (v4, v6): (Vec<Flow>, Vec<Flow>) = flows.iter().partition(|f| f.remote.is_ipv4());
    let mut paths = query_kernel(&router.netns("r1"), interface, &v4).await?;
    for leaf in router.names.iter().skip(1) {
        let through = Vec::from_iter(v4.iter().filter(|f| paths.get(&f.id) == Some(leaf)).copied());
        paths.extend(query_kernel(&router.netns(leaf), DATA_INTERFACE, &through).await?);
    }
    paths.extend(probes::query(router, interface, &v6).await?);
    // Discard the paths that do not end at a director. A leaf without a route to a director drops the packet or returns
    // it to the spine.
    paths.retain(|_, hop| hop != DATA_INTERFACE && !router.names.contains(hop));
    Ok(paths)
}

async fn query_kernel(router: &str, interface: &str, flows: &[Flow]) -> Result<Paths> {
    if flows.is_empty() {
        return Ok(Paths::new());
    }
    let lines: String = flows
        .iter()
        .map(|f| {
            let protocol = match f.transport {
                Transport::Tcp => "tcp",
                Transport::Udp => "udp",
            };
            format!(
                "route get {} from {} iif {interface} ipproto {protocol} sport {} dport {}\n",
                f.remote.ip(),
                f.local.ip(),
                f.local.port(),
                f.remote.port()
            )
        })
        .collect();
    let argv = ["ip", "-n", router, "-o", "-force", "-batch", "-"];
    let done = run_unchecked(&argv, Some(&lines), DEFAULT_TIMEOUT).await?;
    let answers = parse(&done.stdout, &done.stderr, flows.len())
        .with_context(|| format!("querying {router} for paths: {}", done.stderr.trim()))?;
    Ok(flows.iter().zip(answers).filter_map(|(f, dev)| Some((f.id, dev?))).collect())
}

/// Parses the output of `ip -o -force -batch -`. Each successful query prints one line, and each failed query prints
/// `Command failed -:LINE` on standard error.
fn parse(stdout: &str, stderr: &str, query_count: usize) -> Result<Vec<Option<String>>> {
    let failed: BTreeSet<usize> = stderr
        .lines()
        .filter_map(|l| l.strip_prefix("Command failed -:")?.trim().parse().ok())
        .collect();
    let mut answers = stdout.lines().filter(|l| !l.trim().is_empty());
    let mut out = Vec::with_capacity(query_count);
    for line in 1..=query_count {
        if failed.contains(&line) {
            out.push(None);
            continue;
        }
        let answer = answers.next().context("fewer answers than queries")?;
        out.push(next_hop(answer));
    }
    ensure!(answers.next().is_none(), "more answers than queries");
    Ok(out)
}

/// Extracts the machine's name from a next hop such as `via 10.71.1.2 dev d1`.
pub fn next_hop(text: &str) -> Option<String> {
    let interface = word_after(text, "dev")?;
    if interface != LAN_INTERFACE {
        return Some(interface.to_owned());
    }
    let number = match word_after(text, "via")?.parse().ok()? {
        IpAddr::V4(ip) => ip.octets()[2],
        IpAddr::V6(ip) => ip.octets()[5],
    };
    Some(director(number).name())
}

/// Returns the word that follows `word` in `line`.
pub fn word_after<'a>(line: &'a str, word: &str) -> Option<&'a str> {
    let mut words = line.split_whitespace();
    words.find(|w| *w == word)?;
    words.next()
}

/// The connections whose path differs between `before` and `after`.
pub fn changed(before: &Paths, after: &Paths) -> BTreeSet<u64> {
    let other = before.iter().filter(|(id, dev)| after.get(id).is_some_and(|now| now != *dev));
    other.map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(list: &[(u64, &str)]) -> Paths {
        list.iter().map(|(id, dev)| (*id, (*dev).to_owned())).collect()
    }

    #[test]
    fn route_get_output_is_matched_to_its_queries() {
        let stdout = "203.0.113.10 from 10.72.1.2 via 10.71.1.2 dev d1 \\    cache iif c1 \n\
                      203.0.113.10 from 10.72.1.2 via 10.71.3.2 dev d3 \\    cache iif c1 \n";
        let stderr = "RTNETLINK answers: Network is unreachable\nCommand failed -:2\n";
        let answers = parse(stdout, stderr, 3).unwrap();
        assert_eq!(answers, [Some("d1".to_owned()), None, Some("d3".to_owned())]);
        assert!(parse(stdout, "", 3).is_err());
        assert!(parse(stdout, "", 1).is_err());
    }

    #[test]
    fn changed_paths_are_detected() {
        let before = paths(&[(1, "d1"), (2, "d1"), (3, "d2"), (4, "d1"), (5, "d3")]);
        let after = paths(&[(1, "d2"), (2, "d1"), (3, "d2"), (5, "d2"), (6, "d3")]);
        assert_eq!(changed(&before, &after), BTreeSet::from([1, 5]));
    }
}
