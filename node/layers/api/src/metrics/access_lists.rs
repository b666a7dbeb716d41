//! Collects the number of packets that each listener's `allow` and `deny` lists have dropped.

use holdfast_node_traffic::forward::Forwarder;

use super::scrape::Scrape;

/// Adds the metric of every listener that has a list.
pub fn collect(forwarder: &Forwarder, out: &mut Scrape) {
    let tables = forwarder.tables();
    match forwarder.denied_packets() {
        Ok(denied) => {
            for (listener, packets) in denied {
                if let Some(listener) = tables.listener_by_id(listener) {
                    out.count("holdfast_listener_denied_packets_total", &[&listener.name], packets);
                }
            }
        }
        Err(error) => tracing::warn!(%error, "cannot read the counters of the access lists"),
    }
}
