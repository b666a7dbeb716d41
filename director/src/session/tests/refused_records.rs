//! Tests records from the store that the session table refuses, and the answers to queries for their keys.

use std::sync::Arc;

use holdfast_schema::bucket::{BucketKey, ShardId, ShardTable};
use holdfast_schema::session::{SessionFlags, SessionLookup, SessionSink, SessionUpdate};

use super::*;

/// Creates a table that is full of sessions which this director opened.
fn full_table(max_sessions: u32) -> (Arc<SessionTable>, WorkerHandle) {
    let (table, handle) = table(max_sessions);
    table.set_cluster(&BucketKey([1; 16]), &ShardTable::spread(2));
    table.tick(10_000);
    for n in 0..max_sessions {
        table.opener().open(new_session(n, n, established()), 10_000).unwrap();
    }
    (table, handle)
}

/// Retries the refused records twice, because the first round may start after the last record.
fn retry(table: &SessionTable) {
    (0..2).for_each(|_| table.remote().retry_refused());
}

fn remove_and_reclaim(table: &SessionTable, handle: &WorkerHandle, n: u32) {
    let (slot, _) = lookup_slot(table, &key(n)).unwrap();
    assert!(table.removal().remove(slot, &key(n)));
    handle.quiescent();
    table.reclaim(64);
    handle.quiescent();
    table.reclaim(64);
}

#[test]
fn refused_record_is_findable_and_inserted_later() {
    let (table, handle) = full_table(8);
    let remote = record(100, 100, 1_000, established());
    table.created(&remote);
    assert_eq!(lookup_slot(&table, &remote.key), None);
    table.tick(11_000);
    for key in [&remote.key, &remote.reply] {
        let answer = table.find(key).session().unwrap();
        assert_eq!(answer.incarnation, remote.incarnation);
        assert_eq!(answer.client.age_ms, remote.client.age_ms + 1_000, "the record has aged");
    }
    // Director 3 makes itself the session's owner. Director 4 forwards the backend's packets and still names the old
    // owner, because it has not learned of the change.
    for (from, owner) in [(DirectorId(3), DirectorId(3)), (DirectorId(4), remote.owner)] {
        table.updated(&SessionUpdate {
            key: remote.key,
            incarnation: remote.incarnation,
            from,
            owner,
            flags: SessionFlags::CLIENT_FIN,
            client: Some(DirectionState { age_ms: 5, seq: 77, ack: 78 }),
            backend_seen: None,
        });
    }
    retry(&table);
    assert_eq!(lookup_slot(&table, &remote.key), None, "the table still has no room");
    remove_and_reclaim(&table, &handle, 0);
    retry(&table);
    let (slot, _) = lookup_slot(&table, &remote.key).unwrap();
    let session = table.session(slot);
    assert!(session.replicated() && session.flags().has(SessionFlags::CLIENT_FIN));
    assert_eq!(
        (session.owner(), session.seq_numbers(Side::Client)),
        (DirectorId(3), Some((77, 78)))
    );
    table.expired(&remote.key, &remote.incarnation);
    assert_eq!(table.find(&remote.key), SessionLookup::NotFound);
}

/// Without sequence numbers, the ends of an idle connection could not be probed.
#[test]
fn refused_record_keeps_known_numbers_in_either_order_of_reports() {
    let known = DirectionState { age_ms: 20, seq: 501, ack: 101 };
    let delayed = DirectionState { age_ms: 5, seq: 0, ack: 0 };
    for (first, second) in [(known, delayed), (delayed, known)] {
        let (table, _handle) = full_table(8);
        let mut remote = record(100, 100, 1_000, established());
        remote.backend_seen = first;
        table.created(&remote);
        table.updated(&SessionUpdate {
            key: remote.key,
            incarnation: remote.incarnation,
            from: remote.owner,
            owner: remote.owner,
            flags: established(),
            client: None,
            backend_seen: Some(second),
        });
        let merged = table.find(&remote.key).session().unwrap().backend_seen;
        assert_eq!(merged, DirectionState { age_ms: 5, ..known });
    }
}

#[test]
fn expired_or_replaced_record_is_not_retried() {
    let (table, handle) = full_table(8);
    let old = record(100, 100, 1, established());
    let other = record(101, 101, 1, established());
    let new = record(100, 102, 2, established());
    for remote in [&old, &other, &new] {
        table.created(remote);
    }
    assert_eq!(table.find(&old.reply), SessionLookup::NotFound);
    assert_eq!(table.find(&old.key).session().unwrap().incarnation, new.incarnation);
    table.expired(&old.key, &old.incarnation);
    table.expired(&other.key, &other.incarnation);
    assert_eq!(table.find(&other.key), SessionLookup::NotFound);
    for n in [0, 1] {
        remove_and_reclaim(&table, &handle, n);
    }
    retry(&table);
    assert!(lookup_slot(&table, &new.key).is_some());
    assert_eq!((lookup_slot(&table, &other.key), lookup_slot(&table, &old.reply)), (None, None));
}

#[test]
fn established_record_wins_among_refused_duplicates() {
    let (table, handle) = full_table(8);
    let half_open = record(100, 100, 2, OPENED);
    let open = record(100, 101, 1, established());
    table.created(&half_open);
    table.created(&open);
    table.created(&half_open);
    assert_eq!(table.find(&key(100)).session().unwrap().incarnation, open.incarnation);
    assert_eq!(table.find(&half_open.reply), SessionLookup::NotFound);
    remove_and_reclaim(&table, &handle, 0);
    retry(&table);
    assert!(lookup_slot(&table, &open.reply).is_some());
}

#[test]
fn query_is_inconclusive_if_another_session_uses_the_port() {
    let (table, _handle) = table(8);
    table.tick(10_000);
    table.opener().open(new_session(1, 1, established()), 10_000).unwrap();
    let remote = record(2, 1, 1, OPENED);
    table.created(&remote);
    assert_eq!(table.find(&remote.key), SessionLookup::Inconclusive);
    assert_eq!(table.find(&remote.reply).session().unwrap().key, key(1));
    let (slot, _) = lookup_slot(&table, &key(1)).unwrap();
    assert!(table.removal().remove(slot, &key(1)));
    retry(&table);
    assert_eq!(table.find(&remote.key).session().unwrap().incarnation, remote.incarnation);
    assert!(lookup_slot(&table, &remote.key).is_some());
}

#[test]
fn too_many_refused_records_make_queries_inconclusive_until_resync() {
    let (table, handle) = full_table(8);
    let shard_0 = |n: u32| record(n, n * 2, 1, established());
    let refused: Vec<_> = (100..110).map(shard_0).collect();
    for remote in refused.iter() {
        table.created(remote);
    }
    for remote in &refused {
        assert_ne!(table.find(&remote.key), SessionLookup::NotFound);
    }
    assert_eq!(table.find(&key(500)), SessionLookup::Inconclusive);
    assert!(!table.remote().needs_resync(), "there is no room yet");
    (0..8).for_each(|n| remove_and_reclaim(&table, &handle, n));
    retry(&table);
    assert!(table.remote().needs_resync());
    table.installed(ShardId(1), &[]);
    assert_eq!(
        table.find(&key(500)),
        SessionLookup::Inconclusive,
        "only another shard was resynchronized"
    );
    table.installed(ShardId(0), &refused[..3]);
    assert!(!table.remote().needs_resync());
    assert_eq!(table.find(&key(500)), SessionLookup::NotFound);
    assert_eq!(table.find(&refused[9].key), SessionLookup::NotFound);
    assert!(refused[..3].iter().all(|remote| lookup_slot(&table, &remote.key).is_some()));
}

#[test]
fn query_does_not_return_replaced_session_that_only_reserves_its_port() {
    let (table, _handle) = table(8);
    table.tick(10_000);
    let closed = established()
        .with(SessionFlags::CLIENT_FIN)
        .with(SessionFlags::BACKEND_FIN)
        .with(SessionFlags::BACKEND_CLOSED_FIRST);
    table.created(&record(1, 1, 1, closed));
    table.created(&record(1, 2, 2, established()));
    assert!(lookup_slot(&table, &reply(1)).is_some(), "the port stays reserved");
    assert_eq!(table.find(&reply(1)), SessionLookup::Inconclusive);
    assert_eq!(table.find(&key(1)).session().unwrap().reply, reply(2));
}
