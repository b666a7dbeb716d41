//! Manages the routing rule and the blackhole routes. Together they make the kernel drop any packet for a VIP or a LIP
//! that reaches the kernel instead of the daemon.
//!
//! The rule and the routes outlive the daemon, because they are needed while the daemon is not running. The daemon
//! restores both, and `holdfastd --install-rules` installs them before its start.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures_util::TryStreamExt;
use holdfast_config::{AnnounceSpec, NodeSpec};
use holdfast_schema::prefix::Prefix;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::RouteProtocol;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use super::cover::{cover, is_covered};
use super::{KernelRoute, Netlink, NetlinkError, blackhole, errno, request_error};

/// Priority of the main table's rule. Holdfast's rule must come earlier, because the main table has a route for every
/// destination.
pub(super) const MAIN_TABLE_RULE: u32 = 32_766;

/// The `rtm_protocol` value that marks Holdfast's routes and distinguishes them from an operator's routes.
const HOLDFAST_PROTOCOL: RouteProtocol = RouteProtocol::Other(72);

/// The interfaces that need the routing rule, and the table to which the rule points.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rules {
    /// The interfaces on which the director forwards traffic. Each interface needs its own rule.
    pub interfaces: Vec<String>,
    /// The routing table that contains the blackhole routes.
    pub table: u32,
}

/// Whether a rule sends all packets from `interface` to `table`, ahead of the main table.
fn is_required_rule(rule: &RuleMessage, interface: &str, table: u32) -> bool {
    let mut found_table = u32::from(rule.header.table);
    let mut found_interface = None;
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Table(t) => found_table = *t,
            RuleAttribute::IifName(name) => found_interface = Some(name.as_str()),
            RuleAttribute::Priority(p) if *p >= MAIN_TABLE_RULE => return false,
            RuleAttribute::SuppressPrefixLen(length) if *length != u32::MAX => return false,
            // A rule with any further selector does not match all packets from the interface.
            RuleAttribute::Source(_)
            | RuleAttribute::Destination(_)
            | RuleAttribute::FwMark(_)
            | RuleAttribute::OifName(_)
            | RuleAttribute::SuppressIfGroup(_)
            | RuleAttribute::Dscp(_)
            | RuleAttribute::TunId(_)
            | RuleAttribute::L3MDev
            | RuleAttribute::UidRange(_)
            | RuleAttribute::IpProtocol(_)
            | RuleAttribute::SourcePortRange(_)
            | RuleAttribute::DestinationPortRange(_) => return false,
            _ => {}
        }
    }
    rule.header.action == RuleAction::ToTable
        && rule.header.tos == 0
        && !rule.header.flags.contains(RuleFlags::Invert)
        && found_table == table
        && found_interface == Some(interface)
}

/// Whether the LIPs need blackhole routes. A kernel that translates VIPs may pass a LIP's packets on to another machine, and
/// must then forward the replies. A filter drops the LIPs' packets there instead.
pub fn covers_lips(spec: &NodeSpec) -> bool {
    !spec.translates_vips
}

/// The smallest set of blackhole prefixes that covers exactly these addresses.
pub fn blackhole_prefixes(vips: &[IpAddr], lips: impl Iterator<Item = IpAddr>) -> BTreeSet<Prefix> {
    cover(&vips.iter().copied().chain(lips).collect())
}

impl Rules {
    /// The rules for a node's configuration.
    pub fn from_spec(spec: &NodeSpec, announce: &AnnounceSpec) -> Rules {
        let interfaces = spec.interfaces().map(str::to_owned).collect();
        Rules { interfaces, table: announce.blackhole_table }
    }

    /// Describes the missing rules and blackhole routes, each with the command that adds it.
    pub async fn missing(
        &self,
        netlink: &Netlink,
        blackholes: &BTreeSet<Prefix>,
    ) -> Result<Vec<String>, NetlinkError> {
        let Rules { interfaces, table } = self;
        let mut missing = Vec::new();
        for (family, is_v4, flag) in
            [(AddressFamily::Inet, true, ""), (AddressFamily::Inet6, false, " -6")]
        {
            if !is_v4 && !blackholes.iter().any(|p| p.address().is_ipv6()) {
                continue;
            }
            for interface in interfaces {
                if !self.has_rule(netlink, interface, family).await? {
                    missing.push(format!(
                        "the rule that keeps the kernel away from VIP and LIP packets is missing and cannot be added: run \
                         `ip{flag} rule add iif {interface} lookup {table}` (or holdfastd --install-rules)"
                    ));
                }
            }
        }
        let existing = self.blackholes(netlink).await?.iter().map(|r| r.prefix).collect();
        let uncovered: Vec<&Prefix> =
            blackholes.iter().filter(|p| !is_covered(&existing, p)).collect();
        if let Some(first) = uncovered.first() {
            let more = match uncovered.len() - 1 {
                0 => String::new(),
                n => format!(" (and {n} more)"),
            };
            missing.push(format!(
                "no blackhole for {first}{more}: run `ip route add blackhole {first} table {table}`"
            ));
        }
        Ok(missing)
    }

    async fn has_rule(
        &self,
        netlink: &Netlink,
        interface: &str,
        family: AddressFamily,
    ) -> Result<bool, NetlinkError> {
        let _dump_lock = netlink.dumping.lock().await;
        let mut dump = netlink.handle.rule().dump().match_family(family).execute();
        let mut found = false;
        while let Some(rule) = dump.try_next().await.map_err(request_error("list rules"))? {
            found |= is_required_rule(&rule, interface, self.table);
        }
        Ok(found)
    }

    async fn blackholes(&self, netlink: &Netlink) -> Result<Vec<KernelRoute>, NetlinkError> {
        let routes = netlink.routes(self.table).await?;
        Ok(routes.into_iter().filter(KernelRoute::is_blackhole).collect())
    }

    /// Adds the rules that are missing.
    pub async fn install(&self, netlink: &Netlink) -> Result<(), NetlinkError> {
        for interface in &self.interfaces {
            self.install_rule(netlink, interface).await?;
        }
        Ok(())
    }

    /// Removes the rules and the blackhole routes.
    pub async fn remove(&self, netlink: &Netlink) -> Result<(), NetlinkError> {
        self.sync_blackholes(netlink, &BTreeSet::new()).await?;
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let _dump_lock = netlink.dumping.lock().await;
            let dump = netlink
                .handle
                .rule()
                .dump()
                .match_family(family)
                .execute()
                .try_collect::<Vec<_>>()
                .await;
            for rule in dump.map_err(request_error("list rules"))? {
                if self.interfaces.iter().any(|name| is_required_rule(&rule, name, self.table)) {
                    netlink
                        .handle
                        .rule()
                        .del(rule)
                        .execute()
                        .await
                        .map_err(request_error("delete rule"))?;
                }
            }
        }
        Ok(())
    }

    async fn install_rule(&self, netlink: &Netlink, interface: &str) -> Result<(), NetlinkError> {
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let v4 = family == AddressFamily::Inet;
            match self.has_rule(netlink, interface, family).await {
                Ok(true) => continue,
                Ok(false) => {}
                // A kernel without IPv6 has no IPv6 rules and needs none.
                Err(NetlinkError::Request { source, .. })
                    if !v4 && errno(&source) == Some(libc::EAFNOSUPPORT) =>
                {
                    continue;
                }
                Err(e) => return Err(e),
            }
            let mut rule = RuleMessage::default();
            rule.header.family = family;
            rule.header.action = RuleAction::ToTable;
            rule.attributes = vec![
                RuleAttribute::IifName(interface.to_owned()),
                RuleAttribute::Table(self.table),
            ];
            let to_error = request_error(format!("add rule iif {interface}"));
            match netlink.handle.rule().add(rule).execute().await {
                Err(e) if errno(&e) == Some(libc::EEXIST) => {}
                Err(e) if !v4 && errno(&e) == Some(libc::EAFNOSUPPORT) => {}
                result => result.map_err(to_error)?,
            }
        }
        Ok(())
    }

    /// Adds the missing blackhole routes, then removes unneeded ones. An unneeded route is removed only if Holdfast
    /// installed it or if it is a host route. Any other blackhole route is kept, because an operator added it on
    /// purpose.
    pub async fn sync_blackholes(
        &self,
        netlink: &Netlink,
        blackholes: &BTreeSet<Prefix>,
    ) -> Result<(), NetlinkError> {
        let (obsolete, retained): (Vec<_>, Vec<_>) =
            self.blackholes(netlink).await?.into_iter().partition(|route| {
                let prefix = route.prefix;
                let host = prefix == Prefix::host(prefix.address());
                (host || route.message.header.protocol == HOLDFAST_PROTOCOL)
                    && !blackholes.contains(&prefix)
            });
        let retained = retained.iter().map(|r| r.prefix).collect();
        for prefix in blackholes.iter().filter(|p| !is_covered(&retained, p)) {
            netlink.add_route(blackhole(*prefix, self.table, HOLDFAST_PROTOCOL)).await?;
        }
        for route in obsolete {
            netlink.delete_route(route.message).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(attributes: Vec<RuleAttribute>) -> RuleMessage {
        let mut rule = RuleMessage::default();
        rule.header.action = RuleAction::ToTable;
        rule.attributes = attributes;
        rule
    }

    #[test]
    fn rule_must_match_all_packets_of_interface() {
        use RuleAttribute as A;
        let iif = || A::IifName("eth0".to_owned());
        assert!(is_required_rule(&rule(vec![iif(), A::Table(4243)]), "eth0", 4243));
        assert!(!is_required_rule(&rule(vec![iif(), A::Table(4244)]), "eth0", 4243));
        assert!(!is_required_rule(&rule(vec![A::Table(4243)]), "eth0", 4243));
        assert!(!is_required_rule(&rule(vec![iif(), A::Table(4243), A::FwMark(1)]), "eth0", 4243));
        let limited = A::SuppressPrefixLen(0);
        assert!(!is_required_rule(&rule(vec![iif(), A::Table(4243), limited]), "eth0", 4243));
        let unlimited = A::SuppressPrefixLen(u32::MAX);
        assert!(is_required_rule(&rule(vec![iif(), A::Table(4243), unlimited]), "eth0", 4243));
    }

    #[test]
    fn inverted_rule_or_rule_after_main_table_is_rejected() {
        let at = |priority| {
            let iif = RuleAttribute::IifName("eth0".to_owned());
            rule(vec![iif, RuleAttribute::Table(4243), RuleAttribute::Priority(priority)])
        };
        assert!(is_required_rule(&at(32_765), "eth0", 4243));
        assert!(
            !is_required_rule(&at(32_766), "eth0", 4243),
            "a rule with the same priority as the main table's rule is rejected"
        );
        assert!(
            !is_required_rule(&at(40_000), "eth0", 4243),
            "a rule that comes after the main table's rule is rejected"
        );
        let mut inverted = at(100);
        inverted.header.flags |= RuleFlags::Invert;
        assert!(!is_required_rule(&inverted, "eth0", 4243));
    }
}
