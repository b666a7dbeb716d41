//! Selects the nodes that run directors.
//!
//! The selection spreads the directors over the zones, and prefers nodes without taints. If a node is unready or lacks
//! its director and no other node is free, its director stays a member, unless the others then lack a majority. The API
//! server breaks that tie, and the node joins again after its return. The director of a deleted node is removed. The
//! director of an excluded node is drained and removed, and cleans its node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{Entry, MemberList, PENDING, State};
use crate::core::objects::Node;
use crate::core::options::Options;

/// The label that the directors' DaemonSet selects. Its value names the installation.
pub const DIRECTOR: &str = "holdfast.internal/director";

const ZONE: &str = "topology.kubernetes.io/zone";

/// The state of the label [`DIRECTOR`] on a node.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Label {
    None,
    Director,
    /// A label of another installation.
    Foreign,
}

/// The facts about a node on which the selection depends.
#[derive(Clone, PartialEq, Debug)]
pub struct Candidate {
    pub address: Option<IpAddr>,
    pub pod_address: Option<IpAddr>,
    pub zone: Option<String>,
    pub label: Label,
    pub folder: Option<String>,
    pub is_ready: bool,
    pub is_cordoned: bool,
    pub is_tainted: bool,
    pub is_excluded: bool,
}

pub type Candidates = BTreeMap<String, Candidate>;

impl Candidate {
    pub fn new(mut node: Node, options: &Options, installation: &str) -> (String, Candidate) {
        let label = match node.labels.get(DIRECTOR) {
            None => Label::None,
            Some(value) if value == installation => Label::Director,
            Some(_) => Label::Foreign,
        };
        let is_windows = node.labels.get("kubernetes.io/os").is_some_and(|os| os != "linux");
        let (zone, is_tainted) = (node.labels.get(ZONE).cloned(), node.is_tainted);
        let is_cordoned = node.is_cordoned || node.is_last_resort;
        let is_name =
            |folder: &String| !folder.is_empty() && folder.chars().all(|c| c.is_ascii_hexdigit());
        let folder = node.director_folder.take().filter(is_name);
        let pod_address = node.internal.first().or(node.external.first()).copied();
        options.adapt(&mut node);
        let address = node.internal.first().or(node.external.first()).copied();
        let is_excluded = node.is_excluded || is_windows || label == Label::Foreign;
        (
            node.name,
            Candidate {
                address,
                pod_address,
                zone,
                label,
                folder,
                is_ready: node.is_ready,
                is_cordoned,
                is_tainted,
                is_excluded,
            },
        )
    }
}

impl MemberList {
    fn staying(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.nodes.iter().filter(|(_, entry)| entry.state != State::Leaving)
    }

    fn count_in(&self, zone: &Option<String>) -> usize {
        self.staying().filter(|(_, entry)| entry.zone == *zone).count()
    }

    /// Updates the entries, so that `count` nodes in as many zones as possible run directors. `overdue` has the nodes that
    /// lack their director or have recently lost their place for that reason, and `new_folder` returns a random name.
    pub fn select(
        &mut self,
        nodes: &Candidates,
        overdue: &BTreeSet<String>,
        count: usize,
        mut new_folder: impl FnMut() -> String,
    ) {
        if self.nodes.is_empty() {
            let running = nodes.iter().filter(|(_, node)| node.label == Label::Director);
            self.nodes.extend(running.filter_map(|(name, node)| {
                let entry = Entry {
                    address: node.address?,
                    pod_address: node.pod_address,
                    zone: None,
                    folder: node.folder.clone()?,
                    state: State::Serving,
                    is_member: false,
                    missed: None,
                };
                Some((name.clone(), entry))
            }));
        }
        self.nodes.retain(|name, entry| {
            let Some(node) = nodes.get(name) else { return false };
            (entry.address, entry.zone) =
                (node.address.unwrap_or(entry.address), node.zone.clone());
            entry.pod_address = node.pod_address.or(entry.pod_address);
            entry.state = match entry.state == State::Leaving || node.is_excluded {
                true => State::Leaving,
                false if node.is_cordoned => State::Cordoned,
                false => State::Serving,
            };
            // Without a cluster, no director could remove the entry, and the others would wait for its node.
            self.has_cluster || entry.state != State::Leaving
        });
        if self.nodes.is_empty() {
            (self.has_cluster, self.problem) = (false, Some(PENDING.to_owned()));
            // The directors of an earlier list must have stopped before a new cluster claims their addresses.
            if nodes.values().any(|node| node.is_ready && node.label == Label::Director) {
                return;
            }
        }
        for name in overdue {
            self.give_up(name, nodes, overdue);
        }
        // The pool has one LIP more than `count`.
        while self.nodes.len() <= count
            && let Some((name, node, address)) = self.best_addition(nodes, overdue)
        {
            let is_steady = self.has_cluster
                && self
                    .nodes
                    .iter()
                    .all(|(name, entry)| entry.state == State::Serving && nodes[name].is_ready);
            let is_crowded =
                |entry: &Entry| self.count_in(&entry.zone) >= self.count_in(&node.zone) + 2;
            let serving = self.nodes.values().filter(|entry| entry.state == State::Serving);
            if serving.count() >= count && !(is_steady && self.nodes.values().any(is_crowded)) {
                break;
            }
            let entry = Entry {
                address,
                pod_address: node.pod_address,
                zone: node.zone.clone(),
                folder: new_folder(),
                state: State::Serving,
                is_member: false,
                missed: Some(0),
            };
            self.nodes.insert(name.clone(), entry);
        }
        while self.staying().count() > count {
            let rank = |(name, entry): &(&String, &Entry)| {
                (
                    !nodes[*name].is_ready,
                    entry.state == State::Cordoned,
                    self.count_in(&entry.zone),
                    nodes[*name].is_tainted,
                )
            };
            let worst =
                self.staying().max_by_key(rank).map(|(name, _)| name.clone()).unwrap_or_default();
            self.nodes.entry(worst).and_modify(|entry| entry.state = State::Leaving);
        }
    }

    /// Takes the place of a node without a director, if another node can have it or the other directors wait for it. A
    /// node that has never joined loses it in any case, because its unready pod would block every upgrade.
    fn give_up(&mut self, name: &str, nodes: &Candidates, overdue: &BTreeSet<String>) {
        let Some(was_member) = self.nodes.get(name).map(|entry| entry.is_member) else { return };
        // The list must keep a running member, because only that member can continue the cluster.
        let continues = |(other, entry): (&String, &Entry)| {
            let may_stay = entry.state != State::Leaving || !was_member;
            let runs = nodes[other].is_ready && entry.missed.is_none();
            runs && may_stay && entry.is_member == self.has_cluster
        };
        if !self.nodes.iter().any(continues) {
            return;
        }
        if !self.has_cluster {
            self.nodes.remove(name);
        } else if !was_member || self.lacks_majority || self.best_addition(nodes, overdue).is_some()
        {
            self.nodes.entry(name.to_owned()).and_modify(|entry| entry.state = State::Leaving);
        }
    }

    fn best_addition<'n>(
        &self,
        nodes: &'n Candidates,
        overdue: &BTreeSet<String>,
    ) -> Option<(&'n String, &'n Candidate, IpAddr)> {
        let usable = nodes.iter().filter_map(|(name, node)| {
            let address = node.address?;
            let fits = |(other, entry): (&String, &Entry)| {
                other != name
                    && entry.address != address
                    && entry.address.is_ipv4() == address.is_ipv4()
            };
            let is_free = node.is_ready
                && !node.is_cordoned
                && !node.is_excluded
                && node.label == Label::None
                && !overdue.contains(name);
            (is_free && self.nodes.iter().all(fits)).then_some((name, node, address))
        });
        usable.max_by_key(|(name, node, _)| {
            Reverse((self.count_in(&node.zone), node.is_tainted, *name))
        })
    }

    /// The nodes whose label must change, with the new label.
    pub fn label_changes<'n>(
        &self,
        nodes: &'n Candidates,
    ) -> impl Iterator<Item = (&'n String, Label)> {
        nodes.iter().filter_map(|(name, node)| match (node.label, self.nodes.contains_key(name)) {
            (Label::None, true) => Some((name, Label::Director)),
            (Label::Director, false) => Some((name, Label::None)),
            _ => None,
        })
    }
}
