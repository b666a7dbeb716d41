//! Checks each router's packet delivery separately, and reports the routers' status. This module does no I/O.
//!
//! A *path* consists of one [uplink](Router::is_uplink) for each family, plus the gateways that are not uplinks. Those
//! gateways might lead only to backends, so they are not checked on their own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_admin::{FindingKind, RouterStatus};
use holdfast_config::{AnnounceSpec, PeerSpec};
use holdfast_node_cluster::text::list;
use holdfast_node_os::bird::Exported;
use holdfast_node_os::netlink::hops::Condition;
use holdfast_node_os::netlink::network::Network;

use super::delivery::{Delivery, Probe, Router, Targets, Traffic, family};
use super::report::{Fault, Report};

pub(super) const GATEWAY_REMEDY: &str = "check the gateway's address, the VLAN and the cabling";

#[derive(Default)]
struct Path {
    delivery: Delivery,
    targets: Targets,
    /// The number of probes in the current round.
    probes: usize,
}

/// The probe results for each path, keyed by the path's uplink routers.
#[derive(Default)]
pub struct Paths(BTreeMap<Vec<Router>, Path>);

impl Paths {
    /// The probes of the next round.
    pub fn plan(&mut self, targets: &Targets) -> Vec<Probe> {
        let (mut before, mut probes) = (std::mem::take(&mut self.0), Vec::new());
        let uplink =
            |of, n| targets.routers.iter().filter(|r| r.is_uplink && family(r.source) == of).nth(n);
        for n in (0..).take_while(|n| *n == 0 || uplink(0, *n).or(uplink(1, *n)).is_some()) {
            let uplinks = Vec::from_iter((0..2).filter_map(|of| uplink(of, n)).cloned());
            let is_other =
                |r: &&Router| !r.is_uplink && (n == 0 || uplink(family(r.source), n).is_some());
            let routers =
                uplinks.iter().chain(targets.routers.iter().filter(is_other)).cloned().collect();
            // Find the addresses that this director announces to none of its working uplinks. They are probed through
            // all routers, because another director is expected to announce them.
            let is_unannounced =
                |ip: &IpAddr| !targets.routers.iter().any(|r| r.is_uplink && r.receives(ip));
            let mut targets = Targets { routers, ..targets.clone() };
            for addresses in [
                &mut targets.vips,
                &mut targets.lips,
                &mut targets.other_lips,
                &mut targets.standby,
            ] {
                addresses.retain(|ip| {
                    uplinks.iter().all(|r| family(r.source) != family(*ip) || r.receives(ip))
                        || is_unannounced(ip)
                });
            }
            self.0.insert(
                uplinks.clone(),
                Path { targets, ..before.remove(&uplinks).unwrap_or_default() },
            );
        }
        for path in self.0.values_mut() {
            let planned = path.delivery.plan(&path.targets);
            path.probes = planned.len();
            probes.extend(planned);
        }
        probes
    }

    /// Records the results of the planned probes, and adds the faults to a report.
    pub fn record(
        &mut self,
        mut results: &[(Probe, bool)],
        traffic: &Traffic,
        report: &mut Report,
    ) {
        for path in self.0.values_mut() {
            path.delivery.record(
                &path.targets,
                results.split_off(..path.probes).unwrap_or_default(),
                traffic,
            );
        }
        let (mut findings, mut warnings) = (BTreeSet::new(), BTreeSet::new());
        for (uplinks, Path { delivery, targets, .. }) in &self.0 {
            let undelivered =
                |all: &[IpAddr]| all.iter().copied().filter(|ip| !self.any_delivers(ip)).collect();
            let (vips, lips) = (undelivered(&targets.vips), undelivered(&targets.lips));
            for vip in targets.vips.iter().filter(|vip| delivery.is_lost(vip)) {
                report.undelivered.insert(*vip, self.any_delivers(vip));
            }
            findings.extend(delivery.findings(&Targets { vips, lips, ..Targets::default() }));
            warnings.extend(delivery.warnings());
            report.has_stateful_path |= delivery.has_stateful_path();
            let is_lost = |ip: &&IpAddr| delivery.delivers(ip) == Some(false);
            for router in uplinks {
                for (kind, noun, all) in [
                    (FindingKind::VipUndelivered, "VIP", &targets.vips),
                    (FindingKind::LipUndelivered, "LIP", &targets.lips),
                ] {
                    let lost = all
                        .iter()
                        .filter(is_lost)
                        .filter(|ip| router.receives(ip) && self.any_delivers(ip));
                    let lost = Vec::from_iter(lost);
                    findings.extend((!lost.is_empty()).then(|| {
                        let message = format!(
                            "{router} does not deliver {noun} {}, but another router does",
                            list(&lost)
                        );
                        Fault::new(
                            kind,
                            message,
                            "compare the routers' policies and filters, also for ICMP echo",
                        )
                    }));
                }
            }
            for standby in targets.standby.iter().filter(is_lost) {
                let mut lips = targets.lips.iter().filter(|lip| family(**lip) == family(*standby));
                if lips.any(|lip| delivery.delivers(lip) == Some(true)) {
                    warnings.insert(Fault::new(
                        FindingKind::Routes,
                        format!("a router rejects standby routes, such as that for {standby}: connections will hang when a director leaves"),
                        "let the routers accept the whole LIP pool, also with a prepended AS path",
                    ));
                }
            }
        }
        report.findings.extend(findings);
        report.cautions.extend(warnings);
    }

    fn any_delivers(&self, address: &IpAddr) -> bool {
        self.0.values().any(|path| path.delivery.delivers(address) == Some(true))
    }

    /// Whether an uplink delivers packets for all VIPs and for this director's LIPs.
    fn delivers(&self, gateway: IpAddr, interface: &str) -> Option<bool> {
        let all = self.0.iter().flat_map(|(uplinks, path)| uplinks.iter().map(move |r| (r, path)));
        let own =
            all.filter(|(router, _)| router.gateway == gateway && router.interface == interface);
        own.flat_map(|(router, Path { delivery, targets, .. })| {
            let addresses = targets.vips.iter().chain(&targets.lips);
            addresses
                .filter(|ip| router.receives(ip))
                .filter(|ip| !delivery.is_filtered(ip) || self.any_delivers(ip))
                .filter_map(|ip| delivery.delivers(ip))
        })
        .min()
    }

    /// Describes each BGP peer, and adds warnings about lost redundancy.
    pub fn describe(
        &self,
        network: &Network,
        bird: &Exported,
        announce: &AnnounceSpec,
        report: &mut Report,
    ) {
        let learns_routes = announce.manages_routes
            && announce.peers.iter().map(PeerSpec::sends_default).min() == Some(true);
        let defaults = || network.hops.gateways.iter().filter(|(_, gateway)| gateway.is_default());
        let routes = network.hops.table.iter().rev().take_while(|(prefix, _)| prefix.length() == 0);
        let first = routes
            .filter(|(_, route)| route.hop().is_some())
            .min_by_key(|(prefix, _)| family(prefix.address()));
        let used = first.map_or(&[][..], |(_, route)| route.hops());
        for ((address, interface), established) in &bird.routers {
            let on_link = || network.hops.route(*address).hop().map(|hop| usize::from(hop.port()));
            let named = |name: &String| network.links.iter().position(|(other, _)| other == name);
            let port = interface.as_ref().map_or_else(on_link, named);
            let (name, link) =
                port.and_then(|port| network.links.get(port)).cloned().unwrap_or_default();
            let own =
                || defaults().filter(|(key, g)| key.0 == link.index && g.peer == Some(*address));
            let hops = used.iter().filter(|h| {
                Some(h.port().into()) == port && own().any(|(_, g)| g.mac == Some(h.dst_mac))
            });
            let bfd = bird.bfd.iter().find(|s| {
                s.neighbor == *address && interface.as_ref().is_none_or(|i| *i == s.interface)
            });
            if learns_routes && *established && own().next().is_none() {
                report.cautions.push(Fault::new(
                    FindingKind::Routes,
                    format!("router {address} on {name} sends no default route, or a worse one than the others"),
                    "repair the router's own uplinks; if it has no default route by design, use \
                     `holdfast router-config --originate`",
                ));
            }
            report.routers.push(RouterStatus {
                director: String::new(),
                name: announce.peer_at(*address, &name).and_then(|peer| peer.name.clone()),
                address: *address,
                established: *established,
                bfd_up: bfd.map(|session| session.is_up()),
                delivers: own().filter_map(|((_, ip), _)| self.delivers(*ip, &name)).min(),
                sent_percent: (100 * hops.count() / used.len().max(1)) as u8,
                interface: name,
            });
        }
        let has_twin = |a: &RouterStatus| {
            let is_twin = |b: &RouterStatus| {
                b.established
                    && b.interface == a.interface
                    && family(b.address) == family(a.address)
            };
            report.routers.iter().any(|b| b.address != a.address && is_twin(b))
        };
        let is_sole = |r: &&RouterStatus| {
            r.sent_percent == 100 && defaults().all(|(_, g)| g.peer == Some(r.address))
        };
        for router in
            report.routers.iter().filter(is_sole).filter(|r| !learns_routes && has_twin(r))
        {
            let address = router.address;
            report.cautions.push(Fault::new(
                FindingKind::Routes,
                format!(
                    "router {address} is the only default gateway: its failure stops all traffic"
                ),
                "give the default route a next hop for each router",
            ));
        }
        for (name, _) in network.links.iter().filter(|(name, link)| network.is_replaced(name, link))
        {
            report.cautions.push(Fault::new(
                FindingKind::Interface,
                format!("interface {name} has no link; another uplink carries its traffic"),
                "bring the interface up, and check its cable",
            ));
        }
        let silent =
            defaults().filter(|(_, g)| g.condition == Condition::Unresolved && !g.blocks_route);
        for ((_, ip), _) in silent {
            report.cautions.push(Fault::new(
                FindingKind::Routes,
                format!("the router ({ip}) does not answer; another gateway carries its traffic"),
                GATEWAY_REMEDY,
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::delivery::Test;
    use super::super::delivery::tests::{router, targets};
    use super::*;

    /// Runs ten rounds of probes through two IPv4 routers while client traffic arrives, and returns the report.
    fn report(loses: impl Fn(String, u8) -> bool) -> Report {
        report_with_policy(&[], loses)
    }

    /// Like `report`, but the VIPs are not announced to the routers in `excluded`.
    fn report_with_policy(excluded: &[u8], loses: impl Fn(String, u8) -> bool) -> Report {
        let mut targets = Targets { standby: vec![[198, 51, 100, 9].into()], ..targets() };
        targets.routers.push(router(6, "192.0.2.2", "192.0.2.3"));
        for router in targets.routers.iter_mut().filter(|r| excluded.contains(&r.mac[0])) {
            router.withheld.push("203.0.113.0/24".parse().unwrap());
        }
        let traffic = Traffic {
            vips: targets.vips.iter().copied().filter(|_| excluded.len() < 2).collect(),
            replies: [false; 2],
        };
        let (mut paths, mut report) = (Paths::default(), Report::default());
        for _ in 0..10 {
            let is_lost = |p: &Probe| matches!(p.test, Test::Address(ip) if loses(ip.to_string(), p.router.mac[0]));
            let results =
                Vec::from_iter(paths.plan(&targets).iter().map(|p| (p.clone(), !is_lost(p))));
            report = Report::default();
            paths.record(&results, &traffic, &mut report);
        }
        report
    }

    #[test]
    fn either_router_is_reported_if_it_drops_a_vip() {
        assert_eq!(report(|_, _| false), Report::default());
        for (mac, router) in [(4, "192.0.2.1"), (6, "192.0.2.3")] {
            let found = report(|ip, through| ip == "203.0.113.10" && through == mac).findings;
            let expected = format!("router {router} on eth0 does not deliver VIP 203.0.113.10,");
            assert!(found.len() == 1 && found[0].message.starts_with(&expected), "{found:?}");
        }
    }

    #[test]
    fn limited_vip_is_an_outage_only_if_no_router_delivers_it() {
        let findings = |excluded: &[u8]| {
            report_with_policy(excluded, |ip, through| {
                ip == "203.0.113.10" && excluded.contains(&through)
            })
            .findings
        };
        assert_eq!(findings(&[6]), []);
        assert!(findings(&[4, 6])[0].message.contains("do not deliver VIP 203.0.113.10"));
    }

    #[test]
    fn standby_warning_requires_delivered_lips() {
        let rejected = report(|ip, _| ip == "198.51.100.9");
        assert!(
            rejected.findings.is_empty() && rejected.cautions[0].message.contains("standby routes")
        );
        let unrouted = report(|ip, _| ip.starts_with("198.51.100."));
        assert_eq!((unrouted.findings.len(), unrouted.cautions.len()), (1, 0));
    }
}
