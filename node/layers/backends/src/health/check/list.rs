//! Runs all checks of one backend, one after another.

use futures_util::future::join_all;
use tokio::time::timeout;

use super::checker::{CheckOutcome, Checker, LocalSettings};
use crate::health::failure::Failure;
use crate::health::target::Target;

/// The checks that a backend must all pass.
pub struct CheckList<'t> {
    first: Checker<'t>,
    further: Vec<Checker<'t>>,
}

impl<'t> CheckList<'t> {
    /// The state before the first check.
    pub fn new(target: &'t Target, local: &'t LocalSettings) -> CheckList<'t> {
        let further = target.also.iter().map(|target| Checker::new(target, local)).collect();
        CheckList { first: Checker::new(target, local), further }
    }

    /// Runs the checks until the backend fails one. A check that this director cannot run does not end the list, because
    /// a later check may still fail. See [`Checker::check`].
    pub async fn check(&mut self) -> CheckOutcome {
        let mut outcome = self.first.check().await;
        let mut previous = &mut self.first;
        for (number, checker) in (2..).zip(&mut self.further) {
            if severity(&outcome.result) >= FAILED {
                break;
            }
            // The checks share one descriptor.
            let _ = timeout(previous.target().timeout(), previous.finish()).await;
            let next = checker.check().await;
            outcome.warning = outcome.warning.or(next.warning);
            if severity(&next.result) > severity(&outcome.result) {
                outcome.result = next.result.map_err(|failure| failure.of_check(number));
            }
            previous = checker;
        }
        outcome
    }

    /// See [`Checker::finish`].
    pub async fn finish(&mut self) {
        tokio::join!(self.first.finish(), join_all(self.further.iter_mut().map(Checker::finish)));
    }

    /// Whether the connection of any check is still open.
    pub fn is_connected(&self) -> bool {
        self.first.is_connected() || self.further.iter().any(Checker::is_connected)
    }

    /// Lets each check try again with and without a PROXY header.
    pub fn unconfirm_headers(&mut self) {
        for checker in std::iter::once(&mut self.first).chain(&mut self.further) {
            checker.header.unconfirm();
        }
    }
}

const FAILED: u8 = 2;

/// The most severe result of the checks is the result of the list.
fn severity(result: &Result<(), Failure>) -> u8 {
    match result {
        Ok(()) | Err(Failure::Standby) => 0,
        Err(Failure::Backend(_) | Failure::SetupAndBackend(_)) => FAILED,
        Err(_) => 1,
    }
}
