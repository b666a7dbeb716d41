//! Tests what a tie-breaker may request, and which token admits it.

use holdfast_schema::cluster::{ControlCommand, MemberState, tie_breaker_marker};
use holdfast_state_store::StoreConfig;
use holdfast_state_store::permissions::Role;

use crate::lab::{Lab, TIMEOUT};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tie_breaker_only_votes() {
    let lab = Lab::new(2).await;
    let first = &lab.nodes[0];
    let token = first.store.issue_token_for(Role::TieBreaker, "d3", TIMEOUT).await.unwrap();
    let director = lab.fresh(3, |_| {}).await;
    let refusal = director.store.join(&token).await.unwrap_err().to_string();
    assert!(refusal.contains("admits only a tie-breaker"), "{refusal}");
    director.store.shutdown().await;

    let third = lab
        .fresh(3, |config: &mut StoreConfig| config.connected = vec![tie_breaker_marker()])
        .await;
    third.store.join(&token).await.unwrap();
    lab.until("three voters", || third.store.groups()[0].voters.len() == 3).await;
    let forbidden =
        || lab.nodes.iter().map(|node| get(&node.store.metrics().messages_forbidden)).sum::<u64>();
    assert_eq!(forbidden(), 0);

    assert!(first.store.call(lab.nodes[1].id(), b"keys".to_vec(), TIMEOUT).await.is_ok());
    let refusal =
        third.store.call(first.id(), b"keys".to_vec(), TIMEOUT).await.unwrap_err().to_string();
    assert!(refusal.contains("does not permit"), "{refusal}");
    let drain = ControlCommand::SetState {
        director: first.id(),
        state: MemberState::Draining,
        force: None,
    };
    tokio::select! {
        outcome = third.store.control(drain, TIMEOUT) => assert!(outcome.is_err(), "{outcome:?}"),
        () = lab.until("the refusal", || forbidden() >= 2) => {}
    }
    lab.control(ControlCommand::SetState {
        director: lab.nodes[1].id(),
        state: MemberState::Active,
        force: None,
    })
    .await;
    let cluster = first.store.cluster().borrow().clone().unwrap();
    assert_eq!(cluster.members[&first.id()].state, MemberState::Active);
}

fn get(counter: &std::sync::atomic::AtomicU64) -> u64 {
    counter.load(std::sync::atomic::Ordering::Relaxed)
}
