//! Decides which nodes run directors.
//!
//! The *member list* is stored in a Secret. The *selector* fills it from the Nodes ([`selection`]), and labels the nodes
//! for the directors' DaemonSet. The controller beside each director reports on it ([`presence`]), and copies the list to
//! it. The directors then drain, remove and admit each other.
//!
//! The Secret is `holdfast-kubernetes-members` by default, and also holds the secret with which the directors join. A
//! change of the range or of the count moves the LIPs.
//!
//! The directors' pods need the Pod Security level `privileged` for the host's network and for two host paths:
//! `/var/lib/holdfast-node` has the data, and `/run/holdfast-memory` the session database. With BGP, BIRD opens its
//! sessions itself, so it needs port 179 only for unnumbered routers.

pub mod presence;
pub mod ranges;
pub mod selection;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use holdfast_schema::config::check_name;
use serde::{Deserialize, Serialize};

use self::ranges::Pools;
use super::objects::Node;
use super::scope::shorten;

const PENDING: &str = "the directors have not applied the address range yet, which without BGP must lie in a subnet of the \
                       nodes; see their pods' logs";
const METRICS_PORT: u16 = 9_411;

/// The desired members and pools of the Holdfast cluster.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberList {
    /// The entries, by the name of the node.
    pub nodes: BTreeMap<String, Entry>,
    pub pools: Pools,
    /// Whether the listed nodes have formed their cluster.
    pub has_cluster: bool,
    /// Whether that cluster has no leader.
    pub lacks_majority: bool,
    /// The reason why the cluster does not have these pools, or cannot change.
    pub problem: Option<String>,
}

/// A node that runs a director.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub address: IpAddr,
    /// The address of the node's pods with a host network, at which the kubelet and Prometheus reach them.
    pub pod_address: Option<IpAddr>,
    pub zone: Option<String>,
    /// The random name of the data directory. A node that is selected again therefore ignores the data of its former member.
    pub folder: String,
    pub state: State,
    /// Whether the node's director has reported that it is a member.
    #[serde(default)]
    pub is_member: bool,
    /// A mark that the node has not cleared yet; see [`presence`].
    #[serde(default)]
    pub missed: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    Serving,
    Cordoned,
    /// The director is to be removed, which then deletes the entry. The directors' recovery is safe only because this
    /// state is final.
    Leaving,
}

impl MemberList {
    /// Replaces the pools. They count as a problem until the directors have applied them.
    pub fn set_pools(&mut self, pools: &Pools) {
        if self.pools != *pools {
            (self.pools, self.problem) = (pools.clone(), Some(PENDING.to_owned()));
        }
    }

    /// The reason why the installation does not serve `pools`.
    pub fn obstacle(&self, pools: &Pools) -> Option<String> {
        if self.pools != *pools {
            Some(PENDING.to_owned())
        } else if self.nodes.is_empty() {
            Some(format!(
                "no node is free to run a director; a node must be ready and uncordoned, match nodes.selector, and lack the label {}",
                Node::EXCLUDED
            ))
        } else {
            self.problem.clone()
        }
    }

    /// The directors' list of peers.
    pub fn peers(&self) -> String {
        let line = |entry: &Entry| match entry.state {
            State::Serving => format!("{}\n", entry.address),
            State::Cordoned => format!("{}=drained\n", entry.address),
            State::Leaving => format!("{}=leaving\n", entry.address),
        };
        self.nodes.values().map(line).collect()
    }

    /// The files that the directors read, by name: each node's own keys, and the list for directors of release 0.6.0.
    pub fn files(&self) -> BTreeMap<String, String> {
        let peers = self.nodes.values().map(|entry| format!("{}\n", entry.address));
        let mut files = BTreeMap::from([("peers".to_owned(), peers.collect())]);
        for (name, Entry { address, pod_address, zone, folder, .. }) in &self.nodes {
            // The metrics need no authentication, and the node's other addresses may be public.
            let mut keys = format!(
                "id = {:?}\ndata-dir = \"/var/lib/holdfast/{folder}\"\nmetrics-address = \"{}\"\ntranslates-vips = true\n",
                shorten(name),
                SocketAddr::new(pod_address.unwrap_or(*address), METRICS_PORT)
            );
            let zone = zone.iter().filter(|zone| check_name(zone).is_ok());
            keys.extend(zone.map(|zone| format!("failure-domain = {zone:?}\n")));
            files.insert(format!("node_{name}"), keys);
        }
        files
    }
}
