//! Tests the notifications about the store's status.

use std::time::Duration;

use holdfast_state_store::keyring::StorageKey;
use holdfast_state_store::{Phase, Store};
use tokio::time::timeout;

use crate::lab::{Lab, TIMEOUT};

/// Waits for a condition, and checks it only after notifications.
async fn notified(store: &Store, condition: &str, done: impl Fn() -> bool) {
    let mut changes = store.changes();
    while !done() {
        timeout(TIMEOUT, changes.changed()).await.expect(condition).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_and_storage_key_are_reported() {
    let lab = Lab::new(1).await;
    let node = lab.fresh(2, |_| {}).await;
    let store = &node.store;
    let token = lab.nodes[0].store.issue_token("d2", Duration::from_secs(60)).await.unwrap();
    let ready = || store.phase() == Phase::Member && store.caught_up().is_ok();
    tokio::join!(notified(store, "caught up", ready), store.join(&token)).1.unwrap();
    let changes = store.changes();
    store.keyring().insert(&StorageKey::generate(), &[]).unwrap();
    assert!(changes.has_changed().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_and_regained_peers_and_quorum_are_reported() {
    let lab = Lab::new(3).await;
    let store = &lab.nodes[0].store;
    lab.network.isolate(lab.nodes[0].id());
    notified(store, "no quorum", || !store.has_quorum()).await;
    notified(store, "no peers", || store.peers().iter().all(|p| !p.up)).await;
    lab.network.heal();
    notified(store, "healed", || store.has_quorum() && store.peers().iter().all(|p| p.up)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_cause_no_notification() {
    let lab = Lab::new(1).await;
    let mut changes = lab.nodes[0].store.changes();
    // Late notifications from the startup may arrive during the first rounds. The test therefore passes as soon as one
    // round causes no notification.
    for round in 0..10 {
        changes.mark_unchanged();
        lab.create_all(0, round * 10..round * 10 + 10, usize::from(round) * 10 + 10).await;
        if !changes.has_changed().unwrap() {
            return;
        }
    }
    panic!("every round of sessions caused a notification");
}
