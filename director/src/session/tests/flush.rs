//! Tests which sessions a flush waits for, and which sessions are registered with their witnesses meanwhile.

use holdfast_schema::session::{SessionFlags, SessionSink};

use super::super::state::Transition;
use super::super::{SweepPolicy, YoungScan};
use super::sweep::{Bench, FLUSH, NO_QUORUM, STEADY};
use super::*;

#[test]
fn flush_waits_only_for_earlier_sessions() {
    let mut bench = Bench::new();
    bench.open(1, OPENED, 100);
    bench.open(2, established(), 200);
    let table = bench.table.clone();
    assert_eq!(table.flush().unreplicated_before(100), 0);
    assert_eq!(table.flush().unreplicated_before(101), 1);
    assert_eq!(table.flush().unreplicated_before(201), 2);
    let creates = bench.creates(300, FLUSH);
    table.created(&creates[0]);
    assert_eq!(table.flush().unreplicated_before(300), 1);
    table.created(&creates[1]);
    assert_eq!(table.flush().unreplicated_before(300), 0);
}

#[test]
fn drain_does_not_wait_for_fetched_sessions() {
    let mut bench = Bench::new();
    bench.open(1, established(), 100);
    let table = bench.table.clone();
    let creates = bench.creates(300, FLUSH);
    table.remote().install(&record(2, 2, 5, established()), 200).unwrap();
    assert!(table.flush().owns_unreplicated_before(300));
    table.created(&creates[0]);
    assert_eq!(
        (table.flush().owns_unreplicated_before(300), table.flush().unreplicated_before(300)),
        (false, 1)
    );
}

#[test]
fn change_of_another_director_replicates_only_unprotected_sessions() {
    let mut bench = Bench::new();
    bench.open(1, established(), 100);
    for (n, flags) in [(2, established()), (3, OPENED)] {
        bench.table.session(bench.open(n, flags, 100)).mark_uncommitted();
    }
    assert_eq!(bench.pass(200, STEADY), []);
    let creates = bench.creates(300, SweepPolicy { is_change_under_way: true, ..STEADY });
    assert_eq!(Vec::from_iter(creates.iter().map(|record| record.key)), [key(2)]);
}

/// The store needs the handshake state, because a director that takes the session over will not see the handshake.
#[test]
fn flush_waits_until_handshake_state_is_stored() {
    let mut bench = Bench::new();
    let answered = OPENED.with(SessionFlags::BACKEND_ANSWERED);
    for (n, after) in [(1, answered), (2, established())] {
        let opened_at = 20_000 * u64::from(n);
        let slot = bench.open(n, OPENED, opened_at);
        let table = bench.table.clone();
        let session = table.session(slot);
        let creates = bench.creates(opened_at + 1, FLUSH);
        table.created(&creates[0]);
        assert_eq!(table.flush().unreplicated_before(opened_at + 100), 0);
        session.set_flags(after);
        let no_quorum = SweepPolicy { flush: true, ..NO_QUORUM };
        assert_eq!(bench.pass(opened_at + 2, no_quorum), []);
        assert_eq!(
            (table.flush().unreplicated(), table.flush().unreplicated_before(opened_at + 100)),
            (0, 1)
        );
        assert_eq!(
            table.flush().unreplicated_before(opened_at),
            0,
            "the session did not exist yet"
        );
        assert_eq!(
            bench.pass(opened_at + 11, STEADY),
            [],
            "without a flush the update is not urgent"
        );
        let updates = bench.updates(opened_at + 12, FLUSH);
        assert_eq!((updates.len(), updates[0].flags), (1, after));
        assert_eq!(bench.pass(opened_at + 22, FLUSH), [], "the update was just proposed");
        assert_eq!(table.flush().unreplicated_before(opened_at + 100), 1);
        table.updated(&updates[0]);
        assert_eq!(table.flush().unreplicated_before(opened_at + 100), 0);
        assert_eq!(bench.pass(opened_at + 3_000, FLUSH), []);
        session.set_flags(SessionFlags::RESET);
        assert_eq!(
            table.flush().unreplicated_before(opened_at + 100),
            0,
            "a flush does not wait for a closed session"
        );
        table.removal().remove(slot, &key(n));
    }
}

/// The store received the session before its handshake completed. Until the store has the new handshake state, the
/// session is registered with its witnesses again.
#[test]
fn unstored_handshake_is_registered_with_witnesses() {
    let mut bench = Bench::new();
    let slot = bench.open(1, OPENED, 0);
    let table = bench.table.clone();
    let session = table.session(slot);
    assert!(table.registrations().young_record(slot, 1).is_some());
    let creates = bench.creates(1, FLUSH);
    table.created(&creates[0]);
    assert_eq!(table.registrations().young_record(slot, 2), None, "the store has the session");
    for flag in [SessionFlags::BACKEND_ANSWERED, SessionFlags::ESTABLISHED] {
        session.set_flags(flag);
        let mut scanned = Vec::new();
        YoungScan::default().step(&table, 3, 256, 256, |young| scanned.push(young));
        assert_eq!(scanned, [table.registrations().young_record(slot, 3).unwrap()]);
        assert_eq!(scanned[0].flags, session.flags());
        let updates = bench.updates(3, STEADY);
        table.updated(&updates[0]);
        assert_eq!(table.registrations().young_record(slot, 4), None);
    }
    // This director does not register a session that another director owns.
    let remote = record(2, 2, 1_000, OPENED);
    table.created(&remote);
    let (slot, _) = lookup_slot(&table, &key(2)).unwrap();
    table.session(slot).set_flags(established());
    assert_eq!(table.registrations().young_record(slot, 5), None);
}

/// The backend *denies* a connection by resetting it. After the session's owner (the director that forwards the
/// client's packets) has died, that reset may reach a director that does not see the client's packets and did not open
/// the session.
#[test]
fn backend_denial_is_registered_even_by_non_owner() {
    let bench = Bench::new();
    let table = bench.table.clone();
    let remote = record(1, 1, 1_000, OPENED);
    let slot = table.remote().install(&remote, 0).unwrap();
    assert_eq!(
        table.registrations().young_record(slot, 1),
        None,
        "only the owner registers the session"
    );
    table.session(slot).set_flags(SessionFlags::DENIED);
    let mut scanned = Vec::new();
    YoungScan::default().step(&table, 2, 256, 256, |young| scanned.push(young));
    assert_eq!(scanned, [table.registrations().young_record(slot, 2).unwrap()]);
    assert_eq!((scanned[0].owner, scanned[0].flags), (OTHER, OPENED.with(SessionFlags::DENIED)));
    // Even if the store has the session, the witnesses learn of the denial first.
    table.created(&remote);
    assert!(table.registrations().young_record(slot, 3).is_some());
    table.created(&scanned[0]);
    assert_eq!(table.registrations().young_record(slot, 4), None, "the store has the denial");
    let established = record(2, 2, 1_000, established().with(SessionFlags::DENIED));
    let slot = table.remote().install(&established, 0).unwrap();
    assert_eq!(
        table.registrations().young_record(slot, 5),
        None,
        "a denial is irrelevant to an established session"
    );
}

#[test]
fn scan_for_young_sessions_skips_stored_sessions() {
    let (table, _worker) = table(1_024);
    let own = |n| SessionRecord { owner: ME, ..record(n, n, 1_000, established()) };
    (0..1_000).for_each(|n| table.created(&own(n)));
    let scan = |slots| {
        let mut keys = Vec::new();
        let is_complete = YoungScan::default().step(&table, 2, slots, 256, |r| keys.push(r.key));
        is_complete.then_some(keys)
    };
    assert_eq!(scan(2_000), Some(vec![]));
    assert_eq!(scan(20), Some(vec![]), "the second scan reads no record");
    let (lost, _) = lookup_slot(&table, &key(700)).unwrap();
    table.apply_transition(table.record(lost), Transition::NotStored);
    assert_eq!([scan(20), scan(20)], [Some(vec![key(700)]), Some(vec![key(700)])]);
}
