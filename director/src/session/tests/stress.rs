//! Stresses the session table from several threads. A slot that a worker looked up must hold the same, correct session
//! until the worker's next quiescent point.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use holdfast_schema::session::SessionSink;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::super::{FlowCache, SweepPolicy, Sweeper};
use super::*;
use crate::tables::fixture;

/// There are few flows, so that threads collide, and few slots, so that each slot is reused often.
const FLOWS: u32 = 48;
const SLOTS: u32 = 512;

/// Derives the backend from the flow number and the session's timestamp, so that a record which mixes the fields of two
/// sessions is detected.
fn backend_of(n: u32, stamp: u64) -> BackendId {
    BackendId(n.wrapping_mul(2_654_435_761) ^ stamp as u32)
}

/// Derives the idle timeout from the session's timestamp, so that mixed records are detected.
fn idle(stamp: u64) -> u32 {
    1 << 30 | stamp as u32
}

/// Panics unless the slot holds one consistent session of flow `n`.
fn check(table: &SessionTable, slot: Slot, n: u32) -> Incarnation {
    let session = table.session(slot);
    let incarnation = session.incarnation();
    assert_eq!(session.key(), key(n));
    assert_eq!(session.backend(), backend_of(n, incarnation.stamp));
    assert_eq!(session.idle_timeout_ms(), idle(incarnation.stamp));
    assert_eq!(u32::from(session.reply().dst_port - 1_024) % FLOWS, n);
    incarnation
}

struct Shared {
    table: Arc<SessionTable>,
    stop: AtomicBool,
    stamps: AtomicU64,
    hits: AtomicU64,
    opened: AtomicU64,
    replaced: AtomicU64,
}

fn worker(shared: &Shared, seed: u64) {
    let table = &shared.table;
    let handle = table.register_worker();
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut cache = FlowCache::new(SLOTS, seed);
    while !shared.stop.load(Ordering::Relaxed) {
        handle.quiescent();
        let flows: Vec<u32> = (0..8).map(|_| rng.random_range(0..FLOWS)).collect();
        let keys: Vec<FlowKey> = flows.iter().map(|n| key(*n)).collect();
        let mut out = vec![None; keys.len()];
        cache.lookup_batch(table, &keys, &mut out);
        let mut held_slots = Vec::new();
        let new = |n: u32, local: u32, replaces| {
            let stamp = shared.stamps.fetch_add(1, Ordering::Relaxed);
            let backend = backend_of(n, stamp);
            let idle_timeout_ms = idle(stamp);
            let local = n + FLOWS * local;
            let new = new_session(n, local, established());
            table.opener().open(NewSession { stamp, backend, idle_timeout_ms, replaces, ..new }, 1)
        };
        for (n, found) in flows.iter().zip(out) {
            if let Some((slot, _)) = found {
                held_slots.push((slot, *n, check(table, slot, *n)));
                shared.hits.fetch_add(1, Ordering::Relaxed);
            } else if let Lookup::Found(slot, side) = table.lookup(&key(*n)) {
                held_slots.push((slot, *n, check(table, slot, *n)));
                cache.insert(&key(*n), slot, side);
                if rng.random_ratio(1, 3)
                    && let Ok(newer) = new(*n, rng.random_range(0..4), Some(slot))
                {
                    let newer = (newer, *n, check(table, newer, *n));
                    assert!(newer.2 > check(table, slot, *n));
                    held_slots.push(newer);
                    shared.replaced.fetch_add(1, Ordering::Relaxed);
                }
            } else if let Ok(slot) = new(*n, rng.random_range(0..4), None) {
                held_slots.push((slot, *n, check(table, slot, *n)));
                shared.opened.fetch_add(1, Ordering::Relaxed);
            }
            if let Some((slot, n, _)) = held_slots.last()
                && rng.random_ratio(1, 3)
            {
                table.session(*slot).touch(Side::Client, 2, *n, *n);
                table.removal().remove(*slot, &key(*n));
            }
        }
        if rng.random_ratio(1, 8) {
            std::thread::yield_now();
        }
        // Other threads have freed some of these slots meanwhile, but must not have reused them.
        for (slot, n, incarnation) in held_slots {
            assert_eq!(check(table, slot, n), incarnation, "a held session changed");
        }
    }
}

fn store(shared: &Shared, seed: u64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    while !shared.stop.load(Ordering::Relaxed) {
        let n = rng.random_range(0..FLOWS);
        let stamp = shared.stamps.fetch_add(1, Ordering::Relaxed);
        let reported = SessionRecord {
            backend: backend_of(n, stamp),
            idle_timeout_ms: idle(stamp),
            ..record(n, n + FLOWS * rng.random_range(0..4), stamp, established())
        };
        shared.table.created(&reported);
        if let Some(found) = shared.table.find(&key(n)).session() {
            assert_eq!(found.backend, backend_of(n, found.incarnation.stamp));
            assert_eq!(found.idle_timeout_ms, idle(found.incarnation.stamp));
            shared.table.expired(&found.key, &found.incarnation);
        }
        shared.table.inspection().for_each(1, |reported, _| {
            assert_eq!(reported.idle_timeout_ms, idle(reported.incarnation.stamp));
            assert_eq!(
                u32::from(reported.reply.dst_port - 1_024) % FLOWS,
                u32::from(reported.key.src.0[15])
            );
        });
    }
}

/// Removes sessions without using the index, including sessions that are only partly inserted.
fn remover(shared: &Shared, seed: u64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    while !shared.stop.load(Ordering::Relaxed) {
        let n = rng.random_range(0..FLOWS);
        shared.table.removal().remove_where(|session| session.key() == key(n));
    }
}

#[test]
fn slot_is_not_reused_while_a_worker_holds_it() {
    let table = Arc::new(SessionTable::seeded(SLOTS, SLOTS, ME, 1, 1));
    let shared = Shared {
        table,
        stop: AtomicBool::new(false),
        stamps: AtomicU64::new(1),
        hits: AtomicU64::new(0),
        opened: AtomicU64::new(0),
        replaced: AtomicU64::new(0),
    };
    let forwarding = fixture::tables(&fixture::cluster(&[1]), ME.0);
    std::thread::scope(|scope| {
        let shared = &shared;
        let threads: Vec<_> = (1..=3)
            .map(|seed| scope.spawn(move || worker(shared, seed)))
            .chain((11..=12).map(|seed| scope.spawn(move || store(shared, seed))))
            .chain([scope.spawn(move || remover(shared, 21))])
            .collect();
        let mut sweeper = Sweeper::new(&shared.table);
        let mut out = Vec::new();
        let begun = Instant::now();
        let enough = || {
            let counts = [&shared.hits, &shared.opened];
            counts.iter().all(|count| count.load(Ordering::Relaxed) > 20_000)
                && shared.replaced.load(Ordering::Relaxed) > 100
        };
        while !enough() && begun.elapsed() < Duration::from_secs(30) {
            if threads.iter().any(|thread| thread.is_finished()) {
                break; // a thread failed, and the scope will report its panic
            }
            out.clear();
            let policy = SweepPolicy { flush: true, ..SweepPolicy::STEADY };
            sweeper.step(&shared.table, &forwarding, 1, &policy, 100, &mut out);
            std::thread::yield_now();
        }
        shared.stop.store(true, Ordering::Relaxed);
    });
    assert!(shared.hits.load(Ordering::Relaxed) > 1_000, "the cache was used");
    assert!(shared.opened.load(Ordering::Relaxed) > 1_000, "slots were reused");
    assert!(shared.replaced.load(Ordering::Relaxed) > 100, "sessions were replaced");
    // Nothing leaked: all sessions can be removed and all slots come back.
    let table = &shared.table;
    // Discard the records that the table refused earlier. Otherwise the sweep would
    // insert them again.
    table.refused.lock().remove_where(|_| true);
    table.removal().remove_where(|_| true);
    assert_eq!(table.sessions(), 0);
    assert_eq!(table.flush().unreplicated(), 0);
    assert_eq!(table.stats().half_open, 0);
    // The sweep finishes freeing the sessions that workers left half freed. Each round ends one epoch of slot
    // reclamation.
    let mut sweeper = Sweeper::new(table);
    let policy = SweepPolicy::STEADY;
    for _ in 0..4 {
        sweeper.step(table, &forwarding, 1, &policy, 1_000, &mut Vec::new());
    }
    assert_eq!(table.sessions(), 0, "removed sessions reappeared");
    for n in 0..FLOWS {
        assert_eq!(lookup_slot(table, &key(n)), None);
        for turn in 0..4 {
            assert_eq!(table.room().class_used(&reply(n + FLOWS * turn)), 0);
        }
    }
    for n in 0..SLOTS {
        table.opener().open(new_session(1_000 + n, 1_000 + n, OPENED), 1).expect("a slot was lost");
    }
}
