//! Reproduces situations in which Holdfast, or one of the simulation's own checks, once failed. Each test's comment
//! describes the original failure.
//!
//! Every case runs with the fast lane (forwarding in the XDP program) on and off. No run may break a rule. The runs
//! together must also reach the code path that the case is about: a [`CoveragePoint`], or a connection loss that the
//! faults permit. A case that no longer tests anything therefore fails.
//!
//! Write new cases as explicit fault schedules, which run over consecutive seeds. The last few cases replay drawn
//! seeds; replace such a seed with a schedule when it no longer reaches its path.
//!
//! A young session is a session that has not been replicated yet, and a witness is a director that keeps a copy of it
//! in memory until then. Duplicate sessions arise from a split SYN: a SYN and its retransmission reach different
//! directors, and each opens a session. A shard, or session group, is one of the Raft groups that store sessions.
//! Before a planned change (a join, drain or undrain) moves traffic, all directors flush: they replicate all their
//! sessions at once.

use holdfast_schema::config::ClientAddress;
use holdfast_simulation::plan::Fault::{self, Crash, Drain, Kill, Loss, Partition};
use holdfast_simulation::plan::{PacketConditions, Plan, Stream};
use holdfast_simulation::run::{self, Outcome};
use holdfast_simulation::world::coverage::CoveragePoint;
use holdfast_simulation::world::losses::Cause;

/// Runs that broke no rule.
struct Passed(Vec<Outcome>);

impl Passed {
    #[track_caller]
    fn run_all(plans: impl Iterator<Item = Plan>, run: fn(Plan) -> Outcome) -> Passed {
        let mut outcomes = Vec::new();
        for plan in plans {
            for fast_lane in [false, true] {
                let outcome = run(Plan { fast_lane, ..plan.clone() });
                assert!(outcome.violation.is_none(), "fast lane {fast_lane}: {}", outcome.report());
                outcomes.push(outcome);
            }
        }
        Passed(outcomes)
    }

    #[track_caller]
    fn reach(&self, points: &[CoveragePoint]) -> &Passed {
        for point in points {
            let runs = self.0.iter().filter(|outcome| outcome.coverage.count(*point) > 0).count();
            println!("{point:?}: {runs} of {} runs", self.0.len());
            assert!(runs > 0, "no run reaches {point:?}");
        }
        self
    }

    #[track_caller]
    fn permit_loss(&self, cause: Cause) {
        let runs =
            self.0.iter().filter(|outcome| outcome.permitted_losses.total(cause) > 0).count();
        println!("{cause:?}: {runs} of {} runs", self.0.len());
        assert!(runs > 0, "no run has a loss with cause {cause:?}");
    }
}

/// Runs a schedule with seeds 1 to 4. A killed daemon loses its session table.
#[track_caller]
fn schedule(plan: impl Fn(u64) -> Plan) -> Passed {
    Passed::run_all(
        (1..=4).map(|seed| Plan { keeps_memory: false, ..plan(seed) }),
        run::until_clients_leave,
    )
}

/// Replays drawn seeds with the settings that they were found with.
#[track_caller]
fn replay(draw: fn(u64) -> Plan, seeds: &[u64]) -> Passed {
    let plan = |seed: &u64| Plan {
        keeps_memory: false,
        client_address: ClientAddress::None,
        ..draw(*seed)
    };
    Passed::run_all(seeds.iter().map(plan), run::plan)
}

/// The record of a closed connection captured the packets of the next connection from the same port, after that
/// connection's director had died.
#[test]
fn connection_on_reused_port_survives_director_failure() {
    schedule(|seed| {
        Plan::scheduled(seed, 3, 450, 2_000..10_000).repeating(
            4_000..10_000,
            (2_000, 500),
            &Kill(1),
        )
    })
    .reach(&[CoveragePoint::DeathAfterReuse]);
}

/// Directors had missed the end of a connection. They used its stale record, whether open, half-closed or closed, to
/// forward the SYN, SYN-ACK or data of the next connection from the same port. The new connection was reset or got no
/// record of its own.
#[test]
fn stale_record_does_not_capture_new_connection_on_same_port() {
    let plan = |directors| {
        move |seed| {
            Plan::scheduled(seed, directors, 450, 13_000..17_000)
                .during(14_000..17_000, Partition(vec![1]))
                .during(13_000..17_000, Loss(100_000))
                .rehashing(13_000..17_000, 250)
        }
    };
    let mut passed = schedule(plan(2));
    passed.0.extend(schedule(plan(3)).0);
    passed.reach(&[
        CoveragePoint::StaleOpenRecord,
        CoveragePoint::StaleRecordRejected,
        CoveragePoint::RecentlyClosedRecord,
        CoveragePoint::RecentlyHalfClosedRecord,
        CoveragePoint::SynViaStaleRecord,
        CoveragePoint::SynAckOnOpenRecord,
        CoveragePoint::SynAckOnClosedRecord,
    ]);
}

/// A client's ACK went to the backend of a duplicate session, which reset the client. Or the ACK was dropped forever,
/// because it acknowledged more data than the half-open record had seen.
#[test]
fn ack_reaches_only_the_backend_that_the_client_chose() {
    schedule(Plan::split_syns)
        .reach(&[CoveragePoint::WrongDuplicate, CoveragePoint::HalfOpenRecordBehind]);
}

/// Directors of an older software release ignore the ACK number in a query. A client whose session exists only on such
/// directors can still time out, so the router keeps moving clients in this test. No client may be reset or reach a
/// wrong backend.
#[test]
fn split_syns_are_resolved_in_a_cluster_of_mixed_releases() {
    schedule(|seed| {
        Plan::split_syns(seed)
            .upgrading([500, 1_000, 1_500, 22_000, 24_000])
            .rehashing(15_500..22_000, 250)
    })
    .reach(&[CoveragePoint::WrongDuplicate, CoveragePoint::NewFormat]);
}

/// A session was discarded in favour of a duplicate that had expired or was about to expire, so the client was left
/// with no session.
#[test]
fn session_does_not_yield_to_an_expiring_duplicate() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 240, 13_000..14_000)
            .during(13_000..17_500, Loss(500_000))
            .rehashing(13_000..19_000, 500);
        Plan { idle_timeout_ms: 4_000, reuses_ports: false, ..plan }
    })
    .reach(&[CoveragePoint::ExpiredDuplicate]);
}

/// A partitioned director expired a half-open session that was established elsewhere, and later lacked that session.
#[test]
fn partitioned_director_keeps_stored_half_open_sessions() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 150, 2_000..14_000)
            .during(3_000..6_000, Loss(300_000))
            .during(4_000..13_000, Partition(vec![1]));
        Plan { idle_timeout_ms: 4_000, ..plan }
    })
    .reach(&[CoveragePoint::HalfOpenKept]);
}

/// The router moved a connection while its registration was on the way to the witnesses. They answered that the session
/// did not exist, and the connection was reset.
#[test]
fn denial_during_registration_resets_no_client() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 4, 150, 26_000..26_050).rehashing(26_000..26_100, 1);
        let stall = |plan: Plan, to| {
            plan.during(26_000..26_090, Fault::StallStream(4, to, Stream::Control))
        };
        Plan { resets_unknown: true, reuses_ports: false, ..(1..=3).fold(plan, stall) }
    })
    .reach(&[CoveragePoint::ResumedAfterDenial]);
}

/// A director that was declared down was only partitioned, but the other directors answered authoritatively that its
/// sessions did not exist.
#[test]
fn sessions_of_partitioned_director_are_not_denied() {
    schedule(|seed| {
        Plan::scheduled(seed, 3, 150, 13_000..30_000)
            .during(13_000..30_000, Partition(vec![1]))
            .rehashing(20_000..30_000, 300)
    })
    .reach(&[CoveragePoint::DownNotDenied]);
}

/// A session had expired on one side of a partition, and a director probed both endpoints. The backend answered first
/// and was reset, although the client was still sending.
#[test]
fn expired_connection_ends_only_when_both_ends_are_idle() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 2, 150, 2_000..24_000)
            .during(4_000..23_000, Partition(vec![2]))
            .during(8_000..8_000, Fault::Rehash);
        Plan { idle_timeout_ms: 4_000, resets_unknown: true, ..plan }
    })
    .reach(&[CoveragePoint::ResumedAfterIdleProbe, CoveragePoint::BackendResetInPlace]);
}

/// A director died before it had reported a session's last packet, and the store expired the session too early.
#[test]
fn unreported_activity_of_failed_director_keeps_session_alive() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 450, 2_000..10_000).repeating(
            4_000..10_000,
            (2_000, 500),
            &Kill(1),
        );
        Plan { idle_timeout_ms: 4_000, ..plan }
    })
    .reach(&[CoveragePoint::UnreportedActivityLost]);
}

/// A director restarted during its previous planned change, and mistook that change's flush for the flush of its new
/// change.
#[test]
fn quickly_restarted_director_waits_for_its_own_flush() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 90, 2_000..10_000).during(3_000..8_000, Kill(2));
        Plan { replicate_after_ms: 20_000, ..plan }
    })
    .reach(&[CoveragePoint::StartInPlannedChange]);
}

/// A director that restarted without a quorum reused local ports of connections that its backends still had.
#[test]
fn director_restarted_without_quorum_avoids_its_previous_ports() {
    schedule(|seed| {
        Plan::scheduled(seed, 2, 150, 2_000..20_000)
            .during(4_000..19_000, Kill(1))
            .during(6_000..6_300, Kill(2))
    })
    .reach(&[CoveragePoint::OpenedBeforeStartRecorded]);
}

/// The only voter of a shard lost its disk. The shard was never re-created, so no director could serve again and new
/// UDP flows got no answer.
#[test]
fn shard_that_lost_its_only_voter_is_recreated() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 2, 150, 4_000..12_000)
            .during(5_000..11_000, Partition(vec![1]))
            .during(8_000..10_000, Crash(1));
        Plan { udp_queries: true, ..plan }
    })
    .reach(&[CoveragePoint::ShardRecreated]);
}

/// One director could not be queried, but still counted as up. New UDP flows waited for its answer and timed out.
#[test]
fn new_udp_flows_are_served_when_queries_time_out() {
    let passed = schedule(|seed| {
        let plan =
            Plan::scheduled(seed, 3, 90, 2_000..40_000).during(4_000..40_000, Fault::OneWay(1, 3));
        Plan { udp_queries: true, ..plan }
    });
    passed.reach(&[CoveragePoint::AuthorityWithheld]);
}

/// A start that failed on a full disk was not retried.
#[test]
fn start_on_a_full_disk_is_retried() {
    schedule(|seed| {
        Plan::scheduled(seed, 2, 60, 2_000..12_000)
            .during(4_000..6_000, Kill(1))
            .during(5_000..9_000, Fault::FullDisk(1))
    })
    .reach(&[CoveragePoint::StartOnFullDisk]);
}

/// A partitioned director died with the record of a connection that had ended. The simulation reported a lost session.
#[test]
fn record_that_outlives_its_connection_is_not_a_loss() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 90, 2_000..16_000)
            .during(5_000..15_000, Partition(vec![1]))
            .during(14_900..16_000, Kill(1));
        Plan { idle_timeout_ms: 30_000, ..plan }
    })
    .reach(&[CoveragePoint::RecordOutlived]);
}

/// The director that owned a session died, and the quorum was lost. Then the witness died before it could hand the
/// session over to the store.
#[test]
fn session_may_die_with_its_last_witness() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 150, 13_000..20_000)
            .during(15_000..19_000, Kill(3))
            .during(16_000..19_000, Kill(1))
            .during(17_000..19_000, Kill(2));
        Plan { replicate_after_ms: 20_000, ..plan }
    })
    .reach(&[CoveragePoint::LastWitnessDied])
    .permit_loss(Cause::Orphaned);
}

/// The only voter opened sessions while partitioned, and then its disk failed. The simulation counted them as stored.
#[test]
fn sessions_stored_only_on_a_failed_disk_may_be_lost() {
    schedule(|seed| {
        Plan::scheduled(seed, 2, 150, 2_000..12_000)
            .during(5_000..11_000, Partition(vec![1]))
            .during(5_000..10_000, Fault::FailedWrite(1))
    })
    .reach(&[CoveragePoint::WriteFailed])
    .permit_loss(Cause::Orphaned);
}

/// A partitioned director died with sessions that it could not replicate. The simulation wrongly reported this as a
/// failure of the store.
#[test]
fn sessions_opened_in_a_partition_may_die_with_their_director() {
    schedule(|seed| {
        Plan::scheduled(seed, 3, 150, 2_000..14_000)
            .during(5_000..13_000, Partition(vec![1]))
            .during(7_500..13_000, Kill(1))
    })
    .permit_loss(Cause::Orphaned);
}

/// A director died after it had forwarded a SYN-ACK and before it had registered the session.
#[test]
fn connection_may_die_with_its_director_before_registration() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 150, 14_000..14_008).during(14_005..14_008, Kill(1));
        let conditions = PacketConditions { min_us: 20, max_us: 40, ..plan.conditions };
        Plan { conditions, reuses_ports: false, ..plan }
    })
    .permit_loss(Cause::Orphaned);
}

/// A restarted director was not yet a witness, because the log entry that records its start was stalled. Then the only
/// other director died.
#[test]
fn young_sessions_have_no_witness_while_the_log_stalls() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 2, 90, 12_000..20_000)
            .during(12_000..13_000, Kill(2))
            .during(12_000..20_000, Fault::StallStream(1, 2, Stream::Log))
            .during(18_000..19_000, Kill(1));
        Plan { replicate_after_ms: 20_000, ..plan }
    })
    .reach(&[CoveragePoint::WitnessesStalled]);
}

/// No director announced the VIP for a whole idle timeout. The simulation did not permit the expiry.
#[test]
fn session_may_expire_while_no_director_serves() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 90, 2_000..24_000)
            .during(3_000..24_000, Drain(1))
            .during(3_000..24_000, Drain(2))
            .during(10_000..22_000, Kill(3));
        Plan { idle_timeout_ms: 4_000, ..plan }
    })
    .reach(&[CoveragePoint::ExpiredUnserved]);
}

/// A backend reset a connection that its client had abandoned. The simulation wrongly attributed the reset to the next
/// connection from the same port.
#[test]
fn backend_may_lose_connection_after_client_reused_the_port() {
    replay(Plan::mild, &[3220, 6241, 6780]).reach(&[CoveragePoint::LateBackendLoss]);
}

/// A restarted director ignored its own earlier updates in the log, and so lacked a session's last sequence numbers.
#[test]
fn restarted_director_recovers_its_reported_sequence_numbers() {
    replay(Plan::mild, &[5644, 9059]).reach(&[CoveragePoint::RecordFromPreviousStart]);
}

/// All clients reached a director that could not query the drained director, so the drained director expired their
/// sessions. The simulation did not permit that loss. It also required a returning director to have sessions whose
/// clients were gone.
#[test]
fn session_may_expire_behind_a_partition() {
    replay(Plan::without_attacks, &[2538])
        .reach(&[CoveragePoint::LackedOnlyEndedSessions])
        .permit_loss(Cause::Unreachable);
}
