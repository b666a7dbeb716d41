//! Builds cluster states for tests.

use holdfast_schema::bucket::{BucketKey, ShardTable};
use holdfast_schema::cluster::{
    BackendId, ClusterState, ControlCommand, DirectorId, LipAssignment, Listener, ListenerId,
    Member, MemberState, Proxy, ReplicaId, RequestId,
};
use holdfast_schema::config::{ListenerSpec, SessionCopies, parse_cluster};
use holdfast_schema::flow::Protocol;
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::codec::wire::{ControlEntry, Proposal};

/// Builds a cluster with one VIP and two LIPs. Directors 1 and 2 own one LIP each.
pub(crate) fn cluster() -> ClusterState {
    let lip = |owner| LipAssignment { owner: Some(DirectorId(owner)), quarantined: false };
    let listener =
        ListenerSpec::new("web", "203.0.113.10".parse().unwrap(), 80, Protocol::Tcp, "web");
    ClusterState {
        lips: [
            ("198.51.100.1".parse().unwrap(), lip(1)),
            ("198.51.100.2".parse().unwrap(), lip(2)),
        ]
        .into(),
        listeners: [("web".to_owned(), Listener { id: ListenerId(1), spec: listener })].into(),
        ..ClusterState::empty("0".repeat(32), BucketKey([0; 16]), 1)
    }
}

pub(crate) fn member(id: u32, down: bool) -> Member {
    Member {
        id: DirectorId(id),
        name: format!("d{id}"),
        address: "192.0.2.1:1".parse().unwrap(),
        replica: ReplicaId(u64::from(id)),
        incarnation: 1,
        state: MemberState::Active,
        down,
        unclean: false,
        key_fingerprint: [0; 32],
        connected: Vec::new(),
    }
}

const FILE: &str = r#"
    kind = "cluster"
    lip-pool = ["198.51.100.0/28"]
    [[listener]]
    name = "site"
    vip = "203.0.113.1"
    port = 80
    protocol = "http"
    group = "web"
    deny = ["192.0.2.0/24"]
    [[listener.rule]]
    path-prefix = "/api"
    split = [{ group = "api" }, { group = "next", weight = 0 }]
    [[listener]]
    name = "sql"
    vip = "203.0.113.1"
    port = 5432
    group = "sql"
    [[group]]
    name = "web"
    backend = [
        { name = "a", address = "10.0.0.1:80", max-connections = 9 },
        { name = "b", address = "10.0.0.2:80", weight = 0 },
        { name = "c", address = "10.0.0.3:80", drain = true },
        { name = "d", address = "10.0.0.4:80", backup = true },
    ]
    [[group]]
    name = "api"
    backend = [{ name = "a", address = "10.0.1.1" }, { name = "b", address = "10.0.1.2" }]
    [[group]]
    name = "next"
    [[group]]
    name = "sql"
"#;

/// A cluster with the proxies `p1` and `p2`, the HTTP listener `site` and the TCP listener `sql`.
pub(crate) fn with_proxies() -> ClusterState {
    let mut cluster = cluster();
    cluster.format = holdfast_schema::format::Format::NEWEST;
    for n in [1, 2] {
        let address = ([10, 8, 0, n], 7_080).into();
        let proxy = Proxy { address, status_port: 7_081, key_fingerprint: [n; 32], drain: None };
        cluster.proxies.enrolled.insert(format!("p{n}"), proxy);
    }
    let spec = Box::new(parse_cluster(FILE, "test").unwrap_or_else(|error| panic!("{error}")));
    let command = ControlCommand::Configure { expected: cluster.revision, spec, force: None };
    let proposal = Proposal { request: RequestId(0), command, incarnation: 0 };
    let mut record = ControlRecord { cluster, shards: Vec::new(), forced: Vec::new() };
    let entry = ControlEntry::Command(Box::new(proposal));
    holdfast_state_store::control::apply(&mut record, &entry);
    record.cluster
}

pub(crate) fn id(cluster: &ClusterState, group: &str, name: &str) -> BackendId {
    cluster.groups[group].backends[name].id
}

/// Like [`with_proxies`], with shard 0 on directors 1 to 3, and shard 1 on directors 4 to 6.
pub(crate) fn placed() -> ClusterState {
    let members = (1..=6).map(|id| (DirectorId(id), member(id, false))).collect();
    let mut cluster =
        ClusterState { members, shards: ShardTable::spread(2), shard_count: 2, ..with_proxies() };
    cluster.spec.session_copies = SessionCopies::Three;
    place(&mut cluster, [&[1, 2, 3], &[4, 5, 6]]);
    cluster
}

pub(crate) fn place(cluster: &mut ClusterState, replicas: [&[u32]; 2]) {
    cluster.placement.replicas =
        replicas.map(|ids| ids.iter().copied().map(DirectorId).collect()).into();
}

/// Unpacks the data directory `d1`, which the daemon of the release with this commit wrote.
pub fn released_data(commit: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive =
        format!("{}/../state-store/tests/data/{commit}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let status =
        std::process::Command::new("tar").args(["-xzf", &archive]).current_dir(&dir).status();
    assert!(status.unwrap().success());
    dir
}
