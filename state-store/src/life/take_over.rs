//! Carries out an operator's [take-over](crate::control::take_over).

use std::time::Duration;

use holdfast_schema::cluster::{
    ControlCommand, ControlOutcome, ExtensionCommand, Refusal, RefusalCode,
};

use super::{Action, Facts, Life, Purpose, Recreation};
use crate::control::take_over::{alive, check};

/// The time limit for recording this director's start after its take-over.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The time limit for recording the other director as stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) enum TakeOver {
    Contacting,
    Recreating,
    /// Recording a start clears the set of stopped directors, so the other director is added only afterwards.
    AwaitingStart(Duration),
    StoppingPartner,
}

impl TakeOver {
    pub(super) fn deadline(&self) -> Option<Duration> {
        if let TakeOver::AwaitingStart(until) = self { Some(*until) } else { None }
    }
}

impl Life {
    pub(super) fn begin_take_over(&mut self, facts: &Facts<'_>) {
        match check(&facts.view.cluster, self.run.me) {
            _ if self.take_over.is_some() => {}
            Ok(other) => {
                self.take_over = Some(TakeOver::Contacting);
                self.actions.push(Action::Contact(Purpose::TakeOver, other.id));
            }
            Err(refusal) => self.end_take_over(Err(refusal)),
        }
    }

    pub(super) fn on_partner_tried(&mut self, facts: &Facts<'_>, responds: bool) {
        match check(&facts.view.cluster, self.run.me) {
            Ok(other) if responds || (facts.is_running)(other.id) => {
                self.end_take_over(Err(alive(other, "it responds")));
            }
            Ok(_) => {
                self.take_over = Some(TakeOver::Recreating);
                self.actions.push(Action::Recreate(Recreation::TakeOver));
            }
            Err(refusal) => self.end_take_over(Err(refusal)),
        }
    }

    pub(super) fn on_taken_over(&mut self, facts: &Facts<'_>, result: Result<(), Refusal>) {
        match result {
            Ok(()) => {
                self.take_over = Some(TakeOver::AwaitingStart(facts.now + START_TIMEOUT));
            }
            Err(refusal) => self.end_take_over(Err(refusal)),
        }
    }

    pub(super) fn advance_take_over(&mut self, facts: &Facts<'_>) {
        let Some(TakeOver::AwaitingStart(until)) = self.take_over else { return };
        match check(&facts.view.cluster, self.run.me) {
            Ok(other) if self.is_recorded() => {
                let stop = ExtensionCommand::Stop(other.id, other.incarnation);
                self.take_over = Some(TakeOver::StoppingPartner);
                self.actions
                    .push(Action::Propose(ControlCommand::Extension(stop), Some(STOP_TIMEOUT)));
            }
            Ok(_) if facts.now < until => {}
            Ok(_) => {
                self.end_take_over(Err(unfinished("this director's start is not recorded yet")))
            }
            Err(refusal) => self.end_take_over(Err(refusal)),
        }
    }

    pub(super) fn on_partner_stopped(&mut self, outcome: Result<ControlOutcome, String>) {
        self.end_take_over(outcome.map(drop).map_err(|cause| unfinished(&cause)));
    }

    fn end_take_over(&mut self, result: Result<(), Refusal>) {
        self.take_over = None;
        self.actions.push(Action::TookOver(result));
    }
}

fn unfinished(cause: &str) -> Refusal {
    Refusal {
        code: RefusalCode::Precondition,
        message: format!("the take-over is not complete: {cause}"),
        hint: "repeat the take-over".to_owned(),
    }
}
