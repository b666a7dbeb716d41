//! Runs the negative controls. Each test runs one fault schedule over consecutive seeds, first with a protection
//! enabled and then with it disabled.
//!
//! With the protection, no seed may break any rule. Without it, a stated share of the seeds must break a rule that the
//! protection is meant to uphold. This shows that the simulation detects the faults that it is meant to find.
//!
//! A young session is a session that has not been replicated yet, and a witness is a director that keeps a copy of it
//! in memory until then. Duplicate sessions arise from a split SYN: a SYN and its retransmission reach different
//! directors, and each opens a session. Before a planned change (a join, drain or undrain) moves traffic, all directors
//! flush: they replicate all their sessions at once. The fast lane is the XDP program's forwarding of established
//! sessions without a worker.

use holdfast_simulation::plan::{Fault, Plan, Without};
use holdfast_simulation::run::{self, Outcome};
use holdfast_simulation::world::rules::Rule;

/// Each control runs the seeds from 1 to this number.
const SEEDS: u64 = 20;

/// The runs of seeds 1 to `seeds` that broke a rule.
fn failures(seeds: u64, plan: impl Fn(u64) -> Plan) -> Vec<Outcome> {
    let outcomes = (1..=seeds).map(|seed| run::until_clients_leave(plan(seed)));
    outcomes.filter(|outcome| outcome.violation.is_some()).collect()
}

#[track_caller]
fn assert_none_fails(seeds: u64, plan: impl Fn(u64) -> Plan) {
    let failed = failures(seeds, plan);
    let seeds: Vec<u64> = failed.iter().map(|outcome| outcome.seed).collect();
    assert!(failed.is_empty(), "seeds {seeds:?} fail; the first:\n{}", failed[0].report());
}

/// Asserts that no seed fails with `protection`, that at least `percent` of the seeds fail without it, and that each
/// failure breaks one of `rules`.
#[track_caller]
fn control(protection: Without, percent: u64, rules: &[Rule], plan: impl Fn(u64) -> Plan) {
    assert_none_fails(SEEDS, &plan);
    let failed = failures(SEEDS, |seed| Plan { without: Some(protection), ..plan(seed) });
    println!("{protection:?}: {} of {SEEDS} seeds fail without it", failed.len());
    for outcome in &failed {
        let expected =
            outcome.violation.as_ref().is_some_and(|broken| rules.contains(&broken.rule));
        assert!(expected, "not one of {rules:?}:\n{}", outcome.report());
    }
    assert!(failed.len() as u64 * 100 >= SEEDS * percent, "only {} of {SEEDS} fail", failed.len());
}

#[test]
fn without_flush_a_returning_director_lacks_sessions() {
    control(Without::Flush, 75, &[Rule::Ready], |seed| {
        let plan = Plan::scheduled(seed, 3, 90, 2_000..10_000).during(3_000..8_000, Fault::Kill(2));
        Plan { replicate_after_ms: 20_000, ..plan }
    });
}

/// Director 2 forwards packets but cannot report that activity to the store's leaders, so the store expires live
/// sessions.
#[test]
fn without_expiry_cancellation_live_connections_are_reset() {
    control(Without::ExpiryCancellation, 50, &[Rule::NoReset], |seed| {
        let plan = Plan::scheduled(seed, 2, 150, 2_000..16_000);
        Plan { idle_timeout_ms: 4_000, ..plan.during(4_000..15_000, Fault::OneWay(2, 1)) }
    });
}

#[test]
fn without_duplicate_detection_a_split_syn_reaches_the_wrong_backend() {
    control(Without::DuplicateDetection, 75, &[Rule::OneBackend, Rule::NoReset], Plan::split_syns);
}

/// The client completes the handshake of the newer of two duplicate sessions, and its ACK reaches a director that has
/// neither session.
#[test]
fn without_ack_in_query_a_handshake_across_three_directors_times_out() {
    control(Without::AckInQuery, 15, &[Rule::WithoutLeader], Plan::split_syns);
}

/// A tenth of all packets is lost for 30 s, and the router rehashes twice a second.
#[test]
fn lossy_network_with_frequent_rehashing_loses_no_connection() {
    assert_none_fails(100, |seed| {
        Plan::fault_free(seed)
            .during(5_000..35_000, Fault::Loss(100_000))
            .rehashing(5_000..35_000, 500)
    });
}

/// Without incarnations, which distinguish successive sessions with the same key, updates for a client's next
/// connection from the same port are applied to the previous connection.
#[test]
fn without_incarnations_port_reuse_breaks_connections() {
    control(Without::Incarnations, 25, &[Rule::NoReset, Rule::WithoutLeader], |seed| {
        Plan::scheduled(seed, 3, 300, 13_000..18_000).rehashing(13_000..18_000, 250)
    });
}

/// A replica that lost its disk and keeps its ID lacks entries that it has acknowledged.
#[test]
fn without_new_replica_ids_acknowledged_entries_are_lost() {
    control(Without::ReplicaIds, 75, &[Rule::Acknowledged], |seed| {
        Plan::scheduled(seed, 3, 60, 2_000..8_000).during(5_000..7_000, Fault::Crash(2))
    });
}

#[test]
fn without_witnesses_young_sessions_die_with_their_director() {
    control(Without::Witnesses, 75, &[Rule::YoungSessionSurvives], |seed| {
        let plan =
            Plan::scheduled(seed, 3, 90, 13_000..17_000).during(16_000..17_000, Fault::Kill(1));
        Plan { replicate_after_ms: 20_000, ..plan }
    });
}

/// Director 3 is upgraded last. It is also restarted earlier, which ensures that an upgraded director is the leader
/// while director 3 still runs the old software release.
#[test]
fn without_format_check_older_members_receive_unreadable_frames() {
    control(Without::FormatCheck, 75, &[Rule::Readable], |seed| {
        Plan::scheduled(seed, 3, 30, 2_000..22_000)
            .upgrading([3_000, 5_000, 20_000])
            .during(7_000..10_000, Fault::Kill(3))
    });
}

/// The fast lane's check of sequence numbers would hide most of this fault, so that check is disabled both with and
/// without the protection. With only that check disabled, no seed may fail.
#[test]
fn without_fast_lane_removal_old_session_captures_next_connection() {
    let plan = |seed| Plan::scheduled(seed, 3, 150, 2_000..8_000);
    assert_none_fails(SEEDS, |seed| Plan { without: Some(Without::SequenceCheck), ..plan(seed) });
    let rules = [Rule::WithoutLeader, Rule::NoReset, Rule::OneBackend];
    control(Without::FastLaneRemoval, 75, &rules, plan);
}

/// Half-open sessions live for 30 s here, and the flood fills their pool within seconds.
#[test]
fn without_eviction_a_syn_flood_keeps_clients_out() {
    control(Without::Eviction, 75, &[Rule::WithoutLeader, Rule::Liveness], |seed| {
        let plan =
            Plan::scheduled(seed, 2, 30, 2_000..7_000).during(3_000..7_000, Fault::Flood(1_000));
        Plan { idle_timeout_ms: 30_000, ..plan }
    });
}

/// The only director that has a session is partitioned, and the router moves the client to another director.
#[test]
fn without_authority_check_false_denials_reset_clients() {
    control(Without::Authority, 50, &[Rule::NoReset], |seed| {
        let plan = Plan::scheduled(seed, 3, 150, 2_000..12_000)
            .during(4_000..11_000, Fault::Partition(vec![1]))
            .rehashing(6_000..8_000, 1_000);
        Plan { resets_unknown: true, ..plan }
    });
}
