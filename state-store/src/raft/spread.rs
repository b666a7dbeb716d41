//! Spreads the leadership of the session groups over their voters. A leader sends every entry to every other director,
//! so one director that led all groups would reach its limit long before the others.
//!
//! Each group has a *preferred leader*, which follows from the group's number and its voters. All replicas compute the
//! same result, so they need no coordination.

use std::time::Duration;

use crate::membership::MemberView;

/// The time for which the preferred leader must stay the same before it gets the leadership. A transfer interrupts the
/// group briefly, so it must not coincide with the recovery from a failure, and a failed transfer must not be repeated
/// soon.
const STABLE_FOR: Duration = Duration::from_secs(10);

/// The preferred leader of the group with this number, among the voters that are up and serving.
pub(super) fn preferred_leader(group: u16, members: &[MemberView], voters: &[u64]) -> Option<u64> {
    let eligible = members.iter().filter(|m| m.live && m.serving && voters.contains(&m.replica));
    let mut replicas: Vec<u64> = eligible.map(|m| m.replica).collect();
    replicas.sort_unstable();
    replicas.get(usize::from(group).checked_rem(replicas.len())?).copied()
}

/// Another replica that is the preferred leader, as the current leader sees it.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    pub replica: u64,
    /// The last index that the candidate has stored, or 0 if it does not respond.
    pub stored: u64,
}

/// Decides when a leader transfers its group to the preferred leader.
#[derive(Default)]
pub(super) struct Spread {
    /// The candidate, the current term, and the time since which both have been the same.
    waiting: Option<((u64, u64), Duration)>,
    /// The end of the leader's log at the previous call.
    previous_last: u64,
}

impl Spread {
    /// Whether a leadership transfer is pending.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Returns the replica that is to get the leadership now. `last` is the end of the leader's log in `term`. Call
    /// this function several times a second, without a candidate while no transfer is wanted.
    pub(super) fn poll(
        &mut self,
        candidate: Option<Candidate>,
        (term, last): (u64, u64),
        now: Duration,
    ) -> Option<u64> {
        let previous_last = std::mem::replace(&mut self.previous_last, last);
        let waiting = self.waiting.take();
        let Candidate { replica, stored } = candidate?;
        let unchanged = waiting.filter(|(known, _)| *known == (replica, term));
        let since = unchanged.map_or(now, |(_, since)| since);
        // A replica with a slow or stalled disk lacks entries that were appended before the previous call.
        if now.saturating_sub(since) >= STABLE_FOR && stored >= previous_last {
            return Some(replica);
        }
        self.waiting = Some(((replica, term), since));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups_led(members: &[MemberView], voters: &[u64]) -> Vec<usize> {
        let led = |m: &MemberView| {
            (0..16).filter(|g| preferred_leader(*g, members, voters) == Some(m.replica)).count()
        };
        members.iter().map(led).collect()
    }

    #[test]
    fn live_serving_voters_lead_equal_shares() {
        let mut members = [4, 1, 2, 3].map(|replica| MemberView {
            replica,
            live: true,
            serving: true,
            stopped: false,
            placed: true,
            domain: None,
        });
        assert_eq!(groups_led(&members, &[1, 2, 4]), [5, 6, 5, 0]);
        members[1].live = false;
        assert_eq!(groups_led(&members, &[1, 2, 4]), [8, 0, 8, 0]);
        members[2].serving = false;
        assert_eq!(groups_led(&members, &[1, 2, 4]), [16, 0, 0, 0]);
        assert_eq!(groups_led(&members, &[1, 2]), [0; 4]);
    }

    #[test]
    fn transfer_waits_for_a_stable_and_current_candidate() {
        let mut spread = Spread::default();
        let mut poll = |second, term, stored: Option<u64>| {
            let candidate = stored.map(|stored| Candidate { replica: 2, stored });
            spread.poll(candidate, (term, 50), Duration::from_secs(second))
        };
        assert_eq!(poll(0, 1, Some(50)), None);
        assert_eq!(poll(9, 1, None), None);
        assert_eq!(poll(10, 1, Some(50)), None, "the interruption restarts the wait");
        assert_eq!(poll(20, 2, Some(50)), None, "a new term restarts the wait");
        assert_eq!(poll(30, 2, Some(49)), None, "the candidate lags");
        assert_eq!(poll(31, 2, Some(50)), Some(2));
        assert_eq!(poll(32, 2, Some(50)), None, "a failed transfer is not repeated at once");
    }
}
