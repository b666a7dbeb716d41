//! Collects the metrics of the discovery sources.

use holdfast_node_backends::discovery::report::sources;
use holdfast_schema::cluster::ClusterState;

use super::scrape::Scrape;

/// Reports the metrics of every source.
pub fn collect(cluster: &ClusterState, out: &mut Scrape) {
    for source in sources(cluster) {
        let (group, name) = (source.group.as_str(), source.name.as_str());
        out.flag("holdfast_discovery_failing", &[group, name], source.error.is_some());
        for (state, count) in [
            ("listed", source.backends),
            ("vanished", source.vanished),
            ("left_out", source.left_out),
        ] {
            out.count("holdfast_discovery_backends", &[group, name, state], count.into());
        }
    }
}
