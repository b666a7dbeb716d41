//! Runs the negative controls, which show that the simulation detects the defects that it is meant to find. Each test
//! runs one fault schedule over consecutive seeds, first with one of Holdfast's protections enabled and then with that
//! protection disabled.
//!
//! With the protection, no seed may break any rule. Without the protection, a stated share of the seeds must break a
//! rule that the protection is meant to uphold.

use holdfast_schema::config::{Scheduler, SessionCopies, SynCookies};
use holdfast_schema::session::ForwardingMode;
use holdfast_simulation::members;
use holdfast_simulation::plan::lan::{Interface, LinkFailure, Wiring};
use holdfast_simulation::plan::{Fault, Forwarding, Persistence, Plan, Scheduling, Without};
use holdfast_simulation::run::{self, Outcome};
use holdfast_simulation::world::rules::Rule;

/// Each control runs the seeds from 1 to this number.
const SEEDS: u64 = 20;

/// The runs of seeds 1 to `seeds` that broke a rule.
fn failures(seeds: u64, plan: impl Fn(u64) -> Plan) -> impl Iterator<Item = Outcome> {
    let outcomes = (1..=seeds).map(move |seed| run::until_clients_leave(plan(seed)));
    outcomes.filter(|outcome| outcome.violation.is_some())
}

#[track_caller]
fn assert_none_fails(seeds: u64, plan: impl Fn(u64) -> Plan) {
    let failed: Vec<Outcome> = failures(seeds, plan).collect();
    let seeds: Vec<u64> = failed.iter().map(|outcome| outcome.seed).collect();
    assert!(failed.is_empty(), "seeds {seeds:?} fail; the first:\n{}", failed[0].report());
}

/// Asserts that no seed fails with `protection`, that at least `percent` of the seeds fail without it, and that these
/// failures break one of `rules`.
#[track_caller]
fn control(protection: Without, percent: u64, rules: &[Rule], plan: impl Fn(u64) -> Plan) {
    assert_none_fails(SEEDS, &plan);
    fails_without(protection, percent, rules, plan);
}

/// Like [`control`], but only checks that seeds fail without `protection`. Use it if another test already runs the same
/// plan with all protections.
#[track_caller]
fn fails_without(protection: Without, percent: u64, rules: &[Rule], plan: impl Fn(u64) -> Plan) {
    let failed = failures(SEEDS, |seed| Plan { without: Some(protection), ..plan(seed) });
    let required = (SEEDS * percent).div_ceil(100) as usize;
    let failed: Vec<Outcome> = failed.take(required).collect();
    for outcome in &failed {
        let expected =
            outcome.violation.as_ref().is_some_and(|broken| rules.contains(&broken.rule));
        assert!(expected, "not one of {rules:?}:\n{}", outcome.report());
    }
    assert_eq!(failed.len(), required, "too few of {SEEDS} seeds fail");
}

/// Director 2 forwards packets but cannot report that activity to the Raft leaders of the session store. The store
/// therefore expires live sessions, and director 2 must cancel these expiries. Its data link later fails too, because
/// its probes of overdue sessions would otherwise keep most of them from expiring.
#[test]
fn without_expiry_cancellation_live_connections_are_reset() {
    let plan = |seed| {
        let plan = Plan::scheduled(seed, 2, 300, 2_000..16_000).split_traffic();
        Plan { idle_timeout_ms: 4_000, ..plan.during(4_000..15_000, Fault::OneWay(2, 1)) }
    };
    assert_none_fails(SEEDS, plan);
    control(Without::ExpiryCancellation, 50, &[Rule::NoReset], |seed| {
        plan(seed).during(9_000..15_000, Fault::DataLinkDown(2))
    });
}

/// The regression test `ack_reaches_only_the_backend_that_the_client_chose` runs these seeds with all protections.
#[test]
fn without_duplicate_detection_a_split_syn_reaches_the_wrong_backend() {
    fails_without(
        Without::DuplicateDetection,
        75,
        &[Rule::OneBackend, Rule::NoReset],
        Plan::split_syns,
    );
}

/// The client completes the handshake of the newer of two duplicate sessions, and its ACK reaches a director that has
/// neither session. That director's query must include the ACK number to find the right session. Otherwise the
/// handshake times out at the client, or at the backend, after which the client is reset.
#[test]
fn without_ack_in_query_a_handshake_across_three_directors_times_out() {
    fails_without(Without::AckInQuery, 15, &[Rule::WithoutLeader, Rule::NoReset], Plan::split_syns);
}

/// A tenth of all packets is lost for 30 s, and the router redistributes flows among the directors twice a second.
#[test]
fn lossy_network_with_frequent_rehashing_loses_no_connection() {
    assert_none_fails(100, |seed| {
        Plan::fault_free(seed)
            .during(5_000..35_000, Fault::Loss(100_000))
            .rehashing(5_000..35_000, 500)
    });
}

/// An incarnation number distinguishes successive sessions with the same addresses and ports. Without these numbers,
/// updates for a client's next connection from the same port are applied to the previous connection.
#[test]
fn without_incarnations_port_reuse_breaks_connections() {
    control(Without::Incarnations, 25, &[Rule::NoReset, Rule::WithoutLeader], |seed| {
        Plan::scheduled(seed, 3, 300, 13_000..18_000).rehashing(13_000..18_000, 250)
    });
}

/// If a Raft replica loses its disk and keeps its ID, it lacks log entries that it has acknowledged.
#[test]
fn without_new_replica_ids_acknowledged_entries_are_lost() {
    control(Without::ReplicaIds, 75, &[Rule::Acknowledged], |seed| {
        Plan::scheduled(seed, 3, 60, 2_000..8_000).during(5_000..7_000, Fault::Crash(2))
    });
}

/// The directors use `no-wait`, so that only registrations copy a session.
#[test]
fn without_witnesses_young_sessions_die_with_their_director() {
    control(Without::Witnesses, 75, &[Rule::YoungSessionSurvives], |seed| {
        let plan = Plan::scheduled(seed, 3, 90, 13_000..17_000)
            .no_wait()
            .during(16_000..17_000, Fault::Kill(1));
        Plan { replicate_after_ms: 20_000, ..plan }
    });
}

/// A registration is slower than the SYN-ACK, so the check needs no fault.
#[test]
fn without_commits_clients_connect_before_the_second_copy() {
    control(Without::Commits, 100, &[Rule::SecondCopy], |seed| {
        Plan::scheduled(seed, 3, 30, 3_000..5_000)
    });
}

/// Director 3 is upgraded last. It is also restarted before its upgrade, so that an upgraded director is the leader
/// while director 3 still runs the old software release.
#[test]
fn without_format_check_older_directors_receive_unreadable_messages() {
    control(Without::FormatCheck, 75, &[Rule::Readable], |seed| {
        Plan::scheduled(seed, 3, 30, 2_000..22_000)
            .upgrading([3_000, 5_000, 20_000])
            .during(7_000..10_000, Fault::Kill(3))
    });
}

/// The protection is the removal of an old session from the fast lane. The fast lane also checks sequence numbers,
/// which would hide most of the failures, so the run without the protection disables that check too. A first run
/// disables only the check, and no seed may fail in that run.
///
/// Invariant: The fast lane holds only eligible sessions. The simulation runs with the fast lane, and this control
/// shows that it detects a violation.
#[test]
fn without_fast_lane_removal_old_session_captures_next_connection() {
    let plan = |seed| Plan::scheduled(seed, 3, 150, 2_000..8_000);
    assert_none_fails(SEEDS, |seed| Plan { without: Some(Without::SequenceCheck), ..plan(seed) });
    let rules = [Rule::WithoutLeader, Rule::NoReset, Rule::OneBackend];
    control(Without::FastLaneRemoval, 75, &rules, plan);
}

/// In this test, half-open sessions live for 30 s, so the flood fills the space for half-open sessions within seconds.
#[test]
fn without_eviction_a_syn_flood_keeps_clients_out() {
    control(Without::Eviction, 75, &[Rule::WithoutLeader, Rule::Liveness], |seed| {
        let plan =
            Plan::scheduled(seed, 2, 30, 2_000..7_000).during(3_000..7_000, Fault::Flood(1_000));
        Plan { idle_timeout_ms: 30_000, syn_cookies: SynCookies::Never, ..plan }
    });
}

/// The only director that has a session is partitioned, and the router moves the client to another director. The
/// authority check keeps the remaining directors from wrongly replying that the session does not exist.
#[test]
fn without_authority_check_clients_of_partitioned_director_are_reset() {
    control(Without::Authority, 50, &[Rule::NoReset], |seed| {
        let plan = Plan::scheduled(seed, 3, 150, 2_000..12_000)
            .split_traffic()
            .during(4_000..11_000, Fault::Partition(vec![1]))
            .rehashing(6_000..8_000, 1_000);
        Plan { resets_unknown: true, ..plan }
    });
}

/// A copy of a client's first segment reaches a director that lacks the session.
#[test]
fn without_cookie_claims_a_replay_opens_a_second_backend_connection() {
    control(Without::CookieClaims, 75, &[Rule::OneConnection, Rule::OneBackend], |seed| {
        Plan::scheduled(seed, 3, 45, 13_000..15_000).rehashing(13_000..15_000, 50).with_cookies()
    });
}

/// Round robin for odd seeds, and least connections for even seeds. Both choose differently on each director.
fn unhashed(seed: u64) -> Scheduling {
    Scheduling::all([Scheduler::LeastConnections, Scheduler::RoundRobin][seed as usize % 2])
}

/// Adds persistence with this timeout to a plan.
fn persistent(timeout_ms: u32, plan: Plan) -> Plan {
    let persistence = Persistence { timeout_ms, host_bits: 0, shared: true };
    Plan { scheduling: unhashed(plan.seed).with_persistence(persistence), ..plan }
}

/// Without full NAT, two backends that receive the same SYN both answer from the VIP. A UDP flow that moves to another
/// director before its session is replicated depends on the same query.
#[test]
fn without_placement_query_a_split_syn_reaches_two_backends() {
    control(Without::PlacementQuery, 75, &[Rule::OneBackend, Rule::NoReset], |seed| {
        let modes = [ForwardingMode::Dnat, ForwardingMode::DsrL2, ForwardingMode::DsrTunnel];
        let forwarding = Forwarding { mode: modes[seed as usize % 3], ..Forwarding::default() };
        Plan { scheduling: unhashed(seed), ..Plan::split_syns(seed).with_forwarding(forwarding) }
    });
}

/// Each client opens its first six connections within two milliseconds. There are only three clients, because a
/// simulated worker has room for only 16 packets that wait for their backend, and chooses by hash beyond that.
#[test]
fn without_arbiter_simultaneous_first_connections_reach_different_backends() {
    control(Without::Arbiter, 75, &[Rule::Persistence], |seed| {
        let plan = persistent(5_000, Plan::scheduled(seed, 3, 18, 3_000..3_002));
        Plan { scheduling: Scheduling { clients: 3, ..plan.scheduling }, ..plan }
    });
}

#[test]
fn without_binding_copy_a_restarted_director_moves_clients() {
    control(Without::BindingCopy, 50, &[Rule::Persistence], |seed| {
        let plan = Plan::scheduled(seed, 3, 60, 2_000..14_000).during(6_000..6_500, Fault::Kill(2));
        persistent(600_000, plan.during(5_000..5_000, Fault::Reweight(0, 4)))
    });
}

#[test]
fn without_prolonging_a_client_with_a_long_connection_is_moved() {
    control(Without::Prolonging, 50, &[Rule::Persistence], |seed| {
        persistent(2_000, Plan::scheduled(seed, 2, 60, 2_000..14_000))
    });
}

/// Three of five directors share a rack, which loses power. If the placement ignores racks, all copies of the first
/// shard are in that rack.
#[test]
fn without_failure_domains_a_rack_takes_a_whole_shard_with_it() {
    control(Without::FailureDomains, 75, &[Rule::Acknowledged], |seed| {
        let plan = Plan::scheduled(seed, 5, 60, 10_000..16_000);
        let plan = plan.placing(2, SessionCopies::Three, &[1, 0, 3, 0, 0]);
        [2, 4, 5].into_iter().fold(plan, |plan, id| plan.during(15_200..16_000, Fault::Crash(id)))
    });
}

/// Director 1 loses power twice while the other directors cannot elect a leader. It then opens new sessions on its LIP,
/// unaware of the older sessions on that LIP that the other directors still forward.
///
/// Invariant: No client receives another client's data. A director allocates only local ports that it knows to be free.
/// `Rule::OwnData` checks this in every run.
#[test]
fn without_port_ledger_clients_receive_foreign_data() {
    // Without the port ledger, at least one run must violate `OwnData`. The other runs may stop before that, because
    // resetting an older connection is also a violation.
    let plan = |seed| {
        let plan = Plan::scheduled(seed, 3, 900, 6_000..28_000)
            .during(12_000..28_000, Fault::CutLink(2, 3))
            .during(12_000..28_000, Fault::Partition(vec![1]))
            .repeating(12_000..14_000, (1_000, 500), &Fault::Crash(1));
        Plan { backends: 1, lips: 1, ..plan }
    };
    assert_none_fails(4, plan);
    // All three directors are isolated. If they lowered their routes, the collisions would be rare.
    let unprotected =
        |seed| Plan { without: Some(Without::PortLedger), ..plan(seed).split_traffic() };
    let failed = failures(4, unprotected);
    assert!(failed.flat_map(|run| run.violation).any(|broken| broken.rule == Rule::OwnData));
}

#[test]
fn without_merged_revocations_a_removed_token_returns() {
    control(Without::MergedRevocations, 25, &[Rule::Revoked], |seed| {
        let lan = Some(Wiring { two_interfaces: false, shared_peer_link: true });
        let plan = Plan { lan, ..Plan::scheduled(seed, 2, 5, 5_000..20_000) };
        plan.during(8_000..18_000, Fault::Link(1, Interface::First, LinkFailure::Down))
            .during(11_000..11_000, Fault::TakeOver(2))
            .during(15_000..15_000, Fault::Revoke(1, 0))
    });
}

#[test]
fn members_lives_fail_without_each_of_their_protections() {
    let broken = |without| (1..=SEEDS).find_map(|seed| members::run(seed, without).violation);
    assert_eq!(broken(None).map(|violation| violation.to_string()), None);
    for (protection, rule) in [
        (Without::Relays, Rule::Majority),
        (Without::HandOver, Rule::Majority),
        (Without::RemovalNotices, Rule::Removal),
        (Without::Leases, Rule::OneActive),
    ] {
        assert_eq!(
            broken(Some(protection)).map(|violation| violation.rule),
            Some(rule),
            "{protection:?}"
        );
    }
}
