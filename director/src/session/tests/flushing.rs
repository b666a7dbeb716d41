//! Tests of which sessions a planned change waits for, and which are registered with their witnesses meanwhile.

use holdfast_schema::session::{SessionFlags, SessionSink};

use super::super::{SweepPolicy, YoungWalk};
use super::sweeping::{ALONE, Bench, CALM, FLUSH};
use super::*;

#[test]
fn flush_waits_only_for_earlier_sessions() {
    let mut bench = Bench::new();
    bench.open(1, OPENED, 100);
    bench.open(2, established(), 200);
    let table = bench.table.clone();
    assert_eq!(table.unreplicated_before(100), 0);
    assert_eq!(table.unreplicated_before(101), 1);
    assert_eq!(table.unreplicated_before(201), 2);
    let said = bench.creates(300, FLUSH);
    table.created(&said[0]);
    assert_eq!(table.unreplicated_before(300), 1);
    table.created(&said[1]);
    assert_eq!(table.unreplicated_before(300), 0);
}

/// A director that takes the session over will not see the handshake.
#[test]
fn flush_waits_until_handshake_state_is_stored() {
    let mut bench = Bench::new();
    let answered = OPENED.with(SessionFlags::BACKEND_ANSWERED);
    for (n, after) in [(1, answered), (2, established())] {
        let began = 20_000 * u64::from(n);
        let slot = bench.open(n, OPENED, began);
        let table = bench.table.clone();
        let session = table.session(slot);
        let said = bench.creates(began + 1, FLUSH);
        table.created(&said[0]);
        assert_eq!(table.unreplicated_before(began + 100), 0);
        session.set_flags(after);
        let cut_off = SweepPolicy { flush: true, ..ALONE };
        assert_eq!(bench.pass(began + 2, cut_off), []);
        assert_eq!((table.unreplicated(), table.unreplicated_before(began + 100)), (0, 1));
        assert_eq!(table.unreplicated_before(began), 0, "the session did not exist yet");
        assert_eq!(bench.pass(began + 11, CALM), [], "without a flush the update is not urgent");
        let told = bench.updates(began + 12, FLUSH);
        assert_eq!((told.len(), told[0].flags), (1, after));
        assert_eq!(bench.pass(began + 22, FLUSH), [], "the update was just proposed");
        assert_eq!(table.unreplicated_before(began + 100), 1);
        table.updated(&told[0]);
        assert_eq!(table.unreplicated_before(began + 100), 0);
        assert_eq!(bench.pass(began + 3_000, FLUSH), []);
        session.set_flags(SessionFlags::RESET);
        assert_eq!(
            table.unreplicated_before(began + 100),
            0,
            "a flush does not wait for a closed session"
        );
        table.remove(slot, &key(n));
    }
}

/// The store had the session before its handshake completed, so the witnesses learn of the handshake first.
#[test]
fn unstored_handshake_is_registered_with_witnesses() {
    let mut bench = Bench::new();
    let slot = bench.open(1, OPENED, 0);
    let table = bench.table.clone();
    let session = table.session(slot);
    assert!(table.young(slot, 1).is_some());
    let said = bench.creates(1, FLUSH);
    table.created(&said[0]);
    assert_eq!(table.young(slot, 2), None, "the store has the session");
    for flag in [SessionFlags::BACKEND_ANSWERED, SessionFlags::ESTABLISHED] {
        session.set_flags(flag);
        let mut walked = Vec::new();
        YoungWalk::default().step(&table, 3, 256, 256, |young| walked.push(young));
        assert_eq!(walked, [table.young(slot, 3).unwrap()]);
        assert_eq!(walked[0].flags, session.flags());
        let told = bench.updates(3, CALM);
        table.updated(&told[0]);
        assert_eq!(table.young(slot, 4), None);
    }
    // Another director's session is registered by its owner.
    let theirs = record(2, 2, 1_000, OPENED);
    table.created(&theirs);
    let (slot, _) = found(&table, &key(2)).unwrap();
    table.session(slot).set_flags(established());
    assert_eq!(table.young(slot, 5), None);
}

/// The backend's reset may reach a director that neither sees the client nor opened the session, after the owner died.
#[test]
fn any_director_registers_a_backend_denial() {
    let bench = Bench::new();
    let table = bench.table.clone();
    let theirs = record(1, 1, 1_000, OPENED);
    let slot = table.install(&theirs, 0).unwrap();
    assert_eq!(table.young(slot, 1), None, "only the owner registers the session");
    table.session(slot).set_flags(SessionFlags::DENIED);
    let mut walked = Vec::new();
    YoungWalk::default().step(&table, 2, 256, 256, |young| walked.push(young));
    assert_eq!(walked, [table.young(slot, 2).unwrap()]);
    assert_eq!((walked[0].owner, walked[0].flags), (OTHER, OPENED.with(SessionFlags::DENIED)));
    // Even if the store has the session, the witnesses learn of the denial first.
    table.created(&theirs);
    assert!(table.young(slot, 3).is_some());
    table.created(&walked[0]);
    assert_eq!(table.young(slot, 4), None, "the store has the denial");
    let established = record(2, 2, 1_000, established().with(SessionFlags::DENIED));
    let slot = table.install(&established, 0).unwrap();
    assert_eq!(table.young(slot, 5), None, "a denial is irrelevant to an established session");
}
