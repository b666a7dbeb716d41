//! Simulates the members' lives without traffic, so that a run can cover minutes of stops, removals and replacements.
//!
//! Unlike [`crate::world`], this world has tie-breakers, relays and a `single-active` group, and its membership changes.
//!
//! Each seed also runs this world, which drives the same state machine of a member's life. It has two to five members,
//! and in a third of the seeds a tie-breaker. `episodes.rs` draws four episodes, such as a broken link or the
//! replacement of a member, and the cluster must heal after each. A director then loses its disk, and joins again
//! through its list of peers. No two directors may forward to different backends, except after a take-over by a
//! director that has missed a join.

mod episodes;
mod lost_disk;
mod machine;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use holdfast_schema::cluster::{
    BackendId, Choices, ControlCommand, DirectorId, ExtensionCommand, MemberState,
    tie_breaker_marker,
};
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::life::End;

use crate::director::store::{Disks, DriverKind, Milestone};
use crate::plan::{Plan, Without, cluster};
use crate::rng::Rng;
use crate::world::coverage::{Coverage, CoveragePoint};
use crate::world::queue::Queue;
use crate::world::rules::{Rule, Violation};
use machine::{Packet, Process};

const S: u64 = 1_000_000;
const TURN_US: u64 = 20_000;

/// The result of a run.
pub struct Lives {
    /// The first rule that was broken.
    pub violation: Option<Violation>,
    /// The coverage points that were reached.
    pub coverage: Coverage,
    /// One line for each thing that happened to a member.
    pub trace: String,
}

/// Runs a seed.
pub fn run(seed: u64, without: Option<Without>) -> Lives {
    let mut world = World::new(seed, without);
    let result = catch_unwind(AssertUnwindSafe(|| world.run_episodes()));
    let result = result.unwrap_or_else(|panic| {
        world.fail(Rule::NoPanic, crate::run::panic_message(panic.as_ref()))
    });
    Lives { violation: result.err(), coverage: world.coverage, trace: world.trace }
}

struct Machine {
    disks: Disks,
    process: Option<Process>,
    /// The time at which the service manager restarts a daemon that has exited.
    restart_us: Option<u64>,
    /// Whether an operator has removed the member.
    is_removed: bool,
    /// The result of the last orderly stop.
    has_handed_over: Option<bool>,
}

struct World {
    rng: Rng,
    without: Option<Without>,
    /// The packets in flight, each with its sender, its recipient and the number of its connection.
    queue: Queue<(DirectorId, DirectorId, u64, Packet)>,
    delay_us: u64,
    machines: BTreeMap<DirectorId, Machine>,
    /// The senders and recipients between which nothing passes.
    cut: BTreeSet<(DirectorId, DirectorId)>,
    /// The number of times that the links were repaired, which replaces the connections.
    repairs: u64,
    /// Whether an operator has falsely asserted that a director is off. Two backends can then be active.
    is_misled: bool,
    coverage: Coverage,
    trace: String,
}

impl World {
    fn new(seed: u64, without: Option<Without>) -> World {
        let mut rng = Rng::new(seed, "members");
        let shapes = [(2, false), (2, false), (2, true), (2, true), (3, false), (4, false)];
        let (directors, has_tie_breaker) = shapes[rng.below(6) as usize];
        let plan = Plan { directors, shards: 1, lips: 1, ..Plan::fault_free(seed) };
        let (mut record, mut spec) = (cluster::record(&plan), Box::new(cluster::spec(&plan, &[])));
        spec.groups[0].single_active = true;
        let configure =
            ControlCommand::Configure { expected: record.cluster.revision, spec, force: None };
        let third = has_tie_breaker.then(|| cluster::join(3, vec![tie_breaker_marker()]));
        let activations = (2..=directors).map(|id| activation(DirectorId(id)));
        for command in activations.chain([configure]).chain(third.into_iter().flatten()) {
            cluster::apply(&mut record, command);
        }
        let mut world = World {
            delay_us: rng.between(100, 5_000),
            rng,
            without,
            queue: Queue::default(),
            machines: BTreeMap::new(),
            cut: BTreeSet::new(),
            repairs: 0,
            is_misled: false,
            coverage: Coverage::default(),
            trace: format!("{directors} directors, tie-breaker: {has_tie_breaker}\n"),
        };
        record.cluster.control_members().for_each(|member| world.add_machine(member.id, &record));
        world
    }

    fn add_machine(&mut self, id: DirectorId, record: &ControlRecord) {
        let (process, restart_us, is_removed, has_handed_over) = Default::default();
        let disks = Disks::new(id, record);
        self.machines
            .insert(id, Machine { disks, process, restart_us, is_removed, has_handed_over });
    }

    fn note(&mut self, id: DirectorId, what: &str) {
        self.trace += &format!("{:8.2} s  member {id} {what}\n", self.queue.now_us() as f64 / 1e6);
    }

    fn fail(&self, rule: Rule, description: String) -> Result<(), Violation> {
        Err(Violation { at_us: self.queue.now_us(), rule, description, flow: None })
    }

    fn machine(&mut self, id: DirectorId) -> &mut Machine {
        self.machines.get_mut(&id).expect("the member has a machine")
    }

    fn process(&self, id: DirectorId) -> Option<&Process> {
        self.machines.get(&id)?.process.as_ref()
    }

    fn processes(&self) -> impl Iterator<Item = (DirectorId, &Process)> {
        self.machines.iter().filter_map(|(id, machine)| Some((*id, machine.process.as_ref()?)))
    }

    fn start(&mut self, id: DirectorId) {
        let (seed, without, now_us) = (self.rng.draw(), self.without, self.queue.now_us());
        self.note(id, "starts");
        let machine = self.machine(id);
        machine.process = Some(Process::start(id, &machine.disks, seed, without, now_us));
        (machine.restart_us, machine.has_handed_over) = (None, None);
    }

    fn kill(&mut self, id: DirectorId, how: &str) -> &mut Machine {
        self.note(id, how);
        let machine = self.machine(id);
        (machine.process, machine.restart_us) = (None, None);
        machine.disks.lose_process();
        machine
    }

    /// Submits a command through every member that leads the control group.
    fn submit(&mut self, command: impl Fn(&Process) -> ControlCommand) {
        let processes = self.machines.values_mut().filter_map(|machine| machine.process.as_mut());
        for leader in processes.filter(|process| process.store.leads_control()) {
            leader.store.submit_command(self.queue.now_us(), command(leader));
        }
    }

    /// Selects a random backend, as the leader does after a failed health check.
    fn select(&mut self) {
        let draw = self.rng.draw() as usize;
        self.submit(|leader| {
            let cluster = leader.store.cluster();
            let active = cluster.groups.values().map(|group| {
                let backends = Vec::from_iter(group.backends.values().map(|backend| backend.id));
                (group.id, backends[draw % backends.len()])
            });
            let version = cluster.extensions.choices.version;
            let choices = Choices { version, active: active.collect(), ..Choices::default() };
            ControlCommand::Extension(ExtensionCommand::Choose(choices))
        });
    }

    /// The number of links on which a packet reaches its recipient, if it does.
    fn hops(&self, from: DirectorId, to: DirectorId, is_relayed: bool) -> Option<u64> {
        let mut at = from;
        for hops in 1..=8 {
            let next = self
                .process(at)?
                .detours
                .get(&to)
                .filter(|_| is_relayed)
                .map_or(to, |relay| *relay);
            if self.cut.contains(&(at, next)) {
                return None;
            } else if next == to {
                return Some(hops);
            }
            at = next;
        }
        None
    }

    fn send(&mut self, from: DirectorId) {
        let Some(process) = &mut self.machine(from).process else { return };
        let (packets, connection) =
            (std::mem::take(&mut process.out), process.incarnation + self.repairs);
        for (to, packet) in packets {
            let is_relayed = !matches!(packet, Packet::Probe(_) | Packet::Removed);
            let Some(hops) = self.hops(from, to, is_relayed) else { continue };
            self.coverage.reach(CoveragePoint::Relayed, hops - 1);
            let now_ms = self.queue.now_us() / 1_000;
            if let Some(recipient) =
                self.machines.get_mut(&to).and_then(|m| m.process.as_mut()).filter(|_| hops == 1)
            {
                recipient.links.on_datagram(from, false, now_ms);
            }
            self.queue.after(hops * self.delay_us, (from, to, connection, packet));
        }
    }

    /// Advances the time by one turn, and checks the rules that always hold.
    fn turn(&mut self) -> Result<(), Violation> {
        let now_us = self.queue.now_us() + TURN_US;
        while let Some((from, to, connection, packet)) = self.queue.next(now_us) {
            if let Some(process) = self.machines.get_mut(&to).and_then(|m| m.process.as_mut()) {
                process.receive(self.queue.now_us(), from, connection, packet);
                self.send(to);
            }
        }
        for id in Vec::from_iter(self.machines.keys().copied()) {
            if self.machine(id).restart_us.is_some_and(|at_us| now_us >= at_us) {
                self.start(id);
            }
            let Some(process) = &mut self.machine(id).process else { continue };
            process.turn(now_us);
            let milestones = std::mem::take(&mut process.store.milestones);
            let leads = process.store.is_tie_breaker() && process.store.leads_control();
            self.coverage.reach(CoveragePoint::TieBreakerLed, leads.into());
            self.send(id);
            milestones.into_iter().try_for_each(|milestone| self.on_milestone(id, milestone))?;
            if let Some((kind, reason)) = self.process(id).and_then(|p| p.store.failed().cloned()) {
                let machine = self.kill(id, &format!("exits: {reason}"));
                machine.restart_us = Some(now_us + S);
                if kind == DriverKind::Sessions {
                    machine.disks.lose_sessions(true);
                }
            }
        }
        let active: BTreeSet<BackendId> =
            self.processes().filter_map(|(_, p)| p.active(now_us / 1_000)).collect();
        if active.len() > 1 && !self.is_misled {
            self.fail(Rule::OneActive, format!("{active:?} are active"))
        } else {
            Ok(())
        }
    }

    fn on_milestone(&mut self, id: DirectorId, milestone: Milestone) -> Result<(), Violation> {
        match milestone {
            Milestone::Stopped(has_handed_over) => {
                let machine = self.kill(id, "has stopped");
                machine.disks.identity.borrow_mut().clean = true;
                machine.has_handed_over = Some(has_handed_over);
            }
            Milestone::Ended(End::Restart(restart)) => {
                self.coverage.reach(CoveragePoint::StaleTakeOver, restart.saved.is_some().into());
            }
            Milestone::Ended(End::Removed(_)) if self.machine(id).is_removed => {
                self.kill(id, "has learned of its removal");
                self.coverage.reach(CoveragePoint::RemovedReturned, 1);
            }
            Milestone::Ended(end) => {
                return self.fail(Rule::Removal, format!("member {id}: {}", end.cause()));
            }
            Milestone::Recreated(_) | Milestone::Merged => {
                self.note(id, &format!("reports {milestone:?}"))
            }
        }
        Ok(())
    }
}

fn activation(director: DirectorId) -> ControlCommand {
    ControlCommand::SetState { director, state: MemberState::Active, force: None }
}
