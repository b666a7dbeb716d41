//! Finds the outages of LAN mode.

use std::collections::BTreeMap;
use std::net::IpAddr;

use holdfast_admin::FindingKind;
use holdfast_node_cluster::text::list;
use holdfast_node_traffic::lan::Lan;
use holdfast_node_traffic::lan::frames::mac_text;
use holdfast_node_traffic::lan::report::{detachment, off_link};
use holdfast_node_traffic::lan::view::View;
use holdfast_schema::cluster::{ClusterState, DirectorId};

use super::report::Fault;

/// The number of rounds of the outage checks after which missing heartbeats are reported.
const UNHEARD_ROUNDS: u32 = 4;

/// The maximum number of foreign hosts that are reported as outages. The status lists all conflicts.
const MAX_FOREIGN_HOSTS: usize = 8;

/// Detects outages in LAN mode, and keeps state between rounds of detection.
#[derive(Default)]
pub struct Outages {
    /// The directors that the store reaches but the heartbeats do not, with the number of rounds.
    unheard: BTreeMap<DirectorId, u32>,
}

impl Outages {
    /// Runs one round.
    pub fn findings(&mut self, lan: Option<&Lan>, cluster: &ClusterState) -> Vec<Fault> {
        let mut findings = Vec::from_iter(mixed_modes(cluster));
        let Some((lan, settings)) = lan.and_then(|l| Some((l, l.settings()?))) else {
            return findings;
        };
        let view = lan.view();
        let mut add = |message: String, remedy: &str| {
            findings.push(Fault::new(FindingKind::Lan, message, remedy));
        };
        let unheard = settings.config.linked.difference(&view.alive);
        self.unheard = unheard.map(|id| (*id, self.unheard.get(id).map_or(1, |n| n + 1))).collect();
        let unheard = self.unheard.iter().filter(|(_, rounds)| **rounds >= UNHEARD_ROUNDS);
        let unheard = unheard.filter_map(|(id, _)| cluster.members.get(id).filter(|m| m.is_lan()));
        let unheard: Vec<&str> = unheard.map(|member| member.name.as_str()).collect();
        if let Some(cause) = detachment(lan) {
            add(
                format!("holds no address: {cause}"),
                "check the cable, the switch port and its VLAN",
            );
        } else if let Some(second) =
            settings.interfaces.get(lan.checked_link()).filter(|_| view.second_link_silent)
        {
            add(
                format!(
                    "holds addresses only as a last resort: no gateway or backend replies on {}",
                    second.name
                ),
                "check the cable, the switch port and its VLAN",
            );
        } else if !unheard.is_empty() {
            add(
                format!(
                    "exchanges no heartbeats on the LAN with {}, which is running",
                    list(&unheard)
                ),
                "connect the data interfaces of all directors to one LAN, and allow broadcasts of EtherType 0x88b5, or UDP to the port after that of `peer-address`",
            );
        }
        let outside =
            off_link(&settings, cluster.vips().into_iter().chain(cluster.lips.keys().copied()));
        if !outside.is_empty() {
            add(
                format!(
                    "cannot hold {}, which no data interface has in its subnet",
                    list(&outside)
                ),
                "restore the interface of that subnet, or choose VIPs and `lip-pool` from a data interface's subnet, or correct the interface's address",
            );
        }
        findings.extend(conflicts(&view));
        findings
    }
}

fn mixed_modes(cluster: &ClusterState) -> Option<Fault> {
    let names = |lan: bool| -> Vec<&str> {
        cluster.members.values().filter(|m| m.is_lan() == lan).map(|m| m.name.as_str()).collect()
    };
    let (lan, others) = (names(true), names(false));
    (!lan.is_empty() && !others.is_empty()).then(|| {
        Fault::new(
            FindingKind::Lan,
            format!("LAN mode is set on {}, but not on {}", list(&lan), list(&others)),
            "give all directors the same `mode` in `[announce]`, and restart those that change",
        )
    })
}

/// One finding for each foreign host and each consequence.
fn conflicts(view: &View) -> Vec<Fault> {
    let mut hosts: BTreeMap<_, Vec<IpAddr>> = BTreeMap::new();
    for (address, view) in &view.addresses {
        if let Some(mac) = view.foreign {
            hosts.entry((mac, view.holder.is_some())).or_default().push(*address);
        }
    }
    let finding = |((mac, held), addresses): (_, Vec<IpAddr>)| {
        let (mac, addresses) = (mac_text(mac), list(&addresses));
        let message = if held {
            format!("host {mac} also answers for {addresses}, which a director holds")
        } else {
            format!("host {mac} answers for {addresses}, so no director takes over")
        };
        let remedy = "remove the address from that host, or put a free address into the output of `holdfast config \
                      show`, and `holdfast apply` it; a backend with direct server return needs `holdfast-backend`, which stops it from answering";
        Fault::new(FindingKind::AddressConflict, message, remedy)
    };
    hosts.into_iter().take(MAX_FOREIGN_HOSTS).map(finding).collect()
}
