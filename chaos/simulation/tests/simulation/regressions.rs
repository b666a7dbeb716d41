//! Reproduces situations in which Holdfast, or one of the simulation's own checks, once failed. Each test's comment
//! describes the original failure.
//!
//! Every case runs twice: with the fast lane (forwarding in the XDP program) and without it. No run may break a rule.
//! At least one run must also reach the situation that the case is about, which is either a rare code path (a
//! [`CoveragePoint`]) or a connection loss that the faults justify. A case that no longer tests anything therefore
//! fails.
//!
//! Write new cases as explicit fault schedules, which run over consecutive seeds. The last few cases instead replay the
//! random faults of particular seeds. Replace such a case with a schedule when its seeds no longer reach the code path.

use holdfast_schema::config::{ClientAddress, SynCookies};
use holdfast_simulation::plan::Fault::{self, Crash, Drain, Kill, Loss, Partition};
use holdfast_simulation::plan::lan::{Interface, LinkFailure, Wiring};
use holdfast_simulation::plan::{PacketConditions, Plan, Stream};
use holdfast_simulation::run::{self, Outcome};
use holdfast_simulation::world::coverage::CoveragePoint;
use holdfast_simulation::world::losses::{self, Cause};

/// Runs that broke no rule.
struct Passed(Vec<Outcome>);

impl Passed {
    #[track_caller]
    fn run_all(plans: impl Iterator<Item = Plan>, run: fn(Plan) -> Outcome) -> Passed {
        let mut outcomes = Vec::new();
        for plan in plans {
            for fast_lane in [false, true] {
                let outcome = run(Plan { fast_lane, ..plan.clone() });
                if let Some(violation) = &outcome.violation {
                    let watched = Plan { fast_lane, watch: violation.flow, ..plan.clone() };
                    panic!("fast lane {fast_lane}: {}", run(watched).report());
                }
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
    schedule_seeds(4, plan)
}

/// Like [`schedule`], with seeds 1 to `seeds`.
#[track_caller]
fn schedule_seeds(seeds: u64, plan: impl Fn(u64) -> Plan) -> Passed {
    Passed::run_all(
        (1..=seeds).map(|seed| Plan { keeps_memory: false, ..plan(seed) }),
        run::until_clients_leave,
    )
}

/// Replays the random faults of these seeds, with the settings under which the failure was originally found. These
/// include [`Plan::split_traffic`], so each seed also runs with the protection that it draws.
#[track_caller]
fn replay(draw: fn(u64) -> Plan, seeds: &[u64]) -> Passed {
    let plan = |seed: &u64| Plan {
        keeps_memory: false,
        client_address: ClientAddress::None,
        ..draw(*seed)
    };
    let plans = seeds.iter().map(plan).flat_map(|plan| [plan.clone().split_traffic(), plan]);
    Passed::run_all(plans, run::plan)
}

/// The directors switch to cookies at different times, so two copies of a SYN can open an ordinary session and a cookie
/// session. A bug then made the director register the cookie session with its witnesses in an endless loop.
#[test]
fn handshakes_survive_the_switch_to_cookies() {
    schedule_seeds(9, |seed| {
        // The last seed uses five directors in order to reach `CookieRefused`. With three directors, each votes on
        // every cookie claim, so most duplicate claims are refused locally and never reach a peer.
        let (directors, interval_us) = if seed <= 8 { (3, 500) } else { (5, 250) };
        Plan::scheduled(seed, directors, 150, 13_000..17_000)
            .during(13_000..16_000, Fault::Flood(interval_us))
            .during(13_000..17_000, Loss(50_000))
            .rehashing(13_000..17_000, 20)
    })
    .reach(&[CoveragePoint::CookieInFlood, CoveragePoint::CookieRefused]);
}

/// A client waited forever for the server's greeting if the handshake's final ACK was lost. The same happened if the
/// director dropped that ACK because too many packets were parked.
#[test]
fn servers_that_speak_first_reach_clients_with_cookies() {
    schedule_seeds(8, |seed| {
        let plan = match seed % 2 {
            0 => Plan::scheduled(seed, 3, 300, 14_000..14_010).with_cookies(),
            _ => Plan::scheduled(seed, 3, 150, 13_000..16_000)
                .during(13_000..16_000, Fault::Flood(500)),
        };
        let plan = Plan { greetings: true, ..plan };
        plan.during(13_000..16_000, Loss(50_000)).rehashing(13_000..16_000, 200)
    })
    .reach(&[CoveragePoint::CookieInFlood]);
}

/// The clients' ACKs are on their way to a director that dies, and the clients send nothing else.
#[test]
fn silent_client_may_hang_when_its_cookies_issuer_dies() {
    schedule_seeds(2, |seed| {
        let plan = Plan::scheduled(seed, 3, 90, 13_980..14_010).during(14_000..14_010, Kill(1));
        Plan { greetings: true, replays: false, ..plan.with_cookies() }
    })
    .permit_loss(Cause::CookieLost);
}

/// Three directors, the *arbiters*, vote on each claim to a SYN cookie. Two of them restarted and forgot a claim. They
/// then outvoted the third arbiter, so a replay of the cookie opened a second backend connection.
#[test]
fn one_arbiter_with_the_claim_stops_a_replay() {
    let passed = schedule_seeds(2, |seed| {
        Plan::scheduled(seed, 3, 150, 2_000..14_000)
            .during(6_000..6_500, Kill(1))
            .during(9_000..9_500, Kill(2))
            .with_cookies()
    });
    passed.reach(&[CoveragePoint::ReplayAfterClose, CoveragePoint::ReplayAfterReuse]);
}

/// All three directors restarted one after another. A SYN cookie was then replayed, and no director remembered that it
/// had already been claimed.
#[test]
fn claims_survive_a_rolling_restart() {
    let passed = schedule_seeds(2, |seed| {
        let plan = Plan::scheduled(seed, 3, 150, 2_000..20_000).with_cookies();
        (1..=3).fold(plan, |plan, id| {
            let at_ms = 2_000 + 4_000 * u64::from(id);
            plan.during(at_ms..at_ms + 500, Kill(id))
        })
    });
    passed.reach(&[CoveragePoint::ReplayAfterClose]);
    assert!(passed.0.iter().all(|run| run.permitted_losses.total(Cause::Unarbitrated) == 0));
}

/// Hundreds of handshakes a second are in progress when their director dies.
#[test]
fn handshakes_with_cookies_survive_their_director() {
    let passed = schedule(|seed| {
        Plan::scheduled(seed, 3, 150, 13_950..14_050).during(14_000..14_050, Kill(1)).with_cookies()
    });
    assert!(passed.0.iter().all(|run| run.permitted_losses.total(Cause::Unregistered) == 0));
}

/// A client reused a port, and then the director of the new connection died. Another director applied the record of the
/// earlier, closed connection to the packets of the new connection.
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

/// Directors had missed the end of a connection, and so kept a stale record that was open, half-closed or closed. They
/// used that record to forward the SYN, SYN-ACK or data of the next connection from the same port. The new connection
/// was reset or got no record of its own.
#[test]
fn stale_record_does_not_capture_new_connection_on_same_port() {
    let plan = |directors| {
        move |seed| {
            Plan::scheduled(seed, directors, 450, 13_000..17_000)
                .split_traffic()
                .during(14_000..17_000, Partition(vec![1]))
                .during(13_000..17_000, Loss(100_000))
                .rehashing(13_000..17_000, 250)
        }
    };
    // Only a few runs reach `RecentlyClosedRecord`.
    let mut passed = schedule_seeds(6, plan(2));
    passed.0.extend(schedule_seeds(6, plan(3)).0);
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

/// A client's ACK went to the backend of a duplicate session, and that backend reset the connection. In a second
/// failure, the ACK was always dropped, because it acknowledged more data than the half-open record had seen.
#[test]
fn ack_reaches_only_the_backend_that_the_client_chose() {
    // Use many seeds, because only a few runs reach `HalfOpenRecordBehind`.
    schedule_seeds(24, Plan::split_syns)
        .reach(&[CoveragePoint::WrongDuplicate, CoveragePoint::HalfOpenRecordBehind]);
}

#[test]
fn split_syns_are_resolved_in_a_cluster_of_mixed_releases() {
    schedule(|seed| Plan::split_syns(seed).upgrading([500, 1_000, 1_500, 22_000, 24_000]))
        .reach(&[CoveragePoint::WrongDuplicate, CoveragePoint::NewFormat]);
}

/// A session was discarded in favour of a duplicate that had expired or was about to expire, so the client was left
/// with no session.
///
/// The directors use `no-wait`, because commits would prevent the duplicates.
#[test]
fn session_is_not_replaced_by_an_expiring_duplicate() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 240, 13_000..14_000)
            .no_wait()
            .during(13_000..17_500, Loss(500_000))
            .rehashing(13_000..19_000, 500);
        Plan { idle_timeout_ms: 4_000, reuses_ports: false, ..plan }
    })
    .reach(&[CoveragePoint::ExpiredDuplicate]);
}

/// Director 1 is partitioned while handshakes are in progress. Director 2 is drained just before, because that stores
/// its half-open sessions.
fn partition_during_handshakes(seed: u64) -> Plan {
    let plan = Plan::scheduled(seed, 3, 450, 2_000..14_000)
        .split_traffic()
        .during(3_000..6_000, Loss(300_000))
        .during(3_700..14_000, Drain(2))
        .during(4_000..13_000, Partition(vec![1]));
    Plan { idle_timeout_ms: 4_000, ..plan }
}

/// A partitioned director expired a session that it saw as half-open, although the session was established on another
/// director. The first director later lacked that session. No SYN is retried, as when the failure was found.
#[test]
fn partitioned_director_keeps_stored_half_open_sessions() {
    schedule(|seed| Plan { retries: Some(0), ..partition_during_handshakes(seed) })
        .reach(&[CoveragePoint::HalfOpenKept]);
}

/// A partitioned director retries a SYN with another backend, while the majority stores the first attempt's session. When
/// the router moves the client to the majority, its data must not reach the first backend.
#[test]
#[ignore = "known defect: the data reaches the first backend with seed 2"]
fn retry_behind_a_partition_does_not_misroute_the_client() {
    schedule(partition_during_handshakes);
}

/// The router moved a connection to another director while the session's registration was on its way to the witnesses.
/// The witnesses replied to a query that the session did not exist, and the connection was reset.
///
/// The directors use `no-wait`, so that only registrations copy a session.
#[test]
fn client_is_not_reset_when_query_overtakes_registration() {
    schedule(|seed| {
        let plan =
            Plan::scheduled(seed, 4, 150, 26_000..26_050).no_wait().rehashing(26_000..26_100, 1);
        let stall = |plan: Plan, to| {
            plan.during(26_000..26_090, Fault::StallStream(4, to, Stream::Control))
        };
        Plan { resets_unknown: true, reuses_ports: false, ..(1..=3).fold(plan, stall) }
    })
    .reach(&[CoveragePoint::ResumedAfterDenial]);
}

/// A director had been declared down, although it was only partitioned. The other directors nevertheless replied to
/// queries that the partitioned director's sessions definitely did not exist.
#[test]
fn sessions_of_partitioned_director_are_not_reported_as_nonexistent() {
    schedule(|seed| {
        Plan::scheduled(seed, 3, 150, 13_000..30_000)
            .split_traffic()
            .during(13_000..30_000, Partition(vec![1]))
            .rehashing(20_000..30_000, 300)
    })
    .reach(&[CoveragePoint::DownNotDenied]);
}

/// A session had expired on one side of a partition, and a director sent a segment to both endpoints to test whether
/// they were idle. The backend replied first and was reset, although the client was still sending.
#[test]
fn expired_connection_ends_only_when_both_ends_are_idle() {
    let plan = |seed, cut| {
        let plan = Plan::scheduled(seed, 2, 150, 2_000..24_000)
            .split_traffic()
            .during(4_000..23_000, Partition(vec![cut]))
            .during(8_000..8_000, Fault::Rehash);
        Plan { idle_timeout_ms: 4_000, resets_unknown: true, ..plan }
    };
    schedule(|seed| plan(seed, 2));
    // Lose the probes of overdue sessions, whose replies would keep these sessions from expiring.
    let with_lost_probes = |(cut, from_ms)| {
        schedule(|seed| plan(seed, cut).during(from_ms..23_000, Fault::DataLinkDown(cut))).0
    };
    Passed([(1, 9_000), (2, 9_000), (1, 13_000)].into_iter().flat_map(with_lost_probes).collect())
        .reach(&[CoveragePoint::ResumedAfterIdleProbe]);
}

/// Idle connections were reset because their probes were lost, or because the replies reached a director behind a
/// partition.
#[test]
fn idle_connections_survive_lost_probes() {
    let faults =
        [Fault::Loss(1_000_000), Fault::Loss(200_000), Fault::DataLinkDown(1), Partition(vec![1])];
    for fault in faults {
        schedule(|seed| {
            let plan =
                Plan::scheduled(seed, 2, 300, 2_000..24_000).during(9_000..23_000, fault.clone());
            Plan { idle_timeout_ms: 4_000, resets_unknown: true, ..plan }
        })
        .reach(&[CoveragePoint::ExpiryCancelled]);
    }
}

/// A director died before it had reported a session's last packet, and the store expired the session too early.
#[test]
fn session_survives_when_director_dies_before_reporting_activity() {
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

/// A director restarts during its previous planned change, while the other directors have many young sessions.
#[test]
fn quickly_restarted_director_continues_young_sessions() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 90, 2_000..10_000).during(3_000..8_000, Kill(2));
        Plan { replicate_after_ms: 20_000, ..plan }
    })
    .reach(&[CoveragePoint::StartInPlannedChange]);
}

/// A director that restarted without a quorum reused the source ports of connections that were still open on the
/// backends.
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
/// UDP flows got no replies.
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

/// One director could not be queried, but still counted as up. New UDP flows waited for that director's reply to the
/// query and timed out.
#[test]
fn new_udp_flows_are_served_when_queries_time_out() {
    let passed = schedule(|seed| {
        let plan =
            Plan::scheduled(seed, 3, 90, 2_000..40_000).during(4_000..40_000, Fault::OneWay(1, 3));
        Plan { udp_queries: true, ..plan }
    });
    passed.reach(&[CoveragePoint::AuthorityWithheld]);
}

/// A daemon failed to start because its disk was full, and the start was not retried.
#[test]
fn start_on_a_full_disk_is_retried() {
    schedule(|seed| {
        Plan::scheduled(seed, 2, 60, 2_000..12_000)
            .during(4_000..6_000, Kill(1))
            .during(5_000..9_000, Fault::FullDisk(1))
    })
    .reach(&[CoveragePoint::StartOnFullDisk]);
}

/// A partitioned director died with the record of a connection that had ended. The simulation wrongly reported a lost
/// session.
#[test]
fn record_that_outlives_its_connection_is_not_a_loss() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 90, 2_000..16_000)
            .split_traffic()
            .during(5_000..15_000, Partition(vec![1]))
            .during(14_900..16_000, Kill(1));
        Plan { idle_timeout_ms: 30_000, ..plan }
    })
    .reach(&[CoveragePoint::RecordOutlived]);
}

/// The director that owned a session died, and the quorum was lost. Then the witness died before it could hand the
/// session over to the store.
#[test]
fn session_may_be_lost_when_its_last_witness_dies() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 150, 13_000..20_000)
            .during(15_000..19_000, Kill(3))
            .during(16_000..19_000, Kill(1))
            .during(17_000..19_000, Kill(2));
        Plan { replicate_after_ms: 20_000, ..plan }
    })
    .reach(&[CoveragePoint::LastWitnessDied])
    .permit_loss(Cause::BothCopiesLost);
}

/// The only Raft voter opened sessions while it was partitioned, and then its disk failed. The simulation wrongly
/// counted these sessions as safely stored.
///
/// New sessions do not wait for the silent partner.
#[test]
fn sessions_stored_only_on_a_failed_disk_may_be_lost() {
    schedule(|seed| {
        Plan::scheduled(seed, 2, 150, 2_000..12_000)
            .split_traffic()
            .during(5_000..11_000, Partition(vec![1]))
            .during(5_000..10_000, Fault::FailedWrite(1))
    })
    .reach(&[CoveragePoint::WriteFailed])
    .permit_loss(Cause::Unprotected);
}

/// A partitioned director died with sessions that it could not replicate. The simulation wrongly reported this as a
/// failure of the store.
#[test]
fn sessions_opened_in_a_partition_may_die_with_their_director() {
    schedule(|seed| {
        Plan::scheduled(seed, 3, 150, 2_000..14_000)
            .split_traffic()
            .during(5_000..13_000, Partition(vec![1]))
            .during(7_500..13_000, Kill(1))
    })
    .permit_loss(Cause::Unprotected);
}

/// A director died after it had forwarded a SYN-ACK and before it had registered the session.
///
/// The directors use `no-wait`, so that only registrations copy a session.
#[test]
fn connection_may_die_with_its_director_before_registration() {
    schedule(|seed| {
        let plan =
            Plan::scheduled(seed, 3, 150, 14_000..14_008).no_wait().during(14_005..14_008, Kill(1));
        let conditions = PacketConditions { min_us: 20, max_us: 40, ..plan.conditions };
        Plan { conditions, reuses_ports: false, ..plan }
    })
    .permit_loss(Cause::Unprotected);
}

/// The log entry that records a director's restart is stalled, and then the only other director dies. The restarted
/// director must have become a witness without that entry.
///
/// The directors use `no-wait`, so that only registrations copy a session.
#[test]
fn restarted_director_is_a_witness_while_the_log_stalls() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 2, 90, 12_000..20_000)
            .no_wait()
            .during(12_000..13_000, Kill(2))
            .during(12_000..20_000, Fault::StallStream(1, 2, Stream::Log))
            .during(18_000..19_000, Kill(1));
        Plan { replicate_after_ms: 20_000, ..plan }
    })
    .reach(&[CoveragePoint::StreamDelayed]);
}

/// A pair's survivor expires sessions and stops waiting for its partner. That must break no rule, whether the partner is
/// dead or serves behind a partition.
#[test]
fn lasting_failure_of_a_pair_breaks_no_rule() {
    for fault in [Crash(1), Partition(vec![1])] {
        schedule_seeds(2, |seed| {
            let lan =
                (seed == 1).then_some(Wiring { two_interfaces: false, shared_peer_link: false });
            let plan = Plan::scheduled(seed, 2, 200, 5_000..80_000);
            Plan { lan, ..plan.during(20_000..80_000, fault.clone()) }
        });
    }
}

/// A director's link to the backends keeps its carrier, but carries nothing.
#[test]
fn silent_second_link_is_detected() {
    schedule(|seed| {
        let lan = Some(Wiring { two_interfaces: true, shared_peer_link: false });
        let fault = Fault::Link(1 + seed as u32 % 2, Interface::Second, LinkFailure::Silent);
        Plan { lan, ..Plan::scheduled(seed, 2, 30, 5_000..20_000) }.during(10_000..16_000, fault)
    })
    .reach(&[CoveragePoint::SecondLinkSilent]);
}

/// In a two-director cluster, the voting director accepts a change while its link is down. The other director takes
/// over.
#[test]
fn take_over_supersedes_the_revision_of_the_isolated_voter() {
    schedule(|seed| {
        let lan = Some(Wiring { two_interfaces: false, shared_peer_link: true });
        let mut plan = Plan { lan, ..Plan::scheduled(seed, 2, 30, 5_000..30_000) };
        // Take over twice, because either director may be the voter at first. The first take-over makes director 1 the
        // voter, so the second is certain to supersede an isolated voter.
        for (isolated, ms) in [(2, 8_000), (1, 19_000)] {
            plan = plan
                .during(ms..ms + 6_000, Fault::Link(isolated, Interface::First, LinkFailure::Down))
                .during(ms + 2_000..ms + 2_000, Fault::Reweight(0, 1 + isolated as u16))
                .during(ms + 4_000..ms + 4_000, Fault::TakeOver(3 - isolated));
        }
        plan
    })
    .reach(&[CoveragePoint::RevisionSuperseded]);
}

/// While the only serving director was down, the drained directors wrongly expired its sessions.
#[test]
fn sessions_outlast_the_outage_of_the_only_serving_director() {
    let passed = schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 90, 2_000..24_000)
            .during(3_000..24_000, Drain(1))
            .during(3_000..24_000, Drain(2))
            .during(10_000..22_000, Kill(3));
        Plan { idle_timeout_ms: 4_000, ..plan }
    });
    let mut losses = passed.0.iter().flat_map(|run| run.permitted_losses.iter());
    assert!(!losses.any(|(loss, _)| loss == (Cause::Unserved, losses::Loss::Reset)));
}

/// A backend reset a connection that its client had abandoned. The simulation wrongly attributed the reset to the next
/// connection from the same port.
#[test]
fn backend_may_lose_connection_after_client_reused_the_port() {
    replay(Plan::mild, &[3220, 6241, 6780]).reach(&[CoveragePoint::LateBackendLoss]);
}

/// A restarted director ignored its own earlier updates in the Raft log, and so lacked the latest sequence numbers of a
/// session.
#[test]
fn restarted_director_recovers_its_reported_sequence_numbers() {
    replay(Plan::mild, &[5644, 9059]).reach(&[CoveragePoint::RecordFromPreviousStart]);
}

/// A drained director had the clients' sessions, but all traffic went to a director that was cut off from it. The
/// drained director saw no packets and wrongly expired the sessions. A cut-off director also reset a connection
/// whose client's segments went to the other side.
#[test]
fn sessions_outlast_the_partition_of_the_only_serving_director() {
    replay(Plan::without_attacks, &[2538, 1843]);
}

/// A witness that does not store an orphan's shard proposed the orphan, and kept its own copy until the idle timeout.
/// The simulation wrongly reported that copy as unneeded.
#[test]
fn witness_may_hold_the_orphan_that_it_proposed() {
    replay(Plan::from_seed, &[586, 1978]).reach(&[CoveragePoint::CutOffFromShard]);
}

/// A flood evicted a replicated half-open session from one replica. The simulation wrongly required it on all replicas.
#[test]
fn replica_may_evict_a_half_open_session() {
    replay(|seed| Plan { greetings: false, ..Plan::from_seed(seed) }, &[1434])
        .reach(&[CoveragePoint::HalfOpenEvicted]);
}

/// The simulation wrongly reported two cases as violations. In the first, a flood evicted a half-open session whose ACK
/// was lost, and the client was reset half a minute later. In the second, a flow was half-open during a flooded
/// director's flush, and became established just afterwards.
#[test]
fn half_open_session_is_not_protected_during_a_flood() {
    schedule(|seed| {
        let plan = Plan::scheduled(seed, 3, 150, 13_000..16_000)
            .during(13_000..17_000, Fault::Flood(500))
            .during(13_000..17_000, Loss(400_000))
            .during(14_500..17_000, Drain(1));
        Plan { syn_cookies: SynCookies::Never, reuses_ports: false, ..plan }
    })
    .permit_loss(Cause::Flooded);
}

/// A segment waited in turn for a query and for a probe's reply, without end.
#[test]
fn kept_segment_waits_for_its_backend_only_once() {
    replay(Plan::from_seed, &[1089]);
}

/// A director could not reach the store. The copy of its active UDP flow looked idle, so the flow got another session.
#[test]
fn copy_of_a_udp_flow_with_a_short_timeout_stays_current() {
    replay(Plan::from_seed, &[1204]);
}
