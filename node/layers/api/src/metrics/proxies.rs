//! Collects the metrics that a director has about proxies.

use holdfast_admin::ProxyCondition;
use holdfast_node_http::proxies::{Event, Unusable, group_names, status};

use super::scrape::Scrape;
use crate::features::Api;

/// Adds the metrics, if the cluster has a proxy or a proxy token.
pub(super) fn collect(api: &Api, out: &mut Scrape) {
    let Some(cluster) = api.node.cluster().filter(|cluster| !cluster.proxies.is_empty()) else {
        return;
    };
    let (all, behind) =
        (status::all(&api.proxies, &cluster), status::behind(&api.proxies, &cluster));
    for state in ProxyCondition::ALL {
        let count = all.iter().filter(|proxy| proxy.state == state).count();
        out.count("holdfast_proxies", &[&state.to_string()], count as u64);
    }
    for proxy in all.iter().filter(|proxy| proxy.address.is_some()) {
        let name = [proxy.name.as_str()];
        out.flag("holdfast_feed_connected", &name, proxy.connections.is_some());
        out.flag("holdfast_feed_behind", &name, behind.contains(&proxy.name));
        out.count("holdfast_feed_problems", &name, proxy.problems.len() as u64);
    }
    let unusable = Unusable::reported(&api.proxies.reports, &all);
    for group in group_names(&cluster.spec) {
        for (name, backend) in cluster.groups.get(group).into_iter().flat_map(|g| &g.backends) {
            let proxies = unusable.causes(backend.id).count() as u64;
            out.count("holdfast_backend_unusable", &[group, name], proxies);
        }
    }
    for &event in Event::ALL {
        out.count("holdfast_feed_events_total", &[event.label()], api.proxies.counted(event));
    }
}
