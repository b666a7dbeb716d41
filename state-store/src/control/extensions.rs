//! Records each group's active backend or failover tier, the time left for each drain, and which directors have stopped
//! cleanly.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{Choices, ClusterState, Drain, ExtensionCommand, RefusalCode};

use super::{CommandResult, refuse};

pub(super) fn apply(cluster: &mut ClusterState, command: &ExtensionCommand) -> CommandResult {
    let stored = &mut cluster.extensions;
    match command {
        ExtensionCommand::Choose(new) => {
            if new.version != stored.choices.version {
                return refuse(RefusalCode::Precondition, "the choices have changed", "");
            }
            stored.choices = Choices { version: new.version + 1, ..new.clone() };
        }
        ExtensionCommand::Stop(director, incarnation) => {
            if cluster.members.get(director).is_some_and(|m| m.incarnation == *incarnation) {
                stored.stopped.insert(*director);
            }
        }
        ExtensionCommand::RequireHeaderMac => {
            stored.header_mac_pending = None;
            // Advance the position, so that a lagging director cannot withdraw the key from a proxy.
            cluster.discovery.version += 1;
        }
        ExtensionCommand::CountDown(times) => {
            for drain in stored.drains.backends.values_mut() {
                if let Some(remaining_ms) = times.get(&drain.serial) {
                    drain.remaining_ms = drain.remaining_ms.min(*remaining_ms);
                }
            }
        }
    }
    Ok(None)
}

/// Starts the countdown of each new or changed `drain-deadline`, and removes the countdowns that were cancelled.
pub(super) fn update_drains(cluster: &mut ClusterState) {
    let (drains, mut current) = (&mut cluster.extensions.drains, BTreeMap::new());
    let backends = cluster.groups.values().flat_map(|group| group.backends.values());
    for backend in backends.filter(|backend| backend.spec.draining) {
        let Some(duration_ms) = backend.spec.drain_deadline_ms else { continue };
        let running = drains.backends.get(&backend.id).filter(|d| d.duration_ms == duration_ms);
        let drain = running.copied().unwrap_or_else(|| {
            drains.last_serial += 1;
            Drain { serial: drains.last_serial, duration_ms, remaining_ms: duration_ms }
        });
        current.insert(backend.id, drain);
    }
    drains.backends = current;
}
