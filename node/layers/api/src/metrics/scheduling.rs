//! Collects the metrics of backup backends, slow start, connection limits, finite resources and session persistence.

use std::sync::atomic::Ordering;

use holdfast_director::load::Counted;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_routing::outages::resources;
use holdfast_schema::availability::RAMP_STEPS;

use super::scrape::Scrape;
use crate::features::Api;

/// Adds the metrics. A group or backend gets a series only if it uses the feature.
pub(super) fn collect(api: &Api, out: &mut Scrape) {
    let (Some(forwarder), Some(cluster)) = (api.forwarder.get(), api.node.cluster()) else {
        return;
    };
    let (tables, version) = (forwarder.tables(), api.health.current());
    for (name, group) in &cluster.groups {
        let mut backups = group.backends.values().filter(|backend| backend.spec.backup).peekable();
        if backups.peek().is_some() {
            let serves = backups
                .any(|backend| tables.backend(backend.id).is_some_and(|entry| entry.eligible()));
            out.flag("holdfast_group_on_backup", &[name], serves);
        }
        for (backend_name, backend) in &group.backends {
            let labels = [name.as_str(), backend_name];
            if group.spec.slow_start_ms > 0 {
                let step = version.transitions.ramp.get(&backend.id).copied().unwrap_or(RAMP_STEPS);
                out.put(
                    "holdfast_backend_slow_start_ratio",
                    &labels,
                    f64::from(step) / f64::from(RAMP_STEPS),
                );
            }
            if let Some(limit) = backend.spec.max_connections {
                let sessions =
                    forwarder.sessions().load().backend_sessions(backend.id, Counted::Connected);
                out.put(
                    "holdfast_backend_limit_used_ratio",
                    &labels,
                    f64::from(sessions) / f64::from(limit),
                );
            }
        }
    }
    for usage in resources::measure(&cluster, forwarder.sessions(), &tables, mono_ms()) {
        out.put("holdfast_resource_used_ratio", &[usage.resource], usage.ratio());
    }
    let mut entries = 0;
    let count = |_| {
        entries += 1;
        true
    };
    tables.bindings().and_then(|bindings| bindings.scan(0, mono_ms(), count));
    out.count("holdfast_persistence_entries", &[], entries);
    out.count("holdfast_persistence_capacity", &[], api.node.spec.max_persistence_entries.into());
    for (event, value) in [
        ("refused", tables.bindings().map_or(0, |bindings| bindings.refused())),
        ("evicted", tables.bindings().map_or(0, |bindings| bindings.evicted())),
        ("copies", api.persistence.copies.load(Ordering::Relaxed)),
        ("claims_failed", api.persistence.claims_failed.load(Ordering::Relaxed)),
    ] {
        out.count("holdfast_persistence_events_total", &[event], value);
    }
}
