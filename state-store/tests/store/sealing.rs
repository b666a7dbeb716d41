//! Tests that a tie-breaker stores no secrets, and can still pass them to a director.

use std::path::Path;

use holdfast_schema::cluster::{ControlCommand, tie_breaker_marker};
use holdfast_schema::config::{CheckType, ClusterSpec, GroupSpec, HealthCheck};
use holdfast_state_store::permissions::Role;
use holdfast_state_store::{Store, StoreConfig};

use crate::lab::{Lab, TIMEOUT};

const SECRET: &str = "/healthz?key=hunter2";

fn contains(path: &Path, needle: &[u8]) -> bool {
    match std::fs::read_dir(path) {
        Ok(files) => files.flatten().any(|file| contains(&file.path(), needle)),
        Err(_) => {
            std::fs::read(path).unwrap_or_default().windows(needle.len()).any(|w| w == needle)
        }
    }
}

fn revision(store: &Store) -> u64 {
    store.cluster().borrow().as_ref().unwrap().revision
}

async fn change_secret(lab: &Lab) {
    let (expected, mut group) = (revision(&lab.nodes[0].store), GroupSpec::new("api"));
    let path = format!("{SECRET}-{expected}");
    group.health.check = HealthCheck { path, ..HealthCheck::new(CheckType::Http) };
    group.health.also = vec![group.health.check.clone()];
    let spec = Box::new(ClusterSpec { groups: vec![group], ..ClusterSpec::default() });
    lab.control(ControlCommand::Configure { expected, spec, force: None }).await;
}

/// The second director misses some changes, and can then get them only from the tie-breaker.
async fn catch_up_from_tie_breaker(by_snapshot: bool) {
    let mut lab = Lab::new(2).await;
    change_secret(&lab).await;
    let token = lab.nodes[0].store.issue_token_for(Role::TieBreaker, "d3", TIMEOUT).await.unwrap();
    let adjust = |config: &mut StoreConfig| {
        config.connected = vec![tie_breaker_marker()];
        if by_snapshot {
            config.limits.log_bytes = 1;
        }
    };
    let third = lab.fresh(3, adjust).await;
    third.store.join(&token).await.unwrap();
    lab.until("three voters", || lab.nodes[1].store.groups()[0].voters.len() == 3).await;

    lab.network.isolate(lab.nodes[1].id());
    let count =
        |counter: &std::sync::atomic::AtomicU64| counter.load(std::sync::atomic::Ordering::Relaxed);
    lab.nodes[0].store.replace_authority(TIMEOUT).await.unwrap();
    for _ in 0..6 {
        let before = count(&third.store.metrics().checkpoints);
        change_secret(&lab).await;
        let is_stored = || !by_snapshot || count(&third.store.metrics().checkpoints) > before;
        lab.until("a checkpoint", is_stored).await;
    }
    let expected = lab.nodes[0].store.cluster().borrow().clone().unwrap();
    let key = lab.nodes[0].store.authority().unwrap().key_pem();
    let first = lab.nodes.remove(0);
    // An orderly stop would leave the first director as the only voter.
    lab.network.isolate(first.id());
    first.store.shutdown().await;
    lab.network.heal();

    let second = &lab.nodes[0].store;
    lab.until("the missed changes", || revision(second) == expected.revision).await;
    let received = second.cluster().borrow().clone().unwrap();
    assert_eq!((&received.spec, received.bucket_key), (&expected.spec, expected.bucket_key));
    assert_eq!(second.authority().unwrap().key_pem(), key);
    assert_eq!(count(&third.store.metrics().snapshots_sent) > 0, by_snapshot);
    change_secret(&lab).await;

    for secret in [SECRET.as_bytes(), key.as_bytes(), &expected.bucket_key.0] {
        assert!(contains(&first.config.data_dir, secret));
        assert!(!contains(&third.config.data_dir, secret));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tie_breaker_passes_on_sealed_entries() {
    catch_up_from_tie_breaker(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tie_breaker_passes_on_a_sealed_snapshot() {
    catch_up_from_tie_breaker(true).await;
}
