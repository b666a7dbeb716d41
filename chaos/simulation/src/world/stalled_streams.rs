//! Decides whether a stalled stream between directors kept a young session from reaching its witnesses. A
//! *registration* is the message that gives a witness its copy of the session.
//!
//! A stall of either of two streams can prevent a registration. The first is the control stream from the session's
//! director to the witness, which carries the registrations. The second is the Raft leader's log stream to a witness
//! that has restarted. A restarted director sends no heartbeats until it has received the log entry that records its
//! start. If that entry is delayed, the director is declared down and receives no more registrations. The simulation
//! permits the loss of a young session after a stall of these two streams, but of no other.
//!
//! An unprotected session may lack a copy if stalled streams affect all its witnesses. Each stream must have stalled
//! before the registration was due. The stream must also still be stalled, or have resumed too recently for the
//! registration to have arrived.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::SessionRecord;
use holdfast_state_store::witness::bucket_of;

use super::World;
use super::orphans::REGISTRATION_MS;
use crate::director::process::Process;
use crate::plan::Stream;

/// The time, in microseconds, that a session may take to reach its witnesses.
const REGISTRATION_US: u64 = REGISTRATION_MS * 1_000;

impl World {
    /// Whether stalled streams kept a session from all its witnesses. The session belongs to director `id`, whose
    /// process has just ended.
    pub(super) fn witnesses_are_stalled(
        &self,
        id: u32,
        process: &Process,
        record: &SessionRecord,
    ) -> bool {
        let now_us = self.queue.now_us();
        let age_us = u64::from(record.created_age_ms) * 1_000;
        let deadline_us = now_us.saturating_sub(age_us) + REGISTRATION_US;
        let local_us = self.directors[id as usize - 1].clock.local_us(now_us);
        let bucket = bucket_of(process.cluster(), &record.key);
        let witnesses = process.young.witnesses_of(local_us / 1_000, bucket);
        let witnesses: Vec<u32> =
            witnesses.iter().map(|witness| witness.0).filter(|witness| *witness != id).collect();
        let unrecorded = |witness: u32| self.is_start_unrecorded(witness, process, deadline_us);
        let control_stalled =
            |witness: u32| self.was_stalled((id, witness, Stream::Control), deadline_us);
        match witnesses.is_empty() {
            // No witness was available. Any other director could have been one, so the loss is permitted only if the
            // start of every other director was still unrecorded.
            true => (1..=self.plan.directors).filter(|other| *other != id).all(unrecorded),
            false => witnesses
                .into_iter()
                .take(2)
                .all(|witness| control_stalled(witness) || unrecorded(witness)),
        }
    }

    /// Whether a witness received no registrations because the log entry that records its start is stalled or has only
    /// just arrived. `process` sent the registrations and has just ended. A sender stops sending registrations only
    /// once it sees that the witness has been declared down.
    fn is_start_unrecorded(&self, witness: u32, process: &Process, deadline_us: u64) -> bool {
        let Some(leader) = process.store.control_leader() else { return false };
        let stream = (leader.0, witness, Stream::Log);
        let members = &process.cluster().members;
        let waited = match self.directors[witness as usize - 1].recorded_us {
            None => members.get(&DirectorId(witness)).is_some_and(|m| m.down),
            // If the entry arrived before the stream resumed, the stall did not delay the entry.
            Some(recorded_us) => {
                let resumed_us = self.peers.stall_period(stream).and_then(|(_, until_us)| until_us);
                resumed_us.is_some_and(|resumed_us| resumed_us <= recorded_us)
            }
        };
        waited && self.was_stalled(stream, deadline_us)
    }

    /// Whether a stream stalled before the registration deadline `deadline_us`, and is still stalled or has just
    /// resumed.
    fn was_stalled(&self, stream: (u32, u32, Stream), deadline_us: u64) -> bool {
        let now_us = self.queue.now_us();
        self.peers.stall_period(stream).is_some_and(|(from_us, until_us)| {
            from_us < deadline_us
                && until_us.is_none_or(|until_us| now_us < until_us + REGISTRATION_US)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::orphans::Death;
    use super::*;
    use crate::director::Director;
    use crate::plan::{Fault, Plan, PlannedFault};
    use crate::world::coverage::CoveragePoint;

    const S: u64 = 1_000_000;

    /// Injects these faults and then kills the first of two directors, once for each of four seeds. Returns the number
    /// of young sessions that could not be registered, and asserts that no other session is lost. The directors do not
    /// wait for commits, which use no stream.
    fn unregistered(faults: &[(u64, u64, Fault)], death_us: u64) -> u64 {
        let two =
            (1..).map(Plan::fault_free).filter(|plan| plan.directors == 2 && plan.founding == 2);
        let unregistered = two.take(4).map(|plan| {
            let planned = |(at_us, until_us, fault): &(u64, u64, Fault)| PlannedFault {
                at_us: *at_us,
                until_us: *until_us,
                fault: fault.clone(),
            };
            let faults = faults.iter().map(planned).collect();
            let mut world =
                World::new(Plan { faults, replicate_after_ms: 20_000, ..plan.no_wait() });
            world.begin();
            while world.step(death_us) {}
            world.kill(1, Death::Process);
            assert!(world.violations.is_empty(), "{:?}", world.violations);
            world.coverage.count(CoveragePoint::WitnessesStalled)
        });
        unregistered.sum()
    }

    #[test]
    fn stalled_control_stream_prevents_registration() {
        let stall = |until_us, stream| [(12 * S, until_us, Fault::StallStream(1, 2, stream))];
        assert!(unregistered(&stall(20 * S, Stream::Control), 14 * S) > 0);
        assert_eq!(unregistered(&stall(13 * S, Stream::Control), 14 * S), 0, "the stall has ended");
        assert_eq!(
            unregistered(&stall(20 * S, Stream::Log), 14 * S),
            0,
            "registrations use another stream"
        );
    }

    #[test]
    fn restarted_director_is_not_a_witness_until_its_start_is_recorded() {
        let restart = (12 * S, 13 * S, Fault::Kill(2));
        let stall = (12 * S, 20 * S, Fault::StallStream(1, 2, Stream::Log));
        assert!(unregistered(&[restart.clone(), stall], 18 * S) > 0);
        assert_eq!(unregistered(&[restart], 18 * S), 0, "the start is recorded");
    }

    /// Restarts a follower in a cluster of three directors at 12 s, and stalls one log stream to that follower until
    /// 17 s. The stream comes from the leader if `of_leader` is true, and from the third director otherwise. Returns
    /// a function that runs until `now_us`, and calls `is_start_unrecorded` for the follower as if the leader died.
    fn restart_follower(of_leader: bool) -> impl FnMut(u64) -> bool {
        let three = |plan: &Plan| plan.directors == 3 && plan.founding == 3;
        let mut world = World::new(
            (1..).map(Plan::fault_free).find(three).expect("some seed has three directors"),
        );
        world.begin();
        while world.step(12 * S) {}
        let leads = |d: &&Director| d.process.as_deref().is_some_and(|p| p.store.leads_control());
        let leader = world.directors.iter().find(leads).expect("the control group has a leader").id;
        let others: Vec<u32> = (1..=3).filter(|id| *id != leader).collect();
        let (witness, third) = (others[0], others[1]);
        let from = if of_leader { leader } else { third };
        let fault = Fault::StallStream(from, witness, Stream::Log);
        world.plan.faults.push(PlannedFault { at_us: 12 * S, until_us: 17 * S, fault });
        world.begin_fault(0);
        world.kill(witness, Death::Process);
        world.start(witness);
        move |now_us| {
            while world.step(now_us) {}
            let process = world.directors[leader as usize - 1]
                .process
                .as_deref()
                .expect("the director is running");
            world.is_start_unrecorded(witness, process, now_us)
        }
    }

    #[test]
    fn restart_is_recorded_late_only_if_the_leaders_log_stream_stalls() {
        let mut unrecorded = restart_follower(true);
        assert!(!unrecorded(14 * S), "the follower is not declared down yet");
        assert!(unrecorded(17 * S - S / 2));
        assert!(unrecorded(17 * S + S / 4), "the entry has only just arrived");
        assert!(!unrecorded(18 * S), "there has been time to register since the stream resumed");
        let mut unrecorded = restart_follower(false);
        for now_us in [14 * S, 17 * S - S / 2, 17 * S + S / 4] {
            assert!(!unrecorded(now_us), "the stalled stream does not come from the leader");
        }
    }

    #[test]
    fn stall_that_begins_after_registration_deadline_is_ignored() {
        let mut world = World::new(Plan::fault_free(1));
        let stream = (1, 2, Stream::Control);
        world.peers.stall(0, 3 * S, stream);
        assert!(world.was_stalled(stream, 3 * S + 1));
        assert!(!world.was_stalled(stream, 3 * S));
        assert!(
            !world.was_stalled((2, 1, Stream::Control), 3 * S + 1),
            "the opposite direction is not stalled"
        );
        assert!(
            !world.was_stalled((1, 2, Stream::Log), 3 * S + 1),
            "the log stream is not stalled"
        );
    }
}
