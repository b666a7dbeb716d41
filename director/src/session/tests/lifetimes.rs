//! Tests how long half-open and closed sessions are kept, and which sessions wait for their shard's quorum.
//!
//! `Bench::pass` runs one pass of the sweep.

use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::session::{
    HALF_OPEN_LINGER_MS, SessionFlags, SessionSink, SessionUpdate, TIME_WAIT_LINGER_MS,
};

use super::super::{SweepPolicy, Sweeper};
use super::sweep::{Bench, FLUSH, NO_QUORUM, STEADY};
use super::*;

#[test]
fn half_open_sessions_time_out() {
    let mut bench = Bench::new();
    let slot = bench.open(1, OPENED, 0);
    let table = bench.table.clone();
    table.session(slot).touch(Side::Client, 1_000, 8, 0);
    let limit = u64::from(HALF_OPEN_LINGER_MS);
    bench.pass(limit, STEADY);
    assert_eq!(bench.progress.freed, 0, "the retransmitted SYN restarted the timeout");
    bench.pass(limit + 1_000, STEADY);
    assert_eq!(bench.progress.freed, 1);
    assert_eq!((table.stats().half_open, table.flush().unreplicated()), (0, 0));
    bench.worker.quiescent();
    assert_eq!(table.reclaim(10), 1, "the slot is reclaimed");
}

#[test]
fn unreplicated_session_waits_for_quorum_while_table_has_room() {
    let mut bench = Bench::new();
    bench.open(1, established(), 0);
    // Without a quorum the session cannot be proposed, and another director may have taken it over unnoticed.
    assert_eq!(bench.pass(4_000, NO_QUORUM), []);
    assert_eq!(bench.progress.unreplicated, 1);
    bench.pass(2_000_000, NO_QUORUM);
    assert_eq!(bench.progress.freed, 0);
    for n in 2..224 {
        bench.open(n, established(), 2_000_000);
    }
    bench.pass(2_001_000, NO_QUORUM);
    assert_eq!(bench.progress.freed, 0);
    bench.open(300, established(), 2_000_000);
    bench.pass(2_002_000, NO_QUORUM);
    assert_eq!(bench.progress.freed, 1, "new sessions need the room");
    assert_eq!(bench.table.sessions(), 223);
}

fn closed() -> SessionFlags {
    established()
        .with(SessionFlags::CLIENT_FIN)
        .with(SessionFlags::BACKEND_FIN)
        .with(SessionFlags::BACKEND_CLOSED_FIRST)
}

#[test]
fn oldest_finished_sessions_yield_slots_to_any_insertion() {
    for policy in [STEADY, NO_QUORUM] {
        let mut bench = Bench::new();
        let insert = |bench: &Bench, n: u32, flags, now_ms| {
            bench.table.tick(now_ms);
            match n % 3 {
                0 => _ = bench.open(n, flags, now_ms),
                1 => bench.table.created(&record(n, n, 1, flags)),
                _ => _ = bench.table.remote().install(&record(n, n, 1, flags), now_ms).unwrap(),
            }
            bench.worker.quiescent();
        };
        for (flows, now_ms) in [(0..120, 10_000), (120..240, 12_000)] {
            flows.for_each(|n| insert(&bench, n, closed(), now_ms));
            bench.pass(now_ms + 1_000, policy);
        }
        assert_eq!((bench.table.sessions(), bench.table.room().live_sessions()), (240, 0));
        for n in 240..361 {
            insert(&bench, n, established(), 13_000);
            bench.table.reclaim(64);
        }
        let kept = (0..361).filter(|n| lookup_slot(&bench.table, &key(*n)).is_some());
        assert_eq!(Vec::from_iter(kept), Vec::from_iter(120..361));
    }
}

#[test]
fn unreported_close_yields_its_slot_last() {
    let mut bench = Bench::new();
    let slot = bench.replicated(1);
    bench.table.session(slot).set_flags(closed());
    for n in 2..600 {
        bench.open(n, closed(), 4_000 + u64::from(n) * 20);
        bench.pass(4_000 + u64::from(n) * 20, NO_QUORUM);
    }
    assert_eq!([1, 2].map(|n| lookup_slot(&bench.table, &key(n)).is_some()), [true, false]);
}

#[test]
fn stale_finished_record_never_takes_back_its_port() {
    let bench = Bench::new();
    let old = record(1, 1, 1, closed());
    let new = record(2, 1, 2, OPENED);
    bench.table.created(&old);
    bench.table.remote().install(&new, 0).unwrap();
    bench.table.created(&old);
    assert_eq!(bench.table.find(&reply(1)).session().unwrap().key, new.key);
    assert!(bench.table.refused.lock_if_nonempty().is_none());
}

/// With direct server return (DSR), the backend's packets bypass the directors. No director sees whether the backend
/// has closed too, so the backend may still be sending.
#[test]
fn closed_dsr_session_stays_until_its_slot_is_needed() {
    let mut bench = Bench::new();
    for n in 0..250 {
        let new = NewSession { mode: ForwardingMode::DsrL2, ..new_session(n, n, closed()) };
        bench.table.opener().open(new, 0).unwrap();
    }
    bench.pass(u64::from(TIME_WAIT_LINGER_MS) - 1, STEADY);
    assert_eq!(bench.table.sessions(), 240);
    bench.pass(u64::from(TIME_WAIT_LINGER_MS), STEADY);
    // The remaining sessions may be only half-closed, so they stay while the table is less than half full.
    assert_eq!(bench.table.sessions(), bench.table.stats().capacity / 2 - 1);
}

/// Invariant: Forwarding does not depend on Raft having a leader. Also checked by
/// `only_new_udp_flows_expire_during_an_outage`, `survivor_keeps_probing_clients_without_a_leader`,
/// `shard_without_quorum_does_not_affect_others`, `cluster_commits_nothing_until_majority_returns`,
/// `only_long_quorum_loss_lowers_vip_preference` and the faults `blocked-links` and `kill-all`.
#[test]
fn without_quorum_only_closed_sessions_expire() {
    let mut bench = Bench::new();
    let open = bench.replicated(1);
    let closing = bench.replicated(2);
    let table = bench.table.clone();
    table.session(open).touch(Side::Client, 3_500, 1, 1);
    table.session(closing).set_flags(
        SessionFlags::CLIENT_FIN
            .with(SessionFlags::BACKEND_FIN)
            .with(SessionFlags::BACKEND_CLOSED_FIRST),
    );
    let updates = bench.updates(3_600, STEADY);
    table.updated(&updates[0]);
    assert_eq!(bench.pass(4_000, NO_QUORUM), [], "nothing is proposed");
    bench.pass(u64::from(TIME_WAIT_LINGER_MS) - 1, NO_QUORUM);
    assert_eq!(table.stats().sessions, 2);
    // Add one millisecond, because the session's packet ages made a round trip through the store when it was created.
    bench.pass(u64::from(TIME_WAIT_LINGER_MS) + 1, NO_QUORUM);
    assert_eq!(table.stats().sessions, 1);
    bench.pass(2_000_000, NO_QUORUM);
    assert_eq!(table.stats().sessions, 1, "the connection waits for the store");
    // The quorum is back, so the pending update is sent.
    assert_eq!(bench.updates(2_002_000, STEADY).len(), 1);
}

/// If the session were freed before its close was reported, the store would still consider the session open when the
/// quorum returns, and would report it as open to directors that look it up.
#[test]
fn unreported_close_waits_for_quorum() {
    let mut bench = Bench::new();
    let slot = bench.replicated(1);
    let table = bench.table.clone();
    table.session(slot).set_flags(SessionFlags::RESET);
    assert_eq!(bench.pass(2_000_000, NO_QUORUM), []);
    assert_eq!(table.sessions(), 1);
    let updates = bench.updates(2_001_000, STEADY);
    assert!(updates[0].flags.has(SessionFlags::RESET));
    table.updated(&updates[0]);
    assert_eq!(bench.pass(2_002_000, STEADY), []);
    // Normally the store would expire the closed session. Without a quorum, the director frees the session itself.
    bench.pass(2_003_000, NO_QUORUM);
    assert_eq!(table.sessions(), 0);
}

/// The handshake may have completed on another director before this director was partitioned from the cluster.
#[test]
fn stored_half_open_session_waits_for_quorum() {
    let mut bench = Bench::new();
    bench.table.tick(1_000);
    bench.table.created(&record(1, 1, 1_000, OPENED));
    bench.open(2, OPENED, 1_000);
    let creates = bench.creates(1_001, FLUSH);
    bench.table.created(&creates[0]);
    let table = bench.table.clone();
    assert_eq!(bench.pass(2_000_000, NO_QUORUM), []);
    for remote in [record(1, 1, 1_000, OPENED), creates[0].clone()] {
        table.updated(&SessionUpdate {
            key: remote.key,
            incarnation: remote.incarnation,
            from: OTHER,
            owner: OTHER,
            flags: established(),
            client: Some(DirectionState { age_ms: 9_000, seq: 1, ack: 1 }),
            backend_seen: None,
        });
        assert_eq!(table.find(&remote.key).session().unwrap().flags, established());
    }
}

#[test]
fn sessions_awaiting_quorum_are_evicted_for_new_sessions() {
    // Sessions time out without ever having been replicated, as all flows of a busy UDP service would.
    let (table, worker) = super::table(4_096);
    let mut bench = Bench { table, worker, ..Bench::new() };
    bench.sweeper = Sweeper::new(&bench.table);
    for n in 1..504 {
        bench.open(n * 64, established(), 0);
    }
    bench.pass(2_000_001, NO_QUORUM);
    assert_eq!(bench.table.room().class_used(&reply(64)), 503, "there is room");
    bench.open(504 * 64, established(), 2_000_000);
    // A connection is probed before it yields its port.
    for second in 1..=3 {
        assert_eq!(bench.table.room().class_used(&reply(64)), 504);
        bench.pass(2_000_001 + second * 1_000, NO_QUORUM);
    }
    assert_eq!(bench.table.room().class_used(&reply(64)), 503);

    // Half-open sessions approach their limit for the table in the first case, and for one port class in the second.
    for (step, sessions, limit) in [(1, 256, 128), (64, 4_096, 126)] {
        let (table, worker) = super::table(sessions);
        let mut bench = Bench { table, worker, ..Bench::new() };
        bench.sweeper = Sweeper::new(&bench.table);
        bench.open(step, OPENED, 0);
        let creates = bench.creates(1, FLUSH);
        bench.table.created(&creates[0]);
        for n in 2..limit {
            bench.open(n * step, OPENED, 2_000_000);
        }
        bench.pass(2_000_001, NO_QUORUM);
        assert_eq!(bench.table.sessions(), limit - 1, "{step}");
        bench.open(limit * step, OPENED, 2_000_000);
        bench.pass(2_000_002, NO_QUORUM);
        assert_eq!(bench.table.stats().half_open, limit - 1, "{step}");
    }
}

#[test]
fn session_lost_by_store_eventually_expires() {
    let mut bench = Bench::new();
    bench.replicated(1);
    let table = bench.table.clone();
    let limit = 900_000;
    let more = 600_000;
    // When the quorum returns, the wait for the store starts again.
    bench.pass(10_000_000, NO_QUORUM);
    bench.pass(20_000_000, STEADY);
    bench.pass(20_000_000 + limit + more - 1, STEADY);
    assert_eq!(table.sessions(), 1);
    bench.pass(20_000_000 + limit + more + 250_000, STEADY);
    assert_eq!(table.stats().expired, 1);
}

/// Returns the shard of session 1, and the number of a session that belongs to another shard.
fn shard_and_other_session(bench: &Bench) -> (ShardId, u32) {
    let shard = |n: u32| bench.forwarding.shard(Bucket::of_local_port(reply(n).dst_port));
    (shard(1), (2..64).find(|n| shard(*n) != shard(1)).unwrap())
}

/// Opens session 1 and session `other`, and checks that only `other` is proposed under `policy`.
fn assert_only_other_is_proposed(
    bench: &mut Bench,
    other: u32,
    policy: SweepPolicy<'_>,
) -> [Slot; 2] {
    let flush = SweepPolicy { flush: true, ..policy };
    let table = bench.table.clone();
    let slots = [1, other].map(|n| bench.open(n, established(), 0));
    // New sessions are proposed only to the available shard, whether they have reached the age for replication or a
    // flush replicates all sessions at once.
    let created =
        |records: Vec<SessionRecord>| records.into_iter().map(|r| r.key).collect::<Vec<_>>();
    assert_eq!(created(bench.creates(3_000, policy)), [key(other)]);
    assert_eq!(created(bench.creates(4_000, flush)), [key(other)]);
    let creates = bench.creates(5_000, STEADY);
    assert_eq!(creates.len(), 2);
    for record in creates.iter() {
        table.created(record);
    }
    // Refreshes, without which the store would expire a session, are also proposed only to the available shard.
    for slot in slots.iter() {
        table.session(*slot).touch(Side::Client, 6_000, 1, 1);
    }
    let updates = bench.updates(300_000, policy);
    assert_eq!(updates.iter().map(|u| u.key).collect::<Vec<_>>(), [key(other)]);
    slots
}

#[test]
fn full_proposal_queue_does_not_delay_other_shards() {
    let mut bench = Bench::new();
    let (shard, other) = shard_and_other_session(&bench);
    let full = SweepPolicy { full: ShardSet::NONE.with(shard), ..STEADY };
    let [slot, _] = assert_only_other_is_proposed(&mut bench, other, full);
    assert_eq!(bench.pass(300_999, full), []);
    // Neither the refresh nor the close is lost.
    let updates = bench.updates(301_000, STEADY);
    assert_eq!(updates.iter().map(|u| u.key).collect::<Vec<_>>(), [key(1)]);
    bench.table.session(slot).set_flags(SessionFlags::RESET);
    assert_eq!(bench.pass(302_000, full), []);
    assert_eq!(bench.updates(303_000, STEADY).len(), 1);
    assert_eq!(bench.table.sessions(), 2);
}

#[test]
fn shard_without_quorum_does_not_affect_others() {
    let mut bench = Bench::new();
    let (shard, other) = shard_and_other_session(&bench);
    let policy = SweepPolicy { quorum: ShardSet::ALL.without(shard), ..STEADY };
    let slots = assert_only_other_is_proposed(&mut bench, other, policy);
    let table = bench.table.clone();
    // A closed session is freed locally only if its shard has no leader to expire it.
    let ended = SessionFlags::CLIENT_FIN
        .with(SessionFlags::BACKEND_FIN)
        .with(SessionFlags::BACKEND_CLOSED_FIRST);
    for slot in slots.iter() {
        table.session(*slot).set_flags(ended);
    }
    let updates = bench.updates(301_000, STEADY);
    assert_eq!(updates.len(), 2);
    for update in updates.iter() {
        table.updated(update);
    }
    bench.pass(301_000 + 2 * u64::from(TIME_WAIT_LINGER_MS), policy);
    assert_eq!(bench.progress.freed, 1);
    assert!(
        table.find(&key(other)).session().is_some(),
        "the store decides when this session expires"
    );
}
