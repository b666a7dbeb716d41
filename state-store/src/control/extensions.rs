//! Records each group's active backend or failover tier, the time left for each drain, and which directors have stopped
//! cleanly.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{Choices, ClusterState, Drain, ExtensionCommand, RefusalCode};

use super::{CommandResult, certificates, proxies, refuse};

pub(super) fn apply(cluster: &mut ClusterState, command: &ExtensionCommand) -> CommandResult {
    if let ExtensionCommand::Stop(member, incarnation) = command
        && cluster.control_member(*member).is_none_or(|m| m.incarnation != *incarnation)
    {
        return Ok(None);
    }
    let stored = &mut cluster.extensions;
    match command {
        ExtensionCommand::Choose(new) => {
            if new.version != stored.choices.version {
                return refuse(RefusalCode::Precondition, "the choices have changed", "");
            }
            stored.choices = Choices { version: new.version + 1, ..new.clone() };
        }
        ExtensionCommand::Stop(member, _) => _ = stored.stopped.insert(*member),
        ExtensionCommand::RequireHeaderMac => {
            stored.header_mac_pending = None;
            // Advance the position, so that a lagging director cannot withdraw the key from a proxy.
            cluster.discovery.version += 1;
        }
        ExtensionCommand::SuspendHeaderMac => proxies::suspend_header_mac(cluster),
        ExtensionCommand::ReplaceSecret(secret) => {
            stored.secret = Some(secret.clone());
            cluster.certificates.accounts.clear();
            // An unused token would make its proxy trust the stolen CA.
            cluster.proxies.tokens.clear();
            cluster.certificates.version += 1;
            proxies::suspend_header_mac(cluster);
        }
        ExtensionCommand::Reseal(name, expected, content) => {
            return certificates::reseal(&mut cluster.certificates, name, *expected, content);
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
