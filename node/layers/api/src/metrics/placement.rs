//! Collects the metrics of the shards' placement, and of this director's share of the session counts.

use holdfast_node_cluster::placement;

use super::scrape::Scrape;
use crate::features::Api;

pub(super) fn collect(api: &Api, out: &mut Scrape) {
    let Some(cluster) = api.node.cluster() else { return };
    let status = placement::status(&cluster, &api.node.store.groups());
    for (condition, groups) in [
        ("stored", status.directors.get(&api.node.spec.id).map_or(0, |own| own.groups)),
        ("moving", status.moving),
        ("lacking_copies", status.lacking_copies),
        ("majority_in_one_domain", status.majorities.values().sum()),
    ] {
        out.count("holdfast_placement_groups", &[condition], groups.into());
    }
    let Some(load) = api.forwarder.get().map(|forwarder| forwarder.sessions().load()) else {
        return;
    };
    for (name, listener) in &cluster.listeners {
        let Some(sessions) = load.listener_share(listener.id) else { return };
        out.count("holdfast_share_listener_sessions", &[name], sessions.into());
    }
    for (group_name, group) in &cluster.groups {
        for (name, backend) in &group.backends {
            let Some(sessions) = load.backend_share(backend.id) else { return };
            if sessions > 0 {
                out.count("holdfast_share_backend_sessions", &[group_name, name], sessions.into());
            }
        }
    }
}
