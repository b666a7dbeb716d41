//! Resolves `track` settings, with which a backend uses another backend's health check.

use std::collections::{HashMap, HashSet};

use holdfast_schema::config::{GroupSpec, HealthCheck, Value};

use super::{Closed, Origins};
use crate::context::Context;

/// Replaces the line number in each `track` with the name of the backend on that line. If the line has no backend, the
/// number stays and validation reports it.
pub(super) fn resolve(groups: &mut [GroupSpec], origins: &Origins) {
    let names: HashMap<_, _> =
        origins.groups.iter().map(|(name, origin)| (origin.place.line.to_string(), name)).collect();
    for backend in groups.iter_mut().flat_map(|group| &mut group.backends) {
        if let Some(Value::Text(track)) = backend.health.get_mut("track")
            && let Some(name) = names.get(track)
        {
            track.clone_from(name);
        }
    }
}

/// Propagates states along `track` settings. As in haproxy, a backend that tracks a drained backend is drained too. If
/// a tracked group is *closed* (refuses all clients), the tracking group is closed too.
pub(super) fn inherit(
    context: &mut Context<'_>,
    groups: &mut [GroupSpec],
    origins: &Origins,
    closed: &mut Closed,
) {
    let mut drained = HashSet::new();
    for _ in 0..=HealthCheck::MAX_TRACK_DEPTH {
        for GroupSpec { name, backends, .. } in groups.iter_mut() {
            for backend in backends {
                if let Some(Value::Text(track)) = backend.health.get("track") {
                    backend.draining |= drained.contains(track);
                    let group = track.split('/').next().unwrap_or_default();
                    if closed.groups.contains(group) && closed.groups.insert(name.clone()) {
                        context.note_closure(
                            &origins.groups[name],
                            "tracks a server of a closed group",
                        );
                    }
                }
                drained.extend(backend.draining.then(|| format!("{name}/{}", backend.name)));
            }
        }
    }
}
