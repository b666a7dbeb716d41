//! Chooses a subset of the nodes for each Service with the traffic policy `Cluster`, so that the total number of
//! backends stays within the limit.
//!
//! Each listener has a *share* of the cluster's backend limit: nine tenths of the free capacity, divided by the owner's
//! `max-listeners`. A listener without next hops uses as many nodes as its share allows, up to 32. If fewer than half
//! of them are ready, further nodes are added. The excess nodes are removed only when the backend limit blocks a
//! Service, and their connections then end at `drain-deadline`. With the policy `Local`, nodes without pods become
//! backups only if all nodes fit into the share.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use holdfast_schema::config::limits;

use super::Inputs;
use crate::core::objects::Node;

/// The maximum number of nodes for one Service. More nodes would add neither capacity nor redundancy.
const MAX_NODES: usize = 32;
const MIN_NODES: usize = 3;

/// The number of backends that each listener may have: an equal share of 90% of the owner's limit, but at least
/// `MIN_NODES`. The other 10% is left for the Services that need a backend for each pod.
pub fn quota(inputs: &Inputs<'_>) -> usize {
    let room = inputs.grant.max_backends.map_or(limits::BACKENDS, |room| room as usize);
    (room * 9 / 10 / inputs.grant.max_listeners.max(1) as usize).max(MIN_NODES)
}

/// Returns the nodes that are already in use (`chosen`), and adds nodes from `others` if too few are in use. A node in
/// use is removed only if the owner is close to its limit on backends, because removing a node ends its connections.
/// With `are_few`, `MIN_NODES` suffice.
pub fn choose<'n>(
    inputs: &Inputs<'_>,
    mut chosen: Vec<&'n Node>,
    others: impl Iterator<Item = &'n Node>,
    hosts: &BTreeSet<&str>,
    are_few: bool,
) -> Vec<&'n Node> {
    let size = if are_few { MIN_NODES } else { quota(inputs).min(MAX_NODES) };
    let is_fit = |node: &Node| node.is_ready && !node.is_last_resort && !node.is_excluded;
    // Nodes with pods come first. The hash spreads the Services over the other nodes.
    let rank = |node: &&Node| {
        let mut hasher = DefaultHasher::new();
        (&inputs.service.metadata.uid, &node.name).hash(&mut hasher);
        (node.is_excluded, !is_fit(node), !hosts.contains(&*node.name), hasher.finish())
    };
    if inputs.is_crowded {
        chosen.sort_by_cached_key(rank);
        chosen.truncate(size);
    }
    let missing = size.saturating_sub(chosen.iter().filter(|node| !node.is_excluded).count());
    let missing_fit =
        size.div_ceil(2).saturating_sub(chosen.iter().filter(|node| is_fit(node)).count());
    if missing + missing_fit > 0 {
        let mut others = Vec::from_iter(others.filter(|node| !node.is_excluded));
        others.sort_by_cached_key(rank);
        let needed = others
            .into_iter()
            .zip(0..)
            .filter(|(node, n)| *n < missing || *n < missing_fit && is_fit(node));
        chosen.extend(needed.map(|(node, _)| node));
    }
    chosen
}
