//! Tests how directors join and leave a cluster of real stores.

use std::time::Duration;

use holdfast_schema::cluster::{ControlCommand, ControlOutcome, MemberState};
use holdfast_state_store::{Phase, Store, StoreError};

use crate::lab::{Lab, TIMEOUT};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_director_transfers_its_votes_and_is_removed() {
    let lab = Lab::new(4).await;
    let director = lab.nodes[lab.leader()].id();
    for state in [MemberState::Draining, MemberState::Drained] {
        lab.control(ControlCommand::SetState { director, state, force: None }).await;
    }
    lab.until("its votes moved", || {
        lab.nodes.iter().all(|n| {
            n.store.groups().iter().all(|g| {
                g.voters.len() == 3 && !g.voters.contains(&director) && g.leader != Some(director)
            })
        })
    })
    .await;
    lab.control(ControlCommand::Remove { director, force: None }).await;
    lab.until("it left the groups", || {
        lab.nodes
            .iter()
            .filter(|n| n.store.me() != Some(director))
            .all(|n| n.store.groups().iter().all(|g| g.voters.len() == 3 && g.learners.is_empty()))
    })
    .await;
    let gone = lab.nodes.iter().find(|n| n.store.me() == Some(director)).unwrap();
    lab.until("removal noticed", || {
        gone.store.caught_up().is_err_and(|reason| reason.contains("removed from the cluster"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_voter_is_removed_only_after_its_vote_moves() {
    let mut lab = Lab::new(2).await;
    let director = lab.nodes[0].id();
    assert!(
        lab.nodes[1].store.groups().iter().all(|g| g.voters == [director]),
        "the first director is the only voter"
    );
    let before = lab.nodes[0].store.cluster().borrow().clone().unwrap();
    let refused = |outcome| match outcome {
        ControlOutcome::Refused(refusal) => refusal,
        done => panic!("{done:?}"),
    };
    // Whichever director receives the request, the removal is refused with a hint on how to proceed.
    let outcome = lab.nodes[1].store.remove(director, None, TIMEOUT).await.unwrap();
    let refusal = refused(outcome);
    assert!(refusal.message.contains("there is no quorum in the control group"), "{refusal:?}");
    assert!(refusal.hint.contains("holdfast node drain d1"), "{refusal:?}");
    assert_eq!(lab.nodes[0].store.cluster().borrow().clone().unwrap(), before);
    // A forced removal is also refused while no other director can become the voter.
    lab.network.isolate(lab.nodes[1].id());
    lab.until("peer unreachable", || !lab.nodes[0].store.peers()[0].up).await;
    let force = Some("the rack burns".to_owned());
    let brief = Duration::from_secs(1);
    let outcome = lab.nodes[0].store.remove(director, force.clone(), brief).await.unwrap();
    let refusal = refused(outcome);
    assert!(refusal.message.contains("without director d1"), "{refusal:?}");
    let state = lab.nodes[0].store.cluster().borrow().as_ref().unwrap().members[&director].state;
    assert_eq!(state, MemberState::Active, "the director keeps serving");
    lab.create(0, 1);
    lab.until("session replicated", || lab.nodes[0].sessions() == 1).await;
    // Once the second director is reachable, it becomes the voter before the removal, and then continues alone.
    lab.network.heal();
    lab.settled().await;
    lab.until("all members up", || {
        let cluster = lab.nodes[0].store.cluster().borrow().clone().unwrap();
        cluster.members.values().all(|m| !m.down)
    })
    .await;
    let outcome = lab.nodes[0].store.remove(director, force, TIMEOUT).await.unwrap();
    assert!(matches!(outcome, ControlOutcome::Done { .. }), "{outcome:?}");
    let gone = lab.nodes.remove(0);
    lab.settled().await;
    lab.create(0, 2);
    lab.until("session replicated", || lab.nodes[0].sessions() == 2).await;
    drop(gone);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_dead_voter_can_be_removed() {
    let mut lab = Lab::new(3).await;
    let dead = lab.kill(2).await;
    let (other, lost) = (lab.nodes[1].id(), dead.id());
    lab.until("declared down", || {
        lab.nodes[0].store.cluster().borrow().as_ref().unwrap().members[&lost].down
    })
    .await;
    let remove = |director| {
        let force = Some("lost".to_owned());
        lab.nodes[0].store.control(ControlCommand::Remove { director, force }, TIMEOUT)
    };
    let ControlOutcome::Refused(refusal) = remove(other).await.unwrap() else {
        panic!("the live voter was removed")
    };
    assert!(refusal.hint.contains("d3 back first, or remove d3 with --force"), "{refusal:?}");
    assert!(matches!(remove(lost).await.unwrap(), ControlOutcome::Done { .. }));
    lab.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_removed_while_partitioned_stops_when_partition_heals() {
    let mut lab = Lab::new(3).await;
    let gone = lab.kill(2).await;
    let director = gone.id();
    lab.until("declared down", || {
        lab.nodes[0].store.cluster().borrow().as_ref().unwrap().members[&director].down
    })
    .await;
    lab.control(ControlCommand::Remove { director, force: Some("lost".to_owned()) }).await;
    lab.settled().await;
    assert_eq!(gone.store.eviction_reason(), None, "the partitioned director was not notified");
    lab.network.heal();
    lab.until("removal noticed", || gone.store.eviction_reason().is_some()).await;
    let reason = gone.store.eviction_reason().unwrap();
    assert!(reason.contains("this director was removed from the cluster"), "{reason}");
    assert_eq!(gone.store.caught_up(), Err(reason));
    assert!(!gone.store.has_quorum());
    let refused = gone.store.control(ControlCommand::EndPlanned { id: 1 }, TIMEOUT).await;
    assert!(matches!(refused, Err(StoreError::Evicted(_))), "{refused:?}");
    // Restarting the removed director does not bring it back either, even if no member can be reached.
    lab.network.isolate(director);
    gone.store.shutdown().await;
    let again =
        lab.start(gone.dir, gone.config, gone.echo).await.err().expect("the start is refused");
    assert!(again.to_string().contains("removed from the cluster"), "{again}");
    assert!(again.to_string().contains("empty its data directory"), "{again}");
    lab.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn director_that_crashed_while_joining_can_join_with_same_token() {
    use holdfast_state_store::codec::wire::{JoinAnswer, JoinAsk};
    use holdfast_state_store::pki::{DirectorKey, JoinToken};
    use holdfast_state_store::transport::Connector;

    let mut lab = Lab::new(1).await;
    let token = lab.nodes[0].store.issue_token("d2", TIMEOUT).await.unwrap();
    let node = lab.fresh(2, |_| {}).await;
    // Simulate a first attempt: the key is saved and the cluster admits the joiner, which then crashes.
    let key = DirectorKey::generate().unwrap();
    key.save(&node.config.data_dir.join("joining")).unwrap();
    let parsed: JoinToken = token.parse().unwrap();
    let request = JoinAsk {
        request: holdfast_schema::cluster::RequestId(7),
        name: "d2".to_owned(),
        secret: parsed.secret,
        address: node.config.listen,
        signing_request: key.request().unwrap(),
        connected: Vec::new(),
        hops: 0,
    };
    let body = holdfast_state_store::codec::encode(&request).into();
    let answer = lab.network.request_join(parsed, body, TIMEOUT).await.unwrap();
    let JoinAnswer::Welcome { director, .. } =
        holdfast_state_store::codec::decode(&answer).unwrap()
    else {
        panic!("the join was refused")
    };
    node.store.join(&token).await.unwrap();
    assert_eq!(node.id(), director);
    assert!(
        !node.config.data_dir.join("joining").exists(),
        "the key has moved to the identity file"
    );
    lab.nodes.push(node);
    lab.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_token_is_bound_to_name_works_once_and_expires() {
    let mut lab = Lab::new(1).await;
    let leader = lab.nodes[0].store.clone();
    let minute = Duration::from_secs(60);
    let taken = leader.issue_token("d1", minute).await.unwrap_err();
    assert!(taken.to_string().contains("d1 is already in the cluster"), "{taken}");

    let node = lab.fresh(2, |_| {}).await;
    let garbage = node.store.join("hfj1-nonsense").await.unwrap_err();
    assert!(matches!(garbage, StoreError::Join(_)), "{garbage}");
    let other = leader.issue_token("d7", minute).await.unwrap();
    let misnamed = node.store.join(&other).await.unwrap_err();
    assert!(misnamed.to_string().contains("the token is for director `d7`"), "{misnamed}");
    let expired = leader.issue_token("d2", Duration::ZERO).await.unwrap();
    let late = node.store.join(&expired).await.unwrap_err();
    assert!(late.to_string().contains("expired"), "{late}");
    let old = leader.issue_token("d2", minute).await.unwrap();
    let new = leader.issue_token("d2", minute).await.unwrap();
    let replaced = node.store.join(&old).await.unwrap_err();
    assert!(replaced.to_string().contains("wrong or was replaced"), "{replaced}");
    assert_eq!(node.store.phase(), Phase::Waiting);
    node.store.join(&new).await.unwrap();
    let director = node.id();
    lab.nodes.push(node);
    lab.settled().await;
    let written = || leader.groups()[0].committed;
    let joined = written();
    let active = ControlCommand::SetState { director, state: MemberState::Active, force: None };
    lab.control(active).await;
    lab.until("entry committed", || written() > joined).await;
    let before = written();
    let mut impostor = lab.fresh(3, |_| {}).await;
    impostor.store.shutdown().await;
    impostor.config.name = "d2".to_owned();
    let impostor = lab.start(impostor.dir, impostor.config, impostor.echo).await.unwrap();
    let used = impostor.store.join(&new).await.unwrap_err();
    assert!(used.to_string().contains("used already"), "{used}");
    assert_eq!(written(), before, "a refused join wrote to the control log");
    lab.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_data_directory_is_refused() {
    let mut lab = Lab::new(2).await;
    let node = lab.nodes.pop().unwrap();
    let (dir, mut config, echo) = (node.dir.clone(), node.config.clone(), node.echo.clone());
    node.store.shutdown().await;
    let copy = tempfile::tempdir().unwrap();
    let target = copy.path().join("data");
    let status = std::process::Command::new("cp")
        .arg("-a")
        .arg(&config.data_dir)
        .arg(&target)
        .status()
        .unwrap();
    assert!(status.success());
    let node = lab.start(dir, config.clone(), echo.clone()).await.unwrap();
    lab.nodes.push(node);
    lab.settled().await;
    // The copy's boot count is one lower than the count that the cluster has recorded.
    config.data_dir = target;
    config.listen.set_port(29_999);
    let refused = lab.start(std::sync::Arc::new(copy), config, echo).await;
    let error = match refused {
        Err(e) => e.to_string(),
        Ok(node) => {
            panic!("the copy started: {:?} {:?}", node.store.caught_up(), node.store.groups()[0])
        }
    };
    assert!(error.contains("copy"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_or_draining_the_only_director_is_refused_with_a_reason() {
    let lab = Lab::new(1).await;
    let director = lab.nodes[0].id();
    let remove = ControlCommand::Remove { director, force: None };
    let outcome = lab.nodes[0].store.control(remove, TIMEOUT).await.unwrap();
    let ControlOutcome::Refused(refusal) = outcome else { panic!("the only director was removed") };
    assert!(refusal.message.contains("would leave no voter"), "{}", refusal.message);
    let drain = ControlCommand::SetState { director, state: MemberState::Draining, force: None };
    let outcome = lab.nodes[0].store.control(drain, TIMEOUT).await.unwrap();
    let ControlOutcome::Refused(refusal) = outcome else { panic!("the only director was drained") };
    assert!(refusal.message.contains("d1 is the last serving director"), "{}", refusal.message);
}

/// A removed director learns of its removal through the Raft log like any member, and leaves the Raft group only a
/// moment later. It must not receive the new certificate authority (CA) in between, because an attacker may control the
/// removed director.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_director_does_not_receive_new_ca() {
    for _ in 0..5 {
        let lab = Lab::new(3).await;
        let at = (1..3).find(|at| !lab.nodes[*at].leads_control()).unwrap();
        let leader = &lab.nodes[lab.leader()].store;
        let (compromised, stolen) = (lab.nodes[at].id(), Some("stolen".to_owned()));
        let removed = leader.remove(compromised, stolen, TIMEOUT).await.unwrap();
        assert!(matches!(removed, ControlOutcome::Done { .. }), "{removed:?}");
        leader.replace_authority(TIMEOUT).await.unwrap();
        let authority =
            |store: &Store| store.cluster().borrow().clone().unwrap().ca_certificate.clone();
        let new = authority(leader);
        // Commit another entry, so that any replica that received the previous entry learns that it is committed.
        leader.issue_token("later", TIMEOUT).await.unwrap();
        tokio::time::timeout(Duration::from_millis(300), async {
            while authority(&lab.nodes[at].store) != new {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await
        .expect_err("the removed director received the new CA");
    }
}
