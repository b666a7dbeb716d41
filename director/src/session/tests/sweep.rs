//! Tests the sweep. Each test acts as the store, and chooses which proposals to confirm.
//!
//! A *create* is a proposal to store a new session.

use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::session::{
    CLOSE_LINGER_MS, SessionChange, SessionFlags, SessionSink, SessionUpdate, TIME_WAIT_LINGER_MS,
};

use super::super::{OpenError, SweepPolicy, SweepProgress, Sweeper};
use super::*;
use crate::session::storage::index::Wait;
use crate::session::storage::key::PackedKey;
use crate::tables::{ForwardingTables, fixture};

pub(super) const STEADY: SweepPolicy<'static> = SweepPolicy::STEADY;
pub(super) const FLUSH: SweepPolicy<'static> = SweepPolicy { flush: true, ..STEADY };
pub(super) const NO_QUORUM: SweepPolicy<'static> = SweepPolicy { quorum: ShardSet::NONE, ..STEADY };
pub(super) const OTHER_GONE: SweepPolicy<'static> = SweepPolicy { departed: &[OTHER], ..STEADY };

/// A table with its worker, sweeper and forwarding tables.
pub(super) struct Bench {
    pub(super) table: Arc<SessionTable>,
    pub(super) worker: WorkerHandle,
    pub(super) sweeper: Sweeper,
    pub(super) forwarding: ForwardingTables,
    pub(super) progress: SweepProgress,
}

impl Bench {
    pub(super) fn new() -> Bench {
        let (table, worker) = table(256);
        let sweeper = Sweeper::new(&table);
        let forwarding = fixture::tables(&fixture::cluster(&[1, 1]), ME.0);
        Bench { table, worker, sweeper, forwarding, progress: SweepProgress::default() }
    }

    /// Runs one complete pass of the sweep.
    pub(super) fn pass(
        &mut self,
        now_ms: u64,
        policy: SweepPolicy<'_>,
    ) -> Vec<(ShardId, SessionChange)> {
        let mut out = Vec::new();
        self.worker.quiescent();
        self.progress =
            self.sweeper.step(&self.table, &self.forwarding, now_ms, &policy, 1_000, &mut out);
        assert!(self.progress.pass_complete);
        out
    }

    pub(super) fn creates(&mut self, now_ms: u64, policy: SweepPolicy<'_>) -> Vec<SessionRecord> {
        let all = self.pass(now_ms, policy).into_iter();
        all.map(|(_, change)| match change {
            SessionChange::Create(record) => record,
            other => panic!("a create was expected: {other:?}"),
        })
        .collect()
    }

    pub(super) fn updates(&mut self, now_ms: u64, policy: SweepPolicy<'_>) -> Vec<SessionUpdate> {
        let all = self.pass(now_ms, policy).into_iter();
        all.map(|(_, change)| match change {
            SessionChange::Update(update) => update,
            other => panic!("an update was expected: {other:?}"),
        })
        .collect()
    }

    pub(super) fn open(&self, n: u32, flags: SessionFlags, now_ms: u64) -> Slot {
        self.table.opener().open(new_session(n, n, flags), now_ms).unwrap()
    }

    /// Opens an established session at time 0, and lets the store acknowledge it.
    pub(super) fn replicated(&mut self, n: u32) -> Slot {
        let slot = self.open(n, established(), 0);
        let creates = self.creates(3_000, STEADY);
        assert_eq!(creates.len(), 1);
        self.table.created(&creates[0]);
        assert_eq!(self.pass(3_001, STEADY), []);
        slot
    }
}

#[test]
fn session_is_proposed_when_established_and_old_enough() {
    let mut bench = Bench::new();
    let slot = bench.open(1, OPENED, 0);
    assert_eq!(bench.pass(5_000, STEADY), [], "a half-open session is not proposed");
    bench.table.session(slot).set_flags(established());
    bench.open(2, established(), 4_000);
    let all = bench.pass(6_000, STEADY);
    let [(shard, SessionChange::Create(create))] = &all[..] else { panic!("{all:?}") };
    assert_eq!(create.key, key(1));
    assert_eq!(create.flags, established());
    assert_eq!(create.created_age_ms, 6_000);
    assert_eq!(*shard, bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port)));
    assert_eq!(bench.progress.unreplicated, 2);
    let creates = bench.creates(7_000, STEADY);
    assert_eq!(creates.len(), 2, "session 2 is now old enough, and session 1 is still unconfirmed");
}

#[test]
fn a_create_is_repeated_until_it_is_confirmed() {
    let mut bench = Bench::new();
    bench.open(1, established(), 0);
    let creates = bench.creates(3_000, STEADY);
    assert_eq!(bench.pass(3_999, STEADY), []);
    assert_eq!(bench.creates(4_000, STEADY).len(), 1);
    assert_eq!(bench.pass(4_999, STEADY), []);
    bench.table.created(&creates[0]);
    assert_eq!(bench.pass(5_000, STEADY), []);
    assert_eq!(bench.progress.unreplicated, 0);
}

#[test]
fn replicate_after_falls_back_to_listener_setting() {
    let mut bench = Bench::new();
    let at_once = NewSession {
        replicate_after: ReplicateAfter::Millis(0),
        ..new_session(1, 1, established())
    };
    bench.table.opener().open(at_once, 10).unwrap();
    assert_eq!(bench.creates(10, STEADY).len(), 1);
    // A session that was fetched from another director uses the listener's setting of three seconds.
    let found = SessionRecord { created_age_ms: 2_000, ..record(2, 2, 1, established()) };
    bench.table.remote().install(&found, 20).unwrap();
    assert_eq!(bench.pass(900, STEADY), []);
    assert_eq!(bench.creates(1_020, STEADY).len(), 2);
}

#[test]
fn flush_skips_never_replicated_sessions() {
    let mut bench = Bench::new();
    let never = NewSession {
        replicate_after: ReplicateAfter::Never,
        idle_timeout_ms: 120_000,
        ..new_session(1, 1, established())
    };
    bench.table.opener().open(never, 0).unwrap();
    for now in [0, 10_000, 119_999] {
        assert_eq!(bench.pass(now, FLUSH), []);
        assert_eq!(bench.progress.unreplicated, 0);
    }
    bench.pass(120_000, STEADY);
    assert_eq!(bench.table.stats().expired, 1, "the session expires locally");
}

#[test]
fn a_flush_proposes_everything_at_once() {
    let mut bench = Bench::new();
    bench.open(1, OPENED, 0);
    bench.open(2, established(), 0);
    let closing = bench.open(3, established(), 0);
    bench.table.session(closing).set_flags(SessionFlags::RESET);
    assert_eq!(bench.pass(1, STEADY), []);
    let creates = bench.creates(2, FLUSH);
    assert_eq!(creates.len(), 2, "a closing session is not proposed");
    assert_eq!(bench.progress.unreplicated, 2);
    assert_eq!(bench.pass(3, FLUSH), [], "the creates were just proposed");
    bench.table.created(&creates[0]);
    bench.table.created(&creates[1]);
    bench.pass(4, FLUSH);
    assert_eq!(bench.progress.unreplicated, 0);
    // The half-open session becomes established, which causes an update.
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    bench.table.session(slot).set_flags(established());
    assert_eq!(bench.updates(5, STEADY)[0].flags, established());
}

#[test]
fn session_closed_early_is_never_proposed() {
    let mut bench = Bench::new();
    let slot = bench.open(1, established(), 0);
    bench.table.session(slot).set_flags(SessionFlags::CLIENT_FIN.with(SessionFlags::BACKEND_FIN));
    let linger = u64::from(CLOSE_LINGER_MS);
    for now in [1, 3_000, linger - 1] {
        assert_eq!(bench.pass(now, FLUSH), []);
    }
    assert_eq!(bench.progress.freed, 0);
    assert_eq!(bench.pass(linger, STEADY), []);
    assert_eq!(bench.progress.freed, 1);
    assert_eq!(lookup_slot(&bench.table, &reply(1)), None);
}

#[test]
fn close_is_proposed_until_confirmed() {
    let mut bench = Bench::new();
    let slot = bench.replicated(1);
    let session = bench.table.session(slot);
    session.touch(Side::Backend, 9_000, 5, 6);
    session.set_flags(SessionFlags::RESET);
    let table = bench.table.clone();
    let updates = bench.updates(9_001, STEADY);
    assert_eq!(updates.len(), 1);
    assert!(updates[0].flags.has(SessionFlags::RESET));
    assert_eq!(updates[0].backend_seen, Some(DirectionState { age_ms: 1, seq: 5, ack: 6 }));
    assert_eq!(updates[0].client, Some(DirectionState { age_ms: 9_001, seq: 8, ack: 0 }));
    assert_eq!(bench.pass(9_002, STEADY), []);
    assert_eq!(bench.updates(10_001, STEADY).len(), 1, "the unconfirmed update is repeated");
    assert_eq!(
        bench.updates(60_000, STEADY).len(),
        1,
        "the update is still repeated after the linger time"
    );
    table.updated(&updates[0]);
    assert_eq!(bench.pass(70_000, STEADY), []);
    assert_eq!(table.stats().sessions, 1, "the session stays until the store expires it");
    table.expired(&updates[0].key, &updates[0].incarnation);
    assert_eq!(table.stats().sessions, 0);
}

#[test]
fn refresh_is_sent_every_quarter_timeout() {
    let mut bench = Bench::new();
    let slot = bench.replicated(1);
    let quarter = 900_000 / 4;
    assert_eq!(bench.pass(3_000 + quarter, STEADY), [], "no packet has arrived since the create");
    let table = bench.table.clone();
    table.session(slot).touch(Side::Client, 300_000, 1, 2);
    let early = 3_000 + quarter + quarter * 7 / 8 - 1_000;
    assert_eq!(bench.pass(early, STEADY), []);
    let updates = bench.updates(3_000 + 2 * quarter, STEADY);
    assert_eq!(updates.len(), 1);
    assert_eq!(updates[0].client.unwrap().age_ms, 153_000);
    assert_eq!(updates[0].backend_seen, None, "this director has seen no packet from the backend");
    assert_eq!((updates[0].from, updates[0].owner), (ME, ME));
    assert_eq!(bench.pass(3_001 + 2 * quarter, STEADY), []);
}

#[test]
fn refreshes_are_spread_over_time() {
    let mut bench = Bench::new();
    for n in 0..200 {
        bench.open(n, established(), 0);
    }
    for create in bench.creates(3_000, STEADY) {
        bench.table.created(&create);
    }
    for n in 0..200 {
        let (slot, _) = lookup_slot(&bench.table, &key(n)).unwrap();
        bench.table.session(slot).touch(Side::Client, 3_001, 1, 1);
    }
    let quarter = 900_000 / 4;
    let from = 3_000 + quarter * 7 / 8;
    let to = 3_000 + quarter;
    assert_eq!(bench.pass(from - 1, STEADY), []);
    let counts: Vec<usize> =
        (1..=8).map(|i| bench.pass(from + (to - from) * i / 8, STEADY).len()).collect();
    assert_eq!(counts.iter().sum::<usize>(), 200);
    assert!(counts.iter().all(|count| (10..50).contains(count)), "{counts:?}");
}

#[test]
fn session_of_live_owner_is_adopted_only_after_owner_stops_reporting_packets() {
    let mut bench = Bench::new();
    let remote = record(1, 1, 1_000, established());
    bench.table.tick(1_000);
    bench.table.created(&remote);
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    let table = bench.table.clone();
    let session = table.session(slot);
    session.touch(Side::Client, 5_000, 1, 1);
    assert_eq!(bench.pass(60_000, STEADY), []);
    assert_eq!(session.owner(), OTHER);
    // At the time of the refresh, this director's last packet is only five seconds newer than the owner's last packet.
    // That difference is too small for an adoption.
    let updates = bench.updates(226_000, STEADY);
    assert_eq!((updates[0].owner, updates[0].from), (OTHER, ME));
    session.touch(Side::Client, 226_100, 1, 1);
    assert_eq!(bench.pass(300_000, STEADY), []);
    assert_eq!(session.owner(), OTHER, "the adoption waits for the next refresh");
    let gauges = || {
        let sums = table.counters().values().0[0].totals;
        (sums.sessions(), sums.replicated(), sums.unreplicated())
    };
    assert_eq!(gauges(), (0, 1, 0), "a replica is counted without being owned");
    let updates = bench.updates(451_000, STEADY);
    assert_eq!(updates[0].owner, ME);
    assert_eq!(session.owner(), ME);
    assert_eq!(table.stats().adopted, 1);
    assert_eq!(gauges(), (1, 1, 0));
    assert_eq!(
        table.stats().pass.owned,
        0,
        "the session is counted as owned only in the next pass"
    );
    bench.pass(451_001, STEADY);
    assert_eq!(table.stats().pass.owned, 1);
}

/// Two routers that hash differently send a client's packets to two different directors.
#[test]
fn session_seen_by_two_directors_keeps_owner() {
    let mut bench = Bench::new();
    bench.table.tick(1_000);
    let remote = record(1, 1, 1_000, established());
    bench.table.created(&remote);
    let table = bench.table.clone();
    let session = table.session(lookup_slot(&table, &key(1)).unwrap().0);
    let mut refreshes = 0;
    for now in (10_000..4_000_000u64).step_by(10_000) {
        session.touch(Side::Client, now - 1, 1, 1);
        for update in bench.updates(now, STEADY) {
            assert_eq!(update.owner, OTHER, "at {now}");
            refreshes += 1;
        }
        if now % 220_000 == 0 {
            // The owner's own refresh.
            table.updated(&SessionUpdate {
                key: remote.key,
                incarnation: remote.incarnation,
                from: OTHER,
                owner: OTHER,
                flags: remote.flags,
                client: Some(DirectionState { age_ms: 9_000, seq: 1, ack: 1 }),
                backend_seen: None,
            });
        }
    }
    assert!(refreshes > 10, "a director that is not the owner still reports its packets");
    assert_eq!((session.owner(), table.stats().adopted), (OTHER, 0));
}

#[test]
fn session_of_departed_owner_is_adopted_on_client_packet() {
    let mut bench = Bench::new();
    bench.table.tick(1_000);
    bench.table.created(&record(1, 1, 1_000, established()));
    bench.table.created(&record(2, 2, 1_000, established()));
    let table = bench.table.clone();
    let session = |n| table.session(lookup_slot(&table, &key(n)).unwrap().0);
    assert_eq!(bench.pass(2_000, OTHER_GONE), []);
    assert_eq!(session(1).owner(), OTHER, "this director has seen no packet from the client");
    session(1).touch(Side::Client, 2_500, 1, 1);
    session(2).touch(Side::Backend, 2_500, 1, 1);
    let updates = bench.updates(2_501, OTHER_GONE);
    assert_eq!(updates.len(), 1);
    assert_eq!((updates[0].key, updates[0].owner), (key(1), ME));
    assert_eq!((session(1).owner(), session(2).owner()), (ME, OTHER));
    assert_eq!(bench.pass(2_502, OTHER_GONE), []);
    // Suppose that the first proposal was lost when the shard's leader failed. The sweep must repeat it, although the
    // client sends nothing more.
    let repeated = bench.updates(3_501, OTHER_GONE);
    assert_eq!(Vec::from_iter(repeated.iter().map(|u| (u.key, u.owner))), [(key(1), ME)]);
    table.updated(&repeated[0]);
    assert_eq!(bench.pass(10_000, OTHER_GONE), []);
    assert_eq!(session(1).owner(), ME);
}

/// Another witness has inherited the session too, and its proposal arrives last.
#[test]
fn late_creation_does_not_undo_adoption() {
    let mut bench = Bench::new();
    let table = bench.table.clone();
    let stale = record(1, 1, 1_000, established());
    table.tick(1_000);
    table.created(&stale);
    let session = table.session(lookup_slot(&table, &key(1)).unwrap().0);
    session.touch(Side::Client, 1_500, 1, 1);
    table.updated(&bench.updates(1_501, OTHER_GONE)[0]);
    table.tick(2_000);
    table.created(&SessionRecord { generation: 1, ..stale });
    assert_eq!(session.owner(), ME);
    let updates = bench.updates(2_001, OTHER_GONE);
    assert_eq!(Vec::from_iter(updates.iter().map(SessionUpdate::new_owner)), [Some(ME)]);
    assert_eq!(table.inspection().adopted_from(OTHER, |_| true), 1);
}

#[test]
fn a_departing_director_adopts_nothing() {
    let mut bench = Bench::new();
    bench.table.tick(1_000);
    bench.table.created(&record(1, 1, 1_000, established()));
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    bench.table.session(slot).touch(Side::Client, 2_500, 1, 1);
    let both = SweepPolicy { departed: &[OTHER, ME], ..STEADY };
    assert_eq!(bench.pass(3_000, both), []);
    assert_eq!(bench.table.session(slot).owner(), OTHER);
}

#[test]
fn cancelled_expiry_proposes_session_again() {
    let mut bench = Bench::new();
    let slot = bench.replicated(1);
    let table = bench.table.clone();
    let session = table.session(slot);
    session.touch(Side::Client, 10_000, 1, 1);
    table.expired(&session.key(), &session.incarnation());
    assert_eq!(bench.creates(10_001, STEADY).len(), 1);
    assert_eq!(bench.pass(10_002, STEADY), []);
    assert_eq!(bench.creates(11_001, STEADY).len(), 1);
}

/// A retransmitted SYN has opened a duplicate session on another director. The store applies the duplicate's create
/// before it receives the update that marks the local session as established.
#[test]
fn session_replaced_in_store_is_proposed_again() {
    let mut bench = Bench::new();
    let slot = bench.open(1, OPENED, 0);
    let create = bench.creates(1, FLUSH).remove(0);
    let table = bench.table.clone();
    table.created(&create);
    let session = table.session(slot);
    session.set_flags(established());
    assert_eq!(bench.updates(10, FLUSH).len(), 1);
    let mut duplicate = record(1, 2, create.incarnation.stamp - 1, OPENED);
    duplicate.incarnation.isn = create.incarnation.isn;
    assert!(duplicate.supersedes(&create), "the stored record is still half-open");
    table.created(&duplicate);
    assert!(!session.replicated());
    assert_eq!((table.flush().unreplicated(), table.stats().expiries_cancelled), (1, 0));
    let reproposed = bench.creates(11, FLUSH).remove(0);
    assert_eq!(reproposed.incarnation, create.incarnation);
    assert!(reproposed.supersedes(&duplicate), "the new create wins");
    // A repeated create of the duplicate has no effect while the local session is not in the store.
    table.created(&duplicate);
    assert_eq!(bench.pass(12, FLUSH), []);
    table.created(&reproposed);
    assert!(session.replicated());
    assert_eq!(bench.pass(1_011, FLUSH), [], "the store is up to date");
    // If the duplicate is established too, it wins permanently.
    duplicate.flags = established();
    table.created(&duplicate);
    assert_eq!(table.find(&key(1)).session().unwrap().incarnation, duplicate.incarnation);
    assert_eq!((table.sessions(), bench.pass(1_012, FLUSH)), (1, vec![]));
}

/// A session that has timed out is not proposed again.
#[test]
fn idle_session_replaced_in_store_expires() {
    let mut bench = Bench::new();
    let slot = bench.replicated(1);
    let table = bench.table.clone();
    let mut duplicate = record(1, 2, 1, OPENED);
    duplicate.incarnation.isn = table.session(slot).incarnation().isn;
    table.created(&duplicate);
    assert_eq!(bench.pass(900_001, STEADY), []);
    assert!(table.session(slot).flags_and_expiring().1, "the session is expiring");
    table.created(&duplicate);
    assert!(table.session(slot).flags_and_expiring().1, "the duplicate does not cancel the expiry");
    assert_eq!(bench.pass(900_002, STEADY), []);
}

#[test]
fn reserved_port_is_freed_after_time_wait() {
    let mut bench = Bench::new();
    let old = bench.replicated(1);
    let table = bench.table.clone();
    let fins = SessionFlags::CLIENT_FIN
        .with(SessionFlags::BACKEND_FIN)
        .with(SessionFlags::BACKEND_CLOSED_FIRST);
    table.session(old).touch(Side::Backend, 10_000, 1, 1);
    table.session(old).set_flags(fins);
    let reopened = NewSession { replaces: Some(old), ..new_session(1, 2, OPENED) };
    table.opener().open(reopened, 11_000).unwrap();
    let end = 10_000 + u64::from(TIME_WAIT_LINGER_MS);
    // The new session is half-open and expires earlier.
    assert_eq!(bench.pass(end - 1, STEADY), []);
    assert!(lookup_slot(&table, &reply(1)).is_some());
    bench.pass(end, STEADY);
    assert_eq!(lookup_slot(&table, &reply(1)), None);
}

/// An unlink removes the index entries of a freed session. It is deferred if the index is locked.
#[test]
fn sweep_finishes_a_deferred_unlink() {
    let mut bench = Bench::new();
    let slot = bench.open(1, established(), 0);
    let table = bench.table.clone();
    let held = table.l2.hold_write_lock(&PackedKey::new(&reply(1)));
    let version = table.record(slot).live_version().unwrap();
    assert!(table.free(slot, version, Wait::No));
    drop(held);
    assert_eq!(table.sessions(), 0);
    // The reply key still maps to the freed session, so the key cannot be reused yet.
    assert_eq!(table.opener().open(new_session(2, 1, OPENED), 0), Err(OpenError::ReplyTaken));
    bench.pass(1, STEADY);
    assert_eq!(table.lookup(&reply(1)), Lookup::Absent);
    assert_eq!(table.room().class_used(&reply(1)), 0);
    assert!(table.opener().open(new_session(2, 1, OPENED), 0).is_ok());
}

/// A thread that finds the index entries of a freed session removes them itself, instead of waiting for the sweep.
#[test]
fn next_access_finishes_a_deferred_unlink() {
    let freed = |held: FlowKey| {
        let bench = Bench::new();
        let slot = bench.open(1, established(), 0);
        let held = bench.table.l2.hold_write_lock(&PackedKey::new(&held));
        let version = bench.table.record(slot).live_version().unwrap();
        assert!(bench.table.free(slot, version, Wait::No));
        drop(held);
        bench
    };
    for held in [key(1), reply(1)] {
        // The store's thread finishes the unlink when it inserts a record with the same keys.
        let table = freed(held).table;
        let remote = record(1, 1, 5_000, established());
        table.created(&remote);
        assert_eq!(table.find(&held).session().unwrap().incarnation, remote.incarnation);
        assert_eq!((table.stats().refused, table.room().class_used(&reply(1))), (0, 1));
        // A worker finishes the unlink during a lookup, so the entry is gone in the next batch.
        let table = freed(held).table;
        let busy = table.l2.hold_read_lock(&PackedKey::new(&held));
        assert_eq!(table.lookup(&held), Lookup::Contended, "a lookup may not wait for the lock");
        drop(busy);
        assert_eq!(table.lookup(&held), Lookup::Contended);
        assert_eq!(table.lookup(&held), Lookup::Absent);
        assert_eq!(table.room().class_used(&reply(1)), 0);
        // The slot is released exactly once.
        let mut bench = freed(held);
        bench.table.lookup(&held);
        bench.pass(1, STEADY);
        bench.pass(1, STEADY);
        assert_eq!(bench.table.slab.reclaim(8), 0);
        let slots = [2, 3].map(|n| bench.open(n, established(), 0));
        assert_ne!(slots[0], slots[1]);
    }
}

#[test]
fn sweep_steps_scan_all_records_within_budget() {
    let mut bench = Bench::new();
    for n in 0..200 {
        bench.open(n, established(), 0);
    }
    let mut out = Vec::new();
    let mut steps = 0;
    loop {
        let before = out.len();
        let progress =
            bench.sweeper.step(&bench.table, &bench.forwarding, 3_000, &STEADY, 64, &mut out);
        steps += 1;
        assert!(progress.scanned <= 64 && out.len() - before <= 64);
        if progress.pass_complete {
            break;
        }
    }
    assert_eq!((steps, out.len()), (4, 200));
    let stats = bench.table.stats();
    assert_eq!((stats.passes, stats.pass.owned, stats.pass.established), (1, 200, 200));
}

#[test]
fn closed_session_that_retransmits_data_stays_live() {
    let mut bench = Bench::new();
    let closed = established().with(SessionFlags::CLIENT_FIN).with(SessionFlags::BACKEND_FIN);
    let slot = bench.open(1, closed, 0);
    for (flags, live) in [(closed, 0), (SessionFlags::LATE_DATA, 1), (SessionFlags::RESET, 0)] {
        bench.table.session(slot).set_flags(flags);
        bench.pass(2_000, STEADY);
        assert_eq!((bench.table.sessions(), bench.table.room().live_sessions()), (1, live));
    }
}

#[test]
fn close_of_session_freed_without_quorum_is_proposed_later() {
    let mut bench = Bench::new();
    let slot = bench.replicated(1);
    bench.table.session(slot).set_flags(SessionFlags::RESET);
    assert_eq!(bench.pass(4_000, NO_QUORUM), []);
    (2..=256).for_each(|n| _ = bench.open(n, OPENED.with(SessionFlags::SYN_COOKIE), 4_000));
    assert_eq!(bench.pass(5_000, NO_QUORUM), []);
    assert_eq!(lookup_slot(&bench.table, &key(1)), None, "the session has yielded its slot");
    let updates: Vec<_> = (6..12).flat_map(|s| bench.updates(s * 1_000, STEADY)).collect();
    assert_eq!(updates.len(), 3);
    assert!(updates.iter().all(|update| update.key == key(1) && update.flags.closing()));
}
