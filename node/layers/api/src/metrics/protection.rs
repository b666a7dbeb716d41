//! Collects the metrics of unprotected connections.

use holdfast_node_routing::outages::unprotected;

use super::scrape::Scrape;
use crate::features::Api;

/// Adds the metrics.
pub fn collect(api: &Api, out: &mut Scrape) {
    let Some(cluster) = api.node.cluster() else { return };
    let found =
        [api.outages.own_unprotected(&cluster), unprotected::of_listeners(&cluster)].concat();
    for reason in unprotected::labels() {
        out.flag(
            "holdfast_unprotected",
            &[reason],
            found.iter().any(|entry| entry.reason == reason),
        );
    }
    out.flag("holdfast_isolated", &[], api.node.store.protection().is_some_and(|p| p.is_isolated));
    let sessions =
        api.forwarder.get().map_or(0, |forwarder| forwarder.sessions().commits().unprotected());
    out.count("holdfast_sessions_unprotected", &[], sessions);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::names;

    #[test]
    fn description_lists_every_reason() {
        let metric = names::all().into_iter().find(|m| m.name == "holdfast_unprotected").unwrap();
        assert_eq!(unprotected::labels().find(|reason| !metric.help.contains(*reason)), None);
    }
}
