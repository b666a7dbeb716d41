//! Checks the sessions that are lost when first their owner and then their last witness dies.
//!
//! A witness stores sessions only in memory. While it has contact with a quorum, it hands the sessions of dead
//! directors over to the replicated store. Without a quorum, the witness cannot hand sessions over, and they are lost
//! if the witness dies. That loss is permitted, unless the witness was in contact with a quorum for long enough to hand
//! the sessions over.

use std::collections::BTreeSet;

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{SessionLookup, SessionRecord, SessionSink};

use super::World;
use super::coverage::CoveragePoint;
use super::orphans::{PROMOTION_MS, may_be_connected};
use super::rules::Rule;
use crate::plan::forwarding;

/// Whether two records were opened by the same SYN.
pub(super) fn same_opening(a: &SessionRecord, b: &SessionRecord) -> bool {
    a.key == b.key && a.incarnation.isn == b.incarnation.isn
}

/// Returns the time, in milliseconds, that a witness had for handing a session over after the owner died at `ended_us`.
/// `contact_periods` lists the witness's periods of contact with the quorum.
fn handover_ms(ended_us: u64, contact_periods: &[(u64, u64)]) -> u64 {
    let overlap_us = |(from, until): &(u64, u64)| until.saturating_sub(ended_us.max(*from));
    contact_periods.iter().map(overlap_us).sum::<u64>() / 1_000
}

impl World {
    /// Checks the sessions that a dead director stored as a witness but did not have in its own session table. In
    /// `witnessed`, each session is paired with its owner and with a number that identifies the owner's process.
    pub(super) fn check_witness_death(
        &mut self,
        id: u32,
        witnessed: Vec<(SessionRecord, (DirectorId, u64))>,
    ) {
        let (used, established) = (self.hosts.sockets(), self.hosts.established());
        let quorum_ms = u64::from(self.quorum_for_ms());
        // The director is dead, so its last period of contact has ended too.
        let contact_periods = self.directors[id as usize - 1].contact_periods.clone();
        for (record, (owner, boot_count)) in witnessed {
            // If the owner's process is still running, the owner removed the session deliberately, because the session
            // had been displaced or had ended.
            let owner = self.directors.iter().find(|d| d.id == owner.0);
            let Some(ended_us) = owner.and_then(|d| d.ended_us.get(&boot_count)).copied() else {
                continue;
            };
            let flow = forwarding::encode_socket(record.key.source());
            // Also consult the client's own state, because the owner may have forwarded the SYN-ACK and died before it
            // updated the witness's record.
            let connected = may_be_connected(&record)
                || established.iter().any(|(_, socket)| *socket == record.key.source());
            let open =
                connected && !record.flags.closing() && record.idle_ms() < record.idle_limit_ms();
            let is_active = used.contains(&record.key.source())
                && self.oracle.is_latest_connection(flow, &record)
                && !self.is_superseded(id, &record);
            if !open || !is_active || self.opening_known_elsewhere(id, &record) {
                continue;
            }
            self.coverage.reach(CoveragePoint::LastWitnessDied, 1);
            let handover_ms = handover_ms(ended_us, &contact_periods);
            if handover_ms <= PROMOTION_MS.into() {
                self.permit_uncovered(flow, &BTreeSet::new());
            } else if record.flags.established() && quorum_ms > PROMOTION_MS.into() {
                let description = format!(
                    "witness {id} died after it had {handover_ms} ms to hand over {} (age {} ms)",
                    record.key, record.created_age_ms
                );
                self.violate(Rule::YoungSessionSurvives, description, Some(flow));
            }
        }
    }

    /// Whether another director, even a frozen one, has a session that was opened by the same SYN.
    fn opening_known_elsewhere(&self, id: u32, record: &SessionRecord) -> bool {
        let others = self.directors.iter().filter(|d| d.id != id && !d.dead);
        let mut processes = others.filter_map(|d| d.process.as_deref());
        processes.any(|process| {
            process.young.has_session_of_same_syn(record)
                || match process.table.find(&record.key) {
                    SessionLookup::Session(other) => same_opening(&other, record),
                    // The lookup is inconclusive, so assume that the director has the session.
                    SessionLookup::Inconclusive => true,
                    SessionLookup::NotFound => false,
                }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handover_time_counts_only_quorum_contact_after_owner_died() {
        let contact_periods = |periods: &[(u64, u64)]| {
            let us = |(from, until): &(u64, u64)| (from * 1_000_000, until * 1_000_000);
            handover_ms(5_000_000, &periods.iter().map(us).collect::<Vec<_>>())
        };
        assert_eq!(contact_periods(&[(1, 9)]), 4_000, "the time starts at the owner's death");
        assert_eq!(
            contact_periods(&[(8, 9)]),
            1_000,
            "the time starts when the witness reaches the quorum"
        );
        assert_eq!(contact_periods(&[(1, 4)]), 0, "contact ended before the owner died");
        assert_eq!(
            contact_periods(&[(1, 8), (9, 10), (14, 16)]),
            6_000,
            "periods of contact add up"
        );
    }
}
