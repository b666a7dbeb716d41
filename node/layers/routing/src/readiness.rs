//! Checks the local conditions that must hold before this director announces its routes and so attracts traffic.

use std::sync::Arc;

use holdfast_admin::{Finding, FindingKind};
use holdfast_node_backends::health::service::Health;
use holdfast_node_cluster::{Node, format};
use holdfast_node_os::clock::{TICK, next_tick};
use holdfast_node_os::netlink::Netlink;
use holdfast_node_os::netlink::rules::{Rules, blackhole_prefixes, covers_lips};
use holdfast_node_traffic::forward::ForwarderCell;
use holdfast_node_traffic::lan::{self, Lan};
use holdfast_node_traffic::load::Load;
use holdfast_node_traffic::persistence::service::Persistence;
use holdfast_node_traffic::ports;
use holdfast_schema::cluster::{Member, MemberState};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::standby;

/// Handles to the daemon's components that determine whether this director is ready.
pub struct Readiness {
    /// The state that all features share.
    pub node: Arc<Node>,
    /// The packet forwarder, once it runs.
    pub forwarder: ForwarderCell,
    /// The exchange of bindings.
    pub persistence: Arc<Persistence>,
    /// The exchange of session counts.
    pub load: Arc<Load>,
    /// Present in LAN mode.
    pub lan: Option<Arc<Lan>>,
    /// The backends' health.
    pub health: Arc<Health>,
    /// Descriptions of the routing rules and blackhole routes that are missing. `None` until they have been read.
    pub rule_problems: Mutex<Option<Vec<String>>>,
}

/// The local conditions that prevent this director from announcing its routes.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Blockers {
    /// Descriptions of all conditions, including those that end by themselves.
    pub reasons: Vec<String>,
    /// The conditions that are faults. They have no subject yet.
    pub faults: Vec<Finding>,
    /// Whether the only condition is that no route leads through a gateway.
    pub lacks_only_route: bool,
}

impl Blockers {
    /// Adds faults of one kind, which have the same remedy.
    pub fn add(
        &mut self,
        kind: FindingKind,
        faults: impl IntoIterator<Item = String>,
        remedy: &str,
    ) {
        for fault in faults {
            if !self.reasons.contains(&fault) {
                self.faults.push(kind.problem("", &fault, remedy));
                self.reasons.push(fault);
            }
        }
    }
}

const LINK_REMEDY: &str = "bring the interface up, and check its cable";

impl Readiness {
    /// Returns the local conditions that prevent this director from announcing its routes.
    pub fn blockers(&self) -> Blockers {
        let (mut found, required) = (Blockers::default(), self.node.spec.required_interfaces());
        let network = self.node.network.borrow().clone();
        let Some(cluster) = self.node.cluster() else {
            found.reasons.push("no configuration yet".to_owned());
            return found;
        };
        match self.forwarder.get() {
            None => found.reasons.push("the packet forwarder has not started".to_owned()),
            Some(forwarder) => {
                let remedy = "restart holdfastd; `journalctl -u holdfastd` has the details";
                found.add(FindingKind::NotReady, forwarder.failure(), remedy);
                for (state, (_, link)) in
                    forwarder.interfaces().iter().zip(&network.links).take(required)
                {
                    found.add(
                        FindingKind::Interface,
                        state.fault.clone().filter(|_| link.up && state.mode.is_none()),
                        "run `holdfast doctor` on its machine, which checks the driver, the MTU and other XDP programs",
                    );
                }
                let (tables, revision) = (forwarder.tables(), cluster.revision);
                if tables.revision != revision {
                    found
                        .reasons
                        .push(format!("configuration revision {revision} is being applied"));
                }
                // A lack of local ports makes this director unready only if another active director has ports. Another
                // director is assumed to have ports if its store has caught up.
                let has_ports = |other: &Member| {
                    Some(other.id) != self.node.me()
                        && other.state == MemberState::Active
                        && self.node.summaries.get(other.id).is_some_and(|s| s.caught_up)
                };
                if ports::is_lacking(&cluster, tables.ports())
                    && cluster.members.values().any(has_ports)
                {
                    found.reasons.push(
                        "no local port is known to be free until the store has caught up".into(),
                    );
                }
                // An unknown configuration key makes this director unready, because it would handle connections
                // differently from the others. Finding the key is slow with many backends, so search only if the tables
                // report an unknown key.
                if tables.has_unknown_keys {
                    let remedy = "upgrade holdfastd, or remove that key";
                    found.add(
                        FindingKind::Configuration,
                        format::unsupported_key(&cluster.spec),
                        remedy,
                    );
                }
            }
        }
        let mut missing_routes = 0;
        match &self.lan {
            // A LAN needs no router.
            Some(lan) => {
                found.add(FindingKind::Interface, network.link_problems(required), LINK_REMEDY);
                let remedy = "check the cable, the switch port and its VLAN";
                found.add(FindingKind::Lan, lan::report::detachment(lan), remedy);
            }
            None => {
                // The interfaces may be redundant uplinks, so ignore a failed link while clients and backends are still
                // reachable.
                let down = network.link_problems(required);
                let reaches_both = || {
                    (0..2).any(|f| network.has_default_route(f))
                        && !self.health.healthy_vips(&cluster).is_empty()
                };
                let down = down.into_iter().filter(|_| !reaches_both());
                found.add(FindingKind::Interface, down, LINK_REMEDY);
                let faults = network.problems(&cluster.vips(), required);
                let mut gateways = network.hops.gateways.values();
                let remedy = if gateways.any(|g| g.blocks_route && !g.is_resolved()) {
                    "check the gateway's address, the VLAN and the cabling"
                } else {
                    missing_routes = faults.len();
                    "with declared peers, see `birdc show protocols`; otherwise add a route to the router on the data interface"
                };
                found.add(FindingKind::Routes, faults, remedy);
            }
        }
        if self.persistence.is_copying() {
            found
                .reasons
                .push("the persistence entries of the other directors are being copied".into());
        }
        if cluster.is_placed() && self.load.is_copying() {
            found.reasons.push("the session counts of the other directors are being copied".into());
        }
        match self.health.runner.unchecked() {
            0 => {}
            n => found.reasons.push(format!("{n} backends have not been checked yet")),
        }
        match &*self.rule_problems.lock() {
            Some(missing) => found.add(
                FindingKind::Routes,
                missing.iter().cloned(),
                "run `systemctl restart holdfast-rules`, and stop any program that removes rules or routes, such as systemd-networkd",
            ),
            None if self.node.spec.announce.is_none() => {}
            None => found.reasons.push("the kernel's rules have not been read yet".to_owned()),
        }
        found.lacks_only_route = missing_routes > 0 && found.reasons.len() == missing_routes;
        found
    }

    /// Updates the blackhole routes to match the configuration, and restores the routing rule. `routing` is
    /// notified whenever the kernel's routes or rules may have changed.
    pub async fn watch_rules(self: Arc<Self>, netlink: Netlink, routing: Arc<Notify>) {
        let node = &self.node;
        let Some(announce) = &node.spec.announce else { return };
        let (rules, mut changed) = (Rules::from_spec(&node.spec, announce), node.store.cluster());
        loop {
            let mut failed = false;
            if let Some(cluster) = node.cluster() {
                let blackholes = blackhole_prefixes(
                    &cluster.vips(),
                    cluster
                        .lips
                        .keys()
                        .copied()
                        .chain(standby::addresses(&cluster, &node.spec))
                        .filter(|_| covers_lips(&node.spec)),
                );
                if let Err(error) = rules.sync_blackholes(&netlink, &blackholes).await {
                    tracing::warn!(%error, "cannot update the blackhole routes");
                }
                if let Err(error) = rules.install(&netlink).await {
                    tracing::debug!(%error, "cannot add the routing rule");
                }
                let problems = match rules.missing(&netlink, &blackholes).await {
                    Ok(missing) => missing,
                    Err(error) => vec![format!("the kernel's rules cannot be read: {error}")],
                };
                failed = !problems.is_empty();
                if self.rule_problems.lock().replace(problems.clone()) != Some(problems) {
                    node.notify();
                }
            }
            tokio::select! {
                Ok(()) = changed.changed() => {}
                // Pause after a notification, so that the kernel's state is not reread for every route that BIRD
                // installs.
                () = async { routing.notified().await; next_tick(TICK).await } => {}
                () = next_tick(TICK), if failed => {}
            }
        }
    }
}
