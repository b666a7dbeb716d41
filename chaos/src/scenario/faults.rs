//! Describes each fault and the connection losses that it permits. Only multiple failures and a crash in a SYN flood
//! permit any. The limit is a fraction either of the connections that changed director or of the connections *at
//! risk*. A connection is at risk if the cluster may be unable to save it.

use holdfast_losses::Cause;

use super::report::{Age, AgeReport};
use super::steps::StepName;

/// The losses that a fault permits among connections of one age.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LossRule {
    /// No loss is permitted.
    NoLoss,
    /// Of every thousand connections that changed director, at most this many may be lost, and none of them by a reset.
    /// No other connection may be lost.
    AtMost(u64),
    /// A limited share of the connections at risk may be lost.
    AtRisk(PermittedLoss),
}

/// A permitted loss: its reason, the connections that it applies to, and its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PermittedLoss {
    /// The reason why the loss is permitted.
    pub reason: &'static str,
    /// Whether the loss is permitted for all connections, rather than only for those that may have been on an affected
    /// director.
    pub all: bool,
    /// Whether losses by a reset are permitted too. If not, directors must not reset a connection while the director
    /// that holds its session is unreachable.
    pub reset: bool,
    /// One in this many of the applicable connections may be lost. More losses indicate a bug, even if each of them
    /// looks like a permitted loss.
    pub one_in: u64,
}

/// The limit on losses in a small group of connections, for which a percentage is meaningless. Half of such a group may
/// be lost, but no more than this number of connections.
const SMALL_COHORT_LIMIT: u64 = 3;

/// The properties of a lost connection that the rules evaluate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Loss {
    /// Whether the connection changed director. `None` if its director before the fault is unknown.
    pub moved: Option<bool>,
    /// Whether the connection was, or may have been, on an affected director.
    pub maybe_hit: bool,
    /// Whether the connection was lost by a reset, before its data had been overdue for too long.
    pub reset: bool,
}

/// Describes a fault for the report.
pub fn description(step: StepName) -> &'static str {
    match step {
        StepName::AddNode => "a director joins with a one-time token",
        StepName::DrainNode => "a director is drained, and its traffic moves to the others",
        StepName::UndrainNode => "the drained director is undrained",
        StepName::KillDaemon => "kill -9 of a director's daemon",
        StepName::HangDaemon => "SIGSTOP of a daemon for 10 s",
        StepName::LoseMachine => {
            "all frames of a machine are dropped, and all its processes are stopped"
        }
        StepName::LoseRouter => {
            "one of the directors' two routers drops all packets, while its links stay up"
        }
        StepName::LoseUplink => "an uplink loses its carrier",
        StepName::SilenceUplink => "an uplink drops all frames, but keeps its carrier",
        StepName::LoseRack => {
            "a rack's or site's router drops all packets, and its directors are stopped"
        }
        StepName::AddThree => "three directors join at the same moment",
        StepName::DrainTwo => "two directors are drained at the same moment, and then undrained",
        StepName::RollingRestart => {
            "each director in turn is drained, restarted and undrained, without a pause"
        }
        StepName::Upgrade => {
            "a rolling restart from the older release to this one, with the cluster's format held"
        }
        StepName::UpgradeOne => "one director is restarted with this release",
        StepName::Downgrade => "a rolling restart back to the older release",
        StepName::EndDaemon => "SIGTERM of a daemon whose director has not been drained",
        StepName::KillWithLeader => {
            "kill -9 of two daemons at the same moment; the second leads more shards than any other"
        }
        StepName::KillAll => {
            "kill -9 of all daemons at the same moment; they are started again at once"
        }
        StepName::FreezeFollower => {
            "SIGSTOP for 30 s of the control group follower that leads the most session groups; it is declared \
                 down, and its groups elect new leaders"
        }
        StepName::OneWay => "for 12 s packets between two directors are dropped in one direction",
        StepName::CutOff | StepName::CutOffHolder => {
            "for 12 s a director is partitioned from all its peers; clients and backends still reach it"
        }
        StepName::Partition => {
            "for 12 s a director is alone on a segment of the LAN, with its link up; then the partition heals"
        }
        StepName::Reshuffle => {
            "the router changes its hash fields while two backends are drained; one is undrained, and the other is \
             removed after its last connection has ended"
        }
        StepName::BadLinks => {
            "for 12 s datagrams between directors are delayed by 2 to 8 ms and reordered, and one in ten is dropped; \
             the router also changes its hash fields"
        }
        StepName::BlockedLinks => {
            "for 12 s all packets between directors are dropped; clients and backends still reach every director"
        }
        StepName::ClockJump => {
            "the wall clocks of two directors jump, one 5 min back and one 7 min ahead, and the first director is \
             drained and restarted (a preloaded library shifts the time, because all directors share the host's clock)"
        }
        StepName::DiskStall => {
            "for 12 s all writes to a director's disk block (fsfreeze); the router also changes its hash fields"
        }
        StepName::DiskFull => "for 12 s a director's disk is full",
        StepName::DamageLog => {
            "kill -9 of a director's daemon, and a byte of its control log is changed before it is started again"
        }
        StepName::Reconfigure => {
            "the certificate is replaced, and four changes of the HTTPS listeners' rules and groups are applied"
        }
        StepName::UpgradeProxies => {
            "every proxy hands its sockets to a new process, and keeps its connections"
        }
        StepName::RestartProxy => "SIGTERM of a proxy that has not been drained",
        StepName::KillInAckFlood => "kill -9 of a daemon during a flood of forged ACKs",
        StepName::KillInResetFlood => "kill -9 of a daemon during a flood of forged resets",
        StepName::KillInFragmentFlood => "kill -9 of a daemon during a flood of forged fragments",
        StepName::KillInSynFlood => "kill -9 of a daemon during a flood of forged SYNs",
        StepName::KillInUdpFlood => "kill -9 of a daemon during a flood of forged UDP datagrams",
        StepName::DrainInFloods => {
            "a director is drained during all five kinds of flood, and then undrained"
        }
    }
}

/// Returns the rule for the losses that a step permits in one age group.
pub fn rule(step: StepName, age: Age) -> LossRule {
    match (step, age) {
        (_, Age::Long) => LossRule::NoLoss,
        // Each killed daemon's session memory is passed to the restarted daemon. The restarted daemons correctly reset
        // the few connections that are missing from that memory.
        (StepName::KillAll, _) => {
            LossRule::AtRisk(PermittedLoss { reset: true, ..PermittedLoss::of(Cause::AllKilled) })
        }
        // The rule applies to all connections, because the test cannot tell which ones moved. It observes only the
        // routes of the clients' packets, but the routes of the backends' replies to the directors also change.
        (StepName::BlockedLinks, _) => {
            LossRule::AtRisk(PermittedLoss { all: true, ..PermittedLoss::of(Cause::LinksBlocked) })
        }
        (StepName::KillWithLeader, _) => {
            LossRule::AtMost(1_000 / Cause::BothCopiesLost.row().one_in)
        }
        // A flooded director does not copy unfinished handshakes.
        (StepName::KillInSynFlood, Age::Newborn | Age::Later) => {
            LossRule::AtRisk(PermittedLoss::of(Cause::Unprotected))
        }
        _ => LossRule::NoLoss,
    }
}

/// Specifies which connection attempts may fail because of a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectFailureRule {
    /// No attempt may fail, because some director serves at all times and no attempt is sent to a dead director.
    Never,
    /// Attempts that may have reached an affected director and started before the router stopped using it.
    UntilRerouted,
    /// Attempts that started before the repair, while no director served.
    UntilRepaired,
}

/// Returns the rule that determines which connection attempts may fail in a step.
pub fn connect_failure_rule(step: StepName) -> ConnectFailureRule {
    match step {
        StepName::KillAll => ConnectFailureRule::UntilRepaired,
        StepName::DiskFull => ConnectFailureRule::UntilRerouted,
        _ if step.is_crash() => ConnectFailureRule::UntilRerouted,
        _ => ConnectFailureRule::Never,
    }
}

impl ConnectFailureRule {
    /// The reason as human-readable text.
    pub fn reason(self) -> &'static str {
        match self {
            ConnectFailureRule::Never => "at least one director was serving at all times",
            ConnectFailureRule::UntilRerouted => Cause::Undetected.row().reason,
            ConnectFailureRule::UntilRepaired => Cause::Unserved.row().reason,
        }
    }
}

impl LossRule {
    /// The rule as human-readable text.
    pub fn text(self) -> String {
        match self {
            LossRule::NoLoss => "none may be lost".into(),
            LossRule::AtMost(per_mille) => {
                format!(
                    "at most {per_mille} in 1000 of those that changed director may be lost, but none by a reset; \
                     no others may be lost"
                )
            }
            LossRule::AtRisk(PermittedLoss { reason, all, reset, one_in }) => {
                let scope =
                    if all { "" } else { " of those that may have used an affected director" };
                let resets = if reset { "" } else { ", but none by a reset" };
                let others = if all { "" } else { "; no others may be lost" };
                format!(
                    "at most 1 in {one_in}{scope} may be lost (of a small group: half, up to {SMALL_COHORT_LIMIT}){resets}{others}; \
                     reason: {reason}"
                )
            }
        }
    }

    /// The reason why the rule permits losses.
    pub fn reason(self) -> String {
        match self {
            LossRule::NoLoss => "no loss is permitted".into(),
            LossRule::AtMost(per_mille) => {
                format!("at most {per_mille} in 1000 of those that changed director")
            }
            LossRule::AtRisk(permitted) => permitted.reason.into(),
        }
    }

    /// Whether the rule permits this kind of loss.
    pub fn covers(self, loss: Loss) -> bool {
        match self {
            LossRule::NoLoss => false,
            LossRule::AtMost(_) => loss.moved != Some(false) && !loss.reset,
            LossRule::AtRisk(permitted) => {
                (permitted.all || loss.maybe_hit) && (permitted.reset || !loss.reset)
            }
        }
    }

    /// The number of losses beyond the permitted number.
    pub fn excess(self, cohort: &AgeReport) -> u64 {
        let allowed = match self {
            LossRule::NoLoss => 0,
            LossRule::AtMost(per_mille) => cohort.moved * per_mille / 1000,
            LossRule::AtRisk(permitted) => permitted.limit(cohort),
        };
        let covered = cohort.lost.saturating_sub(cohort.not_covered);
        cohort.not_covered + covered.saturating_sub(allowed)
    }
}

impl PermittedLoss {
    /// Looks up `cause` in the table of permitted losses. The result allows losing a fraction of the connections that
    /// the fault may have hit, but never by a reset.
    fn of(cause: Cause) -> PermittedLoss {
        let row = cause.row();
        PermittedLoss { reason: row.reason, all: false, reset: false, one_in: row.one_in }
    }

    /// The maximum number of permitted losses in `cohort`.
    pub fn limit(self, cohort: &AgeReport) -> u64 {
        let population = if self.all { cohort.eligible } else { cohort.maybe_hit };
        (population / self.one_in).max(population.div_ceil(2).min(SMALL_COHORT_LIMIT))
    }
}

/// Returns the number of losses beyond the permitted number. It is taken from the report if the report contains it, and
/// is computed from the rule otherwise.
pub fn excess(step: StepName, cohort: &AgeReport) -> u64 {
    cohort.excess.unwrap_or_else(|| rule(step, cohort.age).excess(cohort))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cohort(moved: u64, moved_lost: u64, lost: u64) -> AgeReport {
        let none = AgeReport::new(Age::Young, String::new());
        let not_covered = lost - moved_lost;
        AgeReport { eligible: 2 * moved, moved, moved_lost, lost, not_covered, ..none }
    }

    #[test]
    fn permitted_share_counts_only_moved_connections() {
        assert_eq!(LossRule::AtMost(1).excess(&cohort(1_000, 1, 1)), 0);
        assert_eq!(LossRule::AtMost(1).excess(&cohort(999, 1, 1)), 1, "a share is not rounded up");
        assert_eq!(LossRule::AtMost(1).excess(&cohort(1_000, 2, 2)), 1);
        assert_eq!(
            LossRule::AtMost(1).excess(&cohort(1_000, 0, 1)),
            1,
            "the lost connection did not move"
        );
        assert_eq!(LossRule::NoLoss.excess(&cohort(1_000, 1, 1)), 1);
    }

    #[test]
    fn loss_limit_is_a_share_except_in_small_cohorts() {
        let excess = |rule: LossRule, maybe_hit, lost| {
            rule.excess(&AgeReport { maybe_hit, ..cohort(1_000, lost, lost) })
        };
        for (one_in, population, most) in [
            (5, 35, 7),
            (50, 333, 6),
            (50, 108, 3),
            (100, 1_664, 16),
            (50, 3, 2),
            (50, 2, 1),
            (50, 1, 1),
            (50, 0, 0),
        ] {
            let rule =
                LossRule::AtRisk(PermittedLoss { one_in, ..PermittedLoss::of(Cause::Unprotected) });
            assert_eq!(
                (excess(rule, population, most), excess(rule, population, most + 1)),
                (0, 1),
                "{population}"
            );
        }
        let others = AgeReport { maybe_hit: 1_000, ..cohort(1_000, 9, 12) };
        assert_eq!(
            rule(StepName::KillInSynFlood, Age::Later).excess(&others),
            3,
            "losses that the rule does not cover are always excess"
        );
        let blocked = rule(StepName::BlockedLinks, Age::Young);
        let all = |lost| AgeReport { eligible: 300, ..cohort(150, lost, lost) };
        assert_eq!((blocked.excess(&all(30)), blocked.excess(&all(31))), (0, 1));
    }

    #[test]
    fn only_connections_at_risk_may_be_lost() {
        let loss = |maybe_hit, reset| Loss { moved: None, maybe_hit, reset };
        let covered = |step, age| {
            [(true, false), (true, true), (false, false), (false, true)]
                .map(|(hit, reset)| rule(step, age).covers(loss(hit, reset)))
        };
        assert_eq!(covered(StepName::KillInSynFlood, Age::Later), [true, false, false, false]);
        assert_eq!(covered(StepName::BlockedLinks, Age::Later), [true, false, true, false]);
        assert_eq!(covered(StepName::KillAll, Age::Young), [true, true, false, false]);
        assert_eq!(covered(StepName::Reshuffle, Age::Newborn), [false; 4]);
        let share =
            |moved, reset| LossRule::AtMost(1).covers(Loss { moved, maybe_hit: true, reset });
        let all = [Some(true), None, Some(false)];
        assert_eq!(all.map(|moved| share(moved, false)), [true, true, false]);
        assert_eq!(all.map(|moved| share(moved, true)), [false; 3], "a loss by reset is forbidden");
    }

    #[test]
    fn rule_text_describes_permitted_losses() {
        let text = |step, age| rule(step, age).text();
        let share = text(StepName::KillWithLeader, Age::Young);
        assert!(
            share.contains(
                "at most 2 in 1000 of those that changed director may be lost, but none by a reset;"
            ),
            "{share}"
        );
        let crash = text(StepName::KillInSynFlood, Age::Later);
        assert!(
            crash.contains(
                "at most 1 in 50 of those that may have used an affected director may be lost (of a small group: \
                 half, up to 3), but none by a reset; no others may be lost; reason: only the failed"
            ),
            "{crash}"
        );
        let all = text(StepName::KillAll, Age::Young);
        assert!(
            all.contains(
                "at most 1 in 100 of those that may have used an affected director may be lost (of a small group: \
                 half, up to 3); no others may be lost; reason: all daemons"
            )
        );
        let blocked = text(StepName::BlockedLinks, Age::Young);
        assert!(blocked.starts_with(
            "at most 1 in 10 may be lost (of a small group: half, up to 3), but none by a reset; reason: isolated"
        ));
    }

    #[test]
    fn no_loss_is_permitted_for_long_connections() {
        use clap::ValueEnum;
        for step in StepName::value_variants() {
            assert_eq!(rule(*step, Age::Long), LossRule::NoLoss, "{}", step.name());
        }
    }
}
