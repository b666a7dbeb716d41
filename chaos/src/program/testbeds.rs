//! Assigns the faults of the matrix to labs.

use anyhow::{Result, bail};
use clap::ValueEnum;

use crate::lab::Topology;
use crate::scenario::draws::Draw;
use crate::scenario::steps::{self, StepName};

/// A lab, and the faults that are injected in it, one after another.
pub(super) struct Testbed {
    pub(super) name: &'static str,
    directors: u8,
    /// If set, the lab has adjustable clocks, and the director with this number has its own disk.
    pub(super) own_disk_director: Option<u8>,
    /// Whether all machines share one bridge. Traffic between directors then bypasses the router, so network faults
    /// cannot be injected into that traffic. `--lan` overrides this.
    pub(super) bridge: bool,
    /// Whether clients and backends also run on the directors' machines.
    pub(super) has_tenants: bool,
    faults: &'static [StepName],
}

impl Testbed {
    /// The number of directors with which the lab starts, given the requested lab `size`. If the lab's faults add N
    /// directors, the lab starts with `size - N / 2`, but at least `self.directors`.
    fn initial_directors(&self, size: Option<u8>) -> u8 {
        let added: u8 = self.faults.iter().map(|fault| fault.added_directors() as u8).sum();
        self.directors.max(size.unwrap_or(0).saturating_sub(added / 2))
    }
}

/// The labs of the matrix. Small labs are cheap to run, so the faults that need more directors get separate labs.
const TESTBEDS: [Testbed; 5] = [THREE, GROWING, MACHINES, FIVE, FLOODS];

const THREE: Testbed = Testbed {
    name: "three",
    directors: 3,
    own_disk_director: None,
    bridge: false,
    has_tenants: false,
    faults: &[
        StepName::Reconfigure,
        StepName::UpgradeProxies,
        StepName::RestartProxy,
        StepName::KillDaemon,
        StepName::HangDaemon,
        StepName::LoseMachine,
        StepName::OneWay,
        StepName::CutOff,
        StepName::Reshuffle,
        StepName::BadLinks,
        StepName::BlockedLinks,
        // This step comes after `blocked-links`, which causes elections that spread the Raft leaders over the
        // directors. Before then, one director leads every Raft group, so freezing another would cause no election.
        StepName::FreezeFollower,
        StepName::DamageLog,
        StepName::KillAll,
    ],
};

const GROWING: Testbed = Testbed {
    name: "growing",
    directors: 2,
    own_disk_director: None,
    bridge: true,
    has_tenants: false,
    faults: &[
        StepName::AddNode,
        StepName::DrainNode,
        StepName::UndrainNode,
        StepName::RollingRestart,
        StepName::EndDaemon,
        StepName::AddThree,
        StepName::DrainTwo,
    ],
};

const MACHINES: Testbed = Testbed {
    name: "machines",
    directors: 3,
    own_disk_director: Some(2),
    bridge: false,
    has_tenants: false,
    faults: &[StepName::ClockJump, StepName::DiskStall, StepName::DiskFull],
};

const FIVE: Testbed = Testbed {
    name: "five",
    directors: 5,
    own_disk_director: None,
    bridge: true,
    has_tenants: false,
    faults: &[StepName::KillWithLeader],
};

const FLOODS: Testbed = Testbed {
    name: "floods",
    faults: &[
        StepName::KillInAckFlood,
        StepName::KillInResetFlood,
        StepName::KillInFragmentFlood,
        StepName::DrainInFloods,
        StepName::KillInUdpFlood,
        StepName::KillInSynFlood,
    ],
    ..THREE
};

/// The lab for topologies with several routers. It runs only the faults whose outcome depends on the network.
const FABRIC: Testbed = Testbed {
    name: "fabric",
    faults: &[
        StepName::AddNode,
        StepName::LoseRouter,
        StepName::LoseUplink,
        StepName::SilenceUplink,
        StepName::KillDaemon,
        StepName::CutOff,
        StepName::LoseRack,
        StepName::RollingRestart,
        StepName::EndDaemon,
        StepName::LoseMachine,
    ],
    ..THREE
};

/// The labs of the matrix on a plain LAN. Two directors are the usual installation there, and only one of them votes.
const LAN_TESTBEDS: [Testbed; 7] = [
    Testbed {
        name: "tenants",
        has_tenants: true,
        faults: &[
            StepName::KillDaemon,
            StepName::DrainNode,
            StepName::UndrainNode,
            StepName::RollingRestart,
            StepName::LoseMachine,
        ],
        ..THREE
    },
    Testbed {
        name: "two",
        directors: 2,
        own_disk_director: None,
        bridge: false,
        has_tenants: false,
        faults: &[
            StepName::KillDaemon,
            StepName::HangDaemon,
            StepName::LoseMachine,
            StepName::Partition,
            StepName::CutOffHolder,
            StepName::EndDaemon,
            StepName::KillAll,
        ],
    },
    Testbed {
        faults: &[
            StepName::Reconfigure,
            StepName::UpgradeProxies,
            StepName::RestartProxy,
            StepName::KillDaemon,
            StepName::LoseMachine,
            StepName::Partition,
            StepName::OneWay,
            StepName::CutOffHolder,
            StepName::BadLinks,
            StepName::BlockedLinks,
            StepName::FreezeFollower,
            StepName::DamageLog,
        ],
        ..THREE
    },
    GROWING,
    MACHINES,
    FIVE,
    FLOODS,
];

/// A lab to create and the faults to inject in it.
pub(super) struct Job {
    pub(super) seed: u64,
    pub(super) testbed: &'static Testbed,
    pub(super) directors: u8,
    pub(super) faults: Vec<StepName>,
}

/// Returns the jobs that inject `faults` with each of the `seeds`. An empty `faults` selects all faults.
pub(super) fn jobs(
    topology: Topology,
    size: Option<u8>,
    faults: &[StepName],
    seeds: impl Iterator<Item = u64> + Clone,
) -> Result<Vec<Job>> {
    let mut all = Vec::new();
    faults.iter().try_for_each(|fault| fault.check_topology("--faults", topology))?;
    let testbeds: &'static [Testbed] = match topology {
        Topology::Lan => &LAN_TESTBEDS,
        _ if topology.is_fabric() => &[FABRIC],
        _ => &TESTBEDS,
    };
    for testbed in testbeds {
        let wanted = |f: &&StepName| {
            (faults.is_empty() || faults.contains(f)) && f.check_topology("", topology).is_ok()
        };
        let chosen: Vec<StepName> = testbed.faults.iter().filter(wanted).copied().collect();
        let left_out = testbed.faults.iter().take_while(|f| !wanted(f));
        // Directors that the skipped steps would have added are present from the start. A fault then chooses its
        // targets among the same directors as in the full matrix, and so hits the same ones.
        let directors = testbed.initial_directors(size)
            + left_out.map(|f| f.added_directors() as u8).sum::<u8>();
        if !chosen.is_empty() {
            steps::check("--faults", &chosen, directors.into())?;
            all.push((testbed, directors, chosen));
        }
    }
    if let Some(fault) = faults.iter().find(|f| f.changes_release()) {
        let name = fault.name();
        bail!(
            "--faults: {name} is a step of `holdfast-chaos demo --older-bin-dir DIR --steps {name}`"
        );
    }
    if let Some(fault) = faults.iter().find(|f| all.iter().all(|(.., chosen)| !chosen.contains(f)))
    {
        bail!("--faults: {} is not in this topology's matrix: add --one-lab", fault.name());
    }
    let jobs = seeds.flat_map(|seed| {
        all.iter().map(move |(testbed, directors, faults)| Job {
            seed,
            testbed,
            directors: *directors,
            faults: faults.clone(),
        })
    });
    Ok(jobs.collect())
}

/// Returns a job that injects `faults` in their order in one lab.
pub(super) fn one_lab(
    topology: Topology,
    size: Option<u8>,
    faults: &[StepName],
    seed: u64,
) -> Result<Job> {
    if let Some(fault) = faults.iter().find(|f| f.needs_matrix_lab() || f.changes_release()) {
        bail!("--one-lab: {} needs a lab of its own", fault.name());
    }
    faults.iter().try_for_each(|fault| fault.check_topology("--faults", topology))?;
    let directors = THREE.initial_directors(size);
    steps::check("--faults", faults, directors.into())?;
    Ok(Job { seed, testbed: &THREE, directors, faults: faults.to_vec() })
}

/// Returns a job with `count` faults that the seed draws from all that one lab can repeat. Each occurs once before any
/// recurs.
pub(super) fn random(topology: Topology, size: Option<u8>, count: usize, seed: u64) -> Job {
    let directors = MACHINES.initial_directors(size);
    let is_repeatable = |step: &StepName| {
        step.added_directors() == 0
            && !step.changes_release()
            && step.check_topology("", topology).is_ok()
            && steps::check("", &[*step], directors.into()).is_ok()
    };
    let round = |nth| {
        let mut all =
            Vec::from_iter(StepName::value_variants().iter().copied().filter(is_repeatable));
        all.sort_by_key(|step| Draw { seed, step: *step, nth }.sort_key(0));
        all
    };
    let mut faults = Vec::new();
    for fault in (0..).flat_map(round).take(count) {
        faults.push(fault);
        faults.extend((fault == StepName::DrainNode).then_some(StepName::UndrainNode));
    }
    Job { seed, testbed: &MACHINES, directors, faults }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn every_fault_has_a_lab() {
        for fault in StepName::value_variants() {
            let found = TESTBEDS.iter().filter(|b| b.faults.contains(fault)).count();
            let applies =
                |topology| !fault.changes_release() && fault.check_topology("", topology).is_ok();
            assert_eq!(found, usize::from(applies(Topology::Routed)), "{}", fault.name());
            assert!(
                found > 0
                    || applies(Topology::Lan)
                    || fault.changes_release()
                    || FABRIC.faults.contains(fault)
            );
            let on_lan = jobs(Topology::Lan, None, &[], 1..=1)
                .unwrap()
                .iter()
                .any(|job| job.faults.contains(fault));
            assert_eq!(on_lan, applies(Topology::Lan), "{}", fault.name());
        }
        let all = jobs(Topology::Routed, None, &[], 1..=2).unwrap();
        assert_eq!(all.len(), 2 * TESTBEDS.len());
        let most = TESTBEDS.iter().map(|b| {
            usize::from(b.directors) + b.faults.iter().map(|f| f.added_directors()).sum::<usize>()
        });
        assert_eq!(most.max(), Some(6));
    }

    #[test]
    fn labs_are_enlarged_but_never_shrunk() {
        let sizes = |size| {
            Vec::from_iter(
                jobs(Topology::Routed, Some(size), &[], 1..=1)
                    .unwrap()
                    .iter()
                    .map(|job| job.directors),
            )
        };
        assert_eq!(sizes(6), [6, 4, 6, 6, 6]);
        assert_eq!(sizes(3), [3, 2, 3, 5, 3]);
    }

    #[test]
    fn only_labs_for_requested_faults_are_created() {
        let some = jobs(
            Topology::Routed,
            None,
            &[StepName::OneWay, StepName::KillDaemon],
            std::iter::once(7),
        )
        .unwrap();
        assert_eq!(some.len(), 1);
        assert_eq!(
            some[0].faults,
            [StepName::KillDaemon, StepName::OneWay],
            "the faults run in the lab's order"
        );
        let two = jobs(Topology::Routed, None, &[StepName::DrainTwo], std::iter::once(7)).unwrap();
        assert_eq!(
            two[0].directors, 6,
            "in the full matrix, four more directors have joined before this fault"
        );
        let error = jobs(Topology::Routed, None, &[StepName::UndrainNode], std::iter::once(7))
            .err()
            .unwrap();
        assert!(error.to_string().contains("--faults: at step 1"), "{error}");
    }

    /// When a fault runs alone, its lab must have as many directors as in the full matrix. The fault then hits the same
    /// director (see `draws.rs`).
    #[test]
    fn single_fault_runs_with_as_many_directors_as_in_full_matrix() {
        for testbed in &TESTBEDS {
            let mut directors = testbed.directors;
            for fault in testbed.faults {
                // An undrain cannot run alone, because it needs the preceding drain step.
                if *fault != StepName::UndrainNode {
                    let alone =
                        jobs(Topology::Routed, None, &[*fault], std::iter::once(7)).unwrap();
                    assert_eq!(alone.len(), 1);
                    assert_eq!(alone[0].directors, directors, "{}", fault.name());
                }
                directors += fault.added_directors() as u8;
            }
        }
    }

    #[test]
    fn random_faults_follow_the_seed_and_include_every_kind() {
        for topology in [Topology::default(), Topology::Lan] {
            let faults = |seed| random(topology, None, 60, seed).faults;
            assert!(faults(1) == faults(1) && faults(1) != faults(2));
            steps::check("", &faults(1), 3).unwrap();
            let mut wanted = [MACHINES, FLOODS].into_iter().flat_map(|testbed| testbed.faults);
            assert!(wanted.all(|fault| faults(1).contains(fault)));
        }
    }
}
