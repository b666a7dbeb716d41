//! Tests a machine crash at each disk write before, during and after the cluster's switch to a newer format.

use holdfast_schema::cluster::{ControlCommand, PlannedKind, RequestId};
use holdfast_schema::format::Format;

use super::*;
use crate::codec;
use crate::codec::wire::{Address, ControlEntry, Proposal};
use crate::control::tests::Cluster;
use crate::limits::Limits;
use crate::metrics::Metrics;
use crate::raft::tests::network::TestPeers;
use crate::raft::{Driver, DriverConfig, Group, ReplicaKey, bootstrap};
use crate::simulation::{
    ControlMachine, Published, SimulatedDisk, control_records, control_routes,
};

const REPLICA: ReplicaKey = ReplicaKey { group: Address::CONTROL, generation: 1, replica: 1 };

/// The only director of a cluster.
struct SoleDirector {
    disk: SimulatedDisk,
    driver: Driver<ControlMachine>,
    published: Arc<Published>,
    now: Duration,
}

/// The commands to apply, in order: one in the old format, the switch, and then commands in the new format.
fn commands() -> [ControlCommand; 4] {
    let begin = |kind| ControlCommand::BeginPlanned { director: DirectorId(1), kind };
    [
        begin(PlannedKind::Join),
        ControlCommand::RaiseFormat { to: Format::SECOND, next_director: 2 },
        ControlCommand::ReplaceAuthority { certificate: "new".into(), key: "new".into() },
        begin(PlannedKind::Drain),
    ]
}

impl SoleDirector {
    fn start(disk: &SimulatedDisk, now: Duration) -> SoleDirector {
        let published = Arc::<Published>::default();
        let config = DriverConfig {
            name: "control",
            sync_entries: true,
            metrics: Arc::new(Metrics::default()),
            // Write a checkpoint after nearly every entry.
            limits: Limits { log_bytes: 1, ..Limits::default() },
            seed: 1,
        };
        let machine_published = published.clone();
        let load = |records| ControlMachine::load(records, machine_published);
        let group = Group::open(&disk.database(), REPLICA, &config, load).unwrap();
        let (peers, routes) = (Arc::<TestPeers>::default(), control_routes(&published));
        let driver =
            Driver::new(config, vec![group], disk.start_process(), peers, routes, None, now);
        SoleDirector { disk: disk.clone(), driver, published, now }
    }

    /// Proposes a command and waits for the outcome. Returns false if the budget of `writes` runs out first. The test
    /// crashes the machine at that point.
    fn propose(&mut self, request: u128, command: ControlCommand, writes: &mut usize) -> bool {
        let mut outcome = self.published.wait_for(RequestId(request));
        let proposal = Proposal { request: RequestId(request), command, incarnation: 0 };
        let mut entry = Some(codec::encode(&ControlEntry::Command(Box::new(proposal))));
        let (started, mut settled) = (self.now, None);
        // Keep running for one second after the outcome, because the driver may write a checkpoint in that time.
        while settled.is_none_or(|at| self.now < at + Duration::from_secs(1)) {
            assert!(
                self.now < started + Duration::from_secs(60),
                "timed out waiting for the outcome"
            );
            if settled.is_none() && outcome.try_recv().is_ok() {
                settled = Some(self.now);
            }
            if self.disk.outstanding() > 0 {
                if *writes == 0 {
                    return false;
                }
                *writes -= 1;
                self.disk.write_next();
                self.driver.handle_input(Input::Written, self.now).unwrap();
            } else if self.driver.states()[0].progress().is_leader
                && let Some(entry) = entry.take()
            {
                let (reply, _) = oneshot::channel();
                let propose = Input::Propose(Address::CONTROL, entry, reply);
                self.driver.handle_input(propose, self.now).unwrap();
            } else {
                self.now = self.now.max(self.driver.next_deadline());
            }
            self.driver.poll(self.now).unwrap();
        }
        true
    }
}

#[test]
fn crash_during_switch_leaves_old_or_new_format() {
    let (mut stops, mut old, mut new) = (0, 0, 0);
    let mut unlimited = usize::MAX;
    for stop in 0.. {
        // Try every possible number of unsynced writes that survive the crash.
        for surviving in 0.. {
            let mut record = Cluster::new().record;
            record.cluster.format = Format::FIRST;
            let disk = SimulatedDisk::new();
            bootstrap(&disk.database(), REPLICA, &control_records(&record)).unwrap();
            let (mut writes, mut acknowledged) = (stop, 0);
            let mut director = SoleDirector::start(&disk, Duration::ZERO);
            for (n, command) in commands().into_iter().enumerate() {
                if !director.propose(n as u128, command, &mut writes) {
                    break;
                }
                acknowledged += 1;
            }
            if acknowledged == commands().len() {
                assert!(stops > 8 && old > 0 && new > 0, "{stops} stops, {old} old, {new} new");
                return;
            }
            if surviving > disk.unsynced() {
                break;
            }
            stops += 1;
            let now = director.now;
            drop(director);
            disk.crash_machine(surviving);

            let mut director = SoleDirector::start(&disk, now);
            let probe = ControlCommand::EndPlanned { id: 99 };
            assert!(director.propose(1 << 64, probe, &mut unlimited));
            let cluster = director.published.view().unwrap().cluster.clone();
            let done = [
                !cluster.planned.is_empty(),
                cluster.format == Format::SECOND,
                cluster.ca_certificate == "new",
                cluster.planned.len() == 2,
            ];
            let kept = done.iter().take_while(|done| **done).count();
            assert!(done[kept..].iter().all(|done| !done), "a command was skipped: {done:?}");
            assert!(kept >= acknowledged, "{kept} of {acknowledged} acknowledged, stop {stop}");
            if kept > 1 {
                new += 1
            } else {
                old += 1
            }
            // The cluster must accept the remaining commands after the crash.
            for (n, command) in commands().into_iter().enumerate().skip(kept) {
                assert!(director.propose(n as u128, command, &mut unlimited));
            }
            let cluster = director.published.view().unwrap().cluster.clone();
            assert_eq!((cluster.format, cluster.planned.len()), (Format::SECOND, 2));
        }
    }
}
