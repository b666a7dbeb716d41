//! Builds forwarding tables from the cluster state, deterministically.
//!
//! A backend is eligible if it may receive new sessions. A group's scheduler distributes new sessions among the group's
//! eligible backends.

use std::collections::{HashMap, HashSet};
use std::hash::Hasher;
use std::sync::Arc;

use ahash::RandomState;
use holdfast_schema::cluster::{BackendId, ClusterState, DirectorId, Group, GroupId};
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{
    ClientAddress, ListenerOptions, NewUdp, ReplicateAfter, Tunnel, UnknownSession,
};
use holdfast_schema::flow::{Addr, Protocol};
use holdfast_schema::session::ForwardingMode;
use siphasher::sip::SipHasher13;

use super::configured::ConfiguredIds;
use super::forwarding::{BackendEntry, ForwardingTables, ListenerEntry, Scheduler};
use super::maglev::Maglev;
use super::next_hop_ids::NextHopIds;
use super::next_hops::NextHops;
use super::ports::PortCursors;

impl ForwardingTables {
    /// Builds the tables of one director. `health` returns whether a backend is healthy. `previous`, the tables that
    /// are being replaced, supplies the cursors for allocating local ports and any results that need not be recomputed.
    pub fn build(
        cluster: &ClusterState,
        own_id: DirectorId,
        health: &dyn Fn(BackendId) -> bool,
        next_hops: Arc<NextHops>,
        previous: Option<&ForwardingTables>,
    ) -> ForwardingTables {
        let mut backends = HashMap::with_hasher(RandomState::new());
        let mut schedulers = HashMap::with_hasher(RandomState::new());
        for group in cluster.groups.values() {
            let mut eligible = Vec::new();
            for (name, backend) in &group.backends {
                let entry = BackendEntry {
                    id: backend.id,
                    name: name.as_str().into(),
                    group: group.id,
                    addr: backend.spec.address.ip().into(),
                    port: backend.spec.address.port(),
                    weight: backend.spec.weight,
                    draining: backend.spec.draining,
                    healthy: health(backend.id),
                };
                if entry.eligible() {
                    eligible.push((entry.id, entry.weight));
                }
                backends.insert(entry.id, entry);
            }
            eligible.sort();
            schedulers.insert(group.id, scheduler(cluster, group, eligible, previous));
        }
        let listeners = listeners(cluster, &schedulers);
        let mut vips = HashMap::with_hasher(RandomState::new());
        for listener in &listeners {
            let has_backend = listener.scheduler.as_ref().is_some_and(|s| !s.eligible.is_empty());
            *vips.entry(listener.vip).or_insert(false) |= has_backend;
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
        let hop_ids = NextHopIds::new(&next_hops, previous.map(|p| (&*p.next_hops, &p.hop_ids)));
        let mut tables = ForwardingTables {
            revision: cluster.revision,
            health_version: 0,
            hash: 0,
            has_unknown_keys: !cluster.spec.keys_above(KEY_LEVEL).is_empty(),
            bucket_key: cluster.bucket_key,
            shards: cluster.shards.clone(),
            boot_counts: cluster.members.values().map(|m| (m.id, m.incarnation)).collect(),
            vips,
            lips: cluster.lips.keys().map(|ip| Addr::from(*ip)).collect(),
            configured: Arc::new(ConfiguredIds::from_cluster(cluster)),
            own_lips: own.map(|(ip, _)| Addr::from(*ip)).collect(),
            by_address: listeners
                .iter()
                .enumerate()
                .map(|(index, l)| ((l.vip, l.port, l.protocol), index))
                .collect(),
            by_id: listeners.iter().enumerate().map(|(index, l)| (l.id, index)).collect(),
            dead: dead_backends(&backends),
            dead_since: HashMap::default(),
            edits_segments: listeners.iter().any(|l| {
                l.options.mss.is_some() || l.options.client_address != ClientAddress::None
            }),
            dnat: dnat_sources(&listeners, &backends),
            listeners,
            backends,
            schedulers,
            next_hops,
            hop_ids,
            ports,
        };
        tables.hash = content_hash(&tables);
        tables
    }
}

/// The source addresses of replies from backends of `dnat` listeners. Port 0 matches fragments that carry no port.
fn dnat_sources(
    listeners: &[ListenerEntry],
    backends: &HashMap<BackendId, BackendEntry, RandomState>,
) -> HashSet<(Addr, u16, Protocol), RandomState> {
    let listeners = listeners.iter().filter(|l| l.mode == ForwardingMode::Dnat);
    let sources_of = |listener: &ListenerEntry| {
        let (group, protocol) = (listener.group, listener.protocol);
        let backends = backends.values().filter(move |b| Some(b.group) == group);
        backends.flat_map(move |b| [b.port, 0].map(|port| (b.addr, port, protocol)))
    };
    listeners.flat_map(sources_of).collect()
}

/// Returns the unhealthy backends whose group has an eligible backend.
fn dead_backends(
    backends: &HashMap<BackendId, BackendEntry, RandomState>,
) -> HashSet<BackendId, RandomState> {
    let served: HashSet<GroupId> =
        backends.values().filter(|b| b.eligible()).map(|b| b.group).collect();
    let dead = backends.values().filter(|b| !b.healthy && served.contains(&b.group));
    dead.map(|b| b.id).collect()
}

/// Returns a group's scheduler, reusing the previous one if the eligible backends are unchanged.
fn scheduler(
    cluster: &ClusterState,
    group: &Group,
    eligible: Vec<(BackendId, u16)>,
    previous: Option<&ForwardingTables>,
) -> Arc<Scheduler> {
    let size = Maglev::size_for(group.backends.len());
    let same = previous
        .filter(|previous| previous.bucket_key == cluster.bucket_key)
        .and_then(|previous| previous.schedulers.get(&group.id))
        .filter(|scheduler| scheduler.eligible == eligible)
        .filter(|scheduler| eligible.is_empty() || scheduler.maglev.size() == size);
    match same {
        Some(same) => same.clone(),
        None => {
            let maglev = Maglev::build(&cluster.bucket_key, &eligible, size);
            Arc::new(Scheduler { eligible, maglev })
        }
    }
}

fn listeners(
    cluster: &ClusterState,
    schedulers: &HashMap<GroupId, Arc<Scheduler>, RandomState>,
) -> Vec<ListenerEntry> {
    let mut all: Vec<ListenerEntry> = cluster
        .listeners
        .values()
        .map(|listener| {
            let spec = &listener.spec;
            let group = cluster.groups.get(&spec.group).map(|group| group.id);
            ListenerEntry {
                id: listener.id,
                name: spec.name.as_str().into(),
                vip: spec.vip.into(),
                port: spec.port,
                protocol: spec.protocol,
                mode: spec.mode,
                replicate_after: spec.replicate_after,
                idle_timeout_ms: spec.idle_timeout_ms,
                unknown_session: spec.unknown_session,
                new_udp: spec.new_udp,
                options: spec.options.clone(),
                group,
                scheduler: group.and_then(|id| schedulers.get(&id).cloned()),
            }
        })
        .collect();
    all.sort_by_key(|listener| listener.id);
    all
}

/// Returns the text that a listener's options contribute to `content_hash`. The text must never change, even if the
/// Rust types are renamed.
///
/// A new option must add no bytes while it has its default value. With any other value, it must append its bytes to the
/// existing text.
/// Every configuration that an older software release can read then keeps its hash.
fn option_bytes(options: &ListenerOptions) -> String {
    let ListenerOptions { fast_lane, reset_dead_after_ms, tunnel, client_address, mss, .. } =
        *options;
    // The first release had no options, and behaved as these values do.
    if (fast_lane, reset_dead_after_ms, tunnel, client_address, mss)
        == (true, None, Tunnel::Ipip, ClientAddress::None, None)
    {
        return String::new();
    }
    let optional = |number: Option<u32>| number.map_or("None".to_owned(), |n| format!("Some({n})"));
    let (reset, mss) = (optional(reset_dead_after_ms), optional(mss.map(u32::from)));
    let tunnel = match tunnel {
        Tunnel::Ipip => "Ipip",
        Tunnel::Gre => "Gre",
        Tunnel::Gue => "Gue",
    };
    let client_address = match client_address {
        ClientAddress::None => "None",
        ClientAddress::Toa => "Toa",
        ClientAddress::ProxyV2 => "ProxyV2",
        ClientAddress::ProxyV1 => "ProxyV1",
    };
    format!(
        "ListenerOptions {{ fast_lane: {fast_lane}, reset_dead_after_ms: {reset}, tunnel: {tunnel}, \
         client_address: {client_address}, mss: {mss} }}"
    )
}

/// Hashes everything that determines how new sessions are handled. The hash does not depend on the director or on the
/// time. Directors of different releases compare this hash, so its input must not change for an existing configuration.
fn content_hash(tables: &ForwardingTables) -> u64 {
    let mut hasher = SipHasher13::new_with_key(&tables.bucket_key.0);
    for shard in holdfast_schema::bucket::Bucket::all().map(|bucket| tables.shards.shard(bucket)) {
        hasher.write_u16(shard.0);
    }
    for listener in &tables.listeners {
        hasher.write_u32(listener.id.0);
        hasher.write(&listener.vip.0);
        hasher.write_u16(listener.port);
        hasher.write_u8(listener.protocol.number());
        hasher.write_u8(match listener.mode {
            ForwardingMode::FullNat => 0,
            ForwardingMode::Dnat => 1,
            ForwardingMode::DsrL2 => 2,
            ForwardingMode::DsrTunnel => 3,
        });
        hasher.write_u64(match listener.replicate_after {
            ReplicateAfter::Millis(ms) => u64::from(ms),
            ReplicateAfter::Never => u64::MAX,
        });
        hasher.write_u32(listener.idle_timeout_ms);
        hasher.write_u8(u8::from(listener.unknown_session == UnknownSession::Reset));
        hasher.write_u8(u8::from(listener.new_udp == NewUdp::Ask));
        hasher.write_u64(listener.group.map_or(u64::MAX, |group| u64::from(group.0)));
        hasher.write(option_bytes(&listener.options).as_bytes());
    }
    let mut backends: Vec<&BackendEntry> = tables.backends.values().collect();
    backends.sort_by_key(|backend| backend.id);
    for backend in backends {
        hasher.write_u32(backend.id.0);
        hasher.write_u32(backend.group.0);
        hasher.write(&backend.addr.0);
        hasher.write_u16(backend.port);
        hasher.write_u16(backend.weight);
        hasher.write_u8(u8::from(backend.draining) << 1 | u8::from(backend.healthy));
    }
    let mut groups: Vec<_> = tables.schedulers.iter().collect();
    groups.sort_by_key(|(id, _)| **id);
    for (id, scheduler) in groups {
        hasher.write_u32(id.0);
        for slot in scheduler.maglev.slots() {
            hasher.write_u16(*slot);
        }
    }
    hasher.finish()
}
