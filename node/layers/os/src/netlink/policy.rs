//! Reads the routing rules that select a table by address, and derives the routes that apply to each source.
//!
//! `suppress_prefixlength` and `throw` routes are honoured.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures_util::TryStreamExt;
use holdfast_schema::prefix::Prefix;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use super::Netlink;
use super::fib::{Fib, RouteEntry, Routes};
use super::kernel_route::{LOCAL_TABLE, MAIN_TABLE};
use super::rules::MAIN_TABLE_RULE;

/// A routing rule that comes before the main table's rule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PolicyRule {
    /// The rule's priority.
    pub priority: u32,
    /// The sources to which the rule applies.
    pub from: Prefix,
    to: Prefix,
    /// The table that the rule selects, or `None` if directors cannot follow the rule.
    pub(super) table: Option<u32>,
    /// The table's routes count only from this prefix length on.
    min_length: u32,
}

fn includes(outer: Prefix, inner: Prefix) -> bool {
    outer.length() <= inner.length() && outer.contains(inner.address())
}

impl PolicyRule {
    /// Returns `None` for the default rules, and for those that cannot apply to a packet that the director sends.
    fn parse(rule: &RuleMessage, any: IpAddr) -> Option<PolicyRule> {
        use RuleAttribute as A;
        let header = &rule.header;
        let (mut priority, mut table, mut min_length, mut from, mut to) = (0, 0, 0, any, any);
        let mut is_plain = header.action == RuleAction::ToTable
            && header.tos == 0
            && !header.flags.contains(RuleFlags::Invert);
        for attribute in &rule.attributes {
            match attribute {
                A::Priority(number) => priority = *number,
                A::Table(number) => table = *number,
                A::Source(ip) => from = *ip,
                A::Destination(ip) => to = *ip,
                // The kernel reports -1 if nothing is suppressed.
                A::SuppressPrefixLen(length) => min_length = length.wrapping_add(1),
                A::Dscp(_)
                | A::IpProtocol(_)
                | A::SourcePortRange(_)
                | A::DestinationPortRange(_) => is_plain = false,
                A::IifName(_)
                | A::OifName(_)
                | A::FwMark(_)
                | A::L3MDev
                | A::UidRange(_)
                | A::TunId(_) => return None,
                _ => {}
            }
        }
        let (from, to) =
            (Prefix::containing(from, header.src_len), Prefix::containing(to, header.dst_len));
        (priority < MAIN_TABLE_RULE && table != LOCAL_TABLE && (is_plain || table != MAIN_TABLE))
            .then_some(PolicyRule {
                priority,
                from,
                to,
                table: is_plain.then_some(table),
                min_length,
            })
    }
}

impl Netlink {
    /// Lists the policy rules in their order. An address family that the kernel does not support is skipped.
    pub(super) async fn policy_rules(&self) -> Vec<PolicyRule> {
        let (_dump_lock, mut rules) = (self.dumping.lock().await, Vec::new());
        for (family, any) in
            [(AddressFamily::Inet, [0u8; 4].into()), (AddressFamily::Inet6, [0u8; 16].into())]
        {
            let mut dump = self.handle.rule().dump().match_family(family).execute();
            while let Ok(Some(rule)) = dump.try_next().await {
                rules.extend(PolicyRule::parse(&rule, any));
            }
        }
        rules
    }
}

/// The rules that apply to a director's sources, and their tables.
#[derive(Default)]
pub(super) struct Policy {
    rules: Vec<PolicyRule>,
    /// The tables other than the main table.
    pub tables: BTreeMap<u32, Routes>,
}

impl Policy {
    /// Selects the rules for these sources. The caller must fill in the tables.
    pub fn new(all: &[PolicyRule], sources: &BTreeSet<IpAddr>) -> Policy {
        let applies = |rule: &&PolicyRule| {
            rule.from.length() == 0 || sources.iter().any(|ip| rule.from.contains(*ip))
        };
        let rules = Vec::from_iter(all.iter().filter(applies).cloned());
        let tables =
            rules.iter().filter_map(|rule| rule.table).filter(|table| *table != MAIN_TABLE);
        Policy { tables: tables.map(|table| (table, Routes::default())).collect(), rules }
    }

    /// The prefixes of the sources that have rules of their own, longest first.
    pub fn classes(&self) -> Vec<Prefix> {
        let followed =
            self.rules.iter().filter(|rule| rule.table.is_some() && rule.from.length() > 0);
        let mut classes = Vec::from_iter(BTreeSet::from_iter(followed.map(|rule| rule.from)));
        classes.sort_by_key(|prefix| std::cmp::Reverse(prefix.length()));
        classes
    }

    /// The routes for the sources in `class`, or for all other sources. `is_data` recognises the data interfaces.
    pub fn routes(
        &self,
        main: &Routes,
        class: Option<Prefix>,
        is_data: impl Fn(u32) -> bool,
    ) -> Routes {
        let applies = |rule: &&PolicyRule| {
            rule.from.length() == 0 || class.is_some_and(|class| includes(rule.from, class))
        };
        let rules = self.rules.iter().filter(applies);
        let rules = Vec::from_iter(
            rules.filter_map(|rule| Some((rule, self.tables.get(&rule.table?).unwrap_or(main)))),
        );
        if rules.is_empty() {
            return main.clone();
        }
        let lookup = |prefix: Prefix| {
            let mut rules = rules.iter().filter(|(rule, _)| includes(rule.to, prefix));
            let by_rule = rules.find_map(|(rule, table)| {
                let (matched, routes) = table.covering(prefix).next()?;
                // Skip the default route that a VPN imposes on all sources, because clients do not arrive through it.
                let is_imposed = [rule.from, rule.to, *matched]
                    .iter()
                    .all(|prefix| prefix.length() == 0)
                    && !routes.iter().flat_map(|route| &route.via).any(|via| is_data(via.ifindex));
                (u32::from(matched.length()) >= rule.min_length && !routes[0].throws && !is_imposed)
                    .then_some(routes)
            });
            by_rule.or_else(|| Some(main.covering(prefix).next()?.1))
        };
        let tables = rules.iter().map(|(_, table)| *table).chain([main]);
        let prefixes =
            tables.flat_map(|table| table.all.keys()).chain(rules.iter().map(|(rule, _)| &rule.to));
        let mut merged = Fib::default();
        merged.own_addresses.clone_from(&main.own_addresses);
        for prefix in BTreeSet::from_iter(prefixes.copied()) {
            let routes = lookup(prefix).cloned().unwrap_or_else(|| vec![RouteEntry::default()]);
            for route in routes {
                merged.insert(prefix, route);
            }
        }
        merged.routes()
    }
}
