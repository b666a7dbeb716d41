//! Measures how many sessions each director keeps, and how many records and bytes it receives for them.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::World;

/// Nearly all sessions have expired this many microseconds after the last connection started.
const EXPIRY_US: u64 = 90_000_000;

/// The work of all directors, from the first connection until the sessions have expired.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The number of connections.
    pub sessions: u64,
    /// The duration, in seconds.
    pub seconds: f64,
    /// For each director, the records and updates that it received as a witness, replica or subscriber.
    pub records: Vec<u64>,
    /// The total size of all Raft, subscription, registration and query messages.
    pub bytes: u64,
    /// For each director, its share of the replicated sessions when the last connection began.
    pub shares: Vec<f64>,
}

impl World {
    /// Runs a plan without faults and measures the work. Fails if a rule is broken or if the placement has not
    /// converged when the clients start.
    pub fn measure(mut self) -> Result<Workload, String> {
        self.begin();
        self.run_until(self.plan.clients_from_us, |_| false);
        if let Some(problem) = self.placement_problem() {
            return Err(format!("the placement has not converged: {problem}"));
        }
        self.message_bytes = Some(0);
        self.run_until(self.plan.heal_us, |_| false);
        let shares = self.shares();
        self.healed = true;
        self.run_until(self.plan.heal_us + EXPIRY_US, |_| false);
        if let Some(violation) = self.violations.first() {
            return Err(violation.to_string());
        }
        let records = self.processes().map(|(_, process)| {
            process.store_events.changes.load(Ordering::Relaxed) + process.young.received
        });
        Ok(Workload {
            sessions: self.connections().0,
            seconds: (self.now_us() - self.plan.clients_from_us) as f64 / 1e6,
            records: records.collect(),
            bytes: self.message_bytes.unwrap_or(0),
            shares,
        })
    }

    fn shares(&self) -> Vec<f64> {
        let (mut all, mut counts) = (BTreeSet::new(), vec![0.0; self.directors.len()]);
        for (id, process) in self.processes() {
            process.table.inspection().for_each(0, |record, acknowledged| {
                if acknowledged {
                    all.insert(record.incarnation);
                    counts[id as usize - 1] += 1.0;
                }
            });
        }
        counts.into_iter().map(|count| count / all.len() as f64).collect()
    }
}
