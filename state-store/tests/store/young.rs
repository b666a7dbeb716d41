//! Tests the handling of young sessions by real stores (raft-rs, RocksDB) over an in-memory network. A witness has
//! authority when it has received every owner's young sessions. Only then can it deny a session, that is, answer with
//! certainty that the session does not exist.

use std::time::Duration;

use holdfast_schema::cluster::{ControlCommand, DirectorId, MemberState};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{SessionFlags, SessionRecord};
use holdfast_schema::witness::WitnessTable;
use holdfast_state_store::Store;

use crate::lab::{Lab, Owner, TIMEOUT, key, record};
use crate::lookups::{Verdict, look_up};

/// Builds a session that `owner` has just opened.
fn opened(n: u16, owner: &Owner) -> SessionRecord {
    let mut record = record(n, owner.store.me().unwrap());
    record.flags = SessionFlags::CLIENT_OPENED;
    record
}

async fn found(store: &Store, key: FlowKey) -> bool {
    matches!(look_up(store, key, None).await, Verdict::Found(r) if r.key == key || r.reply == key)
}

async fn find(store: &Store, key: FlowKey) {
    let started = std::time::Instant::now();
    while !found(store, key).await {
        assert!(started.elapsed() < TIMEOUT, "the session was never found");
    }
}

fn witnesses_of(store: &Store, record: &SessionRecord) -> Vec<DirectorId> {
    let cluster = store.cluster().borrow().clone().unwrap();
    let bucket = record.bucket(&cluster.bucket_key);
    WitnessTable::from_cluster(&cluster).witnesses(bucket, record.owner).collect()
}

fn has_authority(owner: &Owner) -> bool {
    owner.store.young_stats().is_some_and(|(_, witness)| witness.authority)
}

/// Invariant: A young session survives the failure of its director. Also checked by
/// `joiners_become_witnesses_and_receive_young_sessions`, `lost_registrations_are_resent`,
/// `open_sessions_of_lost_owner_are_proposed_until_stored`, `copy_of_silent_owner_lasts_for_the_idle_timeout` and
/// `closed_copies_never_displace_open_ones`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_young_session_outlives_its_director() {
    let mut lab = Lab::new(4).await;
    let owners = Owner::all(&lab);
    lab.until("witnesses are in sync", || owners.iter().all(has_authority)).await;
    for n in 0..200 {
        owners[0].open(opened(n, &owners[0]));
    }
    let held =
        || -> u64 { owners.iter().map(|o| o.store.young_stats().unwrap().1.copies.records).sum() };
    lab.until("registered", || held() >= 400).await;
    let dead = lab.kill(0).await;
    // Query immediately, long before the killed director is declared down.
    for n in 0..200 {
        assert!(found(&owners[1 + usize::from(n) % 3].store, key(n)).await, "{n}");
    }
    drop(dead);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_learns_that_an_owner_is_down() {
    let mut lab = Lab::new(3).await;
    let _owners = Owner::all(&lab);
    let (owner, table) = (lab.nodes[0].id(), lab.nodes[1].table.clone());
    let is_live = || table.copies.resyncs.lock().iter().any(|batch| batch.director == owner);
    lab.until("the owner is live", is_live).await;
    drop(lab.kill(0).await);
    lab.until("the owner is down", || !is_live()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_registration_adopts_the_first_session() {
    let lab = Lab::new(3).await;
    let owners = Owner::all(&lab);
    lab.until("witnesses are in sync", || owners.iter().all(has_authority)).await;
    let first = opened(1, &owners[0]);
    owners[0].open(first.clone());
    let held = |owner: &Owner| owner.store.young_stats().unwrap().1.copies.records == 1;
    lab.until("registered", || owners[1..].iter().all(held)).await;
    let mut second = opened(1, &owners[1]);
    second.incarnation.stamp = 9;
    owners[1].open(second);
    let has_duplicates = || owners.iter().any(|o| o.store.young_stats().unwrap().1.duplicates > 0);
    lab.until("recognised", has_duplicates).await;
    let own = || lab.nodes[1].table.sessions.lock()[&key(1)].incarnation;
    lab.until("adopted", || own() == first.incarnation).await;
    let verdict = look_up(&owners[2].store, key(1), None).await;
    assert!(matches!(verdict, Verdict::Found(r) if r.incarnation == first.incarnation));
}

/// Invariant: A handshake completes even if SYN, retransmitted SYN and ACK reach three directors. Also checked by
/// `without_ack_in_query_a_handshake_across_three_directors_times_out`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn third_director_finds_the_duplicate_that_the_client_acknowledges() {
    let lab = Lab::new(3).await;
    let owners = Owner::all(&lab);
    lab.until("witnesses are in sync", || owners.iter().all(has_authority)).await;
    let answered = |n: usize, ack| {
        let mut record = opened(1, &owners[n]);
        record.flags = record.flags.with(SessionFlags::BACKEND_ANSWERED);
        (record.incarnation.stamp, record.backend_seen.seq) = (5 + n as u64, ack);
        record
    };
    let (older, newer) = (answered(0, 100), answered(1, 200));
    owners[0].open(older.clone());
    let held = |owner: &Owner| owner.store.young_stats().unwrap().1.copies.records == 1;
    lab.until("registered", || owners[1..].iter().all(held)).await;
    owners[1].open(newer.clone());
    lab.until("recognised", || owners[2].store.young_stats().unwrap().1.duplicates > 0).await;
    for (ack, expected) in [(200, &newer), (100, &older), (300, &older)] {
        let verdict = look_up(&owners[2].store, key(1), Some(ack)).await;
        let Verdict::Found(found) = verdict else { panic!("{ack}: {verdict:?}") };
        assert_eq!(found.incarnation, expected.incarnation, "{ack}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joiners_become_witnesses_and_receive_young_sessions() {
    let mut lab = Lab::new(3).await;
    let mut owners = Owner::all(&lab);
    for n in 0..100 {
        owners[0].open(opened(n, &owners[0]));
    }
    for number in [4, 5] {
        lab.add(number, |_| {}).await;
        owners.push(Owner::of(lab.nodes.last().unwrap()));
    }
    lab.settled().await;
    lab.until("witnesses are in sync", || owners.iter().all(has_authority)).await;
    let (four, five) = (lab.nodes[3].id(), lab.nodes[4].id());
    let moved = (0..100).find(|n| {
        let witnesses = witnesses_of(&owners[0].store, &opened(*n, &owners[0]));
        witnesses.contains(&four) && witnesses.contains(&five)
    });
    let n = moved.expect("a session with two new witnesses");
    // Kill the session's owner and all its former witnesses.
    for _ in 0..3 {
        drop(lab.kill(0).await);
    }
    assert!(found(&owners[3].store, key(n)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn witness_denies_only_when_fully_synced() {
    let lab = Lab::new(3).await;
    let owners = Owner::all(&lab);
    lab.until("witnesses are in sync", || owners.iter().all(has_authority)).await;
    let started = std::time::Instant::now();
    while look_up(&owners[0].store, key(1), None).await != Verdict::Denied {
        assert!(started.elapsed() < TIMEOUT, "the denial never became authoritative");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // A director that has stopped sending registrations may have sessions that no witness has received.
    owners[2].silence();
    lab.until("authority lost", || !owners[..2].iter().any(has_authority)).await;
    assert_eq!(look_up(&owners[0].store, key(1), None).await, Verdict::NotFound);
    let resumed = Owner::of(&lab.nodes[2]);
    lab.until("authority regained", || owners[..2].iter().all(has_authority)).await;
    // After a membership change, every owner must send all of its young sessions again (a full resync).
    resumed.silence();
    let director = lab.nodes[1].id();
    let draining = ControlCommand::SetState { director, state: MemberState::Draining, force: None };
    lab.control(draining).await;
    lab.until("authority lost", || !owners[..2].iter().any(has_authority)).await;
    let verdict = look_up(&owners[0].store, key(1), None).await;
    assert_eq!(verdict, Verdict::NotFound, "the denial must not be authoritative");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_queries_find_and_deny_sessions() {
    let mut lab = Lab::new(5).await;
    lab.create_all(0, 0..300, 300).await;
    lab.add(6, |_| {}).await;
    let owners = Owner::all(&lab);
    let store = &owners[5].store;
    lab.until("placed", || store.cluster().borrow().as_ref().is_some_and(|c| c.is_placed())).await;
    for n in 0..300 {
        find(store, key(n)).await;
    }
    let started = std::time::Instant::now();
    for owner in &owners {
        while look_up(&owner.store, key(300), None).await != Verdict::Denied {
            assert!(started.elapsed() < 2 * TIMEOUT, "the denial never became authoritative");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_registrations_are_resent() {
    let lab = Lab::new(3).await;
    let owners = Owner::all(&lab);
    lab.until("witnesses are in sync", || owners.iter().all(has_authority)).await;
    lab.network.set_loss(40);
    for n in 0..300 {
        owners[0].open(opened(n, &owners[0]));
        if n % 10 == 0 {
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    }
    lab.network.heal();
    let held = |owner: &Owner| owner.store.young_stats().unwrap().1.copies.records;
    lab.until("all registrations received", || held(&owners[1]) == 300 && held(&owners[2]) == 300)
        .await;
    lab.until("authority regained", || owners.iter().all(has_authority)).await;
    let missed = |owner: &Owner| {
        owner.store.metrics().registrations_missed.load(std::sync::atomic::Ordering::Relaxed)
    };
    assert!(
        missed(&owners[1]) + missed(&owners[2]) > 0,
        "no registration was lost, so resending was not tested"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_witness_does_not_deny_sessions() {
    let lab = Lab::new(2).await;
    let owners = Owner::all(&lab);
    lab.until("witnesses are in sync", || owners.iter().all(has_authority)).await;
    lab.nodes[1].table.copies.is_incomplete.store(true, std::sync::atomic::Ordering::Relaxed);
    assert_eq!(look_up(&owners[1].store, key(1), None).await, Verdict::Unknown);
}
