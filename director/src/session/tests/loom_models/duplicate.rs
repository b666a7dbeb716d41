//! Uses loom to model a session that is replaced by its duplicate while a worker forwards its packets.

use holdfast_schema::session::SessionSink;
use loom::thread;

use super::flow_cache::forward;
use super::*;

/// The local session, which backend 1 has answered.
fn local_session() -> NewSession {
    let flags = OPENED.with(SessionFlags::BACKEND_ANSWERED);
    NewSession { flags, ..flow(1) }
}

/// Another director's duplicate, which is established with backend 2.
fn duplicate() -> SessionRecord {
    let remote = record(1, 2, 1_000, established());
    let incarnation = Incarnation { isn: local_session().isn, ..remote.incarnation };
    SessionRecord { incarnation, idle_timeout_ms: idle(2), ..remote }
}

/// Offers the duplicate's record to the table until there is room for it. Then checks that the duplicate is the only
/// session.
fn assert_replaced(table: &SessionTable, worker: &WorkerHandle) {
    let new_slot = loop {
        worker.quiescent();
        table.reclaim(8);
        table.created(&duplicate());
        if let Some(slot) = lookup_settled(table, &key(1)) {
            break slot;
        }
    };
    assert_eq!(check_consistent(table, new_slot, 1), 2);
    assert_eq!(lookup_settled(table, &reply(2)), Some(new_slot));
    assert_eq!(lookup_settled(table, &reply(1)), None);
    assert_eq!(table.sessions(), 1);
}

/// The duplicate gets a slot that the worker's cache holds for another flow.
#[test]
fn models_duplicate_replaces_session_without_torn_reads() {
    let before = CoveragePoint::default();
    let after = CoveragePoint::default();
    let coverage = (before.clone(), after.clone());
    check(move || {
        let (table, worker) = table_of(2);
        let mut cache = FlowCache::new(2, 7);
        table.opener().open(local_session(), 1).unwrap();
        let gone = table.opener().open(flow(3), 1).unwrap();
        for n in [1, 3] {
            assert!(forward(&table, &mut cache, &key(n)).is_some());
        }
        assert!(table.removal().remove(gone, &key(3)));
        wait_for_reclaim(&table, &worker);
        let other = table.clone();
        let notifier = thread::spawn(move || other.duplicates().handle(&duplicate()));
        for _ in 0..2 {
            worker.quiescent();
            if let Some(slot) = forward(&table, &mut cache, &key(1)) {
                let n = check_consistent(&table, slot, 1);
                coverage.0.reached_if(n == 1);
                coverage.1.reached_if(n == 2 && slot == gone);
            }
            assert_eq!(forward(&table, &mut cache, &key(3)), None);
        }
        notifier.join().unwrap();
        assert_replaced(&table, &worker);
    });
    before.assert_reached();
    after.assert_reached();
}

/// The table has one slot, so the duplicate gets the slot and the key of the session that it replaces. The worker's
/// cache entry thus becomes valid again, but only after the worker has released the old session.
#[test]
fn models_duplicate_reuses_same_slot_without_torn_reads() {
    let before = CoveragePoint::default();
    let after = CoveragePoint::default();
    let coverage = (before.clone(), after.clone());
    check(move || {
        let (table, worker) = table_of(1);
        let mut cache = FlowCache::new(1, 7);
        let slot = table.opener().open(local_session(), 1).unwrap();
        assert_eq!(forward(&table, &mut cache, &key(1)), Some(slot));
        let other = table.clone();
        let notifier = thread::spawn(move || {
            other.duplicates().handle(&duplicate());
            // Reclaim twice, because the first `reclaim` only starts waiting for the worker to release the slot.
            other.reclaim(1);
            other.reclaim(1);
            other.created(&duplicate());
        });
        for _ in 0..2 {
            worker.quiescent();
            if let Some(slot) = forward(&table, &mut cache, &key(1)) {
                let n = check_consistent(&table, slot, 1);
                coverage.0.reached_if(n == 1);
                coverage.1.reached_if(n == 2);
            }
        }
        notifier.join().unwrap();
        assert_replaced(&table, &worker);
    });
    before.assert_reached();
    after.assert_reached();
}
