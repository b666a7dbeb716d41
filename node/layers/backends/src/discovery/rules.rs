//! Decides whether a discovered address can be a backend of a group. The same rules apply as for declared backends, but
//! a violation rejects only that address instead of the whole configuration.
//!
//! Some rules apply only to direct server return (DSR), in which packets reach the backend as the client sent them.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};

use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::{AddressFamily, GroupKind, GroupSpec, ListenerSpec, is_unicast};
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode::{Dnat, DsrL2, DsrTunnel, FullNat};

use super::answer::Family;

/// The rules for the backends of one group.
pub struct GroupRules<'c> {
    cluster: &'c ClusterState,
    needs_port: bool,
    vips: HashSet<IpAddr>,
    /// The families that a listener cannot reach, each with the reason.
    unreachable: Vec<(Family, String)>,
    /// The group's listeners with DSR.
    direct: Vec<&'c ListenerSpec>,
}

impl<'c> GroupRules<'c> {
    pub fn new(cluster: &'c ClusterState, group: &GroupSpec) -> GroupRules<'c> {
        let spec = &cluster.spec;
        // Proxies connect to backends from their own addresses, so their listeners add no rules.
        let listeners = spec.listeners.iter();
        let listeners = listeners.filter(|l| l.group == group.name && !l.protocol.is_proxied());
        let problem = |family: Family| {
            let has_lips =
                spec.lip_pool.iter().any(|prefix| Family::of(prefix.address()) == family);
            let reason = listeners.clone().find_map(|listener| match listener.mode {
                FullNat | DsrTunnel if !has_lips => {
                    Some("is of a family that `lip-pool` lacks".to_owned())
                }
                Dnat | DsrL2 if Family::of(listener.vip) != family => {
                    Some(format!("is of another family than the VIP of listener {}", listener.name))
                }
                _ => None,
            });
            Some((family, reason?))
        };
        GroupRules {
            cluster,
            needs_port: group.kind == GroupKind::Virtual,
            vips: cluster.all_listeners().map(|listener| listener.vip).collect(),
            unreachable: [Family::Ipv4, Family::Ipv6].into_iter().filter_map(problem).collect(),
            direct: listeners
                .filter(|listener| matches!(listener.mode, DsrL2 | DsrTunnel))
                .collect(),
        }
    }

    /// The families that a DNS source looks up. If no family is usable, `auto` selects both, so that the addresses are
    /// reported with the reason.
    pub fn families(&self, setting: AddressFamily) -> Vec<Family> {
        match (setting, &self.unreachable[..]) {
            (AddressFamily::Ipv4, _) | (AddressFamily::Auto, [(Family::Ipv6, _)]) => {
                vec![Family::Ipv4]
            }
            (AddressFamily::Ipv6, _) | (AddressFamily::Auto, [(Family::Ipv4, _)]) => {
                vec![Family::Ipv6]
            }
            (AddressFamily::Auto, _) => vec![Family::Ipv4, Family::Ipv6],
        }
    }

    /// The reason why the address cannot be a backend, as the predicate of a sentence.
    pub fn objection(&self, address: SocketAddr) -> Option<String> {
        let (ip, port) = (address.ip(), address.port());
        if !is_unicast(ip) {
            return Some("is not a usable unicast address".to_owned());
        }
        if self.vips.contains(&ip) || self.cluster.spec.vip_pools().any(|pool| pool.contains(ip)) {
            return Some("is a VIP".to_owned());
        }
        if self.cluster.spec.lip_pool.iter().any(|prefix| prefix.contains(ip)) {
            return Some("is in the LIP pool".to_owned());
        }
        if self.needs_port && port == 0 {
            return Some("has no port, but the group is of kind virtual".to_owned());
        }
        if let Some((_, reason)) =
            self.unreachable.iter().find(|(family, _)| *family == Family::of(ip))
        {
            return Some(reason.clone());
        }
        self.direct_objection(ip, port)
    }

    fn direct_objection(&self, ip: IpAddr, port: u16) -> Option<String> {
        let first = self.direct.first()?;
        if let Some(listener) =
            self.direct.iter().find(|listener| port != 0 && listener.ports().only() != Some(port))
        {
            return Some(format!(
                "has another port than listener {}, which does not change the port",
                listener.name
            ));
        }
        let mut members = self.cluster.members.values();
        let marker = holdfast_schema::cluster::translation_marker();
        let has_only_l2 = self.direct.iter().all(|listener| listener.mode == DsrL2);
        if let Some(member) = members.clone().find(|member| {
            member.connected.contains(&Prefix::host(ip))
                && !(has_only_l2 && member.connected.contains(&marker))
        }) {
            return Some(format!(
                "is on director {}, which cannot hold the VIP of listener {}",
                member.name, first.name
            ));
        }
        let listener = self.direct.iter().find(|listener| listener.mode == DsrL2)?;
        let member =
            members.find(|member| !member.connected.iter().any(|prefix| prefix.contains(ip)))?;
        Some(format!(
            "is not in a subnet of director {}, but listener {} has mode dsr-l2",
            member.name, listener.name
        ))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::ControlCommand;
    use holdfast_schema::config::{BackendSpec, parse_endpoint};
    use holdfast_state_store::control;

    use super::super::plan::tests::record;
    use super::*;

    #[test]
    fn rules_equal_those_for_declared_backends() {
        let addresses = [
            "10.0.0.5:80",
            "10.0.0.5:81",
            "10.0.0.5",
            "10.0.0.1:80",
            "10.7.0.5:80",
            "127.0.0.1:80",
            "0.0.0.0:80",
            "224.0.0.1:80",
            "203.0.113.10:80",
            "198.51.100.3:80",
            "[2001:db8::5]:80",
            "[fe80::1]:80",
            "[::ffff:10.0.0.5]:80",
        ];
        for mode in [FullNat, Dnat, DsrL2, DsrTunnel] {
            for (kind, dual_stack) in [(GroupKind::Default, false), (GroupKind::Virtual, true)] {
                let mut cluster = record().cluster;
                (cluster.spec.listeners[0].mode, cluster.spec.groups[0].kind) = (mode, kind);
                cluster
                    .spec
                    .lip_pool
                    .extend(dual_stack.then(|| "2001:db8:9::/120".parse::<Prefix>().unwrap()));
                let rules = GroupRules::new(&cluster, &cluster.spec.groups[0]);
                assert_eq!(rules.objection("10.0.0.5:80".parse().unwrap()), None);
                let reaches_ipv6 = dual_stack && matches!(mode, FullNat | DsrTunnel);
                assert_eq!(
                    rules.families(AddressFamily::Auto).contains(&Family::Ipv6),
                    reaches_ipv6
                );
                for address in addresses.map(|text| parse_endpoint(text).unwrap()) {
                    let mut spec = Box::new(cluster.spec.clone());
                    spec.groups[0].backends = vec![BackendSpec::new("b", address)].into();
                    let command =
                        ControlCommand::Configure { expected: cluster.revision, spec, force: None };
                    let (declared, discovered) =
                        (control::objection(&cluster, &command), rules.objection(address));
                    assert_eq!(
                        declared.is_some(),
                        discovered.is_some(),
                        "{mode:?} {address}: {declared:?}"
                    );
                }
            }
        }
    }
}
