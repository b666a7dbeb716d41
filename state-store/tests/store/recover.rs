//! Tests the recovery of a control group that has permanently lost its majority, and the return of directors that were
//! declared lost. A survivor is a director that was not lost.
//!
//! Invariant: A control group that has permanently lost its majority can be recovered from one survivor. A crash during
//! recovery leaves either the old or the new state, and abandoned directors are rejected. Also checked by
//! `crash_during_recovery_leaves_old_or_new_generation` and `tests/e2e/recovery.rs`.

use std::collections::BTreeMap;

use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::control::recovery::RecoveryReport;
use holdfast_state_store::{Store, StoreError, backup};

use crate::lab::{Lab, Node, TIMEOUT};

/// Collects the other directors' recovery reports, which describe their logs. `store` needs the reports to recover the
/// control group.
async fn reports_for(others: &[Node], store: &Store) -> BTreeMap<DirectorId, RecoveryReport> {
    let mut all = BTreeMap::new();
    for node in others.iter().filter(|n| Some(n.id()) != store.me()) {
        all.insert(node.id(), node.store.recovery_report(store.me()).await.unwrap());
    }
    all
}

fn names(lost: &[Node]) -> Vec<String> {
    lost.iter().map(|n| n.config.name.clone()).collect()
}

async fn lose(lab: &mut Lab, at: &[usize]) -> Vec<Node> {
    let mut lost = Vec::new();
    for at in at.iter().rev() {
        lost.push(lab.kill(*at).await);
    }
    // The killed directors can still reach each other, but count as dead in this test.
    let leaderless = |n: &Node| n.store.groups()[0].leader.is_none();
    lab.until("no leader", || lab.nodes.iter().all(leaderless)).await;
    lost
}

/// Recovers the group on the survivor with the most up-to-date log.
async fn recover(lab: &Lab, lost: &[Node]) {
    let mut refused = None;
    lab.until("silent", || lab.nodes.iter().all(|n| !receives_from_any(n, lost))).await;
    for node in &lab.nodes {
        let others = reports_for(&lab.nodes, &node.store).await;
        match node.store.recover(&names(lost), "burnt down", &others).await {
            Ok(()) => return,
            Err(e) => refused = Some(e.to_string()),
        }
    }
    panic!("{refused:?}");
}

fn receives_from_any(node: &Node, lost: &[Node]) -> bool {
    let peers = node.store.peers();
    lost.iter().any(|l| peers.iter().any(|p| p.id == l.id() && p.heartbeat_age_ms < Some(1_100)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_survivor_recovers_and_rejects_lost_directors() {
    let mut lab = Lab::new(3).await;
    lab.create_all(0, 0..50, 50).await;
    let survivor = &lab.nodes[0].store;
    let early = survivor.recover(&["d2".to_owned()], "early", &BTreeMap::new()).await;
    let Err(StoreError::Refused(refusal)) = early else { panic!("{early:?}") };
    assert!(refusal.message.contains("the control group is working"), "{refusal:?}");

    let lost = lose(&mut lab, &[1, 2]).await;
    recover(&lab, &lost).await;
    lab.settled().await;
    let cluster = lab.nodes[0].store.cluster().borrow().clone().unwrap();
    assert_eq!(cluster.members.len(), 1);
    assert_eq!(cluster.control.generation, 2);
    assert_eq!(lab.nodes[0].sessions(), 50);
    lab.create_all(0, 50..60, 60).await;

    // The lost directors return, reach each other and the survivor, and are notified of their removal.
    lab.network.heal();
    for gone in lost {
        lab.until("removal noticed", || gone.store.eviction_reason().is_some()).await;
        gone.store.shutdown().await;
        let again = lab.start(gone.dir, gone.config, gone.echo).await.err().expect("refused");
        assert!(again.to_string().contains("empty its data directory"), "{again}");
    }

    // The survivor restarts in the recovered cluster, and another director joins it.
    let node = lab.nodes.pop().unwrap();
    node.store.shutdown().await;
    let node = lab.start(node.dir, node.config, node.echo).await.unwrap();
    lab.nodes.push(node);
    lab.until("it leads", || lab.nodes[0].leads_control()).await;
    lab.add(4, |_| {}).await;
    lab.settled().await;
    assert!(
        lab.nodes[1].id().0 > 1_000,
        "director IDs that lost log entries may have allocated are not reused"
    );
    lab.until("sessions", || lab.nodes[1].sessions() == 60).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_offline_during_recovery_joins_the_recovered_group() {
    let mut lab = Lab::new(5).await;
    lab.create_all(0, 0..50, 50).await;
    let lost = lose(&mut lab, &[0, 1, 2]).await;
    lab.until("silent", || lab.nodes.iter().all(|n| !receives_from_any(n, &lost))).await;
    // The survivor with the older log is offline while the group is re-created.
    let mut best = 0;
    let reports = [
        lab.nodes[0].store.recovery_report(None).await.unwrap(),
        lab.nodes[1].store.recovery_report(None).await.unwrap(),
    ];
    if reports[1].log > reports[0].log {
        best = 1;
    }
    let others = reports_for(&lab.nodes, &lab.nodes[best].store).await;
    let offline = lab.nodes.remove(1 - best);
    offline.store.shutdown().await;
    lab.nodes[0].store.recover(&names(&lost), "burnt down", &others).await.unwrap();
    lab.until("it leads", || lab.nodes[0].leads_control()).await;
    let offline = lab.start(offline.dir, offline.config, offline.echo).await.unwrap();
    lab.nodes.push(offline);
    lab.settled().await;
    for node in &lab.nodes {
        let cluster = node.store.cluster().borrow().clone().unwrap();
        assert_eq!((cluster.members.len(), cluster.control.generation), (2, 2));
    }
    lab.until("sessions", || lab.nodes.iter().all(|n| n.sessions() == 50)).await;
    lab.nodes[1].store.issue_token("d6", TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_cluster_is_restored_from_backup() {
    let mut lab = Lab::new(3).await;
    let before = lab.nodes[0].store.cluster().borrow().clone().unwrap();
    let file = backup::seal(&lab.nodes[1].store.backup().unwrap(), "correct horse").unwrap();
    let record = backup::open(&file, "correct horse").unwrap();
    let again = lab.nodes[0].store.restore_cluster(record.clone()).await;
    assert!(matches!(again, Err(StoreError::AlreadyMember { .. })), "{again:?}");
    let early = lab.fresh(4, |_| {}).await;
    let refused = early.store.restore_cluster(record.clone()).await.unwrap_err().to_string();
    assert!(
        refused.contains("this cluster is still running: d1 (") && refused.contains("d3 ("),
        "{refused}"
    );
    for node in lab.nodes.drain(..) {
        node.store.shutdown().await;
    }

    let founder = lab.fresh(2, |_| {}).await;
    assert_eq!(founder.store.restore_cluster(record).await.unwrap(), ["d1", "d2", "d3"]);
    lab.nodes.push(founder);
    lab.settled().await;
    let after = lab.nodes[0].store.cluster().borrow().clone().unwrap();
    assert_eq!(after.cluster_id, before.cluster_id);
    assert_eq!(after.bucket_key, before.bucket_key);
    assert_eq!(after.ca_certificate, before.ca_certificate);
    assert!(before.members.keys().all(|old| !after.members.contains_key(old)));
    lab.create_all(0, 0..20, 20).await;
    lab.add(3, |_| {}).await;
    lab.settled().await;

    // The restored state survives a restart.
    let node = lab.nodes.remove(0);
    node.store.shutdown().await;
    let node = lab.start(node.dir, node.config, node.echo).await.unwrap();
    lab.nodes.push(node);
    lab.settled().await;
    lab.until("sessions", || lab.nodes.iter().all(|n| n.sessions() == 20)).await;
}
