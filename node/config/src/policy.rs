//! Defines and reads BGP policies. A policy attaches communities to announced addresses, or restricts which peers
//! receive those addresses.

use std::net::IpAddr;

use holdfast_schema::config::keys::{Key, Kind, Section};
use holdfast_schema::prefix::Prefix;
use serde::{Deserialize, Serialize};

use super::read::{Table, read_inline};
use super::{AnnounceSpec, PeerSpec};

/// The maximum number of policies, and of items in each list of a policy.
const MAX_ITEMS: usize = 64;

/// A policy for the VIPs and LIPs in some prefixes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PolicySpec {
    /// The prefixes.
    pub prefixes: Vec<Prefix>,
    /// The BGP communities. A standard community consists of two numbers, and a large community of three.
    pub communities: Vec<Vec<u32>>,
    /// If set, only the peers with these names receive the addresses.
    pub peers: Option<Vec<String>>,
}

/// The keys of `[[announce.policy]]` in a node file.
pub static POLICY: Section = Section {
    title: "[[announce.policy]]",
    intro: "A policy for the VIPs and LIPs in some prefixes. Every matching policy applies. `holdfast setup` writes \
            the policies into BIRD's configuration. See [policies](how-to/routers.md#communities-and-limited-vips).",
    parts: &[&[
        Key::new("prefixes", Kind::Prefixes, "The addresses or prefixes, at most 64.").required(),
        Key::new(
            "communities",
            Kind::Texts,
            "The BGP communities to add, at most 64: `A:B`, the large `A:B:C`, `no-export` or `no-advertise`.",
        ).absent("none are added"),
        Key::new(
            "peers",
            Kind::Texts,
            "The names of the only peers that receive the addresses. With `[]`, this director does not announce them.",
        ).absent("all peers receive them"),
    ]],
    unsupported: &[],
};

impl PolicySpec {
    /// Whether the policy withholds its addresses from a peer.
    pub fn excludes(&self, peer: &PeerSpec) -> bool {
        self.peers.as_ref().is_some_and(|names| !names.contains(&peer.label()))
    }

    fn keys(&self) -> impl Iterator<Item = (&'static str, Vec<String>)> {
        let community =
            |numbers: &Vec<u32>| Vec::from_iter(numbers.iter().map(u32::to_string)).join(":");
        let lists = [
            ("prefixes", Vec::from_iter(self.prefixes.iter().map(Prefix::to_string))),
            ("communities", self.communities.iter().map(community).collect()),
        ];
        lists
            .into_iter()
            .filter(|(_, items)| !items.is_empty())
            .chain(self.peers.clone().map(|names| ("peers", names)))
    }

    /// Formats the policy as a TOML table for a node file.
    pub fn table(&self) -> String {
        let lines: String =
            self.keys().map(|(key, items)| format!("{key} = {items:?}\n")).collect();
        format!("{}\n{lines}", POLICY.title)
    }

    /// Formats the policy in the syntax that [`PolicySpec::from_flag`] parses.
    pub fn flag(&self) -> String {
        Vec::from_iter(self.keys().map(|(key, items)| format!("{key}={}", items.join("+"))))
            .join(",")
    }

    /// Reads `KEY=ITEM+ITEM,KEY=ITEM`.
    pub fn from_flag(text: &str) -> Result<PolicySpec, String> {
        const FORM: &str =
            "write it like prefixes=203.0.113.0/28,communities=65000:1+no-export,peers=r1";
        let pair = |pair: &str| {
            let (key, items) = pair.split_once('=')?;
            Some(format!(
                "{key} = {:?}",
                Vec::from_iter(items.split_terminator('+').map(str::trim))
            ))
        };
        let pairs: Vec<_> = text.split(',').map(pair).collect::<Option<_>>().ok_or(FORM)?;
        read_inline(&pairs.join(", "), &POLICY, policy)
    }
}

impl AnnounceSpec {
    /// Returns the prefixes that must not be announced to `peer`.
    pub fn withheld_from<'a>(&'a self, peer: &'a PeerSpec) -> impl Iterator<Item = &'a Prefix> {
        self.policies
            .iter()
            .filter(|policy| policy.excludes(peer))
            .flat_map(|policy| &policy.prefixes)
    }

    /// Returns the number of BGP peers to which `address` is not announced.
    pub fn excluded_peers(&self, address: IpAddr) -> usize {
        self.peers
            .iter()
            .filter(|peer| self.withheld_from(peer).any(|prefix| prefix.contains(address)))
            .count()
    }

    /// Whether the only peer is FRR on the director's own machine.
    pub fn has_local_peer(&self) -> bool {
        self.peers.iter().any(PeerSpec::is_local)
    }

    /// Finds the declared peer by its address or, failing that, by its interface.
    pub fn peer_at(&self, address: IpAddr, interface: &str) -> Option<&PeerSpec> {
        let by_address = self.peers.iter().find(|peer| peer.address == Some(address));
        by_address.or(self.peers.iter().find(|peer| peer.interface.as_deref() == Some(interface)))
    }
}

/// Parses a community of RFC 1997 or RFC 8092.
fn community(text: &str) -> Option<Vec<u32>> {
    let text = match text {
        "no-export" => "65535:65281",
        "no-advertise" => "65535:65282",
        _ => text,
    };
    let numbers: Vec<u32> =
        text.split(':').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    matches!(numbers[..], [0..=0xffff, 0..=0xffff] | [_, _, _]).then_some(numbers)
}

fn policy(table: &Table<'_, '_>) -> PolicySpec {
    let errors = table.report.count();
    let prefixes = table
        .prefixes("prefixes")
        .map(|all| Vec::from_iter(all.into_iter().map(|(prefix, _)| prefix)));
    let texts: Vec<String> = table.typed("communities").unwrap_or_default();
    let peers: Option<Vec<String>> = table.typed("peers");
    table.finish();
    let is_readable = table.report.count() == errors && !table.has_unknown_key();
    if prefixes.as_ref().is_some_and(|all| !(1..=MAX_ITEMS).contains(&all.len())) && is_readable {
        table.invalid(
            "prefixes",
            &format!("needs 1 to {MAX_ITEMS} prefixes"),
            "for example \"203.0.113.0/28\"",
        );
    }
    if texts.is_empty() && peers.is_none() && is_readable {
        table.invalid(
            "communities",
            "or `peers` must be set",
            "a policy without them has no effect",
        );
    } else if texts.iter().any(|text| community(text) == Some(vec![0xffff, 0])) {
        table.invalid(
            "communities",
            "contains 65535:0, which marks the routes of a draining director",
            "remove it",
        );
    } else if texts.len() > MAX_ITEMS {
        table.invalid("communities", &format!("has more than {MAX_ITEMS} items"), "remove some");
    } else if let Some(text) = texts.iter().find(|text| community(text).is_none()) {
        table.invalid(
            "communities",
            &format!("contains {text:?}, which is not a community"),
            "write two numbers up to 65535, such as 65000:1, three numbers, `no-export` or `no-advertise`",
        );
    }
    let communities = texts.iter().filter_map(|text| community(text)).collect();
    PolicySpec { prefixes: prefixes.unwrap_or_default(), communities, peers }
}

/// Reads the policies of `[announce]`.
pub(super) fn read(announce: &Table<'_, '_>, peers: &[PeerSpec]) -> Vec<PolicySpec> {
    let (tables, names) =
        (announce.tables("policy"), Vec::from_iter(peers.iter().map(PeerSpec::label)));
    if tables.len() > MAX_ITEMS {
        announce.invalid("policy", &format!("has more than {MAX_ITEMS} tables"), "merge some");
    } else if !tables.is_empty() && !announce.has("peer") {
        announce.invalid("policy", "needs [[announce.peer]]", "declare the routers");
    }
    let checked = |table| {
        let policy = policy(table);
        if let Some(name) = policy.peers.iter().flatten().find(|name| !names.contains(name)) {
            let hint = format!("this director's peers are {names:?}");
            table.invalid("peers", &format!("contains {name:?}, which is not declared"), hint);
        }
        policy
    };
    tables.iter().take(MAX_ITEMS).map(checked).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announce(flags: &[&str]) -> Result<AnnounceSpec, String> {
        let mut text = "kind = 'node'\nid = 'd1'\npeer-address = '192.0.2.9:7400'\ninterface = 'a'\n\
                        [announce]\nlocal-as = 1\npeer = [{ interface = 'a', as = 2 }, { interface = 'b', as = 2 }]\n".to_owned();
        for flag in flags {
            text += &PolicySpec::from_flag(flag)?.table();
        }
        Ok(crate::parse_node(&text, "node.toml")
            .map_err(|errors| format!("{errors:?}"))?
            .announce
            .unwrap())
    }

    #[test]
    fn every_matching_policy_applies() {
        let flags = [
            "prefixes=10.0.0.0/8+fd00::/8,communities=65535:1+4200000000:1:2",
            "prefixes=10.1.0.0/16,peers=a",
            "prefixes=10.1.1.0/24,peers=b",
            "prefixes=fd00::1/128,peers=",
        ];
        let spec = announce(&flags).unwrap();
        assert_eq!(Vec::from_iter(spec.policies.iter().map(PolicySpec::flag)), flags);
        let excluded = ["10.0.0.1", "10.1.0.1", "10.1.1.1", "fd00::1"]
            .map(|ip| spec.excluded_peers(ip.parse().unwrap()));
        assert_eq!(excluded, [0, 1, 2, 2]);
    }

    #[test]
    fn invalid_policy_is_refused_with_its_cause() {
        for (flag, cause) in [
            ("prefixes=10.0.0.1/8,peers=a", "invalid prefix"),
            ("prefixes=10.0.0.1", "no effect"),
            ("prefixes=10.0.0.1,communities=65535:0", "draining"),
            ("peers=a", "needs 1 to 64 prefixes"),
            ("prefixes=10.0.0.1,peers=a,b", "write it like"),
            ("prefixes=10.0.0.1,peers=c", "not declared"),
            ("prefixes=10.0.0.1,communities=65536:1", "not a community"),
            ("prefixes=10.0.0.1,communities=1:1)); accept", "not a community"),
        ] {
            let error = announce(&[flag]).unwrap_err();
            assert!(error.contains(cause), "{flag}: {error}");
        }
    }
}
