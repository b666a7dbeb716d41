//! Runs the three phases of a simulation. In the *safety* phase, faults are injected while clients are served. In the
//! *liveness* phase, all faults have healed, and the cluster must recover and every connection must end. In the
//! *conservation* phase, all clients have left, and all session state must disappear.

use holdfast_schema::format::Format;
use holdfast_schema::session::{HALF_OPEN_LINGER_MS, TIME_WAIT_LINGER_MS};

use super::World;
use super::coverage::CoveragePoint;
use super::rules::Rule;
use super::trace_event::{PacketHeaders, TraceEvent};
use crate::director::Director;
use crate::director::process::Process;
use crate::plan::Fault;
use crate::plan::forwarding::encode_socket;

const S: u64 = 1_000_000;

/// The interval, in microseconds, between checks for the end of a phase.
const CHECK_INTERVAL_US: u64 = 500_000;

/// The time, in microseconds, within which all directors must return to service.
const CONVERGE_US: u64 = 30 * S;

/// The longest time, in microseconds, for which an isolation outlasts its cause.
const LONGEST_ISOLATION_US: u64 = 64 * S;

/// The extra time, in microseconds, that the removal of all sessions may take after the longest session timeout. It
/// allows for sessions that the replicated store has not confirmed, for sessions whose first expiry was cancelled, and
/// for the periodic pass over the session table.
const SETTLE_US: u64 = 30 * S;

impl World {
    /// Runs all phases. Stops early if a rule is broken.
    pub fn run(&mut self) {
        self.serve_clients();
        if self.violations.is_empty() && self.plan.steady.is_none() {
            self.conservation();
        }
        self.collect_coverage();
    }

    /// Like [`World::run`], but ends when the last client has left, without waiting for all sessions to expire.
    pub fn run_while_clients_remain(&mut self) {
        self.serve_clients();
        self.collect_coverage();
    }

    /// Like [`World::run_while_clients_remain`], for a plan without steady traffic. For each TCP connection that was
    /// established at `at_us`, returns the director that had forwarded its client's last packet.
    pub fn run_and_list_forwarders(&mut self, at_us: u64) -> Vec<u32> {
        self.begin();
        self.run_until(at_us, |_| false);
        let flows = self.hosts.established().into_iter().map(|(_, client)| encode_socket(client));
        let forwarders =
            flows.filter_map(|flow| self.paths.forwarders.get(&flow).copied()).collect();
        self.safety_and_liveness();
        self.collect_coverage();
        forwarders
    }

    fn serve_clients(&mut self) {
        if let Some(steady) = self.plan.steady {
            return self.run_steady(steady);
        }
        self.begin();
        self.safety_and_liveness();
    }

    fn safety_and_liveness(&mut self) {
        self.safety();
        if self.violations.is_empty() {
            self.liveness();
        }
    }

    /// Runs until `done` returns true, a rule is broken, or `until_us` is reached. Returns false in the last case.
    pub(super) fn run_until(
        &mut self,
        until_us: u64,
        mut done: impl FnMut(&mut World) -> bool,
    ) -> bool {
        loop {
            let next_us = (self.queue.now_us() + CHECK_INTERVAL_US).min(until_us);
            while self.violations.is_empty() && self.step(next_us) {}
            self.revoke_permitted_losses();
            self.note_unusable_peers();
            self.check_placement();
            if !self.violations.is_empty() || done(self) {
                return true;
            }
            if next_us >= until_us {
                return false;
            }
        }
    }

    fn safety(&mut self) {
        self.record_event(None, TraceEvent::Phase("safety: things go wrong"));
        self.run_until(self.plan.heal_us, |_| false);
    }

    fn liveness(&mut self) {
        self.record_event(None, TraceEvent::Phase("liveness: everything heals"));
        // Start the directors that have not joined yet.
        for id in 1..=self.plan.directors {
            if self.director(id).process.is_none() {
                self.start(id);
            }
        }
        self.healed = true;
        let until_us = self.queue.now_us() + 3 * CONVERGE_US;
        if self.unwanted_director().is_some()
            && !self.run_until(until_us, |world| world.unwanted_director().is_none())
        {
            let description = format!("director {:?} is not removed", self.unwanted_director());
            return self.violate(Rule::Removal, description, None);
        }
        let until_us = self.queue.now_us() + CONVERGE_US;
        let all_serve = |world: &mut World| {
            world.undrain();
            let mut members = world.directors.iter().filter(|d| !d.is_removed);
            members.all(|d| d.process.as_ref().is_some_and(|p| p.is_serving()))
        };
        // A director whose links have flapped stays isolated on purpose.
        let served = self.run_until(until_us, all_serve)
            || self.processes().any(|(_, process)| process.protection().is_isolated)
                && self.run_until(until_us + LONGEST_ISOLATION_US, all_serve);
        if !served {
            let stage = |process: &Process| match process.store.caught_up() {
                Ok(()) => process.announcer.stage().name().to_owned(),
                Err(reason) => format!("{}, {reason}", process.announcer.stage().name()),
            };
            let stages: Vec<_> =
                self.directors.iter().filter_map(|d| d.process.as_deref()).map(stage).collect();
            self.violate(
                Rule::Liveness,
                format!("not all directors are serving: {stages:?}"),
                None,
            );
            return;
        }
        let upgrades = self.plan.faults.iter().any(|p| matches!(p.fault, Fault::Upgrade(_)));
        if upgrades && !self.await_newest_format() {
            return;
        }
        if self.plan.lan.is_some() {
            let until_us = self.queue.now_us() + CONVERGE_US;
            if !self.run_until(until_us, |world| world.lan_disagreement().is_none()) {
                return self.violate(
                    Rule::OneHolder,
                    self.lan_disagreement().unwrap_or_default(),
                    None,
                );
            }
        }
        let until_us = self.queue.now_us() + CONVERGE_US;
        if self.surviving_token().is_some()
            && !self.run_until(until_us, |world| world.surviving_token().is_none())
        {
            return self.violate(Rule::Revoked, self.surviving_token().unwrap_or_default(), None);
        }
        if self.plan.placement.is_some() {
            let until_us = self.queue.now_us() + CONVERGE_US;
            let converged = self.run_until(until_us, |world| {
                world.undrain();
                world.placement_problem().is_none()
            });
            if !converged {
                return self.violate(
                    Rule::Placement,
                    self.placement_problem().unwrap_or_default(),
                    None,
                );
            }
        }
        // Clients finish on their own. A client that gets no response reports a timeout or a stall.
        let until_us = self.queue.now_us() + 2 * self.plan.stall_timeout_us();
        self.run_until(until_us, |world| world.hosts.all_closed());
        if self.violations.is_empty() && !self.hosts.all_closed() {
            self.finish_clients();
            let until_us = self.queue.now_us() + self.plan.stall_timeout_us();
            let gone = self.run_until(until_us, |world| world.hosts.all_closed());
            if let (false, Some((_, description))) = (gone, self.hosts.open().first()) {
                let description = description.clone();
                self.violate(
                    Rule::Liveness,
                    format!("a client connection did not end: {description}"),
                    None,
                );
            }
        }
    }

    /// Waits until the cluster has switched to the newest data format, and returns whether it did. All directors now
    /// run the current software release, so the switch must happen soon.
    fn await_newest_format(&mut self) -> bool {
        let format = |d: &Director| d.process.as_ref().map(|p| p.cluster().format);
        let newest = |d: &Director| format(d) == Some(Format::NEWEST);
        let until_us = self.queue.now_us() + CONVERGE_US;
        let upgraded = self.run_until(until_us, |world| world.directors.iter().all(newest));
        if !upgraded {
            let formats: Vec<_> = self.directors.iter().filter_map(format).collect();
            let description =
                format!("all directors are upgraded, but still use the formats {formats:?}");
            self.violate(Rule::Liveness, description, None);
        }
        let upgraded = upgraded && self.violations.is_empty();
        self.coverage.reach(CoveragePoint::NewFormat, u64::from(upgraded));
        upgraded
    }

    fn conservation(&mut self) {
        self.record_event(None, TraceEvent::Phase("conservation: all clients have left"));
        let linger_ms = HALF_OPEN_LINGER_MS.max(TIME_WAIT_LINGER_MS).max(self.plan.idle_timeout_ms);
        let until_us = self.queue.now_us() + 2 * u64::from(linger_ms) * 1_000 + SETTLE_US;
        if self.run_until(until_us, |world| world.remaining_state().is_empty()) {
            return;
        }
        let mut remaining_state = self.remaining_state();
        let mut flow = self.lost_packets().next().and_then(|(_, packet)| self.flow_of(packet));
        for (id, process) in self.processes() {
            let now_ms =
                self.directors[id as usize - 1].clock.local_us(self.queue.now_us()) / 1_000;
            process.table.inspection().for_each(now_ms, |record, _| {
                remaining_state.extend(flow.is_none().then(|| format!("the first is {record:?}")));
                flow.get_or_insert(super::losses::client(record));
            });
        }
        self.violate(Rule::Conservation, remaining_state.join("; "), flow);
    }

    /// Describes the session state that remains on any director.
    fn remaining_state(&self) -> Vec<String> {
        let mut remaining_state = Vec::new();
        for director in &self.directors {
            let Some(process) = &director.process else { continue };
            for (count, description) in process.remaining_state() {
                remaining_state.push(format!("director {} has {count} {description}", director.id));
            }
        }
        let lost = self
            .lost_packets()
            .filter_map(|(id, packet)| Some((id, PacketHeaders::parse(packet)?)));
        remaining_state
            .extend(lost.map(|(id, at)| format!("director {id} lost a parked packet: {at}")));
        remaining_state
    }

    /// Returns the packets that a director parked (held back while it looked for their session) and then neither sent
    /// nor dropped. Directors that still report parked packets are skipped, because they may yet release them.
    fn lost_packets(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let is_idle = |d: &&Director| d.process.as_ref().is_some_and(|p| p.parked() == 0);
        let directors = self.directors.iter().filter(is_idle);
        directors.flat_map(|d| self.oracle.parked.at(d.id).map(|packet| (d.id, packet)))
    }

    fn collect_coverage(&mut self) {
        let World { directors, coverage, peers, hosts, .. } = self;
        coverage.reach(CoveragePoint::Past4Gib, hosts.past_4_gib());
        coverage.reach(CoveragePoint::MessageReordered, peers.events.reordered);
        coverage.reach(CoveragePoint::StreamDelayed, peers.events.delayed);
        for director in directors {
            director.process.iter().for_each(|process| coverage.collect(process));
            // A shard (a Raft group that stores sessions) starts in generation 1, so a higher generation means that it
            // was re-created.
            let recreated = director.disks.identity.borrow().generations.iter().any(|g| *g > 1);
            coverage.reach(CoveragePoint::ShardRecreated, u64::from(recreated));
        }
    }

    /// Returns the number of connections that were started and the number that were established.
    pub fn connections(&self) -> (u64, u64) {
        self.hosts.counts()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    #[test]
    fn session_state_is_listed_as_remaining_until_it_expires() {
        let mut world = World::new(Plan::fault_free(1));
        world.begin();
        while world.step(12 * S) {}
        let named = |world: &World, description: &str| {
            world.remaining_state().iter().any(|r| r.ends_with(description))
        };
        for description in [" sessions", " sessions in the store", " witness entries"] {
            assert!(named(&world, description), "{description}: {:?}", world.remaining_state());
        }
        let leftovers =
            world.directors[0].process.as_ref().unwrap().table.inspection().held_resources();
        let sessions = world.directors[0].process.as_ref().unwrap().table.stats().sessions;
        assert!(leftovers.ports > 0 && leftovers.keys >= u64::from(sessions), "{leftovers:?}");
        assert_eq!(leftovers.lost_slots, 0);
        world.safety();
        world.liveness();
        world.conservation();
        assert!(
            world.violations.is_empty() && world.remaining_state().is_empty(),
            "{:?}",
            world.remaining_state()
        );
    }
}
