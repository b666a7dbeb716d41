//! Builds explicit fault schedules for tests.
//!
//! A randomly drawn plan may stop reaching a situation when the code changes. A schedule therefore lists its faults
//! explicitly, and leaves only traffic and timing to the seed. All times are in milliseconds.
//!
//! Schedules wait for commits. A test that needs duplicate or unregistered sessions uses `Plan::no_wait`, and one that
//! needs traffic at an isolated director uses `Plan::split_traffic`.

use std::ops::Range;

use super::{Fault, MS, Plan, PlannedFault};

impl Plan {
    /// Plans a short run without faults, in which `connections` connections begin during the period `ms`. The router
    /// does not use resilient hashing, so most flows move to another director whenever the routes change.
    ///
    /// Directors treat the start of the cluster like a planned change such as a join or drain. For about the first
    /// 12 s, they therefore never answer authoritatively that a session does not exist.
    pub fn scheduled(seed: u64, directors: u32, connections: u32, ms: Range<u64>) -> Plan {
        Plan {
            directors,
            founding: directors,
            connections,
            clients_from_us: ms.start * MS,
            heal_us: ms.end * MS,
            resilient: false,
            ..Plan::fault_free(seed)
        }
    }

    /// Plans a run in which a client's SYN, retransmitted SYN and ACK reach different directors. Many first SYNs or
    /// SYN-ACKs are lost, and during the retransmissions the router rehashes every millisecond. Then the rehashing
    /// stops, and each client stays at its current director. The cluster has five directors, but only three of them
    /// keep a copy of any given session before the session is replicated. The directors do not wait for commits, which
    /// would prevent the duplicate sessions.
    pub fn split_syns(seed: u64) -> Plan {
        let plan = Plan::scheduled(seed, 5, 150, 14_000..14_100)
            .during(14_000..14_100, Fault::Loss(200_000))
            .rehashing(15_000..15_110, 1);
        Plan { reuses_ports: false, ..plan.no_wait() }
    }

    /// Starts the cluster with the previous release, and upgrades directors 1, 2, ... at these times.
    #[must_use]
    pub fn upgrading(self, at_ms: impl IntoIterator<Item = u64>) -> Plan {
        let upgrade = |(id, at_ms)| PlannedFault {
            at_us: at_ms * MS,
            until_us: (at_ms + 400) * MS,
            fault: Fault::Upgrade(id),
        };
        self.with_upgrades((1..).zip(at_ms).map(upgrade).collect())
    }

    /// Adds a fault that lasts for the period `ms`.
    #[must_use]
    pub fn during(mut self, ms: Range<u64>, fault: Fault) -> Plan {
        self.faults.push(PlannedFault { at_us: ms.start * MS, until_us: ms.end * MS, fault });
        self
    }

    /// Adds a fault that lasts for `duration_ms` and repeats every `period_ms` during the period `ms`.
    #[must_use]
    pub fn repeating(
        self,
        ms: Range<u64>,
        (period_ms, duration_ms): (usize, u64),
        fault: &Fault,
    ) -> Plan {
        ms.step_by(period_ms)
            .fold(self, |plan, at| plan.during(at..at + duration_ms, fault.clone()))
    }

    /// Makes the router rehash all flows every `period_ms` during the period `ms`.
    #[must_use]
    pub fn rehashing(self, ms: Range<u64>, period_ms: usize) -> Plan {
        self.repeating(ms, (period_ms, 0), &Fault::Rehash)
    }
}
