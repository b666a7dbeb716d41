//! Describes how a listener applies to one client: its lists, limits, persistence and backends.

use std::net::SocketAddr;

use holdfast_admin::{Candidate, ClientPersistence, Exclusion, ExplainedListener};
use holdfast_director::core::Inquiry;
use holdfast_director::tables::Bound;
use holdfast_schema::cluster::{Backend, ClusterState, Group};

use super::backend_name;

/// Returns `None` if the listener has just been removed.
pub(super) fn describe(cluster: &ClusterState, inquiry: &Inquiry<'_>) -> Option<ExplainedListener> {
    let listener = cluster.listeners.get(&*inquiry.listener.name)?;
    let written = cluster.as_written(listener);
    let group = cluster.groups.get(&listener.spec.group);
    Some(ExplainedListener {
        name: written.name.clone(),
        protocol: written.protocol,
        mode: inquiry.listener.mode,
        scheduler: inquiry.listener.options.scheduler,
        groups: written.groups().into_iter().map(str::to_owned).collect(),
        access: inquiry.access(),
        limits: inquiry.limits().into_iter().map(|(limit, _)| limit).collect(),
        persistence: persistence(cluster, inquiry),
        backends: group.map(|group| candidates(group, inquiry)).unwrap_or_default(),
    })
}

fn persistence(cluster: &ClusterState, inquiry: &Inquiry<'_>) -> Option<ClientPersistence> {
    let clients = inquiry.listener.affinity?.key(&inquiry.key.src).client;
    let entry = inquiry.binding();
    Some(ClientPersistence {
        clients,
        backend: entry.map(|(binding, _)| backend_name(cluster, binding.backend)),
        ttl_ms: entry.map(|(binding, _)| binding.ttl_ms),
        applies: matches!(entry, Some((_, Bound::To(_)))),
    })
}

fn candidates(group: &Group, inquiry: &Inquiry<'_>) -> Vec<Candidate> {
    let eligible =
        inquiry.listener.schedule().map(|schedule| schedule.eligible()).unwrap_or_default();
    let total: f64 = eligible.iter().map(|(_, weight)| f64::from(*weight)).sum();
    let serves = |b: &&Backend| inquiry.tables.backend(b.id).is_some_and(|e| e.in_serving_tier);
    let backups_serve = group.backends.values().find(serves).map(|backend| backend.spec.backup);
    let candidate = |(name, backend): (&String, &Backend)| {
        let entry = inquiry.tables.backend(backend.id)?;
        let index = eligible.binary_search_by_key(&backend.id, |(id, _)| *id);
        let port = inquiry.listener.backend_port(entry, inquiry.key.dst_port);
        let outside_tier = match backend.spec.backup {
            _ if group.spec.single_active => Exclusion::NotActive,
            backup if backups_serve == Some(backup) => Exclusion::OtherPriority,
            true => Exclusion::Standby,
            false => Exclusion::BackupsServe,
        };
        Some(Candidate {
            name: format!("{}/{name}", group.spec.name),
            address: SocketAddr::new(entry.addr.to_ip(), port),
            weight: entry.weight,
            share: index.map_or(0.0, |index| f64::from(eligible[index].1) / total),
            sessions: inquiry.backend_sessions(backend.id),
            excluded: inquiry.exclusion(entry, outside_tier),
        })
    };
    group.backends.iter().filter_map(candidate).collect()
}
