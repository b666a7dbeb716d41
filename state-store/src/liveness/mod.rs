//! Detects failed directors: decides from heartbeats which directors are up and which are down.
//!
//! This module has no clock and no sockets. The caller passes in the time as `now_ms`, from a monotonic clock.
//!
//! Every director observes the heartbeats of every other director, and every heartbeat carries the sender's own
//! observations of the others ([`View`]). Each director therefore has one [`Observation`] for every pair of observer
//! and observed director (the subject). The control leader turns the observations into *verdicts*
//! ([`Liveness::evaluate`]):
//!
//! - *down*: more than half of the live observers have received no heartbeat from the member for
//!   [`Timing::down_after_ms`]. If the link between two directors fails in one direction, neither is declared down as
//!   long as a third director receives the heartbeats of both. In a cluster of two, each director is the only observer
//!   of the other.
//! - *up* again: more than half of the live observers have received a heartbeat within [`Timing::up_within_ms`].
//!
//! An observer is live if it is not declared down and the leader receives its heartbeats. The leader itself is always
//! live. An observer that has no observation yet reports [`Observation::Unknown`] and is not counted.
//!
//! A director *stalls* when it does not run for a while (SIGSTOP, a paused machine). It must not conclude from its own
//! stall that the others have stopped sending. When more than [`Timing::stall_ms`] pass between two calls to
//! [`Liveness::advance`], the length of the stall is subtracted from the age of every heartbeat. The director then has
//! no observation of a peer until the peer's next heartbeat arrives, or until the heartbeat timeout expires. Only time
//! in which the director was running counts towards that timeout.

use std::collections::BTreeMap;

use holdfast_schema::cluster::DirectorId;

pub mod links;
#[cfg(test)]
mod tests;

/// A member counts as silent when its last heartbeat is older than this. Heartbeats are sent every 100 ms, and some
/// arrive late.
const SILENT_MS: u64 = 180;

/// A running director calls `advance` every 100 ms. A gap longer than this constant means that the director stalled.
const AWAKE_MS: u64 = 140;

/// The timeouts of failure detection, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// An observer reports a member as missed after this long without a heartbeat.
    pub down_after_ms: u64,
    /// An observer considers a member that was declared down to be up again if a heartbeat arrived within this time.
    pub up_within_ms: u64,
    /// If the gap between two calls to `Liveness::advance` is longer than this time, the director was stalled. A
    /// running director makes that call at least every 100 ms.
    pub stall_ms: u64,
    /// A new member, or a member that has restarted, is reported as missed if its first heartbeat does not arrive
    /// within this time.
    pub first_contact_ms: u64,
    /// A verdict that has not been committed is repeated after this time.
    pub repeat_ms: u64,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            down_after_ms: 1_000,
            up_within_ms: 500,
            stall_ms: 300,
            first_contact_ms: 3_000,
            repeat_ms: 500,
        }
    }
}

/// The state of one director's heartbeats (the subject), as seen by another director (the observer).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Observation {
    /// The subject's heartbeats arrive. The value is the age of the last heartbeat, in milliseconds.
    Received(u32),
    /// The subject has sent no heartbeat for too long.
    Missed,
    /// The observer has no information, because the subject was just added or the observer was stalled.
    Unknown,
}

/// The sender's observation of one other member, as carried in a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct View {
    /// The observed member.
    pub subject: DirectorId,
    /// The subject's incarnation (boot count) in its last heartbeat, or 0 if no heartbeat has arrived.
    pub incarnation: u64,
    /// The observation.
    pub observation: Observation,
}

/// The facts about a member's liveness that the control group has committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommittedMember {
    /// The member.
    pub director: DirectorId,
    /// The member's incarnation (boot count).
    pub incarnation: u64,
    /// Whether the member is declared down.
    pub down: bool,
}

/// A change of a member's liveness that the control group should commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Decision {
    /// The member.
    pub director: DirectorId,
    /// The committed incarnation that the verdict applies to.
    pub incarnation: u64,
    /// Whether to declare the member down or up.
    pub verdict: Verdict,
}

/// Whether a member is to be declared down or up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// A majority of the live observers reports the member as missed.
    Down,
    /// A majority of the live observers receives the member's heartbeats again.
    Up,
}

/// One director's failure detector.
#[derive(Debug)]
pub struct Liveness {
    me: DirectorId,
    timing: Timing,
    /// The time of the last call to `advance`. This director is known to have been running up to that time.
    awake_ms: u64,
    members: BTreeMap<DirectorId, Member>,
}

#[derive(Debug)]
struct Member {
    incarnation: u64,
    down: bool,
    /// The time at which this director began to expect heartbeats from this incarnation of the member.
    since_ms: u64,
    last_heartbeat: Option<LastHeartbeat>,
    /// The member's reported observations of the others.
    reported: Option<ReportedViews>,
    /// The last verdict that `evaluate` returned for the member, the incarnation that the verdict applied to, and the
    /// time at which it was returned.
    last_verdict: Option<(Verdict, u64, u64)>,
}

/// The last heartbeat that this director received from a member.
#[derive(Debug)]
struct LastHeartbeat {
    incarnation: u64,
    at_ms: u64,
    /// Whether a heartbeat from the member has arrived since this director's last stall.
    fresh: bool,
}

#[derive(Debug)]
struct ReportedViews {
    sequence: u64,
    at_ms: u64,
    views: BTreeMap<DirectorId, View>,
}

impl Liveness {
    /// Creates the failure detector of director `me`, with no members.
    pub fn new(me: DirectorId, timing: Timing, now_ms: u64) -> Liveness {
        Liveness { me, timing, awake_ms: now_ms, members: BTreeMap::new() }
    }

    /// Applies the committed membership, and forgets directors that are no longer members. A member that is new or has
    /// restarted has [`Timing::first_contact_ms`] to send its first heartbeat.
    pub fn set_members(&mut self, now_ms: u64, members: impl IntoIterator<Item = CommittedMember>) {
        self.advance(now_ms);
        let mut old = std::mem::take(&mut self.members);
        for new in members {
            let fresh = || Member {
                incarnation: new.incarnation,
                down: new.down,
                since_ms: now_ms,
                last_heartbeat: None,
                reported: None,
                last_verdict: None,
            };
            let mut member = old.remove(&new.director).unwrap_or_else(fresh);
            if member.incarnation != new.incarnation {
                member.incarnation = new.incarnation;
                member.since_ms = now_ms;
            }
            member.down = new.down;
            self.members.insert(new.director, member);
        }
    }

    /// Records a heartbeat. `sequence` orders a sender's heartbeats. If a heartbeat arrives out of order, its `views`
    /// are ignored. Returns false if `from` is not a member.
    pub fn on_heartbeat(
        &mut self,
        now_ms: u64,
        from: DirectorId,
        incarnation: u64,
        sequence: u64,
        views: &[View],
    ) -> bool {
        self.advance(now_ms);
        let Some(member) = self.members.get_mut(&from) else { return false };
        // A cloned machine can send heartbeats with a higher boot count than the one in the member list. The real
        // member's heartbeats then look outdated, so forget the higher count once the clone falls silent.
        let is_valid = |last: &&LastHeartbeat| {
            last.incarnation <= member.incarnation
                || now_ms < last.at_ms + self.timing.down_after_ms
        };
        let newest =
            member.last_heartbeat.as_ref().filter(is_valid).map_or(0, |last| last.incarnation);
        if incarnation < newest {
            return true;
        }
        if incarnation > newest {
            // A director restarts its heartbeat sequence numbers when it restarts.
            member.reported = None;
        }
        member.last_heartbeat = Some(LastHeartbeat { incarnation, at_ms: now_ms, fresh: true });
        if member.reported.as_ref().is_none_or(|reported| sequence > reported.sequence) {
            let views = views.iter().map(|view| (view.subject, *view)).collect();
            member.reported = Some(ReportedViews { sequence, at_ms: now_ms, views });
        }
        true
    }

    /// Resets the expected heartbeat sequence, because the sender has a new connection and may have restarted.
    pub fn reconnected(&mut self, from: DirectorId) {
        if let Some(reported) = self.members.get_mut(&from).and_then(|m| m.reported.as_mut()) {
            reported.sequence = 0;
        }
    }

    /// Advances the detector's time. Must be called every 100 ms. If this director has stalled since the previous call,
    /// returns the length of the stall.
    pub fn advance(&mut self, now_ms: u64) -> Option<u64> {
        let gap = now_ms.saturating_sub(self.awake_ms);
        self.awake_ms = self.awake_ms.max(now_ms);
        if gap <= self.timing.stall_ms {
            return None;
        }
        let down_after_ms = self.timing.down_after_ms;
        for member in self.members.values_mut() {
            member.since_ms += gap;
            if let Some(last) = &mut member.last_heartbeat {
                last.at_ms += gap;
                last.fresh = false;
                // A member that was close to the timeout before the stall gets enough time to send a few heartbeats. A
                // member that had already timed out is still reported as missed.
                let age = now_ms.saturating_sub(last.at_ms);
                if age < down_after_ms {
                    last.at_ms = now_ms - age.min(down_after_ms / 2);
                }
            }
            // Discard the observations that the member reported before the stall, because they are out of date.
            member.reported = None;
        }
        Some(gap)
    }

    fn local_observation(&self, now_ms: u64, subject: &Member) -> Observation {
        match &subject.last_heartbeat {
            // Heartbeats from before the member's latest restart do not count.
            Some(last) if last.incarnation >= subject.incarnation => {
                let age = now_ms.saturating_sub(last.at_ms);
                if age >= self.timing.down_after_ms {
                    Observation::Missed
                } else if last.fresh {
                    Observation::Received(age as u32)
                } else {
                    Observation::Unknown
                }
            }
            _ if now_ms.saturating_sub(subject.since_ms) >= self.timing.first_contact_ms => {
                Observation::Missed
            }
            _ => Observation::Unknown,
        }
    }

    /// The observations to send in this director's heartbeat.
    pub fn views(&self, now_ms: u64) -> Vec<View> {
        let others = self.members.iter().filter(|(id, _)| **id != self.me);
        let view = |(id, member): (&DirectorId, &Member)| View {
            subject: *id,
            incarnation: member.last_heartbeat.as_ref().map_or(0, |last| last.incarnation),
            observation: self.local_observation(now_ms, member),
        };
        others.map(view).collect()
    }

    /// The last observation of `subject` that `observer` reported, with the heartbeat's age advanced to `now_ms`.
    fn observation(
        &self,
        now_ms: u64,
        observer: DirectorId,
        id: DirectorId,
        subject: &Member,
    ) -> Observation {
        if observer == self.me {
            return self.local_observation(now_ms, subject);
        }
        let reported = self.members.get(&observer).and_then(|member| member.reported.as_ref());
        let Some((reported, view)) =
            reported.and_then(|reported| Some((reported, reported.views.get(&id)?)))
        else {
            return Observation::Unknown;
        };
        match view.observation {
            Observation::Received(_) if view.incarnation < subject.incarnation => {
                Observation::Unknown
            }
            Observation::Received(age) => {
                let report_age = now_ms.saturating_sub(reported.at_ms);
                let age = u64::from(age) + report_age;
                if age < self.timing.down_after_ms {
                    Observation::Received(age as u32)
                } else if report_age <= self.timing.up_within_ms {
                    Observation::Missed
                } else {
                    // The observer itself has fallen silent, which is no evidence against the subject.
                    Observation::Unknown
                }
            }
            other => other,
        }
    }

    /// The live observers: this director, and the members that are not declared down and whose heartbeats arrive.
    fn observers(&self, now_ms: u64) -> Vec<DirectorId> {
        let alive = |(id, member): (&DirectorId, &Member)| {
            let receiving =
                || matches!(self.local_observation(now_ms, member), Observation::Received(_));
            (*id == self.me || (!member.down && receiving())).then_some(*id)
        };
        self.members.iter().filter_map(alive).collect()
    }

    /// Returns the verdicts that the control group's leader should commit. Each verdict is returned once, and again
    /// after [`Timing::repeat_ms`] if it still has not been committed.
    pub fn evaluate(&mut self, now_ms: u64) -> Vec<Decision> {
        self.advance(now_ms);
        let observers = self.observers(now_ms);
        let mut decisions = Vec::new();
        for (&id, subject) in &self.members {
            let (mut counted, mut missed, mut received) = (0usize, 0usize, 0usize);
            for &observer in observers.iter().filter(|&&o| o != id) {
                match self.observation(now_ms, observer, id, subject) {
                    Observation::Unknown => continue,
                    Observation::Missed => missed += 1,
                    Observation::Received(age) if u64::from(age) <= self.timing.up_within_ms => {
                        received += 1
                    }
                    Observation::Received(_) => {}
                }
                counted += 1;
            }
            // The leader has no observation of itself. If it was declared down and no other observer reports on it, it
            // declares itself up.
            let alone = id == self.me && counted == 0;
            let verdict = match subject.down {
                false if id != self.me && missed * 2 > counted => Verdict::Down,
                true if received * 2 > counted || alone => Verdict::Up,
                _ => continue,
            };
            decisions.push(Decision { director: id, incarnation: subject.incarnation, verdict });
        }
        decisions.retain(|j| self.claim_if_due(now_ms, j));
        decisions
    }

    /// Returns true if the verdict in `decision` has not been issued recently. In that case, records it as issued now.
    fn claim_if_due(&mut self, now_ms: u64, decision: &Decision) -> bool {
        let Some(member) = self.members.get_mut(&decision.director) else { return false };
        let key = (decision.verdict, decision.incarnation);
        if let Some((verdict, incarnation, at_ms)) = member.last_verdict
            && (verdict, incarnation) == key
            && now_ms.saturating_sub(at_ms) < self.timing.repeat_ms
        {
            return false;
        }
        member.last_verdict = Some((key.0, key.1, now_ms));
        true
    }

    /// Whether the cluster is *steady*: no member is down, no heartbeat is overdue here, and every member reports
    /// recent heartbeats of all others. In a steady cluster, no member needs to be declared up or down.
    pub fn is_steady(&self, now_ms: u64) -> bool {
        let is_received = |observer: DirectorId, id: DirectorId, subject: &Member| {
            let limit = if observer == self.me { SILENT_MS } else { self.timing.up_within_ms };
            let observation = self.observation(now_ms, observer, id, subject);
            matches!(observation, Observation::Received(age) if u64::from(age) <= limit)
        };
        self.members.contains_key(&self.me)
            && self.members.iter().all(|(id, subject)| {
                let mut observers = self.members.keys().filter(|observer| *observer != id);
                !subject.down && observers.all(|observer| is_received(*observer, *id, subject))
            })
    }

    /// The members whose heartbeats are overdue. A member appears in this list long before it would be declared down.
    /// The list is empty if this director was stalled, because heartbeats may have arrived but not been read yet.
    pub fn silent(&self, now_ms: u64) -> Vec<DirectorId> {
        if now_ms.saturating_sub(self.awake_ms) > AWAKE_MS {
            return Vec::new();
        }
        let is_silent = |id: &DirectorId| {
            self.last_heartbeat(now_ms, *id).is_some_and(|(age_ms, _)| age_ms > SILENT_MS)
        };
        self.members.keys().copied().filter(is_silent).collect()
    }

    /// Whether a member's last heartbeat is within [`Timing::up_within_ms`].
    pub fn is_running(&self, now_ms: u64, director: DirectorId) -> bool {
        self.last_heartbeat(now_ms, director)
            .is_some_and(|(age_ms, _)| age_ms <= self.timing.up_within_ms)
    }

    /// The age in milliseconds and the incarnation of a member's last heartbeat, or `None` if no heartbeat has arrived.
    pub fn last_heartbeat(&self, now_ms: u64, director: DirectorId) -> Option<(u64, u64)> {
        let last = self.members.get(&director)?.last_heartbeat.as_ref()?;
        Some((now_ms.saturating_sub(last.at_ms), last.incarnation))
    }
}
