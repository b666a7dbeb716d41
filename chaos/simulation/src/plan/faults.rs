//! Defines the faults that the simulation injects, and draws their start times and durations.

use holdfast_schema::config::{Scheduler, SessionCopies};

use super::Plan;
use super::lan::{Interface, LinkFailure};
use super::placement::Failure;
use crate::rng::Rng;

/// A fault to inject.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The daemon dies and restarts when the fault ends. Its machine keeps running.
    Kill(u32),
    /// The machine dies without warning, and unsynced writes are lost.
    Crash(u32),
    /// Takes a snapshot of the disk. If the machine is off when the fault ends, the disk is reverted to the snapshot.
    Revert(u32),
    /// The daemon is paused until the fault ends.
    Freeze(u32),
    /// No message passes between these directors and the others.
    Partition(Vec<u32>),
    /// No message passes from the first director to the second.
    OneWay(u32, u32),
    /// This director's client and backend traffic is lost in both directions, but its messages to and from other
    /// directors still pass.
    DataLinkDown(u32),
    /// The router rehashes all flows.
    Rehash,
    /// Packets are lost at this rate per million.
    Loss(u32),
    /// An operator drains a director, and undrains it when the fault ends.
    Drain(u32),
    /// A new director joins.
    Join(u32),
    /// A director's wall clock jumps by this many milliseconds.
    WallClock(u32, i64),
    /// A backend gets no new sessions.
    DrainBackend(u32),
    /// A backend's machine is off, and starts without its connections when the fault ends.
    BackendOff(u32),
    /// An operator sets the schedulers of the TCP and the UDP listener.
    Reschedule(Scheduler, Scheduler),
    /// An operator sets a backend's weight.
    Reweight(u32, u16),
    /// Every job of a director's disk takes this many microseconds.
    SlowDisk(u32, u64),
    /// A director's disk is full and accepts no writes until the fault ends.
    FullDisk(u32),
    /// A director's next write to its session store fails with a disk error.
    FailedWrite(u32),
    /// No message passes between these two directors. All other directors can still reach both of them.
    CutLink(u32, u32),
    /// The network between directors is degraded, either for all directors or for one. Connections lose no messages,
    /// but a message may be delayed, which also delays the messages behind it.
    DegradedPeerNetwork {
        /// The affected director, or `None` for all.
        of: Option<u32>,
        /// The number of heartbeats and datagrams per million for which their connection has no room.
        lost: u32,
        /// The number of messages per million that are delayed. Delays can reorder heartbeats and requests.
        late: u32,
        /// The maximum delay, in microseconds.
        late_us: u64,
    },
    /// One stream from the first director to the second stalls, and its messages are queued.
    StallStream(u32, u32, Stream),
    /// A director's disk stalls until the fault ends, and then writes its backlog in batches.
    StallDisk(u32),
    /// The daemon of the previous software release stops. The current release starts when the fault ends.
    Upgrade(u32),
    /// An attacker sends SYNs, each from a different address, and never completes a handshake. The field is the
    /// interval between SYNs in microseconds.
    Flood(u64),
    /// Like `Flood`, with packets that belong to no connection.
    StrayFlood(Stray, u64),
    /// An attacker forges segments of clients' connections. The field is the interval between segments in microseconds.
    /// The attacker knows the addresses and ports of connections, but not their sequence numbers.
    Forge(u64),
    /// A director's link to the LAN fails.
    Link(u32, Interface, LinkFailure),
    /// No host replies to the link checks on the first interface.
    GatewayDown,
    /// A director's MAC addresses change.
    NewMac(u32),
    /// All machines pause, together with their guards.
    PauseAll,
    /// An operator runs `holdfast cluster take-over` on this director of a pair.
    TakeOver(u32),
    /// An operator removes a token through this director. The second number selects the token.
    Revoke(u32, u32),
    /// From now on, this director's list of peers names these directors.
    List(u32, Vec<u32>),
    /// An operator sets `session-copies`.
    SetCopies(SessionCopies),
    /// Fails one of the directors involved in the next replica move, shortly after that move begins. The director
    /// recovers when the fault ends.
    FailInMove(Failure),
    /// This many replicas of one shard fail together.
    FailReplicas(usize, Failure),
}

/// The packets of a [`Fault::StrayFlood`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stray {
    /// ACKs with random sequence numbers.
    Acks,
    /// Resets with random sequence numbers.
    Resets,
    /// UDP datagrams that no backend answers.
    Datagrams,
}

/// The shared, ordered message streams between two directors. Heartbeats and requests do not use these streams, because
/// each of them travels on a stream of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Stream {
    /// Carries registrations of new sessions, and Raft messages without log entries.
    Control,
    /// Carries Raft log entries, and session changes that are forwarded to Raft leaders.
    Log,
}

impl std::hash::Hash for Fault {
    /// Hashes the fault's text, because [`Scheduler`] does not implement `Hash`.
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.to_string().hash(state);
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }
}

/// A fault with its start and end time.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PlannedFault {
    /// The time at which the fault begins, in microseconds.
    pub at_us: u64,
    /// The time at which the fault ends, in microseconds, if the fault has a duration.
    pub until_us: u64,
    /// The fault.
    pub fault: Fault,
}

const S: u64 = 1_000_000;

/// Draws the basic faults of a plan: kinds, rates and times.
pub fn draw(plan: &Plan, rng: &mut Rng) -> Vec<PlannedFault> {
    let mut faults = Vec::new();
    for late in plan.founding..plan.directors {
        let at_us = rng.between(13 * S, 25 * S);
        faults.push(PlannedFault { at_us, until_us: at_us, fault: Fault::Join(late + 1) });
    }
    // Each seed uses only a few kinds of fault, so that seeds differ from each other.
    let kinds: Vec<u64> = (0..rng.between(1, 4)).map(|_| rng.below(12)).collect();
    let mut crashed = false;
    for _ in 0..rng.between(1, 7) {
        let director = rng.between(1, u64::from(plan.directors)) as u32;
        let other =
            1 + (director + rng.below(u64::from(plan.directors) - 1) as u32) % plan.directors;
        let at_us = rng.between(3 * S, plan.heal_us - S);
        let long = rng.between(S / 2, 20 * S);
        let (fault, duration_us) = match rng.pick(&kinds).copied().unwrap_or(0) {
            // Crash at most one machine, and only in clusters of three or more directors. Otherwise a majority could
            // lose its data, and an operator would have to recover the cluster.
            1 if !crashed && plan.directors > 2 => {
                crashed = true;
                (Fault::Crash(director), rng.between(S, 15 * S))
            }
            0 | 1 => (Fault::Kill(director), rng.between(S / 5, 15 * S)),
            2 => (Fault::Freeze(director), rng.between(S / 50, 5 * S)),
            3 => (Fault::Partition(vec![director]), long),
            4 => (Fault::OneWay(director, other), long),
            5 => (Fault::DataLinkDown(director), rng.between(S / 100, S / 2)),
            6 => (Fault::Rehash, 0),
            7 => (Fault::Loss(rng.between(10_000, 200_000) as u32), rng.between(S / 5, 3 * S)),
            8 => (Fault::Drain(director), long + 10 * S),
            9 => (Fault::WallClock(director, rng.between(0, 600_000) as i64 - 300_000), 0),
            10 => (Fault::DrainBackend(rng.below(u64::from(plan.backends)) as u32), 0),
            _ => (Fault::SlowDisk(director, rng.between(1_000, 400_000)), long),
        };
        faults.push(PlannedFault {
            at_us,
            until_us: (at_us + duration_us).min(plan.heal_us),
            fault,
        });
    }
    faults.sort_by_key(|planned| planned.at_us);
    faults
}

/// One seed in this many has a full or failing disk.
const DISK_FAULT_ONE_IN: u64 = 8;

/// Draws full disks and failed writes.
pub fn draw_disks(plan: &Plan, rng: &mut Rng) -> Vec<PlannedFault> {
    if !rng.chance(1, DISK_FAULT_ONE_IN) {
        return Vec::new();
    }
    let director = rng.between(1, u64::from(plan.directors)) as u32;
    let at_us = rng.between(5 * S, plan.heal_us - S);
    let until_us = (at_us + rng.between(S / 2, 15 * S)).min(plan.heal_us);
    // Like a crash, a failed write loses a director's sessions. At most one director may lose its sessions, so a plan
    // never has both faults.
    let crashes = plan.faults.iter().any(|planned| matches!(planned.fault, Fault::Crash(_)));
    let fault = if rng.chance(1, 2) && plan.directors > 2 && !crashes {
        Fault::FailedWrite(director)
    } else {
        Fault::FullDisk(director)
    };
    vec![PlannedFault { at_us, until_us, fault }]
}
