//! Tests the removal of listeners and backends that still have sessions.

use holdfast_schema::cluster::ClusterState;
use holdfast_schema::session::{SessionLookup, SessionSink};

use super::super::{OpenError, Side};
use super::*;
use crate::tables::{ConfiguredIds, fixture};

/// Returns the IDs of a configuration that has listener 1 with backends 1 to 3, after `change` has been applied to it.
fn configured(change: impl FnOnce(&mut ClusterState)) -> Arc<ConfiguredIds> {
    let mut cluster = fixture::cluster(&[1, 1, 1]);
    change(&mut cluster);
    Arc::new(ConfiguredIds::from_cluster(&cluster))
}

fn without_backend_2() -> Arc<ConfiguredIds> {
    configured(|cluster| {
        cluster.groups.get_mut("web").unwrap().backends.remove("b2").unwrap();
    })
}

/// Opens the session of flow `n` with this backend.
fn open(table: &SessionTable, n: u32, backend: u32) -> Result<Slot, OpenError> {
    let backend = BackendId(backend);
    table.opener().open(NewSession { backend, ..new_session(n, n, OPENED) }, 0)
}

#[test]
fn removing_a_backend_ends_its_sessions() {
    let (table, handle) = table(8);
    assert_eq!(table.removal().configure(&configured(|_| {})), 0);
    for backend in 1..4 {
        open(&table, backend, backend).unwrap();
    }
    table.created(&record(5, 5, 1, established())); // a stored session of backend 2
    assert_eq!(table.removal().configure(&without_backend_2()), 2);
    for n in [2, 5] {
        assert_eq!((lookup_slot(&table, &key(n)), lookup_slot(&table, &reply(n))), (None, None));
        assert_eq!(
            table.find(&key(n)),
            SessionLookup::NotFound,
            "the session is reported as unknown"
        );
    }
    for n in [1, 3] {
        assert!(lookup_slot(&table, &key(n)).is_some());
    }
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.removed, stats.unreplicated, stats.half_open), (2, 2, 2, 2));
    assert_eq!(table.room().class_used(&reply(2)), 0);
    assert_eq!(table.removal().configure(&without_backend_2()), 0);
    // The slots can be reused.
    handle.quiescent();
    table.reclaim(8);
    handle.quiescent();
    table.reclaim(8);
    for n in 10..16 {
        open(&table, n, 1).unwrap();
    }
}

#[test]
fn removing_a_listener_ends_its_sessions() {
    let (table, _handle) = table(8);
    open(&table, 1, 1).unwrap();
    let other = NewSession { listener: ListenerId(2), ..new_session(2, 2, OPENED) };
    table.opener().open(other, 0).unwrap();
    assert_eq!(table.removal().configure(&configured(|cluster| cluster.listeners.clear())), 1);
    assert_eq!(lookup_slot(&table, &key(1)), None);
    assert!(
        lookup_slot(&table, &key(2)).is_some(),
        "the session stays, because its listener is newer than the configuration"
    );
}

#[test]
fn remote_records_of_removed_backend_are_rejected() {
    let (table, _handle) = table(8);
    table.removal().configure(&without_backend_2());
    let remote = record(1, 1, 1_000, established());
    assert_eq!(table.remote().install(&remote, 0), Err(OpenError::Removed));
    table.created(&remote);
    table.remote().retry_refused();
    assert_eq!(
        (lookup_slot(&table, &remote.key), table.find(&remote.key)),
        (None, SessionLookup::NotFound)
    );
    // A session of a backend that is newer than this director's configuration is accepted.
    let newer = SessionRecord { backend: BackendId(4), ..record(2, 2, 1_000, established()) };
    assert!(table.remote().install(&newer, 0).is_ok());
    assert_eq!(table.stats().sessions, 1);
}

/// Replicated records that do not fit into the full table are *refused*, and are kept aside for a retry.
#[test]
fn removal_also_discards_refused_records() {
    let (table, _handle) = table(8);
    for n in 0..8 {
        open(&table, n, 1).unwrap();
    }
    table.created(&record(100, 100, 1_000, established()));
    let kept = SessionRecord { backend: BackendId(3), ..record(101, 101, 1_000, established()) };
    table.created(&kept);
    assert!(table.find(&key(100)).session().is_some());
    assert_eq!(
        table.removal().configure(&without_backend_2()),
        0,
        "the refused records were not in the table"
    );
    assert_eq!(table.find(&key(100)), SessionLookup::NotFound);
    assert_eq!(table.find(&reply(100)), SessionLookup::NotFound);
    assert!(table.find(&key(101)).session().is_some());
}

/// The worker that opens the session still uses forwarding tables that contain the removed backend.
#[test]
fn open_with_outdated_tables_is_rejected() {
    let (table, handle) = table(2);
    table.removal().configure(&without_backend_2());
    for n in 0..8 {
        assert_eq!(open(&table, n, 2), Err(OpenError::Removed));
        assert_eq!((lookup_slot(&table, &key(n)), lookup_slot(&table, &reply(n))), (None, None));
        assert_eq!(table.room().class_used(&reply(n)), 0);
        handle.quiescent();
        table.reclaim(8);
        handle.quiescent();
        table.reclaim(8);
    }
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.half_open, stats.unreplicated), (0, 0, 0));
    let slot = open(&table, 1, 3).unwrap();
    assert_eq!(lookup_slot(&table, &reply(1)), Some((slot, Side::Backend)));
}

#[test]
fn worker_does_not_block_during_forced_removal() {
    let (table, _handle) = table(8);
    let lock_guard = table.configured.write();
    assert_eq!(open(&table, 1, 1), Err(OpenError::Contended));
    let remote = record(2, 2, 1_000, established());
    assert_eq!(table.remote().install(&remote, 0), Err(OpenError::Contended));
    drop(lock_guard);
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.half_open, table.room().class_used(&reply(1))), (0, 0, 0));
    assert!(open(&table, 1, 1).is_ok() && table.remote().install(&remote, 0).is_ok());
}

#[test]
fn removal_ends_and_rejects_copies() {
    let (table, _handle) = table(8);
    copies::register(&table, &record(1, 1, 1_000, established()));
    assert_eq!(table.sessions(), 1);
    table.removal().configure(&without_backend_2());
    copies::register(&table, &record(2, 2, 1_000, established()));
    assert_eq!(table.sessions(), 0);
}
