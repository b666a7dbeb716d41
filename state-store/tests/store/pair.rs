//! Tests that either director of a pair can run the cluster.

use holdfast_schema::cluster::{
    Author, Cause, ControlCommand, ControlOutcome, NewRevision, RevisionCommand,
};
use holdfast_state_store::Store;
use holdfast_state_store::history::superseded::last_archived;

use crate::lab::{Lab, Node, TIMEOUT};

/// Creates a revision that carries `mark` in its message and in `lips-per-director`, so that tests can recognise it.
pub async fn change(store: &Store, mark: u8) {
    let cluster = store.cluster().borrow().clone().unwrap();
    let mut spec = cluster.spec.clone();
    spec.lips_per_director = mark.into();
    let author =
        Author { user: "root".into(), sudo_user: None, director: store.name().into(), time_s: 0 };
    let new = NewRevision {
        expected: cluster.revision,
        spec,
        cause: Cause::Change,
        author,
        message: mark.to_string(),
        force: None,
        confirm_within_ms: None,
    };
    let command = ControlCommand::Revision(RevisionCommand::Create(Box::new(new)));
    let outcome = store.control(command, TIMEOUT).await.unwrap();
    assert!(matches!(outcome, ControlOutcome::Done { .. }), "{outcome:?}");
}

pub fn has_mark(node: &Node, mark: u8) -> bool {
    node.store
        .cluster()
        .borrow()
        .as_ref()
        .is_some_and(|c| u64::from(c.spec.lips_per_director) == u64::from(mark))
}

/// Isolates the voter, and takes over on the other director.
async fn take_over(lab: &mut Lab) -> Node {
    let lost = lab.kill(lab.leader()).await;
    lab.until("silent", || lab.nodes[0].store.peers().iter().all(|peer| !peer.up)).await;
    lab.nodes[0].store.take_over().await.unwrap();
    lab.until("a quorum", || lab.nodes[0].store.has_quorum()).await;
    lost
}

pub async fn restart(lab: &Lab, node: Node) -> Node {
    node.store.shutdown().await;
    lab.start(node.dir, node.config, node.echo).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_director_hands_over_its_votes() {
    let mut lab = Lab::new(2).await;
    lab.create_all(0, 0..20, 20).await;
    for mark in [3, 4] {
        let stopped = lab.nodes.remove(lab.leader());
        stopped.store.shutdown().await;
        change(&lab.nodes[0].store, mark).await;
        lab.create_all(0, 0..u16::from(mark) * 10, usize::from(mark) * 10).await;
        let node = lab.start(stopped.dir, stopped.config, stopped.echo).await.unwrap();
        lab.nodes.push(node);
        lab.settled().await;
        lab.until("the change", || lab.nodes.iter().all(|node| has_mark(node, mark))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn take_over_is_refused_while_the_other_director_responds() {
    let lab = Lab::new(2).await;
    let error = lab.nodes[1].store.take_over().await.unwrap_err().to_string();
    assert!(error.contains("director d1 is running"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directors_take_over_in_turn_and_rejoin_after_a_restart() {
    let mut lab = Lab::new(2).await;
    for mark in [3, 4, 5] {
        lab.create_all(0, 0..u16::from(mark) * 10, usize::from(mark) * 10).await;
        let lost = take_over(&mut lab).await;
        lost.store.shutdown().await;
        change(&lab.nodes[0].store, mark).await;
        lab.network.heal();
        let node = lab.start(lost.dir, lost.config, lost.echo).await.unwrap();
        lab.nodes.push(node);
        lab.until("the change", || lab.nodes.iter().all(|node| has_mark(node, mark))).await;
        lab.settled().await;
        assert_eq!(lab.nodes[1].store.failure(), None);
        assert_eq!(lab.nodes[1].store.superseded(), []);
        lab.until("sessions", || lab.nodes.iter().all(|n| n.sessions() == usize::from(mark) * 10))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_keeps_superseded_revisions_and_both_sides_keep_their_sessions() {
    let mut lab = Lab::new(2).await;
    let loser = take_over(&mut lab).await;
    change(&lab.nodes[0].store, 3).await;
    lab.create_all(0, 0..10, 10).await;
    let winner = std::mem::replace(&mut lab.nodes[0], loser);
    for mark in [4, 5, 6] {
        change(&lab.nodes[0].store, mark).await;
    }
    lab.create_all(0, 10..30, 20).await;
    lab.nodes.push(winner);
    lab.network.heal();
    lab.until("one configuration", || lab.nodes.iter().all(|node| has_mark(node, 3))).await;
    lab.settled().await;
    lab.until("all sessions", || lab.nodes.iter().all(|node| node.sessions() == 30)).await;

    let node = lab.nodes.remove(0);
    let node = restart(&lab, node).await;
    lab.nodes.insert(0, node);
    lab.settled().await;
    // The second merge is that of a director whose first response was lost. It must add nothing.
    lab.until("a leader", || lab.nodes[1].leads_control()).await;
    lab.nodes[1].store.archive(lab.nodes[0].store.superseded()).await.unwrap();
    *lab.nodes[1].echo.merger.lock() = Some(lab.nodes[1].store.clone());
    lab.until("the second merge", || lab.nodes[0].store.superseded().is_empty()).await;
    lab.nodes[1].echo.merger.lock().take();
    let archived = |node: &Node| last_archived(&node.store.history()) == Some(3..=5);
    lab.until("the history", || lab.nodes.iter().all(archived)).await;
    let node = lab.nodes.remove(0);
    let node = restart(&lab, node).await;
    lab.nodes.push(node);
    lab.settled().await;
    for node in &lab.nodes {
        let history = node.store.history();
        let marks =
            (2..=6).map(|revision| history.spec(revision).unwrap().unwrap().lips_per_director);
        assert_eq!(marks.collect::<Vec<_>>(), [3, 4, 5, 6, 3]);
        assert!(has_mark(node, 3) && node.store.superseded().is_empty());
    }
    change(&lab.nodes[0].store, 7).await;
    assert_eq!(last_archived(&lab.nodes[0].store.history()), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_that_started_apart_restarts_once_to_rejoin() {
    let mut lab = Lab::new(2).await;
    let lost = take_over(&mut lab).await;
    change(&lab.nodes[0].store, 3).await;
    let lost = restart(&lab, lost).await;
    lab.until("its own start", || lost.store.caught_up().is_ok()).await;
    lab.network.heal();
    lab.until("a restart is required", || lost.store.failure().is_some()).await;
    let node = restart(&lab, lost).await;
    lab.nodes.push(node);
    lab.settled().await;
    assert!(has_mark(&lab.nodes[1], 3) && lab.nodes[1].store.failure().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unchanged_configuration_does_not_win() {
    let mut lab = Lab::new(2).await;
    let loser = take_over(&mut lab).await;
    change(&loser.store, 4).await;
    lab.network.heal();
    lab.until("the meeting", || !loser.store.superseded().is_empty()).await;
    lab.nodes[0].store.archive(loser.store.superseded()).await.unwrap();
    lab.until("the merge", || has_mark(&lab.nodes[0], 4) && has_mark(&loser, 4)).await;
    assert_eq!(last_archived(&loser.store.history()), None);
}
