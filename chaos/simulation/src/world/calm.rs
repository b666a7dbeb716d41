//! Derives from a run's faults when the directors can agree on a backend, and when they may lose persistence entries.
//!
//! The cluster is *calm* while all running directors can exchange messages promptly and agree on the membership and on
//! the eligible backends. An *outage* is the time for which a director's daemon does not run.

use std::ops::Range;

use crate::plan::placement::Failure;
use crate::plan::{Fault, Plan};

/// The time that the cluster may take to become calm after a fault, in microseconds. It covers the detection of a
/// missed update (1 s), a failed copy of persistence entries (2 s) and the pause before the next copy (2 s).
const SETTLE_US: u64 = 5_000_000;

/// The periods of a run in which the guarantees about backends are limited. All times are in microseconds.
#[derive(Default)]
pub(super) struct Calm {
    /// The periods in which the cluster is not calm.
    unsettled: Vec<Range<u64>>,
    /// The periods in which an outage coincides with another director's outage, or with a fault of the network between
    /// directors. A restarting director may then find no director from which to copy the persistence entries.
    double_faults: Vec<Range<u64>>,
}

impl Calm {
    pub(super) fn new(plan: &Plan) -> Calm {
        let (mut unsettled, mut outages, mut network) = (Vec::new(), Vec::new(), Vec::new());
        let settling = |at_us: u64| at_us..at_us + SETTLE_US;
        for planned in &plan.faults {
            let whole = planned.at_us..planned.until_us + SETTLE_US;
            match planned.fault {
                Fault::Kill(id) | Fault::Crash(id) | Fault::Upgrade(id) => {
                    unsettled.extend([planned.at_us, planned.until_us].map(settling));
                    outages.push((id, whole));
                }
                Fault::Join(id) => {
                    unsettled.extend([0, planned.at_us].map(settling));
                    outages.push((id, 0..whole.end));
                }
                Fault::FullDisk(id) | Fault::FailedWrite(id) => {
                    unsettled.push(whole.clone());
                    outages.push((id, whole));
                }
                Fault::Freeze(_)
                | Fault::Partition(_)
                | Fault::OneWay(..)
                | Fault::CutLink(..)
                | Fault::DegradedPeerNetwork { .. }
                | Fault::Link(..)
                | Fault::PauseAll
                | Fault::FailInMove(Failure::Partition)
                | Fault::FailReplicas(_, Failure::Partition)
                | Fault::StallStream(..) => network.push(whole),
                // The failing directors are not known until the run selects them, so give each outage a distinct dummy
                // director ID.
                Fault::FailInMove(_) | Fault::FailReplicas(..) => {
                    let count =
                        if let Fault::FailReplicas(count, _) = planned.fault { count } else { 1 };
                    for _ in 0..count {
                        outages.push((u32::MAX - outages.len() as u32, whole.clone()));
                    }
                    unsettled.push(whole);
                }
                // Count a take-over as an outage of the other director, which restarts when it learns of the take-over.
                Fault::TakeOver(id) => {
                    let whole = planned.at_us..planned.at_us + 4 * SETTLE_US;
                    unsettled.push(whole.clone());
                    outages.push((3 - id, whole));
                }
                Fault::SlowDisk(..)
                | Fault::StallDisk(_)
                | Fault::DrainBackend(_)
                | Fault::BackendOff(_)
                | Fault::Flood(_)
                | Fault::StrayFlood(..) => {
                    unsettled.push(whole);
                }
                Fault::DataLinkDown(_)
                | Fault::GatewayDown
                | Fault::NewMac(_)
                | Fault::Rehash
                | Fault::Revert(_)
                | Fault::Revoke(..)
                | Fault::Loss(_)
                | Fault::Drain(_)
                | Fault::List(..)
                | Fault::WallClock(..)
                | Fault::Forge(_)
                | Fault::SetCopies(_)
                | Fault::Reschedule(..)
                | Fault::Reweight(..) => {}
            }
        }
        let mut double_faults = Vec::new();
        for (id, outage) in &outages {
            let of_others =
                outages.iter().filter(|(other, _)| other != id).map(|(_, period)| period);
            let overlaps = of_others.chain(&network);
            let overlaps =
                overlaps.map(|other| other.start.max(outage.start)..other.end.min(outage.end));
            double_faults.extend(overlaps.filter(|overlap| !overlap.is_empty()));
        }
        unsettled.extend(network);
        Calm { unsettled, double_faults }
    }

    /// The end of the calm period that contains `at_us`, or `at_us` itself if the cluster is not calm then.
    pub(super) fn calm_until(&self, at_us: u64) -> u64 {
        next_start(&self.unsettled, at_us)
    }

    /// The earliest time, from `at_us` on, at which persistence entries may be lost.
    pub(super) fn entries_kept_until(&self, at_us: u64) -> u64 {
        next_start(&self.double_faults, at_us)
    }
}

/// The earliest time, from `at_us` on, that lies in one of the periods.
fn next_start(periods: &[Range<u64>], at_us: u64) -> u64 {
    let remaining = periods.iter().filter(|period| period.end > at_us);
    remaining.map(|period| period.start.max(at_us)).min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000;

    #[test]
    fn only_double_fault_may_lose_entries() {
        let plan = Plan::scheduled(1, 3, 1, 0..60_000).during(10_000..30_000, Fault::Kill(1));
        let calm = Calm::new(&plan);
        assert_eq!([2, 12, 16].map(|at| calm.calm_until(at * S) / S), [10, 12, 30]);
        assert_eq!(calm.entries_kept_until(0), u64::MAX);
        for second in [Fault::Kill(2), Fault::CutLink(2, 3)] {
            let calm = Calm::new(&plan.clone().during(20_000..21_000, second));
            let kept_until = [0, 22, 26].map(|at| calm.entries_kept_until(at * S));
            assert_eq!(kept_until, [20 * S, 22 * S, u64::MAX]);
        }
    }
}
