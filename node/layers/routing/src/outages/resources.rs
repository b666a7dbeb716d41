//! Measures how much of each finite resource the live sessions use, and warns before one runs out. Finished sessions are
//! not counted, because they yield their resources. This module does no I/O.
//!
//! The following lists give every bound, and what happens when it is reached.
//!
//! # Tables of a director
//!
//! - Session slots: `max-sessions`. The oldest finished session yields.
//! - Half-open sessions: a quarter of the slots and ports. An old unverified session yields.
//! - Local ports: 64,512 for each LIP and backend. The next finished session in the rotation yields.
//! - Closes that await a quorum: `max-sessions`. The store keeps a further session until its idle timeout.
//! - Copies on a witness: `max-young-sessions` live ones. Finished copies do not count, and yield their slots.
//! - Flow entries: four for each slot. An idle entry yields. Finished sessions have none.
//! - UDP requests: 65,536, and 32,256 for each backend. An answered or old request yields. Without an identifier, the
//!   new request gets a session.
//! - Notices: 2,048 for each processor and worker. The worker then forwards the handshakes.
//! - Unacknowledged updates: 4,096 for each worker. Further sessions are registered.
//! - Persistence entries: twice `max-persistence-entries`, in sets of 24. The longest idle entry yields to a verified
//!   client. Other clients may be forged, and are hashed.
//! - Cookie claims: two generations of 1,800,000, each for 60 s. The older generation yields.
//! - Cookies without a session: `max-sessions`, at most 49,152. New clients get no probes. An entry ends with its
//!   handshake.
//! - Connection limits: 524,288 shared cells for clients. Closed sessions do not count. A UDP flow counts until it
//!   expires, or `udp-replies` ends it.
//! - Fragmented packets: 32,768, and 1,024 for each source. The oldest entry yields.
//! - Copies of SYNs, and denials: 16,384 each. The oldest entry yields.
//! - Flow caches, fingerprints and journals have a fixed size. A new entry overwrites an older one.
//! - Duplicate sessions: 1,024 for 30 s, beyond which the local session stays. A witness keeps 4,096, and drops the
//!   oldest.
//! - Records that a full table refused: 65,536. The store sends further ones again.
//! - Tombstones: 131,072 in each shard, for 30 s. No more are added. The bound suffices for 4,000 closes a second in
//!   each shard.
//! - Counter slots: 16,384 pairs of listener and backend. Further pairs share one slot. Removed pairs yield after 10 s.
//! - Resolved clients: 256 to 4,096. Further clients are resolved on demand, and the oldest eighth yields.
//!
//! # Queues of a director
//!
//! An item leaves its queue as soon as it is handled, so only a backlog can fill a queue.
//!
//! - Waiting room: 4,096 packets of 2,048 flows. Further packets are dropped.
//! - Queries: 4,096 for each worker, and 65,536 in the resolver. A further query fails.
//! - Packets that wait for commits: a quarter of `max-sessions`, at most 32,768, for 1.5 s. Further packets are
//!   dropped.
//! - Received datagrams of commits: about 1,000 for each reader. A new datagram is dropped, and its commits are
//!   repeated. The kernel counts it in `UdpRcvbufErrors`, unless it was for `hf-peers`.
//! - Verdicts of commits: 512 for each worker. The commit is repeated.
//! - Registrations: 16,384 for each worker and for each witness. A full resync follows.
//! - Proposals: 16,384 for each shard. The sweep tries again.
//! - A shard's changes for subscribers: 32,768, for 5 s. The subscriber fetches its sessions again.
//! - Inputs of a Raft driver: 16,384. Raft repeats lost messages.
//! - Probes and resets: 1,024 each. The new item is dropped.
//! - Uses of persistence entries: 32,768. The entry stays tentative.
//! - Persistence updates: 65,536. The other directors copy the table.
//! - Reports for the access log: 65,536, and 16 MiB of lines. Further lines are dropped and counted.
//! - Notifications: 256. The new event is dropped.
//!
//! # A proxy
//!
//! - Connections and requests: 50,000 each. Further ones get status 503. A closed connection counts until its client
//!   closes too, or is silent for 5 s.
//! - Idle connections to backends: 256 for each thread and backend, with their own descriptors. The oldest is closed.
//! - Ports towards a backend: `ip_local_port_range`. Ports in TIME_WAIT yield.
//! - Clients of rate limits: 262,144. The client whose allowance is restored first yields.
//! - Compressors: 128 for each thread. A further response is not compressed.
//! - Access log: 16 MiB. Further lines are dropped and counted.

use std::collections::BTreeSet;

use holdfast_admin::FindingKind;
use holdfast_director::load::Counted;
use holdfast_director::session::SessionTable;
use holdfast_director::tables::{CLASS_PORTS, ForwardingTables, ListenerEntry};
use holdfast_schema::bucket::BUCKETS;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::copies::CopyTable;
use holdfast_schema::flow::{FlowKey, Protocol};

use super::report::Fault;

/// The share from which a resource is nearly used up.
const NEARLY_USED: f64 = 0.8;

/// The number of rounds from one measurement to the next. A measurement may read the whole persistence table.
const INTERVAL_ROUNDS: u32 = 5;

/// The part of a resource that live sessions use.
pub struct Usage {
    /// The metric's label.
    pub resource: &'static str,
    name: String,
    remedy: String,
    used: u64,
    capacity: u64,
}

impl Usage {
    /// The used share of the capacity.
    pub fn ratio(&self) -> f64 {
        self.used as f64 / self.capacity.max(1) as f64
    }

    fn warning(&self) -> Option<Fault> {
        let Usage { name, remedy, used, capacity, .. } = self;
        let message = format!("live sessions use {used} of {capacity} {name}");
        (self.ratio() >= NEARLY_USED).then(|| Fault::new(FindingKind::Resource, message, remedy))
    }
}

/// Measures the resources that are in use.
pub fn measure(
    cluster: &ClusterState,
    sessions: &SessionTable,
    tables: &ForwardingTables,
    now_ms: u64,
) -> Vec<Usage> {
    let live = sessions.room().live_sessions();
    let slots = Usage {
        resource: "session_slots",
        name: "session slots".to_owned(),
        remedy: "raise `max-sessions`, which also sizes the fast lane, or shorten `idle-timeout`"
            .to_owned(),
        used: live.into(),
        capacity: sessions.stats().capacity.into(),
    };
    if live == 0 {
        return vec![slots];
    }
    let stats = sessions.copy_stats();
    let copies = Usage {
        resource: "witness_copies",
        name: "copies of other directors' young sessions".to_owned(),
        remedy: "raise `max-young-sessions`, or shorten `replicate-after`".to_owned(),
        used: stats.records.saturating_sub(stats.finished),
        capacity: stats.capacity,
    };
    let entries = tables.bindings().map(|bindings| Usage {
        resource: "persistence_entries",
        name: "persistence entries".to_owned(),
        remedy: "raise `max-persistence-entries` on all directors, or set `persistence-prefix`"
            .to_owned(),
        // An entry also counts as in use shortly after its last session, or after it was copied.
        used: bindings.in_use(now_ms).min(live.into()),
        capacity: bindings.capacity().into(),
    });
    [slots, copies]
        .into_iter()
        .chain(local_ports(cluster, sessions, tables))
        .chain(entries)
        .collect()
}

/// The local ports of this director for the backend that has the fewest left. For a listener with several ports, only
/// the lowest is examined.
fn local_ports(
    cluster: &ClusterState,
    sessions: &SessionTable,
    tables: &ForwardingTables,
) -> Option<Usage> {
    let mut all = Vec::new();
    for (group_name, group) in &cluster.groups {
        let backends = group
            .backends
            .iter()
            .filter(|(_, b)| sessions.load().backend_sessions(b.id, Counted::Open) > 0);
        for (name, backend) in backends.filter_map(|(name, b)| Some((name, tables.backend(b.id)?)))
        {
            let listeners = tables.listeners().iter().filter(|l| l.group == Some(group.id));
            let services = BTreeSet::from_iter(
                listeners.clone().map(|l| (l.protocol, l.backend_port(backend, l.port))),
            );
            let lips = tables.own_lips().iter().filter(|lip| lip.is_v4() == backend.addr.is_v4());
            let classes = lips.flat_map(|lip| (0..BUCKETS as u16).map(|bucket| (*lip, bucket)));
            for (protocol, src_port) in services {
                let reply = |(dst, dst_port)| FlowKey {
                    src: backend.addr,
                    dst,
                    src_port,
                    dst_port,
                    protocol,
                };
                let users = listeners.clone().filter(|l| {
                    (l.protocol, l.backend_port(backend, l.port)) == (protocol, src_port)
                });
                all.push(Usage {
                    resource: "local_ports",
                    name: format!("local ports for backend {group_name}/{name}"),
                    remedy: port_remedy(users),
                    used: classes
                        .clone()
                        .map(|class| u64::from(sessions.room().class_live(&reply(class))))
                        .sum(),
                    capacity: classes.clone().count() as u64 * u64::from(CLASS_PORTS),
                });
            }
        }
    }
    all.into_iter().max_by(|a, b| a.ratio().total_cmp(&b.ratio()))
}

/// The remedy for a shortage of the ports that these listeners share.
fn port_remedy<'t>(mut listeners: impl Iterator<Item = &'t ListenerEntry>) -> String {
    const MORE_PORTS: &str = "add backends, or raise `lips-per-director` and enlarge `lip-pool`";
    match listeners.find(|l| l.protocol == Protocol::Udp && l.udp_replies(l.port).is_none()) {
        Some(listener) => format!(
            "each flow of listener {} keeps its port for `idle-timeout`; if its backends answer each datagram once, \
             set `udp-replies = 1`; otherwise {MORE_PORTS}",
            listener.name
        ),
        None => MORE_PORTS.to_owned(),
    }
}

/// The warnings of the latest measurement.
#[derive(Default)]
pub(super) struct Shortages {
    round: u32,
    warnings: Vec<Fault>,
}

impl Shortages {
    /// Returns this round's warnings.
    pub(super) fn warnings(&mut self, measure: impl FnOnce() -> Vec<Usage>) -> &[Fault] {
        if self.round == 0 {
            self.warnings = measure().iter().filter_map(Usage::warning).collect();
        }
        self.round = (self.round + 1) % INTERVAL_ROUNDS;
        &self.warnings
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use holdfast_director::persistence::{BindingClaim, Use};
    use holdfast_director::session::{NewSession, SweepPolicy, Sweeper};
    use holdfast_director::tables::NextHops;
    use holdfast_node_fixture as fixture;
    use holdfast_schema::bucket::Bucket;
    use holdfast_schema::cluster::{DirectorId, LipAssignment};
    use holdfast_schema::flow::Protocol::{Tcp, Udp};
    use holdfast_schema::persistence::Evidence;
    use holdfast_schema::session::SessionFlags;

    use super::*;

    /// The warnings two seconds after `count` clients have connected to one backend.
    fn warnings(protocol: Protocol, count: u16, flags: SessionFlags) -> Vec<String> {
        let (mut cluster, me) = (fixture::with_proxies(), DirectorId(1));
        let lip = [198, 51, 100, 1].into();
        cluster.lips = [(lip, LipAssignment { owner: Some(me), quarantined: false })].into();
        let spec = &mut cluster.listeners.get_mut("sql").unwrap().spec;
        (spec.group, spec.options.persistence_ms) = ("api".to_owned(), Some(60_000));
        spec.protocol = protocol.into();
        let hops = Arc::new(NextHops::from_routes([], None));
        let tables = ForwardingTables::build(&cluster, me, &|_| true, hops, None);
        let listener = tables.listener_by_id(cluster.listeners["sql"].id).unwrap();
        let (table, backend) = (
            Arc::new(SessionTable::seeded(60_000, 1, me, 1, 1)),
            fixture::id(&cluster, "api", "b"),
        );
        for port in 1_024..1_024 + count {
            let client = (u32::from(port).to_be_bytes(), 1).into();
            let key = FlowKey::new(protocol, client, ([203, 0, 113, 1], 5_432).into());
            let new = NewSession {
                key,
                reply: FlowKey::new(
                    protocol,
                    ([10, 0, 1, 2], 5_432).into(),
                    SocketAddr::new(lip, port),
                ),
                listener: listener.id,
                backend,
                mode: listener.mode,
                bucket: Bucket::of_local_port(port),
                idle_timeout_ms: listener.idle_timeout_ms,
                replicate_after: listener.replicate_after,
                stamp: 0,
                isn: 0,
                // One session always stays open.
                flags: if port == 1_024 { SessionFlags::ESTABLISHED } else { flags },
                seq_end: 0,
                ack: 0,
                replaces: None,
                cookie: None,
            };
            table.opener().open(new, 0).unwrap();
            let claim =
                BindingClaim { key: listener.affinity.unwrap().key(&key.src), backend, stamp: 0 };
            let session = Use { claim, evidence: Evidence::Verified, timeout_ms: 60_000 };
            tables.bindings().unwrap().confirm(&session, 0, |_| true, |_| true);
        }
        Sweeper::new(&table).step(
            &table,
            &tables,
            2_000,
            &SweepPolicy::STEADY,
            60_000,
            &mut Vec::new(),
        );
        assert_eq!(table.sessions(), u32::from(count));
        let mut shortages = Shortages::default();
        let found = shortages.warnings(|| measure(&cluster, &table, &tables, 2_000));
        found.iter().map(|fault| format!("{}: {}", fault.message, fault.remedy)).collect()
    }

    #[test]
    fn warning_names_resource_and_remedy() {
        assert_eq!(warnings(Tcp, 3_000, SessionFlags::ESTABLISHED), [""; 0]);
        let text = warnings(Tcp, 52_000, SessionFlags::ESTABLISHED).join("\n");
        for expected in [
            "52000 of 60000 session slots: raise `max-sessions`",
            "of 64512 local ports for backend api/b: add backends",
            "of 4096 persistence entries: raise `max-persistence-entries`",
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn finished_sessions_cause_no_warning() {
        let closed = SessionFlags::ESTABLISHED.with(SessionFlags::RESET);
        assert_eq!(warnings(Tcp, 52_000, closed), [""; 0]);
    }

    #[test]
    fn udp_port_shortage_names_listener_and_key() {
        let text = warnings(Udp, 52_000, SessionFlags::ESTABLISHED).join("\n");
        assert!(text.contains("listener sql") && text.contains("`udp-replies = 1`"), "{text}");
    }
}
