//! Collects the metrics of the owners.

use std::collections::BTreeSet;

use holdfast_schema::cluster::ClusterState;

use super::scrape::Scrape;

/// Reports each owner's numbers of services, VIPs and listeners, and its limit on listeners.
pub fn collect(cluster: &ClusterState, out: &mut Scrape) {
    for owner in cluster.owner_names() {
        let (services, grant) = (cluster.services.of(owner), cluster.spec.owner(owner));
        let vips: BTreeSet<_> = services.clone().flat_map(|(_, service)| &service.vips).collect();
        for (name, count) in [
            ("holdfast_owner_services", services.count()),
            ("holdfast_owner_vips", vips.len()),
            ("holdfast_owner_listeners", cluster.services.listeners_of(owner)),
            ("holdfast_owner_max_listeners", grant.map_or(0, |grant| grant.max_listeners as usize)),
        ] {
            out.count(name, &[owner], count as u64);
        }
    }
}
