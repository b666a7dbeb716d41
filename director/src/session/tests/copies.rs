//! Tests the copies that a director keeps as a witness.

use holdfast_schema::copies::{BatchId, CopyTable, SessionCopy};
use holdfast_schema::session::{SessionLookup, SessionSink};

use super::sweep::{Bench, NO_QUORUM, STEADY};
use super::*;
use crate::session::SweepPolicy;
use crate::tables::fixture;

const OWNER_SILENT: SweepPolicy<'static> = SweepPolicy { departed: &[OTHER], ..NO_QUORUM };
const BATCH: BatchId = BatchId { director: OTHER, boot: 1, number: 5 };
const OWN: BatchId = BatchId { director: ME, boot: 1, number: 0 };

pub(super) fn register(table: &SessionTable, record: &SessionRecord) {
    let expected = table.copy(&record.key).map(|copy| copy.record.incarnation);
    assert!(table.put_copy(&SessionCopy { record: record.clone(), batch: BATCH }, expected));
}

fn young(n: u32, flags: SessionFlags) -> SessionRecord {
    SessionRecord { created_age_ms: 100, ..record(n, n, 1_000, flags) }
}

fn closed() -> SessionFlags {
    established().with(SessionFlags::RESET)
}

/// A witness with room for 64 live copies, which holds a copy of session 1.
fn witness(flags: SessionFlags) -> Bench {
    let mut bench = Bench::new();
    bench.table.set_resyncs(vec![OWN, BATCH]);
    register(&bench.table, &young(1, flags));
    assert_eq!(bench.pass(0, STEADY), []);
    bench
}

fn has_copy(bench: &Bench, n: u32) -> bool {
    bench.table.copy(&key(n)).is_some()
}

#[test]
fn copy_is_found_by_both_keys_with_current_ages() {
    let Bench { table, .. } = witness(OPENED);
    let mut session = young(1, established());
    session.backend_seen.seq = 77;
    register(&table, &session);
    table.tick(40);
    (session.created_age_ms, session.client.age_ms, session.backend_seen.age_ms) = (140, 140, 140);
    let copy = SessionCopy { record: session, batch: BATCH };
    assert_eq!(
        [key(1), reply(1)].map(|key| table.copy(&key)),
        [Some(copy.clone()), Some(copy.clone())]
    );
    assert!(!table.put_copy(&copy, None), "the caller has not seen the present copy");
}

#[test]
fn copy_does_not_affect_local_sessions() {
    let mut bench = witness(established());
    assert_eq!(bench.pass(5_000, SweepPolicy { flush: true, ..STEADY }), []);
    assert_eq!(bench.table.find(&key(1)), SessionLookup::NotFound);
    assert_eq!((bench.table.flush().unreplicated(), bench.table.stats().pass.established), (0, 0));
    bench.open(1, OPENED, 5_000);
    assert!(has_copy(&bench, 1));
}

#[test]
fn reused_local_port_ends_the_older_copy() {
    let bench = witness(established());
    register(&bench.table, &record(2, 1, 2_000, OPENED));
    assert_eq!([1, 2].map(|n| has_copy(&bench, n)), [false, true]);
}

#[test]
fn store_ends_only_the_copy_of_its_session() {
    let events: [fn(&SessionTable, &SessionRecord); 3] = [
        |table, record| table.created(record),
        |table, record| table.refused(&record.key, &record.incarnation),
        |table, record| table.expired(&record.key, &record.incarnation),
    ];
    for event in events {
        let bench = witness(established());
        event(&bench.table, &record(1, 1, 999, established()));
        assert!(has_copy(&bench, 1));
        event(&bench.table, &young(1, established()));
        assert!(!has_copy(&bench, 1));
    }
}

#[test]
fn copy_of_silent_owner_lasts_for_the_idle_timeout() {
    for flags in [OPENED, established()] {
        let mut bench = witness(flags);
        for second in 1..=900 {
            bench.pass(second * 1_000, OWNER_SILENT);
        }
        assert!(has_copy(&bench, 1));
        bench.pass(910_000, OWNER_SILENT);
        assert!(!has_copy(&bench, 1));
        assert_eq!(
            lookup_slot(&bench.table, &key(1)).is_some(),
            flags.established(),
            "it awaits its probes"
        );
    }
}

#[test]
fn completed_resync_ends_omitted_copy() {
    let mut bench = witness(established());
    bench.pass(30_000, STEADY);
    assert!(has_copy(&bench, 1), "the last resync included the session");
    bench.table.set_resyncs(vec![OWN, BatchId { number: 6, ..BATCH }]);
    bench.pass(40_000, STEADY);
    assert_eq!(bench.table.sessions(), 0);
}

#[test]
fn omitted_copy_of_lost_owner_is_probed_instead_of_proposed() {
    for resyncs in [vec![OWN], vec![OWN, BatchId { boot: 2, ..BATCH }]] {
        let mut bench = witness(established());
        bench.table.set_resyncs(vec![OWN, BatchId { number: 6, ..BATCH }]);
        bench.table.set_resyncs(resyncs);
        for now in [10, 20, 2_010] {
            assert_eq!(bench.creates(now, STEADY), []);
        }
        assert_eq!(bench.sweeper.take_probes().count(), 1);
        let pass = bench.table.stats().pass;
        assert_eq!((pass.established, pass.expiring), (0, 1));
    }
}

#[test]
fn open_sessions_of_lost_owner_are_proposed_until_stored() {
    for resyncs in [vec![OWN], vec![OWN, BatchId { boot: 2, ..BATCH }]] {
        let mut bench = witness(established());
        register(&bench.table, &young(2, OPENED));
        register(&bench.table, &young(3, closed()));
        bench.table.set_resyncs(resyncs);
        assert_eq!(bench.creates(10, STEADY).iter().map(|r| r.key).collect::<Vec<_>>(), [key(1)]);
        assert_eq!(bench.creates(500, STEADY), []);
        let repeated = bench.creates(1_010, STEADY);
        assert_eq!(bench.table.copy_stats().orphans, 1);
        bench.table.created(&repeated[0]);
        assert_eq!((bench.creates(5_000, STEADY).len(), bench.table.copy_stats().orphans), (0, 0));
        assert!(has_copy(&bench, 2), "its client may be connected");
    }
}

#[test]
fn owner_that_was_declared_down_can_still_close_its_session() {
    let mut bench = witness(established());
    bench.table.set_resyncs(vec![OWN]);
    bench.pass(10, NO_QUORUM);
    register(&bench.table, &young(1, closed()));
    assert_eq!(bench.creates(4_000, STEADY), []);
}

#[test]
fn closed_copies_never_displace_open_ones() {
    let mut bench = witness(established());
    for n in 2..2_000 {
        for flags in [OPENED, established(), closed()] {
            register(&bench.table, &young(n, flags));
            assert!(has_copy(&bench, n), "{n}");
        }
        bench.pass(u64::from(n) * 10, STEADY);
    }
    let stats = bench.table.copy_stats();
    assert_eq!((stats.records, stats.rejected, stats.incomplete_buckets), (1, 0, 0));
    assert!(has_copy(&bench, 1) && !has_copy(&bench, 2));
    bench.open(5_000, OPENED, 20_000);
}

#[test]
fn rejected_copy_marks_only_its_bucket_incomplete() {
    let bench = witness(established());
    (2..=65).for_each(|n| register(&bench.table, &young(n, established())));
    let stats = bench.table.copy_stats();
    assert_eq!((stats.records, stats.rejected, stats.incomplete_buckets), (64, 1, 1));
    let may_lack =
        |protocol| bench.table.may_lack_copies(protocol, Bucket::of_local_port(reply(65).dst_port));
    assert_eq!([Protocol::Tcp, Protocol::Udp].map(may_lack), [true, false]);
    bench.table.tick(30_000);
    assert!(!may_lack(Protocol::Tcp));
}

#[test]
fn syn_flood_evicts_only_older_forgeable_tcp_copies() {
    let bench = witness(OPENED.with(SessionFlags::SYN_COOKIE));
    let mut udp = young(2, OPENED);
    (udp.key.protocol, udp.reply.protocol) = (Protocol::Udp, Protocol::Udp);
    register(&bench.table, &udp);
    (3..100).for_each(|n| register(&bench.table, &young(n, OPENED)));
    assert!((1..100).filter(|n| has_copy(&bench, *n)).eq([1].into_iter().chain(85..100)));
    assert_eq!(bench.table.copy(&udp.key).map(|copy| copy.record), Some(udp));
}

#[test]
fn omitted_copy_of_lost_owner_ends_in_a_larger_cluster() {
    let mut bench = witness(established());
    let mut cluster = fixture::cluster(&[1, 1]);
    cluster.members.insert(DirectorId(3), fixture::member(3));
    bench.forwarding = fixture::tables(&cluster, ME.0);
    bench.table.set_resyncs(vec![OWN, BatchId { number: 6, ..BATCH }]);
    bench.table.set_resyncs(vec![OWN]);
    for now in [10, 60_000] {
        assert_eq!(bench.creates(now, STEADY), []);
    }
    assert_eq!((has_copy(&bench, 1), bench.table.stats().pass.expiring), (false, 0));
}
