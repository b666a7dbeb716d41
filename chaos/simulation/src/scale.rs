//! Measures how each director's work falls as more directors share the same number of sessions.
//!
//! Simulated clusters have few sessions, so most of their traffic consists of Raft heartbeats and polls. Each cluster
//! therefore runs twice, with different numbers of sessions. Subtracting one run from the other removes the fixed
//! traffic and gives the bytes per session.
//!
//! `holdfast-simulate scale` printed these figures for the average director and each session of the cluster. Bytes are
//! those sent and received, and include the overhead of Raft entries with one session each.
//!
//! ```text
//! directors  copies  share (largest)  records  against 3  bytes  against 3  other bytes a second
//! 3          3       100 %            4.94                3,140             79,000
//! 8          5       67 (69) %        2.93     0.59       2,309  0.74       126,000
//! 8          3       45 (49) %        2.15     0.44       1,318  0.42       126,000
//! 32         3       12 (16) %        0.59     0.12       350    0.11       185,000
//! ```

use holdfast_schema::config::SessionCopies;

use crate::plan::Plan;
use crate::world::World;
use crate::world::workload::Workload;

/// The number of connections in each of the two runs. The larger number nearly fills the session table of a simulated
/// director that stores every session.
const CONNECTIONS: [u32; 2] = [450, 900];

/// The work of the average director in a cluster with 64 shards.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The share of the replicated sessions that the director keeps.
    pub share: f64,
    /// The largest fraction of the replicated sessions that any one director keeps.
    pub max_share: f64,
    /// The number of records and updates that the director receives, divided by the cluster's number of sessions.
    pub records: f64,
    /// Like `records`, for the busiest director.
    pub max_records: f64,
    /// The additional bytes that the director sends and receives for each additional session in the cluster.
    pub bytes: f64,
    /// The bytes per second that do not depend on the number of sessions.
    pub fixed_bytes: f64,
}

impl Cost {
    /// The heading of a table of [`Cost::row`]s.
    pub const HEADING: &str =
        "share  largest  records  busiest  ratio   bytes  ratio  fixed bytes/s";

    /// Simulates a cluster without faults.
    pub fn measure(directors: u32, copies: SessionCopies) -> Result<Cost, String> {
        let run = |connections| {
            let plan = Plan::scheduled(1, directors, connections, 70_000..80_000);
            World::new(Plan { lips: 1, workers: 1, ..plan.placing(64, copies, &[]) }).measure()
        };
        Ok(Cost::between(&run(CONNECTIONS[0])?, &run(CONNECTIONS[1])?))
    }

    fn between(few: &Workload, many: &Workload) -> Cost {
        let (directors, sessions) = (many.shares.len() as f64, many.sessions as f64);
        // Count each byte twice, because both its sender and its recipient handle it.
        let handled = |run: &Workload| 2.0 * run.bytes as f64 / directors;
        let bytes = (handled(many) - handled(few)) / (sessions - few.sessions as f64);
        let records = many.records.iter().map(|records| *records as f64 / sessions);
        Cost {
            share: many.shares.iter().sum::<f64>() / directors,
            max_share: many.shares.iter().copied().fold(0.0, f64::max),
            records: records.clone().sum::<f64>() / directors,
            max_records: records.fold(0.0, f64::max),
            bytes,
            fixed_bytes: (handled(many) - bytes * sessions) / many.seconds,
        }
    }

    /// Formats the figures, and their ratios to those of `base`.
    pub fn row(&self, base: &Cost) -> String {
        let Cost { share, max_share, records, max_records, bytes, fixed_bytes } = self;
        format!(
            "{share:5.3} {max_share:8.3} {records:8.2} {max_records:8.2} {:6.3} {bytes:7.0} {:6.3} {fixed_bytes:14.0}",
            records / base.records,
            bytes / base.bytes
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_traffic_is_separated_from_sessions() {
        let run = |sessions: u64| Workload {
            sessions,
            seconds: 10.0,
            records: vec![sessions, 3 * sessions],
            bytes: 5_000 + 70 * sessions,
            shares: vec![0.5, 1.0],
        };
        let cost = Cost::between(&run(100), &run(200));
        assert_eq!((cost.bytes, cost.fixed_bytes), (70.0, 500.0));
        assert_eq!((cost.records, cost.max_records, cost.share), (2.0, 3.0, 0.75));
    }
}
