//! Tests the recovery of sessions from the memory of a director's previous process.
//!
//! Invariant: Sessions that only one director has survive a restart of its daemon. Also checked by all simulation seeds
//! that preserve the daemon's memory and the fault `kill-all`.

use holdfast_schema::bucket::{BucketKey, ShardId, ShardSet, ShardTable};
use holdfast_schema::copies::CopyTable;
use holdfast_schema::session::SessionSink;

use super::*;
use crate::session::{OpenError, PreviousSlab, RecoveryError};

const KEY: BucketKey = BucketKey([7; 16]);

/// The table of a process that starts at `now_ms`.
fn start_process(me: DirectorId, now_ms: u64) -> Arc<SessionTable> {
    let table = SessionTable::seeded(64, 64, me, 1, 1);
    table.tick(now_ms);
    table.set_cluster(&KEY, &ShardTable::spread(16));
    Arc::new(table)
}

/// The memory that a process leaves behind.
fn slab_of(table: &SessionTable) -> PreviousSlab {
    PreviousSlab::open(table.restart().memory().try_clone_to_owned().unwrap()).unwrap()
}

/// Simulates a restart. Returns the new process's table, and the number of sessions that it recovered.
fn restart(
    before: &SessionTable,
    now_ms: u64,
) -> (Arc<SessionTable>, Result<usize, RecoveryError>) {
    let table = start_process(ME, now_ms);
    let recovered = table.restart().recover_from(&slab_of(before), now_ms);
    (table, recovered)
}

#[test]
fn unreplicated_sessions_are_recovered_after_restart() {
    let table = start_process(ME, 1_000);
    let young = table.opener().open(new_session(1, 1, OPENED), 1_000).unwrap();
    table.session(young).touch(Side::Backend, 1_010, 500, 8);
    table.session(young).set_flags(established());
    let mut never = new_session(2, 2, established());
    never.replicate_after = ReplicateAfter::Never;
    table.opener().open(never, 1_000).unwrap();
    let stored = record(3, 3, 900, established());
    table.created(&stored);
    let (next, recovered) = restart(&table, 3_000);
    assert_eq!(recovered.unwrap(), 2, "the third session is replicated, so it needs no recovery");
    let Lookup::Found(slot, Side::Backend) = next.lookup(&reply(1)) else {
        panic!("the session was not recovered")
    };
    let session = next.session(slot);
    assert_eq!(session.key(), key(1));
    assert_eq!(
        (session.flags(), session.seq_numbers(Side::Backend)),
        (established(), Some((500, 8)))
    );
    assert_eq!(next.lookup(&key(3)), Lookup::Absent);
    // The first session is registered with its witnesses and later proposed. The second is never replicated.
    assert!(next.registrations().young_record(slot, 3_000).is_some());
    let Lookup::Found(never, _) = next.lookup(&key(2)) else {
        panic!("the session was not recovered")
    };
    assert!(next.registrations().young_record(never, 3_000).is_none());
}

#[test]
fn connections_that_may_have_ended_are_recovered_as_expiring() {
    let is_expiring = |table: &SessionTable| {
        let (slot, _) = lookup_slot(table, &key(1)).expect("the session is recovered");
        table.session(slot).flags_and_expiring().1
    };
    let table = start_process(ME, 1_000);
    table.opener().open(new_session(1, 1, established()), 1_000).unwrap();
    assert_eq!(
        [30_000, 31_000].map(|now_ms| is_expiring(&restart(&table, now_ms).0)),
        [false, true]
    );
    let table = start_process(ME, 1_000);
    let stored = record(1, 1, 900, established());
    table.created(&stored);
    table.tick(2_000_000);
    table.expired(&stored.key, &stored.incarnation);
    assert!(is_expiring(&restart(&table, 2_001_000).0));
}

#[test]
fn client_of_recovered_handshake_is_probed() {
    let table = start_process(ME, 1_000);
    table.opener().open(new_session(1, 1, OPENED), 1_000).unwrap();
    table.opener().open(new_session(2, 2, established()), 1_000).unwrap();
    let next = restart(&table, 3_000).0;
    let mut out = Vec::new();
    let mut sweeper = crate::session::Sweeper::new(&next);
    let tables = crate::tables::fixture::tables(&crate::tables::fixture::cluster(&[1]), ME.0);
    sweeper.step(&next, &tables, 3_000, &crate::session::SweepPolicy::STEADY, 64, &mut out);
    let probed = sweeper.take_probes().map(|probe| next.session(probe.slot()).key());
    assert_eq!(Vec::from_iter(probed), [key(1)]);
}

#[test]
fn subscriber_keeps_ports_reserved_until_the_listing() {
    // Local ports 1 and 17 belong to shard 1, and port 2 belongs to shard 2.
    let table = start_process(ME, 1_000);
    let [open, ended, on_disk] = [1, 17, 2].map(|n| record(n, n, 900, established()));
    for stored in [&open, &ended, &on_disk] {
        table.created(stored);
    }
    // Restart after the idle timeout has passed. The records must still be restored, because only the store can expire
    // them.
    let now_ms = 1_000_000;
    let next = start_process(ME, now_ms);
    next.shards().set_stored(ShardSet::ALL.without(ShardId(1)));
    assert_eq!(next.restart().recover_from(&slab_of(&table), now_ms).unwrap(), 0);
    assert_eq!((next.sessions(), next.flush().unreplicated()), (2, 0));
    assert_eq!(next.lookup(&on_disk.key), Lookup::Absent);
    let open_on = |port| next.opener().open(new_session(100, port, OPENED), now_ms).err();
    assert_eq!([1, 17].map(open_on), [Some(OpenError::ReplyTaken); 2]);

    next.installed(ShardId(1), &[open]);
    assert_eq!([1, 17].map(open_on), [Some(OpenError::ReplyTaken), None]);
}

#[test]
fn recovered_session_is_freed_if_the_store_reports_that_it_has_ended() {
    let table = start_process(ME, 1_000);
    for n in 1..=4 {
        table.opener().open(new_session(n, n, established()), 1_000).unwrap();
    }
    let next = restart(&table, 20_000).0;
    let session = |n| match next.lookup(&key(n)) {
        Lookup::Found(slot, _) => Some(next.session(slot)),
        _ => None,
    };
    let incarnation = |n| session(n).unwrap().incarnation();
    next.refused(&key(1), &incarnation(1));
    assert!(session(1).is_none());
    assert_eq!(
        next.flush().unreplicated_before(20_000),
        3,
        "a flush does not wait for the ended session"
    );

    session(2).unwrap().touch(Side::Client, 20_000, 8, 500);
    next.refused(&key(2), &incarnation(2));
    assert!(session(2).is_some(), "this director forwards the session's packets");
    next.tick(25_000);
    next.refused(&key(2), &incarnation(2));
    assert!(session(2).is_none(), "the session's packets have ceased");
    next.refused(&key(3), &incarnation(4));
    assert!(session(3).is_some(), "the refusal is for another session from the same port");
    session(4).unwrap().set_flags(SessionFlags::RESET);
    next.refused(&key(4), &incarnation(4));
    assert!(session(4).is_some(), "a closed session keeps its local port while it lingers");
}

#[test]
fn ended_or_half_written_sessions_are_skipped() {
    let table = start_process(ME, 1_000);
    let [half, idle, freed] =
        [1, 2, 3].map(|n| table.opener().open(new_session(n, n, OPENED), 1_000).unwrap());
    assert!(table.removal().remove(freed, &key(3)));
    table.record(half).begin_write();
    table.session(idle).touch(Side::Client, 1_500, 8, 0);
    assert_eq!(restart(&table, 31_499).1.unwrap(), 1);
    assert_eq!(
        restart(&table, 31_500).1.unwrap(),
        0,
        "the session has timed out after 30 s in the half-open state"
    );
}

#[test]
fn memory_of_another_director_is_rejected() {
    let table = start_process(OTHER, 1_000);
    table.opener().open(new_session(1, 1, OPENED), 1_000).unwrap();
    assert!(matches!(restart(&table, 1_000).1, Err(RecoveryError::Foreign)));
    // This table's header was never written.
    let headerless = SessionTable::seeded(64, 64, ME, 1, 1);
    let fd = headerless.restart().memory().try_clone_to_owned().unwrap();
    assert!(matches!(PreviousSlab::open(fd), Err(RecoveryError::Layout)));
}

#[test]
fn memory_is_discarded_after_two_crashes_soon_after_start() {
    let first = start_process(ME, 0);
    first.opener().open(new_session(1, 1, established()), 0).unwrap();
    let (second, recovered) = restart(&first, 59_000);
    assert_eq!(recovered.unwrap(), 1);
    let (third, recovered) = restart(&second, 60_000);
    assert!(matches!(recovered, Err(RecoveryError::CrashLoop)));
    assert_eq!(third.sessions(), 0);
    // A crash after a long uptime is not blamed on the recovered sessions, and a clean shutdown is not a crash.
    assert_eq!(restart(&second, 59_000 + 60_000).1.unwrap(), 1);
    second.restart().mark_clean_shutdown();
    assert_eq!(restart(&second, 60_000).1.unwrap(), 1);
}

#[test]
fn ports_are_inherited_only_with_their_stored_sessions() {
    let table = start_process(ME, 1_000);
    let stored = record(3, 3, 900, established());
    table.created(&stored);
    let next = restart(&table, 3_000).0;
    assert_eq!(
        next.restart().inherited_ports(&slab_of(&table)),
        [0, 0],
        "the old process knew no block"
    );
    table.restart().set_known_ports([!0, 6]);
    let block = crate::tables::block_of(stored.reply.dst_port);
    assert_eq!(next.restart().inherited_ports(&slab_of(&table)), [!block, 6]);
    next.created(&stored);
    assert_eq!(next.restart().inherited_ports(&slab_of(&table)), [!0, 6]);
}

#[test]
fn copies_of_silent_owner_survive_restarts() {
    let table = start_process(ME, 1_000);
    copies::register(&table, &record(1, 1, 900, established()));
    assert_eq!(restart(&table, 2_000).0.sessions(), 0, "the owner will register the session again");
    let (third, _) = restart(&restart(&table, 100_000).0, 101_000);
    assert_eq!(third.copy(&key(1)).unwrap().record.client.age_ms, 100_100);
}
