//! Tests the recovery of a director whose data directory has reverted to an earlier state.

use std::process::Command;
use std::sync::Arc;

use holdfast_state_store::history::superseded::last_archived;

use crate::lab::{Lab, Node};
use crate::pair::{change, has_mark, restart};

/// Stops the control leader, copies its data directory and restarts the director. With `keeps_vote`, the leader is
/// isolated first, so that it cannot hand its votes over. Returns the copy, and the index of the restarted director.
async fn snapshot(lab: &mut Lab, keeps_vote: bool) -> (tempfile::TempDir, usize) {
    let (node, copy) = (lab.nodes.remove(lab.leader()), tempfile::tempdir().unwrap());
    if keeps_vote {
        isolate(lab, &node).await;
    }
    node.store.clone().shutdown().await;
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(&node.config.data_dir)
            .arg(copy.path())
            .status()
            .unwrap()
            .success()
    );
    lab.network.heal();
    lab.nodes.push(restart(lab, node).await);
    lab.settled().await;
    (copy, lab.nodes.len() - 1)
}

async fn isolate(lab: &Lab, node: &Node) {
    lab.network.isolate(node.id());
    lab.until("silence", || node.store.peers().iter().all(|peer| !peer.up)).await;
}

/// Copies a director's data directory, changes the configuration, and restores the copy. `apart` is the number of
/// changes that the reverted director then makes while it is isolated. In a pair, `votes[0]` is whether this director
/// is the voter when the copy is made, and `votes[1]` whether it is the voter when the copy is restored.
async fn revert(directors: u16, votes: [bool; 2], apart: u8) -> Lab {
    let mut lab = Lab::new(directors).await;
    let (copy, at) = snapshot(&mut lab, votes[0]).await;
    if votes[0] != votes[1] {
        let voter = lab.leader();
        let node = lab.nodes.remove(voter);
        lab.nodes.insert(voter, restart(&lab, node).await);
        lab.settled().await;
    }
    revert_to(lab, copy, at, apart).await
}

async fn revert_to(mut lab: Lab, copy: tempfile::TempDir, at: usize, apart: u8) -> Lab {
    change(&lab.nodes[0].store, 3).await;
    lab.create_all(0, 0..20, 20).await;
    lab.until("the change", || lab.nodes.iter().all(|node| has_mark(node, 3))).await;
    let mut node = lab.nodes.remove(at);
    let boot_count = node.store.incarnation();
    isolate(&lab, &node).await;
    node.store.clone().shutdown().await;
    (node.config.data_dir, node.dir) = (copy.path().join("data"), Arc::new(copy));
    let mut node = restart(&lab, node).await;
    for mark in 0..apart {
        change(&node.store, 4 + mark % 2).await;
    }
    lab.network.heal();
    lab.until("a restart is required", || node.store.failure().is_some()).await;
    // Allow three restarts, because the session logs, the control log and the boot count can each reveal the revert in
    // a separate run.
    for _ in 0..3 {
        node = restart(&lab, node).await;
        lab.until("the start", || {
            node.store.failure().is_some() || node.store.caught_up().is_ok() && has_mark(&node, 3)
        })
        .await;
        if node.store.failure().is_none() {
            break;
        }
    }
    lab.nodes.insert(at, node);
    lab.settled().await;
    lab.until("the repair", || {
        lab.nodes.iter().all(|node| has_mark(node, 3) && node.sessions() == 20)
    })
    .await;
    assert!(
        lab.nodes[at].store.incarnation() > boot_count && lab.nodes[at].store.failure().is_none()
    );
    lab
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_director_is_repaired_whatever_its_role() {
    let cases =
        [(2, [true; 2]), (2, [true, false]), (2, [false, true]), (2, [false; 2]), (3, [true; 2])];
    futures_util::future::join_all(cases.map(|(directors, votes)| revert(directors, votes, 0)))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_voter_with_a_longer_log_keeps_its_changes_in_the_history() {
    let lab = revert(2, [true; 2], 12).await;
    lab.nodes[0].store.archive(lab.nodes[1].store.superseded()).await.unwrap();
    assert_eq!(last_archived(&lab.nodes[0].store.history()), Some(3..=14));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_director_follows_a_leader_whose_join_it_has_missed() {
    let mut lab = Lab::new(3).await;
    let absent = lab.kill(2).await;
    absent.store.clone().shutdown().await;
    for number in 4..=5 {
        lab.add(number, |_| {}).await;
    }
    lab.until("a new voter", || {
        let control = &lab.nodes[0].store.groups()[0];
        !control.joint
            && control.voters.len() + control.learners.len() == 5
            && control.voters.iter().any(|id| *id >= lab.nodes[2].id())
    })
    .await;
    while let Some(old) = lab.nodes[..2].iter().find(|node| node.leads_control()) {
        lab.network.isolate(old.id());
        lab.until("an election", || {
            !old.leads_control() && lab.nodes.iter().any(Node::leads_control)
        })
        .await;
        lab.network.heal();
    }
    change(&lab.nodes[3].store, 3).await;
    let node = restart(&lab, absent).await;
    lab.until("the change", || has_mark(&node, 3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_voter_of_a_pair_is_outvoted_after_a_join() {
    let mut lab = Lab::new(2).await;
    let (copy, at) = snapshot(&mut lab, true).await;
    lab.add(3, |_| {}).await;
    lab.settled().await;
    // With 40 changes of its own, the reverted director has the longest log, so no heartbeat reveals the revert.
    revert_to(lab, copy, at, 40).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn take_over_before_the_start_is_recorded_releases_the_leases() {
    let mut lab = Lab::new(2).await;
    let voter = lab.nodes.remove(lab.leader());
    isolate(&lab, &voter).await;
    let node = lab.nodes.remove(0);
    let node = restart(&lab, node).await;
    node.store.take_over().await.unwrap();
    lab.until("the start", || node.store.caught_up().is_ok()).await;
    let cluster = node.store.cluster().borrow().clone().unwrap();
    assert!(cluster.has_stopped(&cluster.members[&voter.id()]));
}
