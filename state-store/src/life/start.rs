//! Records a start in the control group, and finds out why a start is refused.

use std::time::Duration;

use holdfast_schema::cluster::{
    ControlCommand, ControlFormation, ControlOutcome, DirectorId, Refusal, RefusalCode, ReplicaId,
};

use super::{Action, End, Facts, Life, Logs, Purpose, RESPONSE_TIMEOUT};
use crate::control::take_over::partner;

/// How long to wait for the comparison of a pair's logs. If this director is the voter and its disk was reverted, the
/// other director must take over first, and can do so only after it has stopped waiting for a leader.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for the leader's heartbeat after that comparison.
const HEARTBEAT_DELAY: Duration = Duration::from_millis(300);

pub(super) enum Start {
    New,
    /// The other director of a pair is being contacted. It may have taken over, and this start must not be recorded in
    /// the old generation.
    Meeting(DirectorId),
    Comparing {
        other: DirectorId,
        until: Duration,
    },
    AwaitingLeader {
        other: DirectorId,
        until: Duration,
    },
    Proposed,
    /// The peers are being asked for the boot count that they have recorded.
    Refused {
        refusal: Refusal,
        retry_at: Option<Duration>,
        recorded: u64,
    },
    /// The number is the control group's generation at that time.
    Recorded(u32),
}

impl Start {
    pub(super) fn deadline(&self) -> Option<Duration> {
        match self {
            Start::New => Some(Duration::ZERO),
            Start::Comparing { until, .. } | Start::AwaitingLeader { until, .. } => Some(*until),
            Start::Refused { retry_at, .. } => *retry_at,
            Start::Meeting(_) | Start::Proposed | Start::Recorded(_) => None,
        }
    }
}

impl Life {
    /// Whether the control group has recorded this start.
    pub fn is_recorded(&self) -> bool {
        matches!(self.start, Start::Recorded(_))
    }

    pub(super) fn advance_start(&mut self, facts: &Facts<'_>) {
        if let Start::New = self.start {
            match partner(&facts.view.cluster, self.run.me) {
                // The command that creates a member also records its first start.
                _ if self.run.incarnation == 1 => {
                    self.start = Start::Recorded(facts.generation);
                    self.actions.push(Action::Serve(None));
                }
                Some(other) => {
                    self.start = Start::Meeting(other.id);
                    self.actions.push(Action::Contact(Purpose::Start, other.id));
                }
                None => self.propose_start(),
            }
        }
        if let Start::Comparing { other, until } = self.start
            && (self.admits_raft() || facts.now >= until)
        {
            self.start = Start::AwaitingLeader { other, until: facts.now + HEARTBEAT_DELAY };
        }
        match &mut self.start {
            Start::AwaitingLeader { other, until }
                if facts.leader == Some(*other) || facts.now >= *until =>
            {
                self.propose_start();
            }
            Start::Refused { retry_at, .. } if retry_at.is_some_and(|at| facts.now >= at) => {
                *retry_at = None;
                self.actions.push(Action::ReadLogs(Purpose::Start, self.others(facts)));
            }
            Start::Recorded(_) => self.take_seat(facts),
            _ => {}
        }
    }

    pub(super) fn on_partner_met(&mut self, facts: &Facts<'_>, responds: bool) {
        match self.start {
            Start::Meeting(other) if responds => {
                self.start = Start::Comparing { other, until: facts.now + COMPARISON_TIMEOUT };
            }
            _ => self.propose_start(),
        }
    }

    fn propose_start(&mut self) {
        let started = ControlCommand::Started {
            director: self.run.me,
            address: self.run.address,
            unclean: self.run.unclean,
            amnesiac: self.run.replica.is_none(),
            connected: self.run.connected.clone(),
        };
        self.start = Start::Proposed;
        self.actions.push(Action::Propose(started, None));
    }

    pub(super) fn on_start_outcome(
        &mut self,
        facts: &Facts<'_>,
        outcome: Result<ControlOutcome, String>,
    ) {
        match outcome {
            Ok(ControlOutcome::Done { number, .. }) => {
                self.run.replica = number.map(ReplicaId);
                self.start = Start::Recorded(facts.generation);
                self.actions.push(Action::Serve(self.run.replica));
            }
            Ok(ControlOutcome::Refused(refusal)) => match refusal.code {
                RefusalCode::NotAllowed => {
                    self.start = Start::Refused { refusal, retry_at: Some(facts.now), recorded: 0 };
                }
                RefusalCode::NotFound => {
                    self.finish(End::Removed("this director was removed from the cluster".into()));
                }
                _ => self.finish(displaced(&refusal)),
            },
            // A proposal without a time limit fails only when the store closes.
            Err(_) => {}
        }
    }

    /// The disk was reverted if a peer has recorded this boot count or a higher one, and no other machine has used it.
    pub(super) fn on_records(&mut self, facts: &Facts<'_>, logs: &Logs) {
        let Start::Refused { refusal, retry_at, recorded } = &mut self.start else { return };
        let (run, mut records) = (&self.run, logs.peers.iter().flat_map(|peer| &peer.members));
        match records.find(|known| known.id == run.me && known.incarnation >= run.incarnation) {
            Some(known) if known.address == run.address => {
                self.restart_after_revert(facts, known.incarnation);
            }
            Some(known) => {
                *recorded = known.incarnation;
                self.actions.push(Action::Probe(known.clone()));
            }
            None if logs.peers.is_empty() => {
                *retry_at = Some(facts.now + RESPONSE_TIMEOUT);
            }
            None => {
                let end = displaced(refusal);
                self.finish(end);
            }
        }
    }

    pub(super) fn on_probe(&mut self, facts: &Facts<'_>, is_running: bool) {
        match &self.start {
            Start::Refused { refusal, .. } if is_running => self.finish(displaced(refusal)),
            Start::Refused { recorded, .. } => self.restart_after_revert(facts, *recorded),
            _ => {}
        }
    }

    /// Asks the control group to accept a control replica that was re-created. A take-over can forget that request.
    fn take_seat(&mut self, facts: &Facts<'_>) {
        let (director, control) = (self.run.me, &facts.view.cluster.control);
        self.lacks_seat = control.replica(director) != facts.replica;
        if self.lacks_seat
            && self.seat_requested_in.replace(control.generation) != Some(control.generation)
        {
            let seat = ControlFormation::seat(facts.replica);
            self.actions.push(Action::Propose(ControlCommand::TakeSeat { director, seat }, None));
        }
    }
}

fn displaced(refusal: &Refusal) -> End {
    End::Displaced { cause: refusal.message.clone(), remedy: refusal.hint.clone() }
}
