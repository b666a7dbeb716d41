//! Checks the local conditions that must hold before this director announces its routes and so attracts traffic.

use std::sync::Arc;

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

impl Readiness {
    /// Returns the local problems that prevent this director from announcing its routes.
    pub fn local_problems(&self) -> Vec<String> {
        let (mut problems, required) = (Vec::new(), self.node.spec.required_interfaces());
        let network = self.node.network.borrow().clone();
        let Some(cluster) = self.node.cluster() else {
            return vec!["no configuration yet".to_owned()];
        };
        match self.forwarder.get() {
            None => problems.push("the packet forwarder has not started".to_owned()),
            Some(forwarder) => {
                problems.extend(forwarder.failure());
                for (state, (_, link)) in
                    forwarder.interfaces().iter().zip(&network.links).take(required)
                {
                    problems
                        .extend(state.fault.clone().filter(|_| link.up && state.mode.is_none()));
                }
                let (tables, revision) = (forwarder.tables(), cluster.revision);
                if tables.revision != revision {
                    problems.push(format!("configuration revision {revision} is being applied"));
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
                    problems.push(
                        "no local port is known to be free until the store has caught up".into(),
                    );
                }
                // An unknown configuration key makes this director unready, because it would handle connections
                // differently from the others. Finding the key is slow with many backends, so search only if the tables
                // report an unknown key.
                if tables.has_unknown_keys {
                    problems.extend(format::unsupported_key(&cluster.spec));
                }
            }
        }
        match &self.lan {
            // A LAN needs no router.
            Some(lan) => {
                problems.extend(network.link_problems(required));
                problems.extend(lan::report::detachment(lan));
                problems.dedup();
            }
            None => {
                // The interfaces may be redundant uplinks, so ignore a failed link while clients and backends are still
                // reachable.
                let down = network.link_problems(required);
                let reaches_both = || {
                    (0..2).any(|f| network.has_default_route(f))
                        && !self.health.healthy_vips(&cluster).is_empty()
                };
                problems.extend(down.into_iter().filter(|_| !reaches_both()));
                problems.extend(network.problems(&cluster.vips(), required));
            }
        }
        if self.persistence.is_copying() {
            problems.push("the persistence entries of the other directors are being copied".into());
        }
        if cluster.is_placed() && self.load.is_copying() {
            problems.push("the session counts of the other directors are being copied".into());
        }
        match self.health.runner.unchecked() {
            0 => {}
            n => problems.push(format!("{n} backends have not been checked yet")),
        }
        match &*self.rule_problems.lock() {
            Some(missing) => problems.extend_from_slice(missing),
            None if self.node.spec.announce.is_none() => {}
            None => problems.push("the kernel's rules have not been read yet".to_owned()),
        }
        problems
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
