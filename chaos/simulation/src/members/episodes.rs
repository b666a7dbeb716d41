//! Draws what happens to the members, and checks the outcome. The cluster heals after each episode.

use std::net::SocketAddr;

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, DirectorId, MemberState, tie_breaker_marker,
};
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::life::{Event, State};

use super::{S, TURN_US, World, activation};
use crate::plan::{Without, cluster};
use crate::world::coverage::CoveragePoint;
use crate::world::rules::{Rule, Violation};

const EPISODES: usize = 4;

/// The time within which the cluster must heal, or carry out a command.
pub(super) const CONVERGE_US: u64 = 30 * S;

/// The time for which a director without a leader waits before it attracts traffic.
const ALONE_US: u64 = 10 * S;

pub(super) type Step = Result<(), Violation>;

impl World {
    pub(super) fn run_episodes(&mut self) -> Step {
        self.heal()?;
        for _ in 0..EPISODES {
            let members = self.members();
            let at = self.rng.below(members.len() as u64) as usize;
            let (a, b) = (
                members[at],
                members
                    [(at + 1 + self.rng.below(members.len() as u64 - 1) as usize) % members.len()],
            );
            match self.rng.below(5) {
                0 => self.replace(a, b)?,
                1 if members.len() == 2 => self.take_over_after_join(a)?,
                1 => self.break_link(a, b)?,
                _ => self.fail_and_stop(a, b)?,
            }
            self.heal()?;
        }
        self.lose_disk()?;
        self.heal()
    }

    pub(super) fn members(&self) -> Vec<DirectorId> {
        self.machines.iter().filter(|(_, machine)| !machine.is_removed).map(|(id, _)| *id).collect()
    }

    fn knows(&self, id: DirectorId, fact: impl Fn(&ClusterState) -> bool) -> bool {
        self.process(id).is_some_and(|process| fact(process.store.cluster()))
    }

    pub(super) fn tell(&mut self, id: DirectorId, event: Event) {
        self.note(id, &format!("is asked to {event:?}"));
        let now_us = self.queue.now_us();
        self.machine(id).process.iter_mut().for_each(|p| p.store.live(now_us, Some(event.clone())));
    }

    /// Lets between `low_s` and `high_s` seconds pass, in which the selected backend changes now and then.
    fn pass(&mut self, low_s: u64, high_s: u64) -> Step {
        (0..self.rng.between(low_s * S, high_s * S) / TURN_US).try_for_each(|_| {
            if self.rng.chance(TURN_US, 3 * S) {
                self.select();
            }
            self.turn()
        })
    }

    /// Runs until `problem`, which is called twice a second, finds none.
    pub(super) fn until(
        &mut self,
        limit_us: u64,
        rule: Rule,
        mut problem: impl FnMut(&mut World) -> Option<String>,
    ) -> Step {
        let until_us = self.queue.now_us() + limit_us;
        while let Some(description) = problem(self) {
            if self.queue.now_us() >= until_us {
                return self.fail(rule, description);
            }
            (0..S / 2 / TURN_US).try_for_each(|_| self.turn())?;
        }
        Ok(())
    }

    /// Repeats a command until the member `at` sees its effect.
    fn command(
        &mut self,
        at: DirectorId,
        command: &ControlCommand,
        effect: impl Fn(&ClusterState) -> bool,
    ) -> Step {
        self.until(CONVERGE_US, Rule::Liveness, |world| {
            let is_pending = !world.knows(at, &effect);
            is_pending
                .then(|| world.submit(|_| command.clone()))
                .map(|()| format!("{command:?} has no effect"))
        })
    }

    fn isolate(&mut self, id: DirectorId) {
        self.note(id, "is cut off");
        self.cut.extend(
            self.machines
                .keys()
                .filter(|other| **other != id)
                .flat_map(|other| [(id, *other), (*other, id)]),
        );
    }

    fn stop(&mut self, id: DirectorId) -> Step {
        if self.without == Some(Without::HandOver) {
            self.kill(id, "stops at once").has_handed_over = Some(true)
        } else {
            self.tell(id, Event::Stop)
        }
        self.until(CONVERGE_US, Rule::Liveness, |world| {
            world.process(id).map(|_| format!("member {id} does not stop"))
        })
    }

    pub(super) fn crash(&mut self, id: DirectorId) {
        self.kill(id, "loses power").disks.lose_machine(0, true);
    }

    /// Repairs everything, and waits until all members agree and forward to the selected backend.
    fn heal(&mut self) -> Step {
        self.repairs += u64::from(!std::mem::take(&mut self.cut).is_empty());
        let members = self.members();
        for id in &members {
            if self.process(*id).is_none() {
                self.start(*id);
            }
        }
        self.until(CONVERGE_US, Rule::Liveness, |world| {
            let selected = world.process(members[0]).and_then(|process| process.selected());
            if selected.is_none() {
                world.select();
            }
            let problem = |id: &DirectorId| {
                let Some(process) = world.process(*id) else {
                    return Some("does not run".to_owned());
                };
                let (store, active) =
                    (&process.store, process.active(world.queue.now_us() / 1_000));
                let up = store.cluster().control_members().filter(|m| !m.down).map(|m| m.id);
                let mut up = Vec::from_iter(up);
                up.sort();
                match store.state() {
                    State::Serving if up != members => Some(format!("knows {up:?} as up")),
                    State::Serving
                        if store.control_voters().len() != (members.len() - 1) / 2 * 2 + 1 =>
                    {
                        Some(format!("knows the voters {:?}", store.control_voters()))
                    }
                    State::Serving if store.is_tie_breaker() => {
                        (!store.has_current_cluster()).then(|| "lags".to_owned())
                    }
                    State::Serving if !store.has_quorum() => {
                        Some("has a group without a leader".to_owned())
                    }
                    State::Serving if active.is_none() || active != selected => {
                        Some(format!("forwards to {active:?}"))
                    }
                    State::Serving => store.caught_up().err(),
                    state => Some(format!("is in the state {state:?}")),
                }
            };
            members.iter().find_map(|id| Some(format!("member {id} {}", problem(id)?)))
        })?;
        self.is_misled = false;
        self.pass(1, 3)
    }

    /// Member `a` fails or stops. In half of the cases, `b` then stops in order.
    fn fail_and_stop(&mut self, a: DirectorId, b: DirectorId) -> Step {
        match self.rng.below(4) {
            0 => drop(self.kill(a, "is killed")),
            1 => self.crash(a),
            2 => self.isolate(a),
            _ => self.stop(a)?,
        }
        self.pass(0, 8)?;
        let is_heir = |id: &DirectorId| {
            ![a, b].contains(id) && self.knows(*id, |c| c.members.contains_key(id))
        };
        let Some(heir) = self.members().into_iter().find(is_heir).filter(|_| self.rng.chance(1, 2))
        else {
            return Ok(());
        };
        self.until(CONVERGE_US, Rule::Liveness, |world| {
            let is_down = world.knows(b, |c| c.control_member(a).is_some_and(|m| m.down));
            (!is_down).then(|| format!("member {a} is not declared down"))
        })?;
        self.stop(b)?;
        if self.machine(b).has_handed_over != Some(true) {
            return self.fail(Rule::Majority, format!("member {b} has kept a vote"));
        }
        self.coverage.reach(CoveragePoint::OrderlyStop, 1);
        self.pass(4, 6)?;
        self.until(ALONE_US, Rule::Majority, |world| {
            let process = world.process(heir)?;
            let needs_lease = process.store.cluster().members.len() == 2
                && world.members().len() == 3
                && !world.knows(heir, |c| c.members.contains_key(&a));
            let lacks_lease = needs_lease && process.active(world.queue.now_us() / 1_000).is_none();
            (!process.store.has_quorum() || lacks_lease)
                .then(|| format!("member {heir} has no leader or no lease"))
        })
    }

    /// The link from `a` to `b` fails, and in half of the cases the other direction too.
    fn break_link(&mut self, a: DirectorId, b: DirectorId) -> Step {
        self.note(a, &format!("loses its link to {b}"));
        self.cut.insert((a, b));
        self.cut.extend(self.rng.chance(1, 2).then_some((b, a)));
        self.pass(5, 8)?;
        self.until(0, Rule::Majority, |world| {
            let is_affected = |id: &DirectorId| {
                world.process(*id).is_none_or(|p| p.store.control_leader().is_none())
                    || world.knows(*id, |cluster| cluster.control_members().any(|m| m.down))
            };
            world
                .members()
                .into_iter()
                .find(is_affected)
                .map(|id| format!("member {id} lacks a leader or a member"))
        })
    }

    /// A new machine joins through the member `at`, with a new address unless one is given.
    pub(super) fn join(
        &mut self,
        at: DirectorId,
        is_tie_breaker: bool,
        reused: Option<SocketAddr>,
    ) -> Step {
        let number = self.machines.len() as u32 + 1;
        let name = format!("d{number}");
        let [token, mut join] =
            cluster::join(number, Vec::from_iter(is_tie_breaker.then(tie_breaker_marker)));
        if let (ControlCommand::Join { address, .. }, Some(reused)) = (&mut join, reused) {
            *address = reused;
        }
        self.command(at, &token, |cluster| cluster.tokens.contains_key(&name))?;
        self.command(at, &join, |cluster| cluster.member_named(&name).is_some())?;
        let record: ControlRecord = self.process(at).expect("the member runs").store.record();
        let id = record.cluster.member_named(&name).expect("the machine has joined").id;
        self.add_machine(id, &record);
        self.start(id);
        let is_active = |cluster: &ClusterState| {
            cluster.control_member(id).is_some_and(|m| m.state == MemberState::Active)
        };
        if is_tie_breaker { Ok(()) } else { self.command(at, &activation(id), is_active) }
    }

    /// Member `a` is lost, removed through `b`, and replaced. It then starts again, in half of the cases behind a
    /// firewall that drops its packets.
    fn replace(&mut self, a: DirectorId, b: DirectorId) -> Step {
        let is_tie_breaker = !self.knows(a, |cluster| cluster.members.contains_key(&a));
        self.crash(a);
        self.pass(4, 6)?;
        if self.process(b).is_some_and(|process| process.store.control_leader().is_none()) {
            self.tell(b, Event::TakeOver);
        }
        self.machine(a).is_removed = true;
        let remove = ControlCommand::Remove { director: a, force: Some("lost".to_owned()) };
        self.command(b, &remove, |cluster| cluster.control_member(a).is_none())?;
        let joins_first = self.rng.chance(1, 2);
        if joins_first {
            self.join(b, is_tie_breaker, None)?;
        }
        if self.rng.chance(1, 2) {
            self.cut.extend(self.members().into_iter().map(|member| (a, member)));
        }
        self.start(a);
        self.until(ALONE_US, Rule::Removal, |world| {
            world.process(a).map(|_| format!("the removed member {a} still runs"))
        })?;
        if joins_first { Ok(()) } else { self.join(b, is_tie_breaker, None) }
    }

    /// A third director joins a pair while `a` is off. `a` then starts without a network, and takes over.
    fn take_over_after_join(&mut self, a: DirectorId) -> Step {
        let b = self.members().into_iter().find(|id| *id != a).expect("a pair has two members");
        self.stop(a)?;
        self.join(b, false, None)?;
        self.isolate(a);
        self.start(a);
        self.is_misled = true;
        self.pass(2, 4)?;
        self.tell(a, Event::TakeOver);
        self.pass(3, 8)
    }
}
