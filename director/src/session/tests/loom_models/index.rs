//! Uses loom to model lookups in L2 while sessions are opened, freed and replaced.

use loom::thread;

use super::*;
use crate::session::storage::index::Wait;

/// A worker looks up two flows while another thread frees the first and opens the second in the same slot, as soon as
/// the slot may be reused.
#[test]
fn models_a_lookup_yields_its_own_flow_or_none() {
    let reused = CoveragePoint::default();
    let coverage = reused.clone();
    check(move || {
        let (table, worker) = table_of(1);
        let slot = table.opener().open(flow(1), 1).unwrap();
        let other = table.clone();
        let control = thread::spawn(move || replace_first_flow(&other, slot));
        for _ in 0..2 {
            worker.quiescent();
            for n in [1, 2] {
                if let Lookup::Found(slot, side) = table.lookup(&key(n)) {
                    assert_eq!((check_consistent(&table, slot, n), side), (n, Side::Client));
                    coverage.reached_if(n == 2);
                }
            }
        }
        let opened = control.join().unwrap();
        assert_eq!(lookup_settled(&table, &key(1)), None);
        assert_eq!(lookup_settled(&table, &reply(1)), None);
        assert_eq!(lookup_settled(&table, &key(2)).is_some(), opened);
        assert_eq!(lookup_settled(&table, &reply(2)).is_some(), opened);
    });
    reused.assert_reached();
}

/// A client's new session replaces its old one. The key always maps to one of the two, and is never absent.
#[test]
fn models_key_is_never_absent_during_replacement() {
    let before = CoveragePoint::default();
    let after = CoveragePoint::default();
    let coverage = (before.clone(), after.clone());
    check(move || {
        let (table, worker) = table_of(2);
        let slot = table.opener().open(flow(1), 1).unwrap();
        let next = table.register_worker();
        let other = table.clone();
        let opening = thread::spawn(move || {
            let opened =
                other.opener().open(NewSession { key: key(1), replaces: Some(slot), ..flow(2) }, 1);
            drop(next);
            opened
        });
        for _ in 0..2 {
            worker.quiescent();
            match table.lookup(&key(1)) {
                Lookup::Found(slot, _) => {
                    let n = check_consistent(&table, slot, 1);
                    coverage.0.reached_if(n == 1);
                    coverage.1.reached_if(n == 2);
                }
                Lookup::Contended => {}
                Lookup::Absent => panic!("the key was absent during the replacement"),
            }
        }
        let opened = opening.join().unwrap();
        assert_eq!(lookup_settled(&table, &key(1)), Some(opened.unwrap_or(slot)));
        assert_eq!(lookup_settled(&table, &reply(2)), opened.ok());
        assert_eq!(lookup_settled(&table, &reply(1)), opened.err().map(|_| slot));
    });
    before.assert_reached();
    after.assert_reached();
}

/// Two workers get the first packet of one flow.
#[test]
fn models_concurrent_opens_create_one_session() {
    let first = CoveragePoint::default();
    let second = CoveragePoint::default();
    let coverage = (first.clone(), second.clone());
    check(move || {
        let (table, worker) = table_of(2);
        let next = table.register_worker();
        let other = table.clone();
        let opening = thread::spawn(move || {
            let opened = other.opener().open(NewSession { key: key(1), ..flow(2) }, 1);
            drop(next);
            opened
        });
        let here = table.opener().open(flow(1), 1);
        drop(worker);
        let there = opening.join().unwrap();
        coverage.0.reached_if(here.is_ok());
        coverage.1.reached_if(there.is_ok());
        assert!(here.is_err() || there.is_err(), "two sessions were opened for one key");
        assert_eq!(lookup_settled(&table, &key(1)), here.or(there).ok());
        assert_eq!(lookup_settled(&table, &reply(1)), here.ok());
        assert_eq!(lookup_settled(&table, &reply(2)), there.ok());
        assert_eq!(table.sessions(), u32::from(here.or(there).is_ok()));
    });
    first.assert_reached();
    second.assert_reached();
}

/// A worker that may not wait frees a session while a lookup holds the index lock, so the index entries remain. The
/// next thread to find the session removes them. This happens exactly once, so the slot is released only once.
#[test]
fn models_deferred_unlink_is_finished_once() {
    let deferred = CoveragePoint::default();
    let coverage = deferred.clone();
    check(move || {
        let (table, worker) = table_of(1);
        let slot = table.opener().open(flow(1), 1).unwrap();
        let record = table.record(slot);
        let version = record.live_version().unwrap();
        let next = table.register_worker();
        let other = table.clone();
        let looking = thread::spawn(move || {
            for _ in 0..2 {
                other.lookup(&key(1));
            }
            drop(next);
        });
        assert!(table.free(slot, version, Wait::No));
        coverage.reached_if(record.state().is_still_linked());
        table.lookup(&key(1));
        looking.join().unwrap();
        // The sweep would make this call on its next visit.
        table.finish_free(slot, Wait::Yes);
        wait_for_reclaim(&table, &worker);
        assert_eq!(lookup_settled(&table, &key(1)), None);
        assert_eq!(table.opener().open(flow(1), 1), Ok(slot), "an entry was left behind");
        assert_eq!(
            table.opener().open(flow(3), 1),
            Err(OpenError::Full),
            "the slot was released twice"
        );
    });
    deferred.assert_reached();
}
