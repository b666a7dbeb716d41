//! Detects failed directors: decides from heartbeats which directors are up and which are down.
//!
//! This module has no clock and no sockets. The caller passes in the time as `now_ms`, from a monotonic clock.
//!
//! Every director observes every other director through its heartbeats, and every heartbeat carries the sender's
//! observations of the others ([`View`]). Each director therefore has one [`Observation`] for every pair of observer
//! and observed director (the subject). The leader of the control group, which is the Raft group that stores the
//! membership, evaluates these observations ([`Liveness::evaluate`]):
//!
//! - *down*: more than half of the live observers have received no heartbeat from the member for
//!   [`Timing::down_after_ms`]. A one-way failure between two directors takes neither down while a third receives
//!   both. With two directors, the other director is the only observer.
//! - *up* again: more than half of them have received a heartbeat within [`Timing::up_within_ms`].
//!
//! An observer is live if it is not declared down and the leader receives its heartbeats. The leader itself is always
//! live. An observer that has no observation yet reports [`Observation::Unknown`] and is not counted.
//!
//! A director stalls when it does not run for a while (SIGSTOP, a paused machine). It must not conclude from its own
//! stall that the others have stopped sending. When more than [`Timing::stall_ms`] pass between two calls, the length
//! of the stall is subtracted from the age of every heartbeat. The director then has no observation of a peer until the
//! peer's next heartbeat arrives, or until the whole timeout has passed while the director was running.

use std::collections::BTreeMap;

use holdfast_schema::cluster::DirectorId;

#[cfg(test)]
mod tests;

/// A member counts as silent when its last heartbeat is older than this. Heartbeats are sent every 100 ms, and some
/// arrive late.
const SILENT_MS: u64 = 180;

/// A running director advances its time every 100 ms. A gap longer than this means that it was stalled.
const AWAKE_MS: u64 = 140;

/// The timeouts of failure detection (ms).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// An observer reports a member as missed after this long without a heartbeat.
    pub down_after_ms: u64,
    /// An observer counts a down member as up again if a heartbeat arrived within this time.
    pub up_within_ms: u64,
    /// A longer gap between two calls means that this director was stalled. Calls come at least every 100 ms.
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

/// An observer's observation of a subject.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Observation {
    /// The subject's last heartbeat is this old (ms).
    Received(u32),
    /// The subject has sent no heartbeat for too long.
    Missed,
    /// Unknown, because the subject was just added or the observer was stalled.
    Unknown,
}

/// A heartbeat's report about one other member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct View {
    /// The observed member.
    pub subject: DirectorId,
    /// The subject's incarnation (boot count) in its last heartbeat, or 0 if no heartbeat has arrived.
    pub incarnation: u64,
    /// The observation.
    pub observation: Observation,
}

/// What the control group has committed about a member, as far as liveness is concerned.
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
    /// Time of the last call, up to which this director is known to have been running.
    awake_ms: u64,
    members: BTreeMap<DirectorId, Member>,
}

#[derive(Debug)]
struct Member {
    incarnation: u64,
    down: bool,
    /// Since when this incarnation's heartbeats have been expected.
    since_ms: u64,
    last_heartbeat: Option<LastHeartbeat>,
    /// The member's reported observations of the others.
    reported: Option<ReportedViews>,
    /// The last verdict returned for the member, with its incarnation and time.
    last_verdict: Option<(Verdict, u64, u64)>,
}

/// The last heartbeat that this director received from a member.
#[derive(Debug)]
struct LastHeartbeat {
    incarnation: u64,
    at_ms: u64,
    /// A heartbeat has arrived since this director's last stall.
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

    /// Applies the committed membership, and forgets directors that are not in it. A new member, or a new incarnation
    /// of one, has [`Timing::first_contact_ms`] to send its first heartbeat.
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

    /// Records a heartbeat. `sequence` orders a sender's heartbeats, and the views in an older one are ignored. Returns
    /// false if `from` is not a member.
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
        let newest = member.last_heartbeat.as_ref().map_or(0, |last| last.incarnation);
        if incarnation < newest {
            return true;
        }
        if incarnation > newest {
            // A restarted director numbers its heartbeats from the start.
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

    /// Advances the time. Call it every 100 ms. Returns the length of this director's stall, if there was one.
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
                // A member that was close to the timeout before the stall gets time for a few heartbeats. A member that
                // was already missed stays missed.
                let age = now_ms.saturating_sub(last.at_ms);
                if age < down_after_ms {
                    last.at_ms = now_ms - age.min(down_after_ms / 2);
                }
            }
            // Reports from before the stall are older than they look, so wait for new ones.
            member.reported = None;
        }
        Some(gap)
    }

    /// This director's observation of a member.
    fn local_observation(&self, now_ms: u64, subject: &Member) -> Observation {
        match &subject.last_heartbeat {
            // An observation of an earlier incarnation does not apply to this one.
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

    /// The last observation of `subject` that `observer` reported, aged to `now_ms`.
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
                let age = u64::from(age) + now_ms.saturating_sub(reported.at_ms);
                if age >= self.timing.down_after_ms {
                    Observation::Missed
                } else {
                    Observation::Received(age as u32)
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

    /// Returns the verdicts that the control leader should commit. Each is returned once, and again after
    /// [`Timing::repeat_ms`] if it still has not been committed.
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
            // The leader does not observe itself. It declares itself up only if there is no other observer.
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

    /// Whether this verdict is due, because it was not returned recently. If so, records it as returned.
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

    /// The members whose heartbeats are overdue, long before they would be declared down. The list is empty if this
    /// director was stalled, because their heartbeats may be waiting to be read.
    pub fn silent(&self, now_ms: u64) -> Vec<DirectorId> {
        if now_ms.saturating_sub(self.awake_ms) > AWAKE_MS {
            return Vec::new();
        }
        let is_silent = |id: &DirectorId| {
            self.last_heartbeat(now_ms, *id).is_some_and(|(age_ms, _)| age_ms > SILENT_MS)
        };
        self.members.keys().copied().filter(is_silent).collect()
    }

    /// The age (ms) and incarnation of a member's last heartbeat, or `None` if none has arrived.
    pub fn last_heartbeat(&self, now_ms: u64, director: DirectorId) -> Option<(u64, u64)> {
        let last = self.members.get(&director)?.last_heartbeat.as_ref()?;
        Some((now_ms.saturating_sub(last.at_ms), last.incarnation))
    }
}
