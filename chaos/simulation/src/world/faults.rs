//! Starts and ends the injected faults, and simulates how each director's guard reacts to them.

use std::collections::BTreeSet;

use holdfast_admin::BackendAdjustment;
use holdfast_schema::cluster::{
    Author, ControlCommand, DirectorId, Edit, Member, MemberState, NewEdit, RevisionCommand,
};
use holdfast_schema::config::GroupSpec;
use holdfast_schema::format::Format;
use holdfast_schema::session::SessionRecord;

use super::coverage::CoveragePoint;
use super::losses::Cause;
use super::orphans::Death;
use super::peers::{Degradation, InFlight};
use super::trace_event::TraceEvent;
use super::witnesses;
use super::{DISK_US, Event, World};
use crate::director::process::Process;
use crate::plan::{Fault, PlannedFault, Scheduling, Without, cluster, forwarding};

/// The maximum time, in microseconds, that the guard takes to withdraw the routes of a dead daemon.
const GUARD_WITHDRAWAL_US: u64 = 20_000;

/// The time, in microseconds, for which the guard waits for a heartbeat from the daemon.
const GUARD_TIMEOUT_US: u64 = 50_000;

/// The time, in microseconds, that BFD takes to detect that a machine is gone.
const BFD_DETECTION_US: u64 = 300_000;

/// The time, in microseconds, after which a silent director is declared down. It includes a leader election.
const DECLARED_DOWN_US: u64 = 3_000_000;

impl World {
    /// Starts the fault with index `n` in the plan.
    pub(super) fn begin_fault(&mut self, n: usize) {
        let planned = self.plan.faults[n].clone();
        self.record_event(None, TraceEvent::FaultBegins(planned.fault.clone()));
        self.note_change(&planned.fault);
        match planned.fault {
            Fault::Kill(id) => self.kill(id, Death::Process),
            Fault::Crash(id) => self.kill(id, Death::Machine),
            Fault::Upgrade(id) => {
                self.kill(id, Death::Process);
                self.director(id).max_format = Format::NEWEST;
            }
            Fault::Revert(id) => self.director(id).disks.take_snapshot(),
            Fault::Freeze(id) => self.freeze(id),
            Fault::CutLink(a, b) => self.peers.cut(n as u64, [(a, b), (b, a)].into()),
            Fault::DegradedPeerNetwork { of, lost, late, late_us } => {
                self.peers.degrade(n as u64, Degradation { of, lost, late, late_us });
            }
            Fault::StallStream(from, to, stream) => {
                self.peers.stall(n as u64, self.queue.now_us(), (from, to, stream));
            }
            Fault::StallDisk(id) => self.stall_disk(id, true),
            Fault::Partition(group) => {
                let all = 1..=self.plan.directors;
                let apart = |a: &u32, b: &u32| group.contains(a) != group.contains(b);
                let pairs = all.clone().flat_map(|a| all.clone().map(move |b| (a, b)));
                let pairs: BTreeSet<_> = pairs.filter(|(a, b)| apart(a, b)).collect();
                self.peers.cut(n as u64, pairs);
            }
            Fault::OneWay(from, to) => self.peers.cut(n as u64, [(from, to)].into()),
            Fault::DataLinkDown(id) => drop(self.data_links_down.insert(n, id)),
            Fault::Rehash => self.router.rehash(),
            Fault::Loss(lost) => self.conditions.lost = lost,
            Fault::Drain(id) => self.set_member_state(id, MemberState::Draining),
            Fault::Join(id) => {
                let director = self.director(id);
                match (director.process.is_none(), director.disk_stalls > 0) {
                    (true, false) => self.start(id),
                    (true, true) => self.restart(id),
                    (false, _) => {}
                }
            }
            Fault::WallClock(id, by_ms) => {
                let director = self.director(id);
                director.clock.jump(by_ms);
                let zero = director.clock.unix_ms_at_zero();
                if let Some(process) = &mut director.process {
                    process.set_unix_ms_at_zero(zero);
                }
            }
            Fault::DrainBackend(backend) => self.drain_backend(backend),
            Fault::BackendOff(backend) => self.switch_backend_off(backend),
            Fault::Reschedule(tcp, udp) => {
                self.plan.scheduling = Scheduling { tcp, udp, ..self.plan.scheduling };
                self.configure();
            }
            Fault::Reweight(backend, weight) => {
                self.plan.scheduling.weights[backend as usize] = weight;
                self.configure();
            }
            Fault::SlowDisk(id, max_us) => self.director(id).disk_us = max_us,
            Fault::FullDisk(id) => self.fill_disk(id, true),
            Fault::FailedWrite(id) => self.fail_writes(id, true),
            Fault::Flood(_) | Fault::StrayFlood(..) | Fault::Forge(_) => self.set_attack(n, true),
            Fault::Link(..) | Fault::GatewayDown | Fault::NewMac(_) => {
                self.begin_lan_fault(n, planned.fault);
            }
            Fault::PauseAll => {
                let now_us = self.queue.now_us();
                let running = self.directors.iter_mut().filter(|d| d.is_running());
                running.for_each(|director| director.frozen_since = Some(now_us));
                self.lan.gaps_us.clear();
            }
            Fault::TakeOver(id) => self.take_over(id),
            Fault::Revoke(id, token) => self.revoke(id, token),
            Fault::List(id, listed) => self.set_list(id, &listed),
            Fault::SetCopies(copies) => self.set_copies(copies),
            Fault::FailInMove(failure) => {
                self.shards.pending_failures.push((failure, planned.until_us))
            }
            Fault::FailReplicas(count, failure) => {
                self.fail_replicas(count, failure, planned.until_us)
            }
        }
        self.update_links();
        self.queue.at(planned.until_us, Event::FaultEnds(n));
    }

    /// Records the current time if `fault` is of a kind that keeps messages from reaching some directors.
    fn note_change(&mut self, fault: &Fault) {
        use Fault::{CutLink, Freeze, Link, OneWay, Partition, PauseAll};
        if matches!(
            fault,
            Partition(_) | OneWay(..) | CutLink(..) | Freeze(_) | Link(..) | PauseAll
        ) {
            self.changed_us = self.queue.now_us();
        }
    }

    /// Ends the fault with index `n` in the plan.
    pub(super) fn end_fault(&mut self, n: usize) {
        let planned = self.plan.faults[n].clone();
        self.note_change(&planned.fault);
        match planned.fault {
            Fault::Kill(id) | Fault::Crash(id) | Fault::Upgrade(id) => {
                if self.director(id).process.is_none() {
                    self.restart(id);
                }
            }
            Fault::Revert(id) if self.director(id).dead => self.director(id).disks.revert(),
            Fault::Freeze(id) => self.thaw(id),
            Fault::PauseAll => (1..=self.plan.directors).for_each(|id| self.resume_with_others(id)),
            Fault::GatewayDown => self.end_lan_fault(n),
            Fault::Partition(_) | Fault::OneWay(..) | Fault::CutLink(..) | Fault::Link(..) => {
                self.end_lan_fault(n);
                self.note_cut_pair(&planned);
                let freed = self.peers.restore(n as u64, self.queue.now_us());
                self.schedule_arrivals(freed);
            }
            Fault::DegradedPeerNetwork { .. } => self.peers.clear(n as u64),
            Fault::StallStream(..) => {
                let freed = self.peers.resume(n as u64, self.queue.now_us());
                self.schedule_arrivals(freed);
            }
            Fault::StallDisk(id) => self.stall_disk(id, false),
            Fault::DataLinkDown(_) => drop(self.data_links_down.remove(&n)),
            Fault::BackendOff(backend) => drop(self.dead_backends.off.remove(&backend)),
            Fault::Loss(_) => self.conditions.lost = self.plan.conditions.lost,
            Fault::Drain(id) => self.set_member_state(id, MemberState::Active),
            Fault::SlowDisk(id, _) => self.director(id).disk_us = DISK_US,
            Fault::FullDisk(id) => self.fill_disk(id, false),
            Fault::FailedWrite(id) => self.fail_writes(id, false),
            Fault::Flood(_) | Fault::StrayFlood(..) | Fault::Forge(_) => self.set_attack(n, false),
            _ => return,
        }
        self.update_links();
        self.record_event(None, TraceEvent::FaultEnds(planned.fault));
    }

    fn schedule_arrivals(&mut self, messages: Vec<InFlight>) {
        for (at_us, from, to, message) in messages {
            self.queue.at(at_us, Event::Message(from, to, message));
        }
    }

    /// Records a coverage point if a link was cut for long enough for a director to be declared down, but the directors
    /// at both ends stayed up because other directors received their heartbeats. Call this method before the link is
    /// restored.
    fn note_cut_pair(&mut self, planned: &PlannedFault) {
        let Fault::CutLink(a, b) = planned.fault else { return };
        let long = planned.until_us > planned.at_us + DECLARED_DOWN_US;
        let since = |id: u32| {
            let director = &self.directors[id as usize - 1];
            director.is_running() && director.started_us < planned.at_us
        };
        let up = |process: &Process| {
            let members = &process.cluster().members;
            [a, b].iter().all(|id| members.get(&DirectorId(*id)).is_some_and(|m| !m.down))
        };
        let others = self.directors.iter().filter(|d| d.is_running() && d.id != a && d.id != b);
        let mut others =
            others.filter_map(|d| d.process.as_deref()).filter(|p| p.store.has_quorum());
        let stayed_up = long && since(a) && since(b) && others.any(up);
        self.coverage.reach(CoveragePoint::CutPairStayedUp, u64::from(stayed_up));
    }

    pub(super) fn kill(&mut self, id: u32, death: Death) {
        self.note_dying_holder(id);
        let machine = death == Death::Machine;
        let boot_count = self.director(id).boot_count;
        let Some(process) = self.director(id).process.take() else { return };
        self.coverage.collect(&process);
        self.director(id).frozen_since = None;
        self.director(id).dead = machine;
        let mut known = Vec::new();
        let now_us = self.queue.now_us();
        let now_ms = self.director(id).clock.local_us(now_us) / 1_000;
        // Sessions from a SYN flood have no client.
        let has_client = |record: &SessionRecord| {
            !cluster::is_attacker(forwarding::canonical_ip(record.key.source().ip()))
        };
        process.table.inspection().for_each(now_ms, |record, acked| {
            if has_client(record) {
                known.push((record.clone(), acked));
            }
        });
        if death == Death::Process {
            let stored = known.iter().filter(|(record, acknowledged)| {
                *acknowledged && !self.is_outside(&process, &record.key)
            });
            let stored = stored.map(|(record, _)| (record.key, record.incarnation)).collect();
            self.director(id).stored = stored;
            let memory = || {
                process
                    .table
                    .restart()
                    .memory()
                    .try_clone_to_owned()
                    .expect("the descriptor can be duplicated")
            };
            self.director(id).memory = self.plan.keeps_memory.then(memory);
        }
        let mut witnessed = process.young.records();
        witnessed.retain(|(young, _)| {
            !known.iter().any(|(record, _)| witnesses::same_opening(record, young))
        });
        self.director(id).ended_us.insert(process.incarnation, now_us);
        known.retain(|(record, _)| !self.is_superseded(id, record));
        self.note_unreported_activity(id, &known);
        let open = |record: &SessionRecord| record.flags.established() && !record.flags.closing();
        let reused = known.iter().filter(|(record, _)| open(record) && self.is_reused(record));
        let reused = reused.count() as u64;
        self.coverage.reach(CoveragePoint::DeathAfterReuse, reused);
        self.note_lost_majorities(&process);
        self.check_death(id, death, known, &process);
        self.check_witness_death(id, witnessed);
        self.permit_claimed(id, Cause::Unregistered);
        self.working.remove(&id);
        let disks = self.director(id).disks.clone();
        if machine {
            let left = self.net.below(1 + disks.control.unsynced() as u64);
            let new_replica_id = self.plan.without != Some(Without::ReplicaIds);
            disks.lose_machine(left as usize, new_replica_id);
        } else {
            disks.lose_process()
        }
        self.peers.disconnect(id);
        let notice_us =
            if machine { BFD_DETECTION_US } else { self.net.between(1_000, GUARD_WITHDRAWAL_US) };
        self.queue.after(notice_us, Event::Withdrawn(id, boot_count));
    }

    fn freeze(&mut self, id: u32) {
        let now_us = self.queue.now_us();
        let director = self.director(id);
        if !director.is_running() {
            return;
        }
        director.frozen_since = Some(now_us);
        let boot_count = director.boot_count;
        self.queue.after(GUARD_TIMEOUT_US, Event::GuardCheck(id, boot_count));
        self.permit_claimed(id, Cause::Unregistered);
    }

    /// Withdraws the routes of a frozen process once the guard has waited too long for the process's heartbeat.
    pub(super) fn check_guard(&mut self, id: u32, boot_count: u32) {
        let now_us = self.queue.now_us();
        let director = self.director(id);
        let frozen = director.frozen_since.is_some_and(|at| now_us >= at + GUARD_TIMEOUT_US);
        if director.boot_count != boot_count || !frozen {
            return;
        }
        director.routes_withdrawn = true;
        self.queue.after(3_000, Event::Withdrawn(id, boot_count));
    }

    fn thaw(&mut self, id: u32) {
        let now_us = self.queue.now_us();
        let director = self.director(id);
        if director.frozen_since.is_none() || director.process.is_none() {
            return;
        }
        self.permit_stranded(id);
        let director = self.director(id);
        director.frozen_since = None;
        let local_us = director.clock.local_us(now_us);
        let was_withdrawn = std::mem::take(&mut director.routes_withdrawn);
        if was_withdrawn && let Some(process) = &mut director.process {
            process.on_routes_withdrawn(local_us);
        }
        self.turn_at(id, now_us);
        self.queue.after(0, Event::Work(id));
        self.wake_lan_thread(id, 0);
    }

    fn resume_with_others(&mut self, id: u32) {
        let now_us = self.queue.now_us();
        let director = self.director(id);
        let local_us = director.clock.local_us(now_us);
        director.process.iter_mut().for_each(|process| process.resume_with_others(local_us));
        self.oracle.parked.forget(id);
        self.thaw(id);
    }

    /// Submits an operator's command through any serving director. In LAN mode, submits it to every leader of the
    /// control group instead, so that both directors of a partitioned pair apply it.
    fn submit_command(&mut self, command: impl Fn(u64) -> ControlCommand) {
        let now_us = self.queue.now_us();
        let is_lan = self.plan.lan.is_some();
        for director in self.directors.iter_mut().filter(|d| d.is_running()) {
            let local_us = director.clock.local_us(now_us);
            let Some(process) = &mut director.process else { continue };
            if if is_lan { process.store.leads_control() } else { process.is_serving() } {
                let revision = process.cluster().revision;
                process.submit_command(local_us, command(revision));
                if !is_lan {
                    return;
                }
            }
        }
    }

    /// Sets a director's member state, as an operator would.
    fn set_member_state(&mut self, id: u32, state: MemberState) {
        let director = DirectorId(id);
        self.submit_command(|_| ControlCommand::SetState { director, state, force: None });
    }

    /// Returns all draining and drained directors to service, as an operator would.
    pub(super) fn undrain(&mut self) {
        let drains = |m: &Member| matches!(m.state, MemberState::Draining | MemberState::Drained);
        let served = self.directors.iter().filter_map(|d| d.process.as_deref());
        let mut serving = served.filter(|process| process.is_serving());
        let Some(cluster) = serving.next().map(|process| process.cluster().clone()) else { return };
        for member in cluster.members.values().filter(|m| drains(m)) {
            self.set_member_state(member.id.0, MemberState::Active);
        }
    }

    fn drain_backend(&mut self, backend: u32) {
        if self.draining.len() + 1 >= self.plan.backends as usize
            || self.draining.contains(&backend)
        {
            return;
        }
        self.draining.push(backend);
        // Include all backends that were drained earlier, because the commands for those drains may have been lost.
        let drain = BackendAdjustment { draining: Some(true), ..Default::default() };
        let GroupSpec { name: group, backends, .. } =
            cluster::spec(&self.plan, &self.draining).groups.remove(0);
        let drained = backends.into_iter().filter(|backend| backend.draining);
        let backends = drained.map(|backend| (backend.name, drain.clone())).collect();
        let edit = Edit::AdjustBackends { group, backends };
        self.submit_command(|revision| {
            let (user, director, message) = Default::default();
            let author = Author { user, sudo_user: None, director, time_s: 0 };
            let (edit, validated) = (edit.clone(), Some(revision));
            let new = NewEdit { edit, basis: None, validated, author, message, force: None };
            ControlCommand::Revision(RevisionCommand::Edit(Box::new(new)))
        });
    }

    /// Submits the current configuration, as an operator would.
    pub(super) fn configure(&mut self) {
        let spec = Box::new(cluster::spec(&self.plan, &self.draining));
        self.submit_command(|expected| ControlCommand::Configure {
            expected,
            spec: spec.clone(),
            force: None,
        });
    }
}
