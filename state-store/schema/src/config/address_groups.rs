//! Determines which VIPs have the same holder in LAN mode.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{ClusterSpec, ListenerSpec};

/// The default of `return-after`.
const RETURN_AFTER_MS: u32 = 30_000;

/// VIPs that move between directors together in LAN mode.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AddressGroup {
    /// The VIPs.
    pub vips: BTreeSet<IpAddr>,
    /// The directors that the listeners prefer. A valid configuration has at most one.
    pub preferred: BTreeSet<String>,
    /// The longest `return-after` among the listeners that have a preferred director.
    pub return_after_ms: u32,
}

/// Returns the listener's `address-group`, or its backend group if that key is not set. The boolean is true in the
/// first case. If two listeners return the same value, their VIPs belong to the same address group.
fn bond(listener: &ListenerSpec) -> Option<(&str, bool)> {
    let by_default = (!listener.group.is_empty()).then_some((listener.group.as_str(), false));
    listener.options.address_group.as_deref().map(|name| (name, true)).or(by_default)
}

impl ClusterSpec {
    /// The address groups of the declared listeners.
    pub fn address_groups(&self) -> Vec<AddressGroup> {
        AddressGroup::partition(self.listeners.iter())
    }
}

impl AddressGroup {
    /// Partitions the VIPs of some listeners into address groups, ordered by their lowest VIPs.
    pub fn partition<'l>(
        listeners: impl Iterator<Item = &'l ListenerSpec> + Clone,
    ) -> Vec<AddressGroup> {
        // A union-find structure, in which each VIP leads to a lower VIP of its group.
        let mut parents: BTreeMap<IpAddr, IpAddr> = BTreeMap::new();
        let root = |parents: &BTreeMap<IpAddr, IpAddr>, vip| {
            std::iter::successors(Some(vip), |vip| parents.get(vip).copied()).last().unwrap_or(vip)
        };
        let mut first_vips = BTreeMap::new();
        for listener in listeners.clone() {
            let Some(bond) = bond(listener) else { continue };
            let [a, b] = [listener.vip, *first_vips.entry(bond).or_insert(listener.vip)]
                .map(|vip| root(&parents, vip));
            parents.extend((a != b).then_some((a.max(b), a.min(b))));
            first_vips.insert(bond, a.min(b));
        }
        let mut groups: BTreeMap<IpAddr, AddressGroup> = BTreeMap::new();
        for ListenerSpec { vip, options, .. } in listeners {
            let group = groups.entry(root(&parents, *vip)).or_default();
            group.vips.insert(*vip);
            if let Some(director) = &options.preferred_holder {
                group.preferred.insert(director.clone());
                group.return_after_ms =
                    group.return_after_ms.max(options.return_after_ms.unwrap_or(RETURN_AFTER_MS));
            }
        }
        groups.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::Protocol;

    #[test]
    fn vips_are_joined_by_server_group_address_group_and_shared_vip() {
        let listener = |(n, group, address_group): (u8, &str, Option<&str>)| {
            let mut listener =
                ListenerSpec::new("l", [10, 0, 0, n].into(), 80, Protocol::Tcp, group);
            listener.options.address_group = address_group.map(str::to_owned);
            listener
        };
        let listeners = [
            (4, "web", None),
            (3, "mail", None),
            (2, "web", None),
            (2, "dns", None),
            (1, "dns", None),
            (5, "web", Some("mail")),
            (6, "db", Some("mail")),
        ];
        let spec =
            ClusterSpec { listeners: listeners.map(listener).into(), ..ClusterSpec::default() };
        let vips: Vec<Vec<IpAddr>> =
            spec.address_groups().into_iter().map(|g| Vec::from_iter(g.vips)).collect();
        let expected = [&[1, 2, 4][..], &[3], &[5, 6]];
        assert_eq!(
            vips,
            expected.map(|all| Vec::from_iter(all.iter().map(|n| IpAddr::from([10, 0, 0, *n]))))
        );
    }
}
