//! Derives the bounds on route moves and stalls from the timers, and compares measurements with them. All times are in
//! milliseconds.
//!
//! A sender at most doubles its interval with each retransmission. In the worst case, a retransmission is lost at the
//! very end of an outage of length T. The stall then lasts 2 T plus the sender's first interval. A machine pause of
//! length P adds to T, so it can delay a route's move by P and prolong a stall by 2 P.
//!
//! With the default timers, the bounds are as follows. A flood adds 300 ms to the bound on stalls.
//!
//! | step | detection | routes | 99th percentile of stalls |
//! |---|---|---|---|
//! | planned changes, `reshuffle` | no outage | | 300 |
//! | `kill-daemon`, `damage-log` | 100, in which the kernel ends the process | 200 | 700 |
//! | `hang-daemon`, `freeze-follower` | 250 | 350 | 1,000 |
//! | `lose-machine` | 300 | 400 | 1,100 |
//! | `lose-machine` on a LAN | 350 | 450 | 1,200 |
//!
//! Steps without a case in `Timers::routes_bound`, and crashes that leave no director, have no bound. A connection
//! still counts as lost after 10 s of silence (`kill-all`: 40 s). The time to connect does not count as a stall,
//! because a single lost SYN costs a second.
//!
//! `holdfast-chaos single-failures` allows up to 400 ms for detection, and 1,500 ms for the longest stall.
//! `holdfast-chaos failover` permits stalls of only 300 ms if the director's machine keeps running, because all
//! connections of that test use the fast lane.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::steps::StepName;
use crate::lab::Plan;
use crate::pauses::{AFTERMATH_MS, Pauses};
use crate::workload::record::Record;
use crate::workload::udp;

/// The first retransmission interval of the slowest sender, the UDP client, plus 50 ms for late timers. TCP's first
/// interval is about 210 ms.
const RETRY_MS: u64 = udp::EVERY_MS + 50;
/// The time from the detection of a failure until the router has changed its routes.
const REACTION_MS: u64 = 100;
/// The time in which the kernel ends a killed daemon's threads, and removes the guard's device.
const EXIT_MS: u64 = 100;
/// Three intervals of BFD.
const BFD_MS: u64 = 300;

/// The settings on which the detection of a failure depends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timers {
    /// The directors' `guard-timeout`.
    pub guard_timeout_ms: u64,
    /// Whether the lab is a plain LAN.
    pub is_lan: bool,
}

impl Timers {
    /// The default timers with BGP.
    pub const DEFAULT: Timers = Timers { guard_timeout_ms: 200, is_lan: false };

    /// The timers of a lab.
    pub fn of(plan: &Plan) -> Timers {
        Timers { guard_timeout_ms: plan.guard_timeout_ms().into(), is_lan: plan.topology.is_lan() }
    }

    /// The bound on the time from a crash until the routes have moved.
    pub fn routes_bound(self, step: StepName) -> Option<u64> {
        let detection = match step {
            _ if step.is_kill_daemon() => EXIT_MS,
            StepName::DamageLog => EXIT_MS,
            // The guard may detect a hang up to a quarter of `guard-timeout` late.
            StepName::HangDaemon | StepName::FreezeFollower => self.guard_timeout_ms * 5 / 4,
            // On a LAN, peers detect the loss within 350 ms in any format, plus the amount by which `guard-timeout` exceeds 200 ms.
            StepName::LoseMachine if self.is_lan => self.guard_timeout_ms.max(200) + 150,
            StepName::LoseMachine | StepName::LoseRack => BFD_MS,
            _ if step.breaks_path() => BFD_MS,
            _ => return None,
        };
        Some(detection + REACTION_MS)
    }

    /// The bound on the 99th percentile of a step's stalls.
    pub fn stall_bound(self, step: StepName) -> Option<u64> {
        let has_no_outage = step.is_planned() || step == StepName::Reshuffle;
        let outage = if has_no_outage { 0 } else { self.routes_bound(step)? };
        // Allow one more retransmission during a flood. A flooded director queries its peers for only a sample of
        // unknown packets, so it may drop the first packet of a connection that has moved.
        Some(stall_after(outage) + if step.floods().is_empty() { 0 } else { RETRY_MS })
    }
}

/// The longest stall that an outage causes.
pub const fn stall_after(outage_ms: u64) -> u64 {
    2 * outage_ms + RETRY_MS
}

/// The length of `period`, minus the time for which the machine was paused.
pub fn net_time(period: Range<u64>, pauses: &Pauses) -> u64 {
    period.end.saturating_sub(period.start) - pauses.within(period)
}

/// Like `Record::worst_stall_ms`, but subtracts the delay that pauses of the machine may have caused.
pub fn net_stall(record: &Record, period: Range<u64>, now_ms: u64, pauses: &Pauses) -> u64 {
    let stalls = record.stalls_until(now_ms);
    let net = stalls.filter(|s| s.arrived_ms >= period.start && s.due_ms <= period.end).map(|s| {
        let paused = pauses.within(s.due_ms.saturating_sub(AFTERMATH_MS)..s.arrived_ms);
        (s.arrived_ms - s.due_ms).saturating_sub(2 * paused)
    });
    net.max().unwrap_or(0)
}

/// A measurement with its bound. It is displayed as the bound, followed by `!` if the measurement exceeds the bound.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Bounded {
    /// The measured time, after subtracting the machine's pauses.
    pub net_ms: u64,
    /// The bound.
    pub bound_ms: u64,
}

impl Bounded {
    /// Whether the measurement exceeds its bound, which fails the run.
    pub fn is_exceeded(&self) -> bool {
        self.net_ms > self.bound_ms
    }
}

impl fmt::Display for Bounded {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "< {}{}", self.bound_ms, if self.is_exceeded() { " !" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use StepName::{DrainNode, HangDaemon, KillDaemon, KillInSynFlood, LoseMachine};

    #[test]
    fn bounds_follow_the_timers() {
        let stalls = |guard_timeout_ms, is_lan| {
            [DrainNode, KillDaemon, KillInSynFlood, HangDaemon, LoseMachine]
                .map(|step| Timers { guard_timeout_ms, is_lan }.stall_bound(step).unwrap())
        };
        assert_eq!(stalls(200, false), [300, 700, 1_000, 1_000, 1_100]);
        assert_eq!(stalls(400, true), [300, 700, 1_000, 1_500, 1_600]);
    }
}
