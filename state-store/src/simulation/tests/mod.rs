//! Tests Raft replicas under random faults of the simulated disks and network.

mod quiescence;
mod switch;

use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::DirectorId;
use rand::RngExt;
use tokio::sync::oneshot;

use super::Input;
use crate::raft::tests::machine::member;
use crate::raft::tests::world::{Director, GROUP, World};

fn history(seed: u64, sync_entries: bool) -> (u64, u64, u64) {
    let mut world = World::new(seed, sync_entries);
    world.assert_converges();
    world.inject_faults(50);
    world.assert_converges();
    world.summary()
}

#[test]
fn simulated_replicas_agree_under_random_faults() {
    for seed in 0..20 {
        let (_, messages, entries) = history(seed, seed % 2 == 0);
        assert!(
            messages > 500 && entries > 50,
            "seed {seed}: {messages} messages, {entries} entries"
        );
    }
}

#[test]
fn same_seed_gives_same_messages() {
    assert_eq!(history(7, true), history(7, true));
    assert_ne!(history(7, true).0, history(8, true).0);
}

/// Repeatedly crashes a random director and erases its disk. With `new_replica`, it returns under a new replica ID.
fn wipe_repeatedly(seed: u64, new_replica: bool) {
    let mut world = World::new(seed, false);
    world.assert_converges();
    for _ in 0..12 {
        let at = world.random.random_range(0..world.directors.len());
        let entries = world.random.random_range(1..10);
        world.propose(entries);
        // Partition one director so that it lags behind. New entries then reach only the other two directors.
        world.cut_link((at + 1) % 3, at);
        world.cut_link((at + 1) % 3, (at + 2) % 3);
        world.run_for(Duration::from_millis(600));
        world.crash(at, true, new_replica);
        world.directors[at].disk.replace();
        world.directors[at].hard = None;
        world.run_for(Duration::from_millis(1_100));
        world.cut.clear();
        if new_replica {
            world.broadcast_members();
        }
        world.assert_converges();
    }
}

/// Invariant: A replica that has lost its state rejoins with a new ID. Also checked by
/// `wiped_replica_reusing_its_id_is_detected`.
#[test]
fn wiped_replica_rejoins_with_new_id() {
    (0..5).for_each(|seed| wipe_repeatedly(seed, true));
}

#[test]
fn wiped_replica_reusing_its_id_is_detected() {
    let is_detected =
        |seed: &u64| std::panic::catch_unwind(|| wipe_repeatedly(*seed, false)).is_err();
    assert!((0..5).any(|seed| is_detected(&seed)), "the reuse of a replica ID was not detected");
}

#[test]
fn partitioned_learner_reports_no_leader() {
    let mut world = World::new(5, true);
    *world.members.lock() = vec![member(1), member(2)];
    let learner = |world: &World| world.directors[1].driver.as_ref().unwrap().states().remove(0);
    world.run_for(Duration::from_secs(3));
    assert_eq!(learner(&world).conf().learners, [2], "the second of two directors is a learner");
    assert_eq!(learner(&world).progress().leader, 1);
    world.cut_link(0, 1);
    world.run_for(Duration::from_secs(2));
    assert_eq!(learner(&world).progress().leader, 0, "a partitioned learner must report no leader");
    world.cut.clear();
    world.run_for(Duration::from_secs(1));
    assert_eq!(learner(&world).progress().leader, 1);
    world.propose(1);
    world.run_for(Duration::from_secs(1));
    assert_eq!(learner(&world).progress().leader, 1);
}

#[test]
fn group_without_majority_is_recreated_from_survivor() {
    let mut world = World::new(3, true);
    world.assert_converges();
    world.propose(5);
    world.run_for(Duration::from_secs(1));
    for at in [0, 1] {
        world.crash(at, true, true);
        world.directors[at].disk.replace();
    }
    world.run_for(Duration::from_millis(1_100));
    assert_eq!(world.leader(), None, "one of three voters cannot elect a leader");
    *world.target_generation.lock() = Some((2, world.directors[2].replica));
    world.broadcast_members();
    let have_converged = |world: &World| {
        let new = |d: &Director| {
            let state = d.driver.as_ref().unwrap().states().remove(0);
            state.generation() == 2 && state.conf().voters.len() == 3
        };
        let all: Vec<_> = world.directors.iter().map(|d| d.applied.lock().clone()).collect();
        world.directors.iter().all(new) && all.iter().all(|one| *one == all[0])
    };
    let old = (1..=world.proposed).rfind(|number| world.has_applied(2, *number)).unwrap();
    world.until("the group is re-created", |w| have_converged(w) && w.has_applied(0, old));
    world.propose(5);
    world.until("the group makes progress", |w| have_converged(w) && w.has_applied(0, w.proposed));
}
