//! Tests that a director with a damaged data directory either recovers by itself or tells the operator what to do.
//!
//! The control log is the log of the Raft group that stores membership and configuration. A director whose control log
//! is damaged gives up its vote and rejoins that group as a new replica. A number called the seat distinguishes a
//! director's successive replicas; the first replica has seat 0.
//!
//! Invariant: A director that has lost part of its control log stops voting under its old replica ID, and resumes under
//! a new one. Also checked by `replica_missing_acknowledged_entries_halts`.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_schema::cluster::{ControlCommand, ControlFormation, JoinSlot};
use holdfast_state_store::{StoreConfig, StoreError};

use crate::lab::{Echo, Lab, Node};

const SESSIONS: u16 = 200;

/// Returns the path of a RocksDB database's newest write-ahead log.
fn log(database: &Path) -> PathBuf {
    let files = std::fs::read_dir(database).unwrap().map(|entry| entry.unwrap().path());
    files
        .filter(|path| path.extension().is_some_and(|e| e == "log"))
        .max()
        .expect("the database has a write-ahead log")
}

/// Corrupts one byte at `percent` of the log's length.
fn corrupt_log_byte(database: &Path, percent: u64) {
    let file = OpenOptions::new().read(true).write(true).open(log(database)).unwrap();
    let at = file.metadata().unwrap().len() * percent / 100;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x55], at).unwrap();
}

/// Truncates the log at the first occurrence of `needle`, like a disk that loses acknowledged writes.
fn truncate_log(database: &Path, needle: &str) {
    let path = log(database);
    let bytes = std::fs::read(&path).unwrap();
    let at = bytes
        .windows(needle.len())
        .position(|w| w == needle.as_bytes())
        .expect("the log contains the text");
    std::fs::write(&path, &bytes[..at]).unwrap();
}

/// Commits some entries to the control log.
async fn acknowledge_changes(lab: &Lab, round: u8) {
    for n in 0..8 {
        let slot = JoinSlot { secret_hash: [n; 32], expires_at_s: u64::MAX };
        let name = format!("spare-{round}-{n}");
        lab.control(ControlCommand::IssueToken { name, slot, now_s: 0 }).await;
    }
}

/// The data directory and settings of a stopped director, which are needed to restart it.
struct StoppedNode {
    dir: Arc<tempfile::TempDir>,
    config: StoreConfig,
    echo: Arc<Echo>,
}

/// Stops a director and waits until its databases are closed, because closing writes to their files.
async fn stop(lab: &Lab, node: Node) -> StoppedNode {
    let Node { store, table, echo, config, dir } = node;
    store.shutdown().await;
    drop(table);
    let open = || {
        let files = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let mut files = files.filter_map(|file| std::fs::read_link(file.path()).ok());
        files.any(|file| file.starts_with(&config.data_dir))
    };
    lab.until("closed", || !open()).await;
    StoppedNode { dir, config, echo }
}

/// Starts a cluster of three with sessions, waits until all directors have caught up, and stops one follower.
async fn cluster_with_stopped_follower() -> (Lab, StoppedNode) {
    let mut lab = Lab::new(3).await;
    lab.create_all(0, 0..SESSIONS, usize::from(SESSIONS)).await;
    acknowledge_changes(&lab, 1).await;
    let at = (1..3).find(|at| !lab.nodes[*at].leads_control()).expect("at most one director leads");
    let node = lab.nodes.remove(at);
    let stopped = stop(&lab, node).await;
    (lab, stopped)
}

/// Restarts a stopped director.
async fn restart(lab: &Lab, stopped: StoppedNode) -> Result<Node, StoreError> {
    lab.start(stopped.dir, stopped.config, stopped.echo).await
}

fn seat(lab: &Lab, node: &Node) -> u32 {
    let cluster = lab.nodes[0].store.cluster().borrow().clone().unwrap();
    ControlFormation::seat(cluster.control.replica(node.id()))
}

/// Damages a director's data directory and restarts the director. Checks that it votes in all Raft groups again and has
/// all sessions.
async fn assert_recovers(case: &str, damage: impl Fn(&Path), gives_up_its_vote: bool) {
    let (mut lab, node) = cluster_with_stopped_follower().await;
    damage(&node.config.data_dir);
    let node = restart(&lab, node).await.unwrap_or_else(|e| panic!("{case}: {e}"));
    lab.nodes.push(node);
    lab.settled().await;
    lab.until("all sessions received", || {
        lab.nodes.iter().all(|n| n.sessions() == usize::from(SESSIONS))
    })
    .await;
    let node = &lab.nodes[2];
    assert_eq!(
        seat(&lab, node) > 0,
        gives_up_its_vote,
        "{case}: the seat changes only if the director gave up its vote"
    );
    let warning = node.store.damage();
    assert_eq!(warning.is_some(), gives_up_its_vote, "{case}: {warning:?}");
    acknowledge_changes(&lab, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_recovers_from_corrupt_control_log() {
    for percent in [5, 75, 95] {
        assert_recovers("a byte", |data| corrupt_log_byte(&data.join("control"), percent), true)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_recovers_from_unopenable_control_database() {
    let empty = |data: &Path| std::fs::write(data.join("control/CURRENT"), "").unwrap();
    assert_recovers("an empty CURRENT", empty, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_sessions_are_fetched_again() {
    let sessions = |data: &Path| data.join("sessions");
    assert_recovers("a byte", |data| corrupt_log_byte(&sessions(data), 50), false).await;
    assert_recovers(
        "an empty CURRENT",
        |d| std::fs::write(sessions(d).join("CURRENT"), "").unwrap(),
        false,
    )
    .await;
    assert_recovers("gone", |data| std::fs::remove_dir_all(sessions(data)).unwrap(), false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_recovers_from_lost_acknowledged_writes() {
    let (mut lab, node) = cluster_with_stopped_follower().await;
    truncate_log(&node.config.data_dir.join("control"), "spare-1-4");
    let node = restart(&lab, node).await.unwrap();
    let reason = tokio::time::timeout(crate::lab::TIMEOUT, node.store.failed()).await.unwrap();
    assert!(reason.contains("has acknowledged entry"), "{reason}");
    let node = stop(&lab, node).await;
    // The damage is now recorded on disk, so every later start detects it.
    let node = restart(&lab, node).await.unwrap();
    lab.nodes.push(node);
    lab.settled().await;
    assert!(seat(&lab, &lab.nodes[2]) > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_director_regains_its_vote_once_others_have_a_majority() {
    let (mut lab, node) = cluster_with_stopped_follower().await;
    corrupt_log_byte(&node.config.data_dir.join("control"), 50);
    let other = lab.nodes.iter().position(|n| !n.leads_control()).unwrap();
    let other = lab.nodes.remove(other);
    let other = stop(&lab, other).await;

    let node = restart(&lab, node).await.unwrap();
    let warning = node.store.damage().expect("a damage warning");
    assert!(warning.contains("it gave up its vote"), "{warning}");
    assert!(node.store.groups()[0].voters.is_empty() && node.store.caught_up().is_err());
    // Restart the director again before the others can learn of the damage.
    let node = stop(&lab, node).await;
    let node = restart(&lab, node).await.unwrap();
    assert_eq!(seat(&lab, &node), 0, "the only running voter of three cannot commit the new seat");

    let other = restart(&lab, other).await.unwrap();
    lab.nodes.extend([other, node]);
    lab.settled().await;
    assert!(seat(&lab, &lab.nodes[2]) > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_for_unrecoverable_damage_names_the_command_to_run() {
    let mut lab = Lab::new(1).await;
    let alone = lab.nodes.remove(0);
    let alone = stop(&lab, alone).await;
    corrupt_log_byte(&alone.config.data_dir.join("control"), 50);
    let refused = restart(&lab, alone)
        .await
        .err()
        .expect("the start fails because no other director has the cluster state");
    assert!(matches!(refused, StoreError::Lost { .. }), "{refused:?}");
    assert!(refused.to_string().contains("`holdfast cluster init --from BACKUP`"), "{refused}");

    let (lab, node) = cluster_with_stopped_follower().await;
    corrupt_log_byte(&node.config.data_dir.join("control"), 50);
    std::fs::remove_file(node.config.data_dir.join("identity")).unwrap();
    let name = node.config.name.clone();
    let refused =
        restart(&lab, node).await.err().expect("the start fails because the identity file is lost");
    assert!(
        refused.to_string().contains(&format!("`holdfast node remove {name} --force")),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_damaged_database_is_kept_after_second_corruption() {
    let (mut lab, mut node) = cluster_with_stopped_follower().await;
    let data = node.config.data_dir.clone();
    let aside = |name: &str| std::fs::read(log(&data.join(name)));
    let mut first = None;
    for _ in 0..2 {
        corrupt_log_byte(&data.join("control"), 50);
        let back = restart(&lab, node).await.unwrap();
        lab.nodes.push(back);
        lab.settled().await;
        let kept = aside("control.damaged").unwrap();
        assert_eq!(first.get_or_insert_with(|| kept.clone()), &kept);
        let back = lab.nodes.pop().unwrap();
        node = stop(&lab, back).await;
    }
    assert_ne!(aside("control.damaged.2").unwrap(), first.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unwritable_store_has_the_last_committed_state() {
    let lab = Lab::new(1).await;
    acknowledge_changes(&lab, 1).await;
    // Leave the first store running, so that its files look as they would after a crash: the changes are only in the
    // log.
    let Node { store, config, dir, echo, .. } = &lab.nodes[0];
    let config = StoreConfig { unwritable: Some("the disk is full".into()), ..config.clone() };
    let offline = lab.start(dir.clone(), config, echo.clone()).await.unwrap().store;
    let is_current = || offline.offline_cluster().unwrap() == *store.cluster().borrow();
    lab.until("the same state", is_current).await;
}
