//! The losses of a cluster below format 11, which forwards a new session before a witness has it.

use super::faults::{self, LossRule, PermittedLoss};
use super::report::Age;
use super::steps::StepName;

/// Like [`faults::rule`], for such a cluster.
pub(super) fn rule(step: StepName, age: Age) -> LossRule {
    let reason = "below format 11, their sessions may not have reached the other directors yet";
    let at_risk =
        |one_in| LossRule::AtRisk(PermittedLoss { reason, all: false, reset: false, one_in });
    match (faults::rule(step, age), age) {
        (LossRule::NoLoss, Age::Young) if step.is_crash() => LossRule::AtMost(1),
        (LossRule::NoLoss, Age::Newborn) if step.is_crash() => at_risk(5),
        (LossRule::NoLoss, Age::Later) if step.is_crash() => at_risk(50),
        (rule, _) => rule,
    }
}
