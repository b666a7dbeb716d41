//! Tests that the sweep skips idle sessions, and that skipping changes none of its results.

use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::cluster::GroupId;
use holdfast_schema::session::{SessionChange, SessionSink};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::super::{PassCounts, Probe, SweepPolicy, SweepProgress, Sweeper};
use super::sweep::{Bench, FLUSH, NO_QUORUM, OTHER_GONE, STEADY};
use super::*;
use crate::session::state::Transition;
use crate::session::storage::record::word;
use crate::tables::{ForwardingTables, Lease, Leases, TableInputs, fixture};

const THIRD: DirectorId = DirectorId(3);

/// A condition that forces a backend's sessions to end. The value selects one of the test's three backends.
#[derive(Clone, Copy)]
enum Fault {
    None,
    Dead(u32),
    DrainDeadline(u32),
    LeaseFor(u32),
}

fn forwarding(fault: Fault, now_ms: u64) -> ForwardingTables {
    let mut cluster = fixture::cluster(&[1, 1, 1]);
    let mut leases = Leases::new();
    cluster.listeners.get_mut("http").unwrap().spec.options.reset_dead_after_ms = Some(1_500);
    let group = cluster.groups.get_mut("web").unwrap();
    match fault {
        Fault::None | Fault::Dead(_) => {}
        Fault::DrainDeadline(id) => {
            let spec = &mut group.backends.get_mut(&format!("b{id}")).unwrap().spec;
            (spec.draining, spec.drain_deadline_ms) = (true, Some(1_500));
        }
        Fault::LeaseFor(id) => {
            group.spec.single_active = true;
            leases.insert(GroupId(1), Lease::new(BackendId(id), now_ms, now_ms + 8_000));
        }
    }
    let inputs = TableInputs {
        own_id: ME,
        health: &|backend| !matches!(fault, Fault::Dead(id) if id == backend.0),
        transitions: &Default::default(),
        leases: &leases,
        next_hops: Arc::default(),
        max_bindings: 1,
    };
    ForwardingTables::build_from(&cluster, inputs, None).with_dead_since(now_ms, |_| true, None)
}

/// Applies a random event to a random flow.
fn random_event(table: &SessionTable, rng: &mut SmallRng, now_ms: u64) {
    let n = rng.random_range(0..200);
    let flags = *[OPENED, established(), established()].choose(rng).unwrap();
    let owner = *[ME, OTHER, THIRD].choose(rng).unwrap();
    let Some((slot, _)) = lookup_slot(table, &key(n)) else {
        let backend = BackendId(rng.random_range(1..=4));
        let idle_timeout_ms = *[4_000, 30_000, 900_000].choose(rng).unwrap();
        let local = NewSession { backend, idle_timeout_ms, ..new_session(n, n, flags) };
        let remote = SessionRecord { backend, idle_timeout_ms, owner, ..record(n, n, 1, flags) };
        return match rng.random_range(0..4) {
            0 => table.created(&remote),
            1 => _ = table.remote().install(&remote, now_ms),
            _ => _ = table.opener().open(local, now_ms),
        };
    };
    let session = table.session(slot);
    match rng.random_range(0..14) {
        0 | 1 => session.set_flags(established()),
        2 => session.set_flags(SessionFlags::RESET),
        3 => session.replicate_soon(),
        4 => table.expired(&key(n), &session.incarnation()),
        5 => _ = table.removal().remove(slot, &key(n)),
        6 => table.set_owner(session.record, owner, 1),
        7 => table.expiry().propose_again(session.record),
        8 => _ = session.record.mark_in_fast_lane(None),
        9 => _ = table.apply_transition(session.record, Transition::Tentative),
        10 => table.mark_due(session.record),
        _ => session.touch(Side::Client, now_ms, 1, 2),
    }
}

/// The results of a step, and the state words and due times after it.
type Outcome = (Vec<(ShardId, SessionChange)>, Vec<Probe>, PassCounts, Vec<[u64; 2]>);

/// Runs sweep steps with random events between them. Returns the outcome of each step, and the number of slots that the
/// sweep visited.
fn run(seed: u64, scans_all: bool) -> (Vec<Outcome>, usize) {
    let mut bench = Bench::new();
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut now_ms = 10_000;
    let mut policy = STEADY;
    let mut visited = 0;
    let step = |_| {
        let table = &bench.table;
        let worker = &bench.worker;
        let sweeper = &mut bench.sweeper;
        now_ms += rng.random_range(0..300);
        table.tick(now_ms);
        (0..rng.random_range(0..5)).for_each(|_| random_event(table, &mut rng, now_ms));
        let shards = ShardSet(rng.random());
        match rng.random_range(0..100) {
            0 | 1 => policy = STEADY,
            2 | 3 => policy.flush = !policy.flush,
            4 => policy.quorum = shards,
            5 => policy.full = shards,
            6 => policy.departed = &[OTHER],
            7 => policy.departed = &[ME, THIRD],
            8 | 9 => {
                let id = rng.random_range(1..=3);
                let faults =
                    [Fault::None, Fault::Dead(id), Fault::DrainDeadline(id), Fault::LeaseFor(id)];
                bench.forwarding = forwarding(*faults.choose(&mut rng).unwrap(), now_ms);
            }
            _ => {}
        }
        if scans_all {
            sweeper.make_all_due();
        }
        worker.quiescent();
        let budget = rng.random_range(0..200);
        let mut changes = Vec::new();
        let progress =
            sweeper.step(table, &bench.forwarding, now_ms, &policy, budget, &mut changes);
        assert!(!scans_all || progress.visited == progress.scanned);
        visited += progress.visited;
        for (_, change) in changes.iter().filter(|_| rng.random_ratio(3, 4)) {
            match change {
                SessionChange::Create(record) => table.created(record),
                SessionChange::Update(update) => table.updated(update),
                _ => {}
            }
        }
        let records = (0..table.slab.high_water()).map(|index| table.record(Slot(index)));
        let words = records.map(|record| [record.get(word::STATE), record.get(word::DUE)]);
        (changes, sweeper.take_probes().collect(), table.stats().pass, words.collect())
    };
    ((0..1_000).map(step).collect(), visited)
}

#[test]
fn deadlines_give_same_results_as_full_scan() {
    for seed in 0..20 {
        let (actual, visited) = run(seed, false);
        let (expected, scanned) = run(seed, true);
        for (step, (actual, expected)) in actual.iter().zip(&expected).enumerate() {
            assert_eq!(actual, expected, "seed {seed}, step {step}");
        }
        assert!(visited < scanned, "seed {seed} skipped no slot");
    }
}

#[test]
fn lasting_faults_cause_visits_only_to_affected_sessions() {
    let mut bench = Bench::new();
    for n in 0..200 {
        let owner = if n % 40 == 0 { OTHER } else { THIRD };
        let backend = BackendId(if n % 20 == 0 { 1 } else { 2 });
        bench.table.created(&SessionRecord { owner, backend, ..record(n, n, 1, established()) });
    }
    for (policy, fault, affected) in [
        (STEADY, Fault::None, 0),
        (FLUSH, Fault::None, 0),
        (NO_QUORUM, Fault::None, 0),
        (OTHER_GONE, Fault::None, 5),
        (SweepPolicy { departed: &[DirectorId(9)], ..STEADY }, Fault::None, 0),
        (STEADY, Fault::Dead(1), 10),
        (STEADY, Fault::Dead(3), 0),
        (STEADY, Fault::DrainDeadline(1), 10),
        (STEADY, Fault::LeaseFor(2), 10),
        (STEADY, Fault::None, 0),
    ] {
        for _ in 0..2 {
            bench.forwarding = forwarding(fault, 0);
            bench.pass(1_000, policy);
        }
        let SweepProgress { scanned, visited, .. } = bench.progress;
        assert_eq!((scanned, visited, bench.table.stats().pass.replicated), (200, affected, 200));
    }
}

#[test]
fn record_published_after_visit_is_visited_again() {
    let mut bench = Bench::new();
    let slot = bench.open(1, established(), 0);
    bench.table.record(slot).begin_write();
    assert_eq!(bench.pass(3_000, STEADY), []);
    bench.table.record(slot).publish();
    assert_eq!(bench.creates(3_000, STEADY).len(), 1);
}

#[test]
fn changes_during_passes_are_not_missed() {
    const SESSIONS: u32 = 20_000;
    let (table, _worker) = table(SESSIONS);
    let mut sweeper = Sweeper::new(&table);
    let tables = forwarding(Fault::None, 0);
    let done = AtomicBool::new(false);
    let mut changes = Vec::new();
    let mut pass = || sweeper.step(&table, &tables, 3_000, &STEADY, 1 << 20, &mut changes);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                pass();
            }
        });
        let slots = (0..SESSIONS).flat_map(|n| table.opener().open(new_session(n, n, OPENED), 0));
        slots.for_each(|slot| table.session(slot).set_flags(established()));
        done.store(true, Ordering::Relaxed);
    });
    let last = pass();
    assert!(last.pass_complete);
    assert_eq!(table.stats().pass.established, u64::from(SESSIONS));
    let proposed = changes.iter().filter_map(|(_, change)| match change {
        SessionChange::Create(record) => Some(record.key),
        _ => None,
    });
    assert_eq!(proposed.collect::<std::collections::HashSet<_>>().len(), SESSIONS as usize);
}
