//! Builds forwarding tables from the cluster state, deterministically.
//!
//! A group's schedule distributes new sessions among the group's eligible backends.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use ahash::RandomState;
use holdfast_schema::availability::{RAMP_STEPS, Transitions};
use holdfast_schema::cluster::{
    BackendId, ClusterState, DirectorId, Group, GroupId, Listener, PROXY_GROUP, source_of,
};
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{ClientAddress, Scheduler};
use holdfast_schema::flow::Addr;
use holdfast_schema::proxy::HeaderKey;
use holdfast_schema::witness::WitnessTable;

use super::access::AccessLists;
use super::affinity::Affinity;
use super::configured::ConfiguredIds;
use super::direct::DirectTraffic;
use super::dnat_sources::DnatSources;
use super::entry_version::EntryVersion;
use super::fences::{Fences, Leases};
use super::forwarding::{BackendEntry, ForwardingTables, ListenerEntry};
use super::hash::{content_hash, newer_keys_digest};
use super::listener_index::ListenerIndex;
use super::maglev::Maglev;
use super::next_hop_ids::NextHopIds;
use super::next_hops::NextHops;
use super::ports::PortCursors;
use super::quic_lb::QuicLb;
use super::schedule::Schedule;
use super::standing::Standings;
use super::syn_copies::SynCopies;
use crate::persistence::Bindings;

/// The number of persistence bindings for which [`ForwardingTables::build`] allocates room.
const DEFAULT_BINDINGS: u32 = 4_096;

/// The inputs of the tables other than the cluster state.
pub struct TableInputs<'i> {
    /// This director's ID.
    pub own_id: DirectorId,
    /// Returns whether a backend is healthy.
    pub health: &'i dyn Fn(BackendId) -> bool,
    /// The failback delays and slow starts that are in progress.
    pub transitions: &'i Transitions,
    /// The leases for the groups with `single-active`.
    pub leases: &'i Leases,
    /// The next hops.
    pub next_hops: Arc<NextHops>,
    /// The number of persistence bindings for which room is allocated, once a listener has persistence.
    pub max_bindings: u32,
}

/// What the listeners of a group need to know about the group.
struct GroupEntry {
    schedule: Arc<Schedule>,
    /// The eligible backends in the group's order, if a listener has the scheduler `first`.
    fill_order: Arc<[BackendId]>,
    /// Whether a backend of the group has a connection limit.
    has_limits: bool,
    /// Whether a backend's weight is rising.
    has_ramp: bool,
}

impl ForwardingTables {
    /// Like [`ForwardingTables::build_from`], without failback delays or slow starts.
    pub fn build(
        cluster: &ClusterState,
        own_id: DirectorId,
        health: &dyn Fn(BackendId) -> bool,
        next_hops: Arc<NextHops>,
        previous: Option<&ForwardingTables>,
    ) -> ForwardingTables {
        let transitions = &Transitions::default();
        let max_bindings = DEFAULT_BINDINGS;
        Self::build_from(
            cluster,
            TableInputs {
                own_id,
                health,
                transitions,
                leases: &Leases::new(),
                next_hops,
                max_bindings,
            },
            previous,
        )
    }

    /// Builds the tables of one director. `previous`, the tables that are being replaced, supplies the state that
    /// outlives a rebuild, such as the cursors for allocating local ports, and any results that need not be recomputed.
    pub fn build_from(
        cluster: &ClusterState,
        inputs: TableInputs<'_>,
        previous: Option<&ForwardingTables>,
    ) -> ForwardingTables {
        let count = cluster.groups.values().map(|group| group.backends.len()).sum();
        let mut backends = HashMap::with_capacity_and_hasher(count, RandomState::new());
        let specs = cluster.listeners.values().map(|listener| &listener.spec);
        let filled: HashSet<&String> =
            specs.filter(|l| l.options.scheduler == Scheduler::First).map(|l| &l.group).collect();
        let group_entry = |group: &Group| {
            let mut entry = group_entry(cluster, group, &inputs, previous, &mut backends);
            if filled.contains(&group.spec.name) {
                entry.fill_order = fill_order(group, &backends);
            }
            (group.id, entry)
        };
        let groups: HashMap<GroupId, GroupEntry> =
            cluster.groups.values().map(group_entry).collect();
        let fences = Fences::new(cluster, inputs.leases, inputs.transitions);
        let TableInputs { own_id, next_hops, max_bindings, .. } = inputs;
        let listener_entry =
            |listener| listener_entry(cluster, listener, own_id, &groups, previous);
        let mut by_id: Vec<&Listener> = cluster.listeners.values().collect();
        by_id.sort_by_cached_key(|listener| listener.id);
        let listeners: Vec<ListenerEntry> = by_id.into_iter().map(listener_entry).collect();
        let mut vips = HashMap::with_hasher(RandomState::new());
        for listener in &listeners {
            *vips.entry(listener.vip).or_insert(false) |= listener.has_backend();
        }
        let incarnation = cluster.members.get(&own_id).map_or(0, |member| member.incarnation);
        let ports = match previous {
            Some(previous) => {
                previous.ports.set_incarnation(incarnation);
                previous.ports.clone()
            }
            None => Arc::new(PortCursors::new(incarnation)),
        };
        let own =
            cluster.lips.iter().filter(|(_, lip)| lip.owner == Some(own_id) && !lip.quarantined);
        let access = AccessLists::new(cluster, previous.map(|p| &p.access));
        let own_lips: Vec<Addr> = own.map(|(ip, _)| Addr::from(*ip)).collect();
        let hop_ids = NextHopIds::new(&next_hops, previous.map(|p| &p.hop_ids));
        let table_groups: HashSet<_, RandomState> =
            listeners.iter().filter_map(|l| Some((l.affinity?.table, l.group?))).collect();
        let shortest_persistence_ms =
            listeners.iter().filter_map(|l| l.options.persistence_ms).min();
        let new_bindings = || {
            shortest_persistence_ms
                .map(|_| Arc::new(Bindings::new(max_bindings, &cluster.bucket_key)))
        };
        let new_copies =
            || listeners.iter().any(ListenerEntry::copies_syns).then(|| Arc::new(SynCopies::new()));
        let standings = Standings::new(&listeners, &backends);
        let mut tables = ForwardingTables {
            revision: cluster.revision,
            settings_version: cluster.settings_version(),
            health_version: 0,
            hash: 0,
            has_unknown_keys: !cluster.spec.keys_above(KEY_LEVEL).is_empty(),
            bucket_key: cluster.bucket_key,
            header_key: HeaderKey::derive(cluster.authentication_secret()),
            shards: cluster.shards.clone(),
            boot_counts: cluster.members.values().map(|m| (m.id, m.incarnation)).collect(),
            witnesses: WitnessTable::from_cluster(cluster),
            membership_epoch: cluster.membership_epoch,
            vips,
            lips: cluster.lips.keys().map(|ip| Addr::from(*ip)).collect(),
            configured: Arc::new(ConfiguredIds::from_cluster(cluster).with_dead(standings.dead())),
            own_lips,
            by_address: ListenerIndex::new(&listeners),
            by_id: listeners.iter().enumerate().map(|(index, l)| (l.id, index)).collect(),
            standings,
            edits_segments: listeners.iter().any(|l| {
                l.options.mss.is_some() || l.options.client_address != ClientAddress::None
            }),
            dnat: DnatSources::new(cluster, backends.values().map(|b| (b.group, b.addr, b.port))),
            dnat_replies: Default::default(),
            direct: DirectTraffic::new(cluster, &next_hops),
            access,
            fences,
            counted_listeners: listeners.iter().filter(|l| l.has_limits).map(|l| l.id).collect(),
            counted_backends: counted_backends(&listeners, &backends),
            servers: servers(&backends, &table_groups.iter().map(|(_, group)| *group).collect()),
            table_groups,
            shortest_persistence_ms,
            bindings: previous.and_then(|p| p.bindings.clone()).or_else(new_bindings),
            syn_copies: previous.and_then(|p| p.syn_copies.clone()).or_else(new_copies),
            listeners,
            backends,
            schedules: groups.into_iter().map(|(id, group)| (id, group.schedule)).collect(),
            next_hops,
            entry_version: EntryVersion::default(),
            hop_ids,
            ports,
        };
        tables.entry_version = EntryVersion::of(&tables, previous);
        tables.prepare_hashing(cluster, previous);
        tables.hash = content_hash(&tables);
        tables
    }
}

/// The backends whose sessions a scheduler or a limit counts, sorted.
fn counted_backends(
    listeners: &[ListenerEntry],
    backends: &HashMap<BackendId, BackendEntry, RandomState>,
) -> Vec<BackendId> {
    let counting = listeners.iter().filter(|l| l.options.scheduler == Scheduler::LeastConnections);
    let groups: HashSet<GroupId> = counting.filter_map(|listener| listener.group).collect();
    let counted =
        backends.values().filter(|b| b.max_connections.is_some() || groups.contains(&b.group));
    let mut ids: Vec<BackendId> = counted.map(|backend| backend.id).collect();
    ids.sort_unstable();
    ids
}

/// Maps each IP address in the given groups to its backend. Of several backends with one address, the map has the first
/// that keeps its clients.
fn servers(
    backends: &HashMap<BackendId, BackendEntry, RandomState>,
    groups: &HashSet<GroupId>,
) -> HashMap<(GroupId, Addr), BackendId, RandomState> {
    let mut members: Vec<_> =
        backends.values().filter(|backend| groups.contains(&backend.group)).collect();
    members.sort_by_key(|backend| (backend.keeps_clients(), std::cmp::Reverse(backend.id)));
    members.into_iter().map(|backend| ((backend.group, backend.addr), backend.id)).collect()
}

/// Adds a group's backends to `backends`, and builds the group's schedule. The previous schedule is reused if the
/// eligible backends and their weights are unchanged.
fn group_entry(
    cluster: &ClusterState,
    group: &Group,
    TableInputs { health, transitions, leases, .. }: &TableInputs<'_>,
    previous: Option<&ForwardingTables>,
    backends: &mut HashMap<BackendId, BackendEntry, RandomState>,
) -> GroupEntry {
    let tier = group.serving_tier(health, transitions);
    let active =
        leases.get(&group.id).map(|lease| &lease.backend).or(transitions.active.get(&group.id));
    let mut eligible = Vec::new();
    let has_discovered = group.backends.len() > group.spec.backends.len();
    let mut has_limits = false;
    for (name, backend) in &group.backends {
        let source = has_discovered.then(|| source_of(name)).flatten();
        let source = source.and_then(|s| cluster.discovery.source(&group.spec.name, s));
        let discovered = source.and_then(|source| source.backends.get(&backend.spec.address));
        let entry = BackendEntry {
            id: backend.id,
            group: group.id,
            addr: backend.spec.address.ip().into(),
            port: backend.spec.address.port(),
            weight: backend.spec.weight,
            draining: backend.spec.draining,
            vanished: discovered.is_some_and(|discovered| discovered.vanished),
            healthy: health(backend.id),
            in_serving_tier: if group.spec.single_active {
                active == Some(&backend.id)
            } else {
                backend.tier(transitions) == tier
            },
            max_connections: backend.spec.max_connections,
        };
        if entry.eligible() {
            eligible.push((entry.id, entry.weight));
        }
        has_limits |= entry.max_connections.is_some();
        backends.insert(entry.id, entry);
    }
    eligible.sort_unstable();
    let has_ramp = eligible.iter().any(|(id, _)| transitions.ramp.contains_key(id));
    if has_ramp {
        for (id, weight) in &mut eligible {
            let step =
                transitions.ramp.get(id).map_or(RAMP_STEPS, |step| (*step).clamp(1, RAMP_STEPS));
            *weight = weight.saturating_mul(step.into());
        }
    }
    let size = Maglev::size_for(group.backends.len());
    let same = previous
        .filter(|previous| previous.bucket_key == cluster.bucket_key)
        .and_then(|previous| previous.schedules.get(&group.id))
        .filter(|schedule| schedule.eligible == eligible)
        .filter(|schedule| eligible.is_empty() || schedule.maglev.size() == size);
    let schedule = same
        .cloned()
        .unwrap_or_else(|| Arc::new(Schedule::new(&cluster.bucket_key, eligible, size)));
    GroupEntry { schedule, fill_order: Arc::default(), has_limits, has_ramp }
}

fn fill_order(
    group: &Group,
    backends: &HashMap<BackendId, BackendEntry, RandomState>,
) -> Arc<[BackendId]> {
    let in_order = group.in_order().into_iter().map(|backend| backend.id);
    in_order.filter(|id| backends.get(id).is_some_and(BackendEntry::eligible)).collect()
}

fn listener_entry(
    cluster: &ClusterState,
    listener @ Listener { id, spec }: &Listener,
    own_id: DirectorId,
    groups: &HashMap<GroupId, GroupEntry>,
    previous: Option<&ForwardingTables>,
) -> ListenerEntry {
    let group_id = cluster.groups.get(&spec.group).map(|group| group.id);
    let group = group_id.and_then(|id| groups.get(&id));
    let options = &spec.options;
    let before = previous.and_then(|previous| previous.listener_by_id(*id));
    let limits_backends = group.is_some_and(|group| group.has_limits);
    let is_hashed =
        matches!(options.scheduler, Scheduler::Maglev | Scheduler::SourceHash | Scheduler::QuicLb);
    let is_proxied = spec.group == PROXY_GROUP;
    ListenerEntry {
        id: *id,
        name: spec.name.as_str().into(),
        vip: spec.vip.into(),
        port: spec.port,
        ports: spec.ports(),
        protocol: spec.transport(),
        mode: spec.mode,
        replicate_after: spec.replicate_after,
        idle_timeout_ms: spec.idle_timeout_ms,
        unknown_session: spec.unknown_session,
        new_udp: spec.new_udp,
        options: options.clone(),
        reset_dead_after_ms: cluster.reset_dead_after_ms(listener),
        group: group_id,
        is_proxied,
        affinity: Affinity::of(spec),
        has_limits: options.has_limits(),
        limits_backends,
        choice_varies: !is_hashed || limits_backends || group.is_some_and(|group| group.has_ramp),
        hashing: Default::default(),
        flood: before.map(|before| before.flood.clone()).unwrap_or_default(),
        schedule: group.map(|group| group.schedule.clone()),
        fill_order: group.map(|group| group.fill_order.clone()).unwrap_or_default(),
        quic_lb: cluster
            .groups
            .get(&spec.group)
            .and_then(|group| QuicLb::new(options, group))
            .map(Arc::new),
        // Each director begins its rotation with another backend.
        turn: before.map_or_else(
            || Arc::new(AtomicU64::new(own_id.0.into())),
            |before| before.turn.clone(),
        ),
        digest: match before {
            Some(before) if before.options == *options => before.digest,
            _ => newer_keys_digest(options),
        },
    }
}
