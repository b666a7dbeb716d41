//! Tests that the store can use the data directories of earlier software releases. There is one archive of directories
//! for each format, written by the release that introduced that format.
//!
//! `tests/data/1.tar.gz` was written by the `write` test in this file, using the store of release 9c75bef. To add the
//! archive of a new format, run that test with `HOLDFAST_WRITE_DATA=1`. Existing archives are never overwritten.
//!
//! `tests/data/871dc8b1.tar.gz` has the whole data directory of a daemon of release 0.4.0, and a backup of its cluster.
//! `d0382b31.tar.gz` has the same for release 0.5.0. `cab29992.tar.gz` is from a pair of release 0.6.0, and also has the
//! directory of the tie-breaker `third`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{
    BackendId, Choices, ClusterState, ControlCommand, DirectorId, Edit, ExtensionCommand, GroupId,
    MemberState, PlannedKind, tie_breaker_marker,
};
use holdfast_schema::config::{
    BackendSpec, ClientAddress, ClusterSpec, GroupSpec, HealthSpec, ListenerOptions, ListenerSpec,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::format::Format;
use holdfast_schema::session::{SessionChange, SessionFlags, SessionRecord};
use holdfast_state_store::storage::{Batch, Database, identity};

use crate::lab::{Echo, Lab, Node, config, record};

const DIRECTORS: u16 = 3;
const OPEN: SessionFlags = SessionFlags(7);

/// The cluster state that a director publishes, and its sessions sorted by key.
type PublishedState = (ClusterState, Vec<SessionRecord>);

fn published_state(node: &Node) -> Option<PublishedState> {
    let mut cluster = node.store.cluster().borrow().as_deref()?.clone();
    // Clear the fields that JSON omits.
    cluster.ca_key.clear();
    cluster.requests.clear();
    let mut sessions: Vec<_> = node.table.sessions.lock().values().cloned().collect();
    sessions.sort_by_key(|record| record.key);
    Some((cluster, sessions))
}

fn folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/data")
}

fn tar(arguments: &[&str], folder: &Path) {
    let mut tar = Command::new("tar");
    let status = tar.args(arguments).current_dir(folder).status().expect("tar runs");
    assert!(status.success(), "tar {arguments:?}: {status}");
}

/// Unpacks the archive of a format. Returns the data directories and the state that was published from them when the
/// archive was written.
fn unpack(format: u16) -> (Arc<tempfile::TempDir>, PublishedState) {
    let dir = extract(&format.to_string());
    let text = std::fs::read(dir.path().join("shown.json")).unwrap();
    (dir, serde_json::from_slice(&text).unwrap())
}

fn extract(name: &str) -> Arc<tempfile::TempDir> {
    let dir = tempfile::tempdir().unwrap();
    tar(&["-xzf", &folder().join(format!("{name}.tar.gz")).display().to_string()], dir.path());
    Arc::new(dir)
}

fn empty_lab() -> Lab {
    Lab { network: Default::default(), nodes: Vec::new() }
}

/// Starts one director from its unpacked directory.
async fn open(lab: &mut Lab, dir: &Arc<tempfile::TempDir>, number: u16) {
    let echo = Arc::<Echo>::default();
    let mut config = config(dir, number, &echo);
    config.data_dir = dir.path().join(format!("d{number}"));
    let node = lab.start(dir.clone(), config, echo).await.unwrap();
    lab.nodes.push(node);
}

/// Shuts all directors down cleanly.
async fn shut_down(lab: Lab) {
    for node in lab.nodes {
        node.store.shutdown().await;
    }
}

/// Starts one director without its peers, and checks that it publishes the expected state.
async fn assert_state_alone(dir: &Arc<tempfile::TempDir>, expected: &PublishedState) {
    let mut lab = empty_lab();
    open(&mut lab, dir, 1).await;
    lab.until("the sessions are back", || lab.nodes[0].sessions() >= expected.1.len()).await;
    let (cluster, sessions) = published_state(&lab.nodes[0]).unwrap();
    assert_eq!(cluster, expected.0);
    assert_eq!(sessions, expected.1);
    shut_down(lab).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_earlier_releases_loads_completely() {
    for format in 1..=Format::NEWEST.0 {
        if !folder().join(format!("{format}.tar.gz")).exists() {
            assert_eq!(
                format,
                Format::NEWEST.0,
                "write the archive with the release that introduced the format"
            );
            continue;
        }
        let (dir, expected) = unpack(format);
        let cluster = &expected.0;
        assert_eq!(cluster.format, Format(format));
        assert!(cluster.tokens.len() == 1 && cluster.lips.values().any(|lip| lip.quarantined));
        assert_eq!(cluster.members[&DirectorId(3)].state, MemberState::Drained);
        assert_state_alone(&dir, &expected).await;
        // The first start has written to the directory. A second start checks that the old format was kept.
        assert_state_alone(&dir, &expected).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_cluster_restarts_and_restores_wiped_replica() {
    let (dir, (before, sessions)) = unpack(1);
    // Pretend that the second director's machine crashed instead of shutting down cleanly.
    let lost = DirectorId(2);
    {
        let db = Database::open(&dir.path().join("d2/control")).unwrap();
        let mut known = identity::read(&db).unwrap().unwrap();
        assert!(known.clean && known.director == lost);
        (known.clean, known.boot_id) = (false, "another one".to_owned());
        identity::write(&db, &known).unwrap();
    }
    let mut lab = empty_lab();
    for number in 1..=DIRECTORS {
        open(&mut lab, &dir, number).await;
    }
    let complete = |node: &Node| {
        let table = node.table.sessions.lock();
        let open = |s: &&SessionRecord| s.flags == OPEN;
        sessions.iter().filter(open).all(|s| table.get(&s.key).is_some_and(|k| k.flags == OPEN))
    };
    lab.until("state reloaded", || {
        lab.nodes.iter().all(|n| n.store.caught_up().is_ok() && n.store.has_quorum() && complete(n))
    })
    .await;
    let state = |lab: &Lab| lab.nodes[0].store.cluster().borrow().as_deref().unwrap().clone();
    let replica = |cluster: &ClusterState, id| cluster.members[&id].replica;
    assert_ne!(replica(&state(&lab), lost), replica(&before, lost), "the replica gets a new ID");
    assert_eq!(replica(&state(&lab), DirectorId(1)), replica(&before, DirectorId(1)));

    // All members run this release, so they can upgrade to its format.
    assert_eq!(state(&lab).format, Format::FIRST);
    let next_director = state(&lab).next.director;
    lab.control(ControlCommand::RaiseFormat { to: Format::NEWEST, next_director }).await;
    lab.until("all write the new format", || {
        let format = |n: &Node| n.store.cluster().borrow().as_ref().unwrap().format;
        lab.nodes.iter().all(|n| format(n) == Format::NEWEST)
    })
    .await;
    let cluster = state(&lab);
    shut_down(lab).await;
    let mut lab = empty_lab();
    open(&mut lab, &dir, 1).await;
    assert_eq!(published_state(&lab.nodes[0]).unwrap().0.format, cluster.format);
    assert_eq!(published_state(&lab.nodes[0]).unwrap().0.members, cluster.members);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_and_backup_of_release_0_4_0_agree() {
    let cluster = open_release("871dc8b1", ("db", "s2")).await;
    assert_eq!((cluster.format, cluster.revision), (Format::NINTH, 5));
    assert!(cluster.extensions.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_and_backup_of_release_0_5_0_agree() {
    let cluster = open_release("d0382b31", ("db", "s2")).await;
    assert_eq!((cluster.format, cluster.revision), (Format::TENTH, 10));
    assert_eq!(cluster.extensions.choices.active[&GroupId(5)], BackendId(5));
    assert_eq!(cluster.extensions.drains.backends[&BackendId(6)].remaining_ms, 3_587_108);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_and_backup_of_release_0_6_0_agree() {
    let cluster = open_release("cab29992", ("web", "b2")).await;
    assert_eq!((cluster.format, cluster.revision), (Format::ELEVENTH, 5));
    assert!(cluster.listeners.keys().eq(["db", "dns", "site", "web"]));
    assert!(cluster.access.contains_key("deploy"));
    assert!(cluster.certificates.items.keys().eq(["backends", "lab"]));
    assert!(cluster.proxies.enrolled.keys().eq(["d1", "d2"]));
    assert_eq!(cluster.extensions.drains.backends[&BackendId(12)].remaining_ms, 3_566_258);

    let discovered = &cluster.groups["app"].backends;
    assert!(!discovered["list@10.73.1.2:8081"].spec.draining);
    assert!(discovered["list@10.73.2.2:8081"].spec.draining);

    let db = &cluster.groups["db"];
    assert!(db.spec.single_active && db.backends["s2"].spec.backup);
    assert_eq!(cluster.extensions.choices.active[&db.id], db.backends["s1"].id);
    let check = serde_json::to_value(&db.spec.health.check).unwrap();
    assert!(check["password_file"] == "db" && check["writable"] == true, "{check}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tie_breaker_of_release_0_6_0_starts() {
    let dir = extract("cab29992");
    let echo = Arc::<Echo>::default();
    let mut config = config(&dir, 3, &echo);
    config.name = "third".to_owned();
    config.data_dir = dir.path().join("third");
    config.connected = vec![tie_breaker_marker()];
    let mut lab = empty_lab();
    let node = lab.start(dir.clone(), config, echo).await.unwrap();
    lab.nodes.push(node);
    let state = || published_state(&lab.nodes[0]).map(|state| state.0);
    lab.until("the log is applied", || state().is_some_and(|cluster| cluster.revision == 5)).await;
    assert_eq!(state().unwrap().extensions.tie_breaker.unwrap().id, lab.nodes[0].id());
    shut_down(lab).await;
}

/// Opens a release's data directory, compares it with the release's backup, and returns its cluster state. The given
/// backend is being drained with a deadline.
async fn open_release(commit: &str, (group, backend): (&str, &str)) -> ClusterState {
    let dir = extract(commit);
    let file = std::fs::read(dir.path().join("backup")).unwrap();
    let backup = holdfast_state_store::backup::open(&file, "passphrase").unwrap();
    let mut lab = empty_lab();
    open(&mut lab, &dir, 1).await;
    lab.until("the session is back", || lab.nodes[0].sessions() > 0).await;
    let (store, saved) = (&lab.nodes[0].store, &backup.record.cluster);
    let cluster = published_state(&lab.nodes[0]).unwrap().0;
    assert_eq!((&cluster.spec, &cluster.groups), (&saved.spec, &saved.groups));
    assert_eq!(cluster.groups[group].backends[backend].spec.drain_deadline_ms, Some(3_600_000));
    assert!(cluster.access.contains_key("ci"));
    assert_eq!(store.history().spec(2).unwrap().unwrap(), backup.history.spec(2).unwrap().unwrap());
    assert_eq!(store.keyring().ids(), [backup.storage_keys[0].id()]);
    shut_down(lab).await;
    cluster
}

/// Returns the checksum type, and the format version with the magic number, from the footer of a database's table file.
fn table_format(database: &Path) -> (u8, Vec<u8>) {
    let mut files = std::fs::read_dir(database).unwrap().map(|file| file.unwrap().path());
    let table = files.find(|file| file.extension().is_some_and(|e| e == "sst")).unwrap();
    let footer: [u8; 53] = *std::fs::read(table).unwrap().last_chunk().unwrap();
    (footer[0], footer[41..].to_vec())
}

/// The downgrade tests cannot check this, because they link the previous release with the current RocksDB.
#[test]
fn table_files_keep_the_format_of_release_0_6_0() {
    let dir = extract("cab29992");
    let (new, mut batch) = (dir.path().join("new"), Batch::default());
    batch.put("key", "value");
    Database::open(&new).unwrap().write(&batch, true).unwrap();
    // Opening a database moves its write-ahead log into a table file.
    drop(Database::open(&new).unwrap());
    assert_eq!(table_format(&new), table_format(&dir.path().join("d1/sessions")));
}

fn spec(lips_per_director: u16) -> ClusterSpec {
    ClusterSpec {
        sites: Default::default(),
        lip_pool: vec!["10.99.0.0/28".parse().unwrap()],
        lips_per_director,
        owners: Vec::new(),
        session_copies: Default::default(),
        listeners: vec![ListenerSpec {
            options: ListenerOptions {
                fast_lane: false,
                reset_dead_after_ms: Some(60_000),
                client_address: ClientAddress::Toa,
                mss: Some(1_400),
                ..Default::default()
            },
            ..ListenerSpec::new("web", "203.0.113.10".parse().unwrap(), 80, Protocol::Tcp, "web")
        }]
        .into(),
        groups: vec![GroupSpec {
            name: "web".into(),
            health: HealthSpec::default(),
            backends: vec![BackendSpec {
                name: "b1".into(),
                address: "10.9.0.1:80".parse().unwrap(),
                weight: 1,
                draining: false,
                ..Default::default()
            }]
            .into(),
            ..Default::default()
        }],
    }
}

/// Writes the data directories of a new format. This function is not a test by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write() {
    let format = Format::NEWEST.0;
    let file = folder().join(format!("{format}.tar.gz"));
    if std::env::var_os("HOLDFAST_WRITE_DATA").is_none() || file.exists() {
        return;
    }
    let lab = Lab::with(DIRECTORS, |c| c.limits.log_bytes = 10_000).await;
    let commit = async |command| drop(lab.control(command).await);
    let configure = |expected, lips, force: Option<&str>| ControlCommand::Configure {
        expected,
        spec: Box::new(spec(lips)),
        force: force.map(str::to_owned),
    };
    commit(configure(1, 2, None)).await;
    // With one local IP address per director instead of two, half of the assigned addresses are quarantined.
    commit(configure(2, 1, Some("the addresses are needed elsewhere"))).await;
    let backend = Box::new(BackendSpec {
        draining: true,
        drain_deadline_ms: Some(60_000),
        ..BackendSpec::new("b2", "10.9.0.2:80".parse().unwrap())
    });
    commit(crate::edits::command(Edit::PutBackend { group: "web".into(), backend })).await;
    let choices = Choices { active: [(GroupId(1), BackendId(1))].into(), ..Default::default() };
    commit(ControlCommand::Extension(ExtensionCommand::Choose(choices))).await;
    commit(ControlCommand::Extension(ExtensionCommand::CountDown([(1, 45_000)].into()))).await;
    lab.nodes[0].store.issue_token("d9", Duration::from_secs(1 << 32)).await.unwrap();
    for state in [MemberState::Draining, MemberState::Drained] {
        commit(ControlCommand::SetState { director: DirectorId(3), state, force: None }).await;
    }
    commit(ControlCommand::BeginPlanned { director: DirectorId(2), kind: PlannedKind::Join }).await;

    let create = |n: u16, flags| {
        let record = SessionRecord { flags, ..record(n, DirectorId(1)) };
        let cluster = lab.nodes[0].store.cluster().borrow().clone().unwrap();
        let shard = cluster.shards.shard(record.bucket(&cluster.bucket_key));
        lab.nodes[0].store.propose(shard, vec![SessionChange::Create(record)]).unwrap();
    };
    let nodes = &lab.nodes;
    let all =
        |count| lab.until("replicated to all", move || nodes.iter().all(|n| n.sessions() == count));
    // Create closed sessions, each of which expires and leaves a tombstone.
    (0..8).for_each(|n| create(n, SessionFlags(7 | 8 | 16)));
    all(8).await;
    all(0).await;
    // Create enough sessions to cause a checkpoint in each Raft group. Then create one session in each state, so that
    // the log after the checkpoint has entries too.
    (100..350).for_each(|n| create(n, OPEN));
    all(250).await;
    for (n, flags) in (400..).zip([1, 3, 7, 7 | 8, 7 | 16 | 64, 7 | 8 | 16 | 64, 7 | 8, 7, 7, 7]) {
        create(n, SessionFlags(flags));
    }
    all(260).await;
    let of = |n: &Node| (n.config.name.clone(), n.config.data_dir.clone(), n.dir.clone());
    let data: Vec<_> = lab.nodes.iter().map(of).collect();
    shut_down(lab).await;
    let dir = Arc::new(tempfile::tempdir().unwrap());
    for (name, from, _) in &data {
        let copied = Command::new("cp").arg("-r").arg(from).arg(dir.path().join(name)).status();
        assert!(copied.unwrap().success());
    }
    // Record the state that this release loads from the directory.
    let kept = Arc::new(tempfile::tempdir().unwrap());
    let copied = Command::new("cp").arg("-r").arg(dir.path().join("d1")).arg(kept.path()).status();
    assert!(copied.unwrap().success());
    let mut lab = empty_lab();
    open(&mut lab, &kept, 1).await;
    lab.until("state reloaded", || lab.nodes[0].sessions() == 260).await;
    let text = serde_json::to_vec(&published_state(&lab.nodes[0])).unwrap();
    std::fs::write(dir.path().join("shown.json"), text).unwrap();
    std::fs::create_dir_all(folder()).unwrap();
    // Exclude RocksDB's diagnostic logs, which describe this machine, and the files that RocksDB rewrites at each
    // start.
    let file = file.display().to_string();
    let arguments =
        ["--exclude=LOG*", "--exclude=LOCK", "--exclude=OPTIONS-*", "--sort=name", "--owner=0"];
    tar(&[&arguments[..], &["--group=0", "--mtime=@0", "-czf", &file, "."]].concat(), dir.path());
}
