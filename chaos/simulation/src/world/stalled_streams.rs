//! Decides whether a stalled stream between directors kept a young session from reaching its witnesses. A
//! *registration* is the message that gives a witness its copy of the session.
//!
//! The control stream from the session's director to the witness carries the registrations. The simulation permits the
//! loss of a young session after a stall of this stream, but of no other.
//!
//! An unprotected session may lack a copy if stalled streams affect all its witnesses. Each stream must have stalled
//! before the registration was due. The stream must also still be stalled, or have resumed too recently for the
//! registration to have arrived.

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
        let is_stalled =
            |witness: &u32| self.was_stalled((id, *witness, Stream::Control), deadline_us);
        !witnesses.is_empty() && witnesses.iter().take(2).all(is_stalled)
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
