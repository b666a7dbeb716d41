//! Defines the steps of a scenario and their properties, and validates a sequence of steps.

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::lab::Topology;
use crate::workload::flood::FloodKind;

/// A fault or a planned change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum StepName {
    /// A new director joins.
    AddNode,
    /// A director is drained.
    DrainNode,
    /// The drained director is undrained.
    UndrainNode,
    /// `kill -9` of a daemon.
    KillDaemon,
    /// SIGSTOP of a daemon for ten seconds.
    HangDaemon,
    /// A director's processes are stopped and all its frames are dropped, while its link stays up.
    LoseMachine,
    /// Three directors join at once.
    AddThree,
    /// Two directors are drained at once, and then undrained.
    DrainTwo,
    /// Every daemon is restarted, one after another without a pause.
    RollingRestart,
    /// A rolling restart that upgrades from the older release to this one.
    Upgrade,
    /// The first director is upgraded, so that the following steps hit a cluster of two releases.
    UpgradeOne,
    /// A rolling restart that downgrades to the older release.
    Downgrade,
    /// SIGTERM of a daemon whose director has not been drained.
    EndDaemon,
    /// `kill -9` of two daemons, one of which leads more shards than any other.
    KillWithLeader,
    /// `kill -9` of every daemon at once.
    KillAll,
    /// SIGSTOP for 30 s of a daemon that does not lead the control group.
    FreezeFollower,
    /// Packets between two directors are dropped in one direction.
    OneWay,
    /// A director is partitioned from its peers, but still reaches clients and backends.
    CutOff,
    /// The holder of a VIP on a LAN is partitioned from its peers, but still reaches clients and backends.
    CutOffHolder,
    /// The LAN is partitioned, so that a director is alone on its segment, and then healed.
    Partition,
    /// The router's ECMP is reshuffled while one backend is drained and another one removed.
    Reshuffle,
    /// Packets between directors are delayed, reordered and occasionally dropped.
    BadLinks,
    /// All packets between directors are dropped.
    BlockedLinks,
    /// The wall clocks of two directors jump by minutes.
    ClockJump,
    /// All writes to a director's disk block.
    DiskStall,
    /// A director's disk is full.
    DiskFull,
    /// `kill -9` of a daemon whose control log is then corrupted before it restarts.
    DamageLog,
    /// The rules, groups and certificate of the HTTPS listeners change.
    Reconfigure,
    /// Every proxy hands its sockets to a new process.
    UpgradeProxies,
    /// SIGTERM of a proxy that has not been drained.
    RestartProxy,
    /// `kill -9` of a daemon during a flood of ACKs.
    KillInAckFlood,
    /// `kill -9` of a daemon during a flood of resets.
    KillInResetFlood,
    /// `kill -9` of a daemon during a flood of fragments.
    KillInFragmentFlood,
    /// `kill -9` of a daemon during a flood of SYNs.
    KillInSynFlood,
    /// `kill -9` of a daemon during a flood of UDP datagrams.
    KillInUdpFlood,
    /// A director is drained during all kinds of flood, and then undrained.
    DrainInFloods,
    /// One of two routers drops all packets, while its links stay up.
    LoseRouter,
    /// One of two uplinks loses its carrier.
    LoseUplink,
    /// One of two uplinks drops all frames, but keeps its carrier.
    SilenceUplink,
    /// A rack or site is lost, with its router and its directors.
    LoseRack,
}

/// The default steps of the demo. They begin with a crash, unless the cluster needs another director to keep its majority.
pub(crate) fn demo(topology: Topology, directors: usize) -> Vec<StepName> {
    use StepName::*;
    let first = match directors {
        ..3 => [AddNode, KillDaemon, HangDaemon, LoseMachine],
        _ => [KillDaemon, HangDaemon, LoseMachine, AddNode],
    };
    let all = first.into_iter().chain([DrainNode, UndrainNode, Partition, LoseRouter, LoseRack]);
    all.filter(|step| step.check_topology("", topology).is_ok()).collect()
}

/// Checks that the steps can run in this order with this many directors. `option` is the flag to name in errors.
pub fn check(option: &str, steps: &[StepName], directors: usize) -> Result<()> {
    let (mut directors, mut drained) = (directors, false);
    for (index, step) in steps.iter().enumerate() {
        let (name, number) = (step.name(), index + 1);
        if *step == StepName::UndrainNode {
            ensure!(
                drained,
                "{option}: at step {number} ({name}) no director is drained: put drain-node before it"
            );
            drained = false;
        }
        if *step == StepName::DrainNode {
            ensure!(
                !drained,
                "{option}: only one director can be drained at a time, step {number} ({name}) \
                 would be the second: put undrain-node in between"
            );
            ensure!(
                directors > 1,
                "{option}: the last director cannot be drained: use --directors 2 or more"
            );
            drained = true;
            continue;
        }
        let serving = directors - usize::from(drained);
        let needed = step.serving_needed();
        if serving < needed && drained {
            bail!(
                "{option}: at step {number} ({name}) too few directors are left while one is drained: \
                 use --directors {} or more, or put undrain-node before it",
                needed + 1
            );
        }
        ensure!(
            serving >= needed,
            "{option}: step {number} ({name}) needs {needed} directors: use --directors {needed} or more"
        );
        directors += step.added_directors();
    }
    Ok(())
}

impl StepName {
    /// The step's name in the report.
    pub fn name(self) -> &'static str {
        match self {
            StepName::AddNode => "add-node",
            StepName::DrainNode => "drain-node",
            StepName::UndrainNode => "undrain-node",
            StepName::KillDaemon => "kill-daemon",
            StepName::HangDaemon => "hang-daemon",
            StepName::LoseMachine => "lose-machine",
            StepName::AddThree => "add-three",
            StepName::DrainTwo => "drain-two",
            StepName::RollingRestart => "rolling-restart",
            StepName::Upgrade => "upgrade",
            StepName::UpgradeOne => "upgrade-one",
            StepName::Downgrade => "downgrade",
            StepName::EndDaemon => "end-daemon",
            StepName::KillWithLeader => "kill-with-leader",
            StepName::KillAll => "kill-all",
            StepName::FreezeFollower => "freeze-follower",
            StepName::OneWay => "one-way",
            StepName::CutOff => "cut-off",
            StepName::CutOffHolder => "cut-off-holder",
            StepName::Partition => "partition",
            StepName::Reshuffle => "reshuffle",
            StepName::BadLinks => "bad-links",
            StepName::BlockedLinks => "blocked-links",
            StepName::ClockJump => "clock-jump",
            StepName::DiskStall => "disk-stall",
            StepName::DiskFull => "disk-full",
            StepName::DamageLog => "damage-log",
            StepName::Reconfigure => "reconfigure",
            StepName::UpgradeProxies => "upgrade-proxies",
            StepName::RestartProxy => "restart-proxy",
            StepName::KillInAckFlood => "kill-in-ack-flood",
            StepName::KillInResetFlood => "kill-in-reset-flood",
            StepName::KillInFragmentFlood => "kill-in-fragment-flood",
            StepName::KillInSynFlood => "kill-in-syn-flood",
            StepName::KillInUdpFlood => "kill-in-udp-flood",
            StepName::DrainInFloods => "drain-in-floods",
            StepName::LoseRouter => "lose-router",
            StepName::LoseUplink => "lose-uplink",
            StepName::SilenceUplink => "silence-uplink",
            StepName::LoseRack => "lose-rack",
        }
    }

    /// The floods during the step. Each entry has an equal share of the packets.
    pub fn floods(self) -> &'static [FloodKind] {
        use FloodKind::{Ack, Fragment, Reset, Syn, Udp};
        match self {
            StepName::KillInAckFlood => &[Ack],
            StepName::KillInResetFlood => &[Reset],
            StepName::KillInFragmentFlood => &[Fragment],
            StepName::KillInSynFlood => &[Syn],
            StepName::KillInUdpFlood => &[Udp],
            // Half of the packets are SYNs, because fewer would not trigger the flood defence of every listener.
            StepName::DrainInFloods => &[Syn, Ack, Syn, Reset, Syn, Fragment, Syn, Udp],
            _ => &[],
        }
    }

    /// Whether the step is `kill-daemon`, with or without a flood.
    pub fn is_kill_daemon(self) -> bool {
        self == StepName::KillDaemon || !self.floods().is_empty() && !self.is_planned()
    }

    /// Whether the step is a change that an operator requests. No connection may be lost in such a step.
    pub fn is_planned(self) -> bool {
        matches!(
            self,
            StepName::AddNode
                | StepName::DrainNode
                | StepName::UndrainNode
                | StepName::AddThree
                | StepName::DrainTwo
                | StepName::RollingRestart
                | StepName::Upgrade
                | StepName::UpgradeOne
                | StepName::Downgrade
                | StepName::DrainInFloods
                | StepName::EndDaemon
        ) || self.needs_proxies()
    }

    /// Whether the step concerns only proxies.
    pub fn needs_proxies(self) -> bool {
        matches!(self, StepName::Reconfigure | StepName::UpgradeProxies | StepName::RestartProxy)
    }

    /// Whether the step drains the proxies on its targets, so that their streams end at the drain deadline.
    pub fn drains_proxies(self) -> bool {
        matches!(
            self,
            StepName::DrainNode
                | StepName::DrainTwo
                | StepName::RollingRestart
                | StepName::Upgrade
                | StepName::UpgradeOne
                | StepName::Downgrade
                | StepName::DrainInFloods
                | StepName::ClockJump
                | StepName::UpgradeProxies
                | StepName::RestartProxy
        )
    }

    /// Whether a director stops forwarding, so that the router must stop using it.
    pub fn is_crash(self) -> bool {
        matches!(
            self,
            StepName::HangDaemon
                | StepName::LoseMachine
                | StepName::LoseRack
                | StepName::KillWithLeader
                | StepName::KillAll
                | StepName::FreezeFollower
                | StepName::Partition
                | StepName::DamageLog
        ) || self.is_kill_daemon()
    }

    /// Whether the step separates one director from its peers only.
    pub fn cuts_off(self) -> bool {
        matches!(self, StepName::CutOff | StepName::CutOffHolder)
    }

    /// Whether the step takes down a redundant router or link while all directors keep running.
    pub fn breaks_path(self) -> bool {
        matches!(self, StepName::LoseRouter | StepName::LoseUplink | StepName::SilenceUplink)
    }

    /// Whether the step makes a whole machine unreachable, including its proxy.
    pub fn isolates_machine(self) -> bool {
        matches!(self, StepName::LoseMachine | StepName::LoseRack | StepName::Partition)
    }

    /// Whether the step restarts the daemons of its targets.
    pub fn restarts(self) -> bool {
        matches!(
            self,
            StepName::LoseMachine
                | StepName::LoseRack
                | StepName::KillWithLeader
                | StepName::KillAll
                | StepName::DamageLog
                | StepName::RollingRestart
                | StepName::Upgrade
                | StepName::UpgradeOne
                | StepName::Downgrade
                | StepName::EndDaemon
        ) || self.is_kill_daemon()
    }

    /// Whether the step needs the binaries of an older release.
    pub fn changes_release(self) -> bool {
        matches!(self, StepName::Upgrade | StepName::UpgradeOne | StepName::Downgrade)
    }

    /// Whether the step's result is inconclusive unless some connections move to another director. On a LAN,
    /// connections move only if their director stops answering for its addresses.
    pub fn requires_failovers(self, is_lan: bool) -> bool {
        match self {
            StepName::EndDaemon | StepName::CutOff | StepName::CutOffHolder => true,
            // The target is chosen by its Raft role, and may hold no busy VIP.
            StepName::FreezeFollower => !is_lan,
            StepName::Reshuffle | StepName::BadLinks | StepName::DiskStall => !is_lan,
            _ => self.is_crash() || self.breaks_path(),
        }
    }

    /// Checks that the step has a meaning in the lab's topology. `option` is the flag to name in errors.
    pub(crate) fn check_topology(self, option: &str, topology: Topology) -> Result<()> {
        let is_lan = topology.is_lan();
        match self {
            _ if self.breaks_path() && (!topology.is_fabric() || topology.has_racks()) => {
                bail!(
                    "{option}: {} needs --topology two-routers, dual-homed or unnumbered",
                    self.name()
                )
            }
            StepName::LoseRack if !topology.has_racks() => {
                bail!("{option}: lose-rack needs --topology leaf-spine or two-sites")
            }
            StepName::BadLinks if topology.is_fabric() => {
                bail!("{option}: bad-links needs --topology one-router")
            }
            StepName::Partition if !is_lan => {
                bail!("{option}: partition splits a plain LAN: add --lan")
            }
            StepName::CutOffHolder if !is_lan => {
                bail!(
                    "{option}: cut-off-holder isolates the holder of a VIP on a plain LAN: add --lan"
                )
            }
            StepName::CutOff if is_lan => {
                bail!(
                    "{option}: cut-off expects ECMP, which a LAN does not have: use cut-off-holder"
                )
            }
            StepName::Reshuffle if is_lan => {
                bail!(
                    "{option}: reshuffle changes the router's ECMP hash, which a LAN does not have: leave out --lan"
                )
            }
            _ => Ok(()),
        }
    }

    /// How many directors the step adds.
    pub fn added_directors(self) -> usize {
        match self {
            StepName::AddNode => 1,
            StepName::AddThree => 3,
            _ => 0,
        }
    }

    /// Whether the step needs adjustable clocks or a separate disk. Only the labs that the `chaos` command builds
    /// provide them.
    pub fn needs_matrix_lab(self) -> bool {
        matches!(self, StepName::ClockJump | StepName::DiskStall | StepName::DiskFull)
    }

    /// The number of directors that must be serving before the step.
    fn serving_needed(self) -> usize {
        match self {
            // A majority must remain after two directors are killed.
            StepName::KillWithLeader => 5,
            StepName::DrainTwo => 3,
            StepName::OneWay
            | StepName::LoseRack
            | StepName::CutOff
            | StepName::CutOffHolder
            | StepName::Partition
            | StepName::Reshuffle
            | StepName::RollingRestart
            | StepName::Upgrade
            | StepName::UpgradeOne
            | StepName::Downgrade
            | StepName::EndDaemon => 2,
            StepName::FreezeFollower | StepName::DrainInFloods | StepName::RestartProxy => 2,
            _ => 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use StepName::{AddNode, AddThree, DrainNode, KillDaemon, KillWithLeader, UndrainNode};

    #[test]
    fn demo_begins_with_crash_if_majority_remains() {
        for (directors, first) in [(1, AddNode), (2, AddNode), (3, KillDaemon)] {
            let steps = demo(Topology::TwoRouters, directors);
            assert_eq!((steps[0], steps.len()), (first, 7));
            check("--steps", &steps, directors).unwrap();
        }
    }

    #[test]
    fn impossible_step_sequences_are_rejected() {
        let check = |steps: &[StepName], directors| check("--steps", steps, directors);
        assert!(check(&[KillDaemon], 1).is_ok());
        assert!(check(&[AddThree, KillWithLeader], 2).is_ok());
        for (steps, directors, word) in [
            (&[DrainNode, KillDaemon][..], 1, "--directors 2"),
            (&[DrainNode, DrainNode], 3, "undrain-node in between"),
            (&[DrainNode, UndrainNode, DrainNode, AddNode, DrainNode], 3, "step 5"),
            (&[UndrainNode], 3, "put drain-node before it"),
            (&[KillWithLeader], 3, "needs 5 directors"),
            (&[DrainNode, KillWithLeader], 5, "put undrain-node before it"),
        ] {
            let text = check(steps, directors).unwrap_err().to_string();
            assert!(text.contains(word), "{text}");
        }
    }
}
