//! Sessions that are lost when their last witness dies after their owner.
//!
//! A witness stores sessions only in memory. With a quorum, it hands the sessions of dead directors to their shards.
//! Without one it cannot, and they are lost if it dies. That loss is permitted, unless the witness had time to prevent
//! it.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{Known, SessionRecord, SessionSink};

use super::World;
use super::excuses::Cause;
use super::marks::Mark;
use super::orphans::{PROMOTION_MS, may_be_connected};
use super::rules::Rule;
use crate::plan::way;

/// Whether two records were opened by the same SYN.
pub(super) fn same_opening(a: &SessionRecord, b: &SessionRecord) -> bool {
    a.key == b.key && a.incarnation.isn == b.incarnation.isn
}

/// For how long (ms) after the owner ended a witness could have handed a session over. `heard` lists the witness's
/// periods of contact with the quorum.
fn had_ms(ended_us: u64, heard: &[(u64, u64)]) -> u64 {
    let had_us = |(from, until): &(u64, u64)| until.saturating_sub(ended_us.max(*from));
    heard.iter().map(had_us).sum::<u64>() / 1_000
}

impl World {
    /// Checks the sessions that a dead director stored as a witness but did not have in its table. Each comes with the
    /// director and incarnation that registered it.
    pub(super) fn judge_home(&mut self, id: u32, kept: Vec<(SessionRecord, (DirectorId, u64))>) {
        let used = self.hosts.sockets();
        let quorum_ms = u64::from(self.quorum_for_ms());
        // The director is dead, so its last period of contact has ended too.
        let heard = self.directors[id as usize - 1].heard.clone();
        for (record, (owner, life)) in kept {
            // If the owner still runs, it dropped the session itself: the session was displaced or had ended.
            let owner = self.directors.iter().find(|d| d.id == owner.0);
            let Some(ended_us) = owner.and_then(|d| d.ended_us.get(&life)).copied() else {
                continue;
            };
            let flow = way::number(record.key.source());
            let open = may_be_connected(&record)
                && !record.flags.closing()
                && record.idle_ms() < record.idle_limit_ms();
            let goes_on = used.contains(&record.key.source())
                && self.oracle.is_of_latest(flow, &record)
                && !self.is_over(id, &record);
            if !open || !goes_on || self.opening_known_elsewhere(id, &record) {
                continue;
            }
            self.marks.reach(Mark::LastHomeDied, 1);
            let had_ms = had_ms(ended_us, &heard);
            if had_ms <= PROMOTION_MS.into() {
                self.excuses.grant(flow, Cause::Orphaned);
            } else if record.flags.established() && quorum_ms > PROMOTION_MS.into() {
                let what = format!(
                    "witness {id} died after it had {had_ms} ms to hand over {} (age {} ms)",
                    record.key, record.created_age_ms
                );
                self.violate(Rule::Young, what, Some(flow));
            }
        }
    }

    /// Whether another director, even a frozen one, has a session that was opened by the same SYN.
    fn opening_known_elsewhere(&self, id: u32, record: &SessionRecord) -> bool {
        let now_us = self.queue.now_us();
        let others = self.directors.iter().filter(|d| d.id != id && !d.dead);
        let mut processes = others.filter_map(|d| d.process.as_deref().map(|p| (d, p)));
        processes.any(|(director, process)| {
            let local_ms = director.clock.local_us(now_us) / 1_000;
            process.young.keeps_opening(local_ms, process.cluster(), record)
                || match process.table.find(&record.key) {
                    Known::Session(other) => same_opening(&other, record),
                    // The lookup is inconclusive, so assume that the director has the session.
                    Known::Unsure => true,
                    Known::Nobody => false,
                }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handover_time_needs_quorum_and_dead_owner() {
        let heard = |spells: &[(u64, u64)]| {
            let us = |(from, until): &(u64, u64)| (from * 1_000_000, until * 1_000_000);
            had_ms(5_000_000, &spells.iter().map(us).collect::<Vec<_>>())
        };
        assert_eq!(heard(&[(1, 9)]), 4_000, "counted from the owner's death");
        assert_eq!(heard(&[(8, 9)]), 1_000, "counted from contact with the quorum");
        assert_eq!(heard(&[(1, 4)]), 0, "contact ended before the owner died");
        assert_eq!(heard(&[(1, 8), (9, 10), (14, 16)]), 6_000, "periods of contact add up");
    }
}
