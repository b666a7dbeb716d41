//! Tests when a director keeps or releases its copy of a session, if it does not store the session's shard.

use holdfast_schema::bucket::ShardSet;
use holdfast_schema::session::{SessionChange, SessionSink};

use super::sweep::{Bench, STEADY};
use super::*;

fn holds(bench: &mut Bench, now_ms: u64) -> Vec<bool> {
    let holds = |(_, change)| match change {
        SessionChange::Hold { director: ME, holds, .. } => holds,
        other => panic!("a hold was expected: {other:?}"),
    };
    bench.pass(now_ms, STEADY).into_iter().map(holds).collect()
}

#[test]
fn close_of_a_fetched_session_reaches_the_store() {
    let mut bench = Bench::new();
    let stored = record(1, 1, 5, established());
    bench.table.shards().set_stored(ShardSet::NONE);
    let session = bench.table.session(bench.table.remote().install(&stored, 10_000).unwrap());
    session.touch(Side::Client, 10_000, 11, 12);
    session.set_flags(SessionFlags::RESET);
    let attempts = [10_000, 10_500, 11_000].map(|now_ms| holds(&mut bench, now_ms));
    assert_eq!(attempts, [vec![true], vec![], vec![true]]);
    bench.table.created(&stored);
    assert!(bench.updates(11_100, STEADY)[0].flags.closing());
}

#[test]
fn only_an_unused_copy_outside_its_shard_is_released() {
    for (shards, expected) in [(ShardSet::ALL, vec![]), (ShardSet::NONE, vec![false])] {
        // Use a LIP that belongs to no director, because a LIP's owner would keep its copy of the session.
        let mut bench = Bench::new();
        let stored = record(1, 20_000_000, 5, established());
        bench.table.shards().set_stored(shards);
        bench.table.created(&stored);
        assert!(holds(&mut bench, 600_000).is_empty());
        assert_eq!(holds(&mut bench, 900_000), expected);
    }
}

#[test]
fn released_copy_is_freed_unless_it_is_in_use() {
    let mut bench = Bench::new();
    let [unused, used] = [1, 2].map(|n| record(n, n, 5, established()));
    for record in [&unused, &used] {
        bench.table.created(record);
    }
    let (slot, side) = lookup_slot(&bench.table, &used.key).unwrap();
    bench.table.session(slot).touch(side, 0, 11, 12);
    for r in [&unused, &used] {
        bench.table.released(&r.key, &r.incarnation);
    }
    assert_eq!(bench.table.sessions(), 1);
    assert_eq!(bench.creates(3_000, STEADY)[0].key, used.key);
}
