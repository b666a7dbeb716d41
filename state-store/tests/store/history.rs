//! Tests that the configuration's history reaches every director, and survives recovery and restoration.

use holdfast_schema::cluster::{Author, Cause, ControlCommand, NewRevision, RevisionCommand};
use holdfast_schema::config::{ClusterSpec, GroupSpec};
use holdfast_state_store::backup;

use crate::lab::Lab;

fn spec(revision: u64) -> ClusterSpec {
    ClusterSpec { groups: vec![GroupSpec::new(format!("g{revision}"))], ..ClusterSpec::default() }
}

fn create(revision: u64, confirm_within_ms: Option<u32>) -> ControlCommand {
    ControlCommand::Revision(RevisionCommand::Create(Box::new(NewRevision {
        expected: revision - 1,
        spec: spec(revision),
        cause: Cause::Change,
        author: Author { user: "root".into(), sudo_user: None, director: "d1".into(), time_s: 1 },
        message: format!("change {revision}"),
        force: None,
        confirm_within_ms,
    })))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_survives_join_restart_recovery_and_restore() {
    // The small log is compacted, so that the new directors need a snapshot.
    let mut lab = Lab::with(1, |config| config.limits.log_bytes = 2_000).await;
    for revision in 2..=20 {
        lab.control(create(revision, (revision == 20).then_some(60_000))).await;
    }
    let history = lab.nodes[0].store.history();
    assert_eq!((history.infos().count(), history.spec(7)), (20, Ok(Some(spec(7)))));
    let is_everywhere = |lab: &Lab| {
        lab.nodes.iter().all(|node| {
            let is_pending =
                node.store.cluster().borrow().as_ref().is_some_and(|c| c.pending.is_some());
            is_pending && node.store.history() == history
        })
    };
    lab.add(2, |_| {}).await;
    lab.add(3, |_| {}).await;
    lab.settled().await;
    lab.until("joined", || is_everywhere(&lab)).await;

    let last = lab.nodes.pop().unwrap();
    last.store.shutdown().await;
    for node in lab.nodes.drain(..) {
        node.store.shutdown().await;
    }
    let alone = lab.start(last.dir, last.config, last.echo).await.unwrap();
    lab.nodes.push(alone);
    lab.until("restarted", || is_everywhere(&lab)).await;

    let lost = ["d1".to_owned(), "d2".to_owned()];
    lab.nodes[0].store.recover(&lost, "burnt down", &Default::default()).await.unwrap();
    lab.until("recovered", || lab.nodes[0].leads_control() && is_everywhere(&lab)).await;

    let file = backup::seal(&lab.nodes[0].store.backup().unwrap(), "correct horse").unwrap();
    lab.nodes.remove(0).store.shutdown().await;
    let founder = lab.fresh(4, |_| {}).await;
    founder.store.restore_cluster(backup::open(&file, "correct horse").unwrap()).await.unwrap();
    lab.nodes.push(founder);
    lab.until("restored", || is_everywhere(&lab)).await;
}
