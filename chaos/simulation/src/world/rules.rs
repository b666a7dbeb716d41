//! Defines the invariants that the simulation checks, and records their violations.

use std::fmt;

use super::World;
use super::trace::FlowId;
use crate::director::Director;

/// An invariant. If the rule has a number, reports show that number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Rule {
    /// Rule 1: a session's packets go to the backend that it began with.
    OneBackend,
    /// A client receives only the data that a backend sent for it. This rule holds even for a connection whose loss is
    /// permitted.
    OwnData,
    /// Backends complete at most one handshake for each connection of a client.
    OneConnection,
    /// Rule 2: directors with the same versions of the configuration and of backend health have the same forwarding
    /// tables.
    SameTables,
    /// Rule 3: a session that the store has acknowledged survives the failure of a minority of directors.
    Acknowledged,
    /// Rule 5: forwarding does not depend on a Raft leader.
    WithoutLeader,
    /// Rule 6: a dropped packet is counted under exactly one reason.
    DropCounted,
    /// Rule 7: a director that is not ready does not attract traffic.
    Ready,
    /// Rule 11: a live connection is never reset.
    NoReset,
    /// A session that is older than the `replicate-after` setting is in the replicated store. This is the guaranteed
    /// level of session protection (tier 2).
    LongSessionSurvives,
    /// A young (not yet replicated) session is registered with its witnesses, the directors that keep a copy of it.
    /// This is the best-effort level of session protection (tier 1).
    YoungSessionSurvives,
    /// Once a client has connected, two directors have its session, unless it was reported as unprotected.
    SecondCopy,
    /// Only the lack of a usable peer or the operator's choice lowers a director's protection.
    Justified,
    /// A client with a live persistence entry keeps its backend, unless that backend has released its clients.
    Persistence,
    /// A director sends no SYN and no datagram to a backend that it knows to be dead.
    LiveBackend,
    /// After all clients have left, no session state remains.
    Conservation,
    /// When all faults have healed, every director returns to service and every connection ends.
    Liveness,
    /// A director receives no message that its software release cannot read.
    Readable,
    /// On a LAN, a single failure makes an address unreachable only briefly.
    Gap,
    /// When all faults have healed, a LAN has one holder for each address, and the directors have one configuration.
    OneHolder,
    /// When all faults have healed, no director accepts a token that one of them has removed.
    Revoked,
    /// A removed member stops as soon as a member can reach it, and no other member stops for good.
    Removal,
    /// Neither an orderly stop nor a broken link leaves a running member without a leader, if that is avoidable.
    Majority,
    /// No two directors forward to different backends of a `single-active` group.
    OneActive,
    /// When all faults have healed, the shards are spread evenly, and each Raft group consists of its shard's directors.
    Placement,
    /// Every replica of a shard has all of that shard's replicated sessions. Any other director has only the sessions
    /// that it needs.
    Copies,
    /// Under steady traffic, new clients almost never retransmit, except during a failover.
    Steady,
    /// Rule 4: a director never panics. A panic would break all other rules too.
    NoPanic,
}

/// Fragments of the messages with which a Raft replica panics when committed entries are missing or were replaced. In
/// both cases, the leader refers to an entry that the replica acknowledged and no longer has.
const LOST_ENTRIES: [&str; 2] = ["has acknowledged entry", "conflict with committed entry"];

impl Rule {
    /// Returns the rule that a panic with this message violates. The rule is normally `NoPanic`, but it is
    /// `Acknowledged` if Raft panicked because acknowledged entries were lost.
    pub fn from_panic(message: &str) -> Rule {
        if LOST_ENTRIES.iter().any(|lost| message.contains(lost)) {
            Rule::Acknowledged
        } else {
            Rule::NoPanic
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rule::OneBackend => "rule 1: a session's packets go to the backend it began with",
            Rule::OwnData => "privacy: no client receives another client's data",
            Rule::OneConnection => "replays: a client's connection has one backend connection",
            Rule::SameTables => "rule 2: the same revision and health version give the same tables",
            Rule::Acknowledged => {
                "rule 3: an acknowledged session survives the failure of a minority"
            }
            Rule::WithoutLeader => "rule 5: forwarding does not depend on a leader",
            Rule::DropCounted => "rule 6: a dropped packet is counted under exactly one reason",
            Rule::Ready => "rule 7: a director that is not ready does not attract traffic",
            Rule::NoReset => "rule 11: a live connection is never reset",
            Rule::LongSessionSurvives => "tier 2: a long session survives its director",
            Rule::YoungSessionSurvives => "tier 1: a young session survives its director",
            Rule::SecondCopy => "protection: a connected client keeps one session, with two copies",
            Rule::Justified => "protection: a director with a usable peer protects its sessions",
            Rule::Persistence => "persistence: a client with a live entry keeps its backend",
            Rule::LiveBackend => "health: no new connection or datagram goes to a dead backend",
            Rule::Conservation => "conservation: no state remains after all clients have left",
            Rule::Liveness => "liveness: when faults have healed, everything converges",
            Rule::Readable => {
                "mixed releases: a director receives only formats that its release can read"
            }
            Rule::Gap => "LAN: a single failure interrupts an address for at most 1.5 s",
            Rule::OneHolder => {
                "LAN: a healed network has one holder for each address, and one configuration"
            }
            Rule::Removal => "membership: exactly the removed members stop for good",
            Rule::Majority => "membership: an orderly stop or a broken link costs no majority",
            Rule::OneActive => "single-active: one backend at a time",
            Rule::Revoked => "membership: a revoked token stays revoked",
            Rule::Placement => "placement: when faults have healed, the shards are spread evenly",
            Rule::Copies => "placement: a session is on its replicas and its forwarders only",
            Rule::Steady => "steady traffic: new clients are served at the first attempt",
            Rule::NoPanic => "rule 4: a director never panics",
        })
    }
}

/// A rule that was broken.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The time of the violation, in microseconds.
    pub at_us: u64,
    /// The broken rule.
    pub rule: Rule,
    /// A description of the violation.
    pub description: String,
    /// The affected client socket, as an integer.
    pub flow: Option<u64>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.6} s: {}: {}", self.at_us as f64 / 1e6, self.rule, self.description)
    }
}

impl World {
    /// Records a violation.
    pub(super) fn violate(&mut self, rule: Rule, description: String, flow: Option<FlowId>) {
        let at_us = self.queue.now_us();
        self.violations.push(Violation { at_us, rule, description, flow });
    }

    /// Records a panic as a violation, and attributes it to the flow that had the most recent event.
    pub fn panicked(&mut self, description: String) {
        let lost = |d: &Director| d.disks.identity.borrow().lost_data;
        let wiped: Vec<u32> = self.directors.iter().filter(|d| lost(d)).map(|d| d.id).collect();
        let rule = Rule::from_panic(&description);
        let description = if rule == Rule::Acknowledged && !wiped.is_empty() {
            format!(
                "acknowledged entries are lost (directors {wiped:?} have lost their sessions and kept their \
             replica IDs): {description}"
            )
        } else {
            description
        };
        self.violate(rule, description, self.trace.latest());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_about_lost_raft_entries_counts_as_loss_of_acknowledged_data() {
        let lost = "the disk has lost synced writes: this replica has acknowledged entry 37, but its log \
                    ends at 0";
        assert_eq!(Rule::from_panic(lost), Rule::Acknowledged);
        let other = "entry 7 conflict with committed entry";
        assert_eq!(Rule::from_panic(other), Rule::Acknowledged);
        assert_eq!(Rule::from_panic("index out of bounds"), Rule::NoPanic);
    }
}
