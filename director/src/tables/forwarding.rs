//! Defines the forwarding tables and their lookup functions. The tables hold the listeners, backends, addresses and
//! next hops.
//!
//! The health version is the version number of the backends' health states.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ahash::RandomState;
use holdfast_schema::bucket::{BUCKETS, Bucket, BucketKey, ShardId, ShardTable};
use holdfast_schema::cluster::{BackendId, DirectorId, GroupId, ListenerId};
use holdfast_schema::config::{ListenerOptions, NewUdp, NumberSet, ReplicateAfter, UnknownSession};
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::persistence::TableId;
use holdfast_schema::proxy::HeaderKey;
use holdfast_schema::session::ForwardingMode;
use holdfast_schema::witness::WitnessTable;

use super::access::AccessLists;
use super::affinity::Affinity;
use super::configured::ConfiguredIds;
use super::direct::DirectTraffic;
use super::dnat_replies::DnatReplies;
use super::dnat_sources::DnatSources;
use super::entry_version::EntryVersion;
use super::fences::Fences;
use super::hashed_syns::Hashing;
use super::listener_index::ListenerIndex;
use super::maglev::Maglev;
use super::next_hop_ids::NextHopIds;
use super::next_hops::NextHops;
use super::ports::{CLASS_PORTS, PortCursors};
use super::quic_lb::QuicLb;
use super::routes::Routes;
use super::schedule::Schedule;
use super::standing::Standings;
use super::syn_copies::SynCopies;
use crate::persistence::Bindings;
use crate::syn_cookie::FloodWatch;

/// A listener.
#[derive(Clone, Debug)]
pub struct ListenerEntry {
    /// The listener's ID.
    pub id: ListenerId,
    /// The listener's name.
    pub name: Arc<str>,
    /// The virtual IP.
    pub vip: Addr,
    /// The lowest port.
    pub port: u16,
    /// All ports.
    pub ports: NumberSet,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The forwarding mode, which determines how packets reach the backends.
    pub mode: ForwardingMode,
    /// The age at which a session is replicated.
    pub replicate_after: ReplicateAfter,
    /// Idle timeout.
    pub idle_timeout_ms: u32,
    /// The policy for packets of unknown TCP sessions.
    pub unknown_session: UnknownSession,
    /// The policy for the first datagram of an unknown UDP flow.
    pub new_udp: NewUdp,
    /// The listener's server group, or `None` if the configuration names a group that does not exist.
    pub group: Option<GroupId>,
    /// The listener's other options.
    pub options: ListenerOptions,
    /// Whether the backends are Holdfast's proxies. The PROXY headers of new sessions then have a MAC.
    pub(crate) is_proxied: bool,
    /// The persistence settings, if the listener has persistence.
    pub affinity: Option<Affinity>,
    /// Whether the listener limits its open or new sessions.
    pub has_limits: bool,
    /// The `reset-dead-after` in force, which differs from the value in `options` for proxies.
    pub(super) reset_dead_after_ms: Option<u32>,
    /// Whether a backend of the group has a connection limit.
    pub limits_backends: bool,
    /// Whether two directors, or one director at two times, may choose different backends for the same flow.
    pub choice_varies: bool,
    /// The state of the detection of SYN floods. It is kept across rebuilds.
    pub flood: Arc<FloodWatch>,
    pub(crate) hashing: Hashing,
    pub(super) schedule: Option<Arc<Schedule>>,
    /// The eligible backends in the group's order, for the scheduler `first`.
    pub(crate) fill_order: Arc<[BackendId]>,
    pub(crate) quic_lb: Option<Arc<QuicLb>>,
    /// The number of turns that the rotation has made. All workers share it, and it is kept across rebuilds.
    pub(super) turn: Arc<AtomicU64>,
    /// The contribution of the newer keys to the tables' hash.
    pub(super) digest: Option<u64>,
}

impl ListenerEntry {
    /// Whether a director may have to send this listener's SYNs again.
    pub(crate) fn copies_syns(&self) -> bool {
        self.mode == ForwardingMode::FullNat && self.protocol == Protocol::Tcp
    }

    /// The `udp-replies` in force on one of the listener's ports.
    #[inline]
    pub fn udp_replies(&self, port: u16) -> Option<u8> {
        self.options.udp_replies_in_force(self.protocol, self.mode, port)
    }

    /// The eligible backends of the listener's group.
    pub fn schedule(&self) -> Option<&Schedule> {
        self.schedule.as_deref()
    }

    /// Whether any backend receives the listener's new sessions.
    pub fn has_backend(&self) -> bool {
        self.schedule().is_some_and(|schedule| !schedule.eligible.is_empty())
    }

    /// Advances the rotation, and returns the index of the eligible backend whose turn it is.
    pub fn take_turn(&self) -> Option<usize> {
        self.schedule()?.in_turn(self.turn.fetch_add(1, Ordering::Relaxed))
    }

    /// The port of `backend` for a client that connected to `port`.
    #[inline]
    pub fn backend_port(&self, backend: &BackendEntry, port: u16) -> u16 {
        if backend.port == 0 { self.options.backend_port.unwrap_or(port) } else { backend.port }
    }
}

/// A backend.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackendEntry {
    /// The backend's ID.
    pub id: BackendId,
    /// The backend's server group.
    pub group: GroupId,
    /// The backend's address.
    pub addr: Addr,
    /// The backend's port, or 0 if it has none of its own.
    pub port: u16,
    /// The backend's share of new sessions.
    pub weight: u16,
    /// Whether the backend is draining, and so gets no new sessions.
    pub draining: bool,
    /// Whether the backend is draining because its discovery source no longer lists it.
    pub vanished: bool,
    /// Whether the backend is healthy in the health version that the tables were built from.
    pub healthy: bool,
    /// Whether the backend is in the tier that currently serves its group. With `single-active`, this is true only for
    /// the active backend.
    pub in_serving_tier: bool,
    /// The number of open sessions at which the schedulers skip the backend.
    pub max_connections: Option<u32>,
}

impl BackendEntry {
    /// Whether the backend gets new sessions.
    pub fn eligible(&self) -> bool {
        self.keeps_clients() && self.weight > 0
    }

    /// Whether the backend gets the new sessions of the clients that are bound to it by session persistence.
    pub fn keeps_clients(&self) -> bool {
        self.healthy && !self.draining && self.in_serving_tier
    }
}

/// Usage of the local ports on a director's own LIPs, summed over all backends.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PortsFree {
    /// Total number of ports.
    pub total: u64,
    /// Ports that no session uses.
    pub free: u64,
    /// The number of free ports in the port class that has the fewest. A port class is the set of local ports for one
    /// LIP, backend and bucket.
    pub min_per_class: u64,
}

/// All the configuration that a director needs to forward packets. Immutable.
pub struct ForwardingTables {
    /// The configuration revision that the tables were built from.
    pub revision: u64,
    /// A counter that increases whenever the configuration or an owner's service changes.
    pub(crate) settings_version: u64,
    /// The health version that the tables were built from ([`with_health_version`](Self::with_health_version)).
    pub health_version: u64,
    /// Hash of everything that determines how new sessions are handled. It is equal on all directors with the same
    /// revision and health version. It does not cover LIP ownership or next hops.
    pub hash: u64,
    /// Whether the configuration has keys that only a later release supports.
    pub has_unknown_keys: bool,
    pub(super) bucket_key: BucketKey,
    pub(crate) header_key: HeaderKey,
    pub(super) shards: ShardTable,
    /// The number of times that each director in the cluster has started.
    pub(super) boot_counts: BTreeMap<DirectorId, u64>,
    pub(super) witnesses: WitnessTable,
    /// Changes with the membership, and so with `witnesses`.
    pub(crate) membership_epoch: u64,
    pub(super) vips: HashMap<Addr, bool, RandomState>,
    pub(super) lips: HashSet<Addr, RandomState>,
    pub(super) own_lips: Vec<Addr>,
    pub(super) configured: Arc<ConfiguredIds>,
    pub(super) listeners: Vec<ListenerEntry>,
    pub(super) by_address: ListenerIndex,
    pub(super) by_id: HashMap<ListenerId, usize, RandomState>,
    pub(super) backends: HashMap<BackendId, BackendEntry, RandomState>,
    pub(super) standings: Standings,
    /// Whether any listener has an option that modifies TCP segments.
    pub(super) edits_segments: bool,
    /// The source addresses of `dnat` replies, which are addressed to clients.
    pub(super) dnat: DnatSources,
    pub(super) dnat_replies: DnatReplies,
    pub(super) access: AccessLists,
    pub(super) fences: Fences,
    pub(super) schedules: HashMap<GroupId, Arc<Schedule>, RandomState>,
    /// The listeners and backends whose sessions a limit or a scheduler counts.
    pub(super) counted_listeners: Vec<ListenerId>,
    pub(super) counted_backends: Vec<BackendId>,
    /// The backend with each IP address, for the groups of listeners with persistence.
    pub(super) servers: HashMap<(GroupId, Addr), BackendId, RandomState>,
    /// The groups whose listeners use each persistence table.
    pub(super) table_groups: HashSet<(TableId, GroupId), RandomState>,
    pub(super) shortest_persistence_ms: Option<u32>,
    pub(super) bindings: Option<Arc<Bindings>>,
    pub(super) syn_copies: Option<Arc<SynCopies>>,
    pub(crate) direct: DirectTraffic,
    pub(super) next_hops: Arc<NextHops>,
    pub(crate) entry_version: EntryVersion,
    pub(super) hop_ids: Arc<NextHopIds>,
    pub(super) ports: Arc<PortCursors>,
}

impl ForwardingTables {
    /// Records the version of the health states that were passed to `build`.
    #[must_use]
    pub fn with_health_version(mut self, version: u64) -> ForwardingTables {
        self.health_version = version;
        self
    }

    /// The listeners and backends that the tables were built from, for
    /// [`Removal::configure`](crate::session::Removal::configure).
    pub fn configured(&self) -> &Arc<ConfiguredIds> {
        &self.configured
    }

    /// Whether an address is a VIP.
    #[inline]
    pub fn is_vip(&self, addr: &Addr) -> bool {
        self.vips.contains_key(addr)
    }

    /// Whether an address is a LIP, of any director.
    #[inline]
    pub fn is_lip(&self, addr: &Addr) -> bool {
        self.lips.contains(addr)
    }

    /// Whether any listener has an option that modifies TCP segments.
    #[inline]
    pub fn edits_segments(&self) -> bool {
        self.edits_segments
    }

    /// Whether this address, port and protocol belong to a backend of a `dnat` listener.
    #[inline]
    pub fn is_dnat_source(&self, addr: &Addr, port: u16, protocol: Protocol) -> bool {
        self.dnat.contains(addr, port, protocol)
    }

    /// The sources of replies from all backends of `dnat` listeners.
    pub fn dnat_sources(&self) -> &DnatSources {
        &self.dnat
    }

    /// The listeners' `allow` and `deny` lists.
    #[inline]
    pub fn access(&self) -> &AccessLists {
        &self.access
    }

    /// All VIPs, sorted.
    pub fn vips(&self) -> Vec<Addr> {
        let mut all: Vec<Addr> = self.vips.keys().copied().collect();
        all.sort();
        all
    }

    /// The LIPs of all directors, sorted.
    pub fn lips(&self) -> Vec<Addr> {
        let mut all: Vec<Addr> = self.lips.iter().copied().collect();
        all.sort();
        all
    }

    /// The LIPs that this director opens sessions from, sorted.
    pub fn own_lips(&self) -> &[Addr] {
        &self.own_lips
    }

    /// Whether echo requests to a VIP are answered. They are if a listener on the VIP has an eligible backend.
    pub fn vip_pingable(&self, addr: &Addr) -> bool {
        self.vips.get(addr).copied().unwrap_or(false)
    }

    /// The listener on an address, port and protocol.
    #[inline]
    pub fn listener(&self, vip: &Addr, port: u16, protocol: Protocol) -> Option<&ListenerEntry> {
        self.listeners.get(self.by_address.get(vip, port, protocol)?)
    }

    /// The listener with this ID.
    pub fn listener_by_id(&self, id: ListenerId) -> Option<&ListenerEntry> {
        self.by_id.get(&id).and_then(|index| self.listeners.get(*index))
    }

    /// All listeners, sorted by ID.
    pub fn listeners(&self) -> &[ListenerEntry] {
        &self.listeners
    }

    /// The backend with this ID, whatever its state.
    pub fn backend(&self, id: BackendId) -> Option<&BackendEntry> {
        self.backends.get(&id)
    }

    /// All backends, in no particular order.
    pub fn backends(&self) -> impl Iterator<Item = &BackendEntry> {
        self.backends.values()
    }

    /// The listeners and backends whose sessions a limit or a scheduler counts.
    pub fn counted(&self) -> (&[ListenerId], &[BackendId]) {
        (&self.counted_listeners, &self.counted_backends)
    }

    /// The copies of recent SYNs. They exist once there has been a TCP listener with full NAT.
    pub fn syn_copies(&self) -> Option<&SynCopies> {
        self.syn_copies.as_deref()
    }

    /// Chooses the backend for a new session by the hash of its flow. Returns `None` if no backend is eligible.
    pub fn schedule(
        &self,
        listener: &ListenerEntry,
        client: &Addr,
        client_port: u16,
    ) -> Option<&BackendEntry> {
        self.schedule_nth(listener, client, client_port, 0)
    }

    /// Returns the `nth` choice of backend (0 to 7) for a new session. The choices are distinct. A later choice is used
    /// when no local port is free towards the backends of the earlier choices.
    pub fn schedule_nth(
        &self,
        listener: &ListenerEntry,
        client: &Addr,
        client_port: u16,
        nth: usize,
    ) -> Option<&BackendEntry> {
        self.hashed_nth(
            listener,
            Maglev::hash(&self.bucket_key, listener.protocol, client, client_port),
            nth,
        )
    }

    /// Returns the `nth` choice of backend (0 to 7) for a hash value.
    pub fn hashed_nth(
        &self,
        listener: &ListenerEntry,
        hash: u64,
        nth: usize,
    ) -> Option<&BackendEntry> {
        let schedule = listener.schedule()?;
        self.backends.get(&schedule.eligible.get(schedule.maglev.lookup_nth(hash, nth)?)?.0)
    }

    /// The hash of a client's flow. It is the same on all directors.
    pub fn flow_hash(&self, key: &FlowKey) -> u64 {
        Maglev::hash(&self.bucket_key, key.protocol, &key.src, key.src_port)
    }

    /// The hash of a client's address. It is the same on all directors, and for TCP and UDP.
    pub fn source_hash(&self, client: &Addr) -> u64 {
        Maglev::hash(&self.bucket_key, Protocol::Tcp, client, 0)
    }

    /// The bucket of a client's flow.
    #[inline]
    pub fn bucket(&self, protocol: Protocol, client: &Addr, client_port: u16) -> Bucket {
        self.bucket_key.bucket(protocol, client, client_port)
    }

    /// The shard of a bucket.
    #[inline]
    pub fn shard(&self, bucket: Bucket) -> ShardId {
        self.shards.shard(bucket)
    }

    /// The key of the bucket hash, and the table that maps buckets to shards.
    pub fn cluster_keys(&self) -> (&BucketKey, &ShardTable) {
        (&self.bucket_key, &self.shards)
    }

    /// The number of times that a director has started, as recorded in the cluster state.
    pub fn boot_count(&self, director: DirectorId) -> Option<u64> {
        self.boot_counts.get(&director).copied()
    }

    /// The witnesses that queries reach.
    pub(crate) fn witnesses(&self) -> &WitnessTable {
        &self.witnesses
    }

    /// The cluster's members.
    pub(crate) fn members(&self) -> impl Iterator<Item = DirectorId> {
        self.boot_counts.keys().copied()
    }

    /// The number of directors in the cluster.
    pub fn directors(&self) -> usize {
        self.boot_counts.len()
    }

    /// The cursors from which local ports are allocated. They are kept when the tables are rebuilt.
    pub fn ports(&self) -> &PortCursors {
        &self.ports
    }

    /// Adds LIPs that have no owner.
    pub fn with_lips(mut self, lips: impl IntoIterator<Item = Addr>) -> ForwardingTables {
        self.lips.extend(lips);
        self
    }

    /// The routes and next hops.
    #[inline]
    pub fn routes(&self) -> Routes<'_> {
        Routes { tables: self }
    }

    /// Counts the free ports of this director's LIPs over all backends. This visits every port class, so it is meant
    /// for metrics only. `class_used` takes the flow key of a backend's replies, and returns the number of ports in use
    /// in that key's class.
    pub fn ports_free(&self, class_used: impl Fn(&FlowKey) -> u32) -> PortsFree {
        let mut free = PortsFree { min_per_class: u64::from(CLASS_PORTS), ..PortsFree::default() };
        let mut users: HashMap<GroupId, Vec<&ListenerEntry>> = HashMap::new();
        for listener in &self.listeners {
            listener
                .group
                .into_iter()
                .for_each(|group| users.entry(group).or_default().push(listener));
        }
        for backend in self.backends.values() {
            // For a listener with several ports, only the backend's port for the lowest of them is examined.
            let listeners = users.get(&backend.group).into_iter().flatten();
            let services: BTreeSet<_> =
                listeners.map(|l| (l.protocol, l.backend_port(backend, l.port))).collect();
            for (protocol, port) in services {
                for lip in &self.own_lips {
                    for bucket in 0..BUCKETS as u16 {
                        let reply = FlowKey {
                            src: backend.addr,
                            dst: *lip,
                            src_port: port,
                            dst_port: bucket,
                            protocol,
                        };
                        let left = u64::from(CLASS_PORTS.saturating_sub(class_used(&reply)));
                        free.total += u64::from(CLASS_PORTS);
                        free.free += left;
                        free.min_per_class = free.min_per_class.min(left);
                    }
                }
            }
        }
        free
    }
}
