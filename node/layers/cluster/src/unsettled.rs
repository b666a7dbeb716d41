//! Collects the reasons why the cluster has not settled, and separates the faults from the planned steps.

use holdfast_admin::Finding;

/// The reasons why the cluster has not settled.
#[derive(Debug, Default)]
pub struct Unsettled {
    /// All reasons, with causes before their consequences.
    pub reasons: Vec<String>,
    /// The reasons that end by themselves, or that an operator has caused on purpose.
    pub steps: Vec<String>,
    /// The reasons that are faults.
    pub faults: Vec<Finding>,
}

impl Unsettled {
    /// Adds a reason that is no fault.
    pub fn step(&mut self, text: String) {
        self.reasons.push(text.clone());
        self.steps.push(text);
    }

    /// Adds a fault.
    pub fn fault(&mut self, finding: Finding) {
        self.reasons.push(finding.message.clone());
        self.faults.push(finding);
    }

    /// Adds a reason that is a step, unless `is_explained` says that another finding is its cause.
    pub fn step_unless(&mut self, is_explained: bool, text: String) {
        if is_explained { self.reasons.push(text) } else { self.step(text) }
    }
}
