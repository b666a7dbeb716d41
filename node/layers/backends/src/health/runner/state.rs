//! Stores the results of one backend's health checks on this director.

use std::sync::Arc;

use holdfast_admin::DatabaseRole;
use holdfast_common::text::abridged;
use tokio::task::AbortHandle;

use crate::health::aggregate::Finding;
use crate::health::check::CheckOutcome;
use crate::health::failure::{Failure, MAX_REASON_CHARS};
use crate::health::reach::Reachability;
use crate::health::target::Target;
use crate::health::tracker::HealthTracker;

/// This director's own health result for one backend.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LocalHealth {
    /// Whether the backend passes its check, which a standby does not. `None` if it has not been checked yet, or if this
    /// director cannot check it.
    pub healthy: Option<bool>,
    /// The reason why the last check failed, as printable text of bounded length.
    pub reason: Option<String>,
    /// A problem of a backend that still counts as healthy, such as not answering at one of its VIPs.
    pub warning: Option<String>,
    /// The result of a check with `writable`.
    pub role: Option<DatabaseRole>,
}

impl LocalHealth {
    /// The text that is shown next to a backend whose health in the cluster is `healthy`.
    pub fn explanation(&self, healthy: Option<bool>) -> Option<String> {
        match (healthy, &self.reason) {
            (Some(true), Some(reason)) => Some(format!("the last check failed: {reason}")),
            (Some(true), None) => self.warning.clone(),
            // The result exists, but the leader has not published it yet.
            (None, _) if self.healthy.is_some() => None,
            (_, reason) => reason.clone(),
        }
    }
}

/// The task that checks a backend. Dropping this value stops the task.
struct Checks {
    target: Arc<Target>,
    task: AbortHandle,
}

impl Drop for Checks {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Default)]
pub(super) struct BackendState {
    /// `None` for a backend without a check.
    checks: Option<Checks>,
    tracker: HealthTracker,
    reason: Option<String>,
    /// The warning of the latest reachability check.
    warning: Option<String>,
    /// The warning of the latest ordinary check.
    check_warning: Option<&'static str>,
    /// Whether the backend failed its latest reachability check.
    unreachable: bool,
    /// Whether the latest check ended with [`Failure::Setup`] or [`Failure::Refused`]. This director then does not report
    /// on the backend, so that its outdated result cannot outvote the other directors.
    uncheckable: bool,
    /// The number of checks in a row that ended with [`Failure::SetupAndBackend`]. Once this number reaches `fall`,
    /// this director reports the backend as unhealthy, even though it cannot run the whole check.
    partial_failures: u8,
    /// Whether the server was a standby when it last answered. The tracker counts that answer as a success.
    is_standby: bool,
    /// Whether the server has ever answered as a standby.
    was_standby: bool,
    /// Whether the server was a promoted standby when it last answered.
    is_promoted: bool,
    /// Whether the server has refused the latest login.
    is_refused: bool,
}

impl BackendState {
    /// Returns the initial state for another backend that takes over a shared health check from this backend.
    pub(super) fn successor(&self) -> BackendState {
        BackendState {
            tracker: self.tracker.clone(),
            is_standby: self.is_standby,
            ..BackendState::default()
        }
    }

    pub(super) fn target(&self) -> Option<&Target> {
        self.checks.as_ref().map(|checks| &*checks.target)
    }

    pub(super) fn shared_target(&self) -> Option<Arc<Target>> {
        self.checks.as_ref().map(|checks| checks.target.clone())
    }

    pub(super) fn healthy(&self) -> Option<bool> {
        self.works().map(|works| works && !self.is_standby)
    }

    /// Whether the backend passes its check or is a standby.
    pub(super) fn works(&self) -> Option<bool> {
        self.tracker.healthy().filter(|_| !self.uncheckable || self.fails_partial_check())
    }

    /// The part of the result that [`BackendState::healthy`] does not express.
    pub(super) fn finding(&self) -> Option<Finding> {
        match self.works() {
            Some(true) if self.is_standby => Some(Finding::Standby),
            Some(true) if self.is_promoted => Some(Finding::Promoted),
            Some(true) if self.was_standby => Some(Finding::Restarted),
            None if self.is_refused => Some(Finding::LoginRefused),
            _ => None,
        }
    }

    fn role(&self) -> Option<DatabaseRole> {
        self.target()?.health.check.writable.then(|| match self.works() {
            Some(true) if self.is_standby => DatabaseRole::Standby,
            Some(true) => DatabaseRole::Writer,
            Some(false) => DatabaseRole::Down,
            None => DatabaseRole::Unknown,
        })
    }

    fn fails_partial_check(&self) -> bool {
        self.target().is_some_and(|target| self.partial_failures >= target.health.fall.max(1))
    }

    /// The reason why the backend is unhealthy, if it is that clients' packets do not reach its own address.
    pub(super) fn obstacle(&self) -> Option<&String> {
        let is_translated = self.target()?.translated.is_some();
        self.reason
            .as_ref()
            .filter(|_| is_translated && self.unreachable && self.healthy() == Some(false))
    }

    pub(super) fn is_uncheckable(&self) -> bool {
        self.uncheckable
    }

    /// Whether the check is possible only while this director announces its LIPs.
    fn needs_lips(&self) -> bool {
        self.target().is_some_and(|target| target.via.is_some())
    }

    /// Whether a first result is due before this director attracts traffic.
    pub(super) fn awaits_check(&self) -> bool {
        self.healthy().is_none() && !self.uncheckable && !self.needs_lips()
    }

    /// Withdraws a result that this director can no longer renew, so that it cannot outvote the other directors. Returns
    /// whether there was one.
    pub(super) fn abstain(&mut self) -> bool {
        self.needs_lips() && std::mem::take(&mut self.tracker).healthy().is_some()
    }

    pub(super) fn local(&self) -> LocalHealth {
        let warning = self.warning.clone().or_else(|| self.check_warning.map(str::to_owned));
        LocalHealth {
            healthy: self.healthy(),
            reason: self.reason.clone(),
            warning,
            role: self.role(),
        }
    }

    /// Replaces the backend's task, but keeps its health state.
    pub(super) fn start_checks(&mut self, target: Arc<Target>, task: AbortHandle) {
        self.unreachable &= !target.services.is_empty() || target.translated.is_some();
        (self.reason, self.warning, self.check_warning) = (None, None, None);
        self.checks = Some(Checks { target, task });
    }

    /// Stops the backend's task, and makes the backend healthy.
    pub(super) fn stop_checks(&mut self) {
        *self = BackendState::default();
        self.tracker.record(true, 1, 1);
    }

    /// Records the result of a check, and returns whether the backend's state changed.
    pub(super) fn record(
        &mut self,
        CheckOutcome { result, warning, is_promoted }: CheckOutcome,
    ) -> bool {
        let Some(Checks { target, .. }) = &self.checks else { return false };
        let before = (self.healthy(), self.uncheckable, self.finding());
        let (success, reason) = match &result {
            Ok(()) | Err(Failure::Standby) => (Some(true), None),
            Err(Failure::Backend(reason)) => (Some(false), Some(reason)),
            // A local error is no evidence about the backend, so it does not count as a failure.
            Err(Failure::Local(reason) | Failure::Setup(reason)) => (None, Some(reason)),
            Err(Failure::Refused(reason) | Failure::SetupAndBackend(reason)) => {
                (None, Some(reason))
            }
            Err(Failure::Unverifiable) => return false,
        };
        self.reason = reason.map(|reason| abridged(reason, MAX_REASON_CHARS));
        self.check_warning = warning;
        self.is_refused = matches!(result, Err(Failure::Refused(_)));
        self.uncheckable |= self.is_refused
            || matches!(result, Err(Failure::Setup(_) | Failure::SetupAndBackend(_)));
        self.partial_failures = match result {
            Err(Failure::SetupAndBackend(_)) => self.partial_failures.saturating_add(1),
            Err(Failure::Local(_)) => self.partial_failures,
            _ => 0,
        };
        if self.fails_partial_check() {
            self.tracker.record(false, target.health.rise, 1);
        }
        if let Some(success) = success {
            self.uncheckable = false;
            self.tracker.record(success, target.health.rise, target.health.fall);
        }
        if success == Some(true) {
            self.is_standby = result == Err(Failure::Standby);
            self.was_standby |= self.is_standby;
            self.is_promoted = is_promoted;
        }
        before != (self.healthy(), self.uncheckable, self.finding())
    }

    /// Records the result of the reachability checks, and returns the result of the whole check.
    pub(super) fn record_reachability(
        &mut self,
        reachability: Option<Reachability>,
    ) -> Result<(), Failure> {
        match reachability {
            Some(Reachability::Reachable(warning)) => {
                (self.unreachable, self.warning) = (false, warning);
                Ok(())
            }
            Some(Reachability::Unreachable(failure)) => {
                (self.unreachable, self.warning) = (true, None);
                Err(failure)
            }
            // This check gave no result, so an earlier failure remains in effect until a check succeeds.
            None if self.unreachable => Err(Failure::Unverifiable),
            None => Ok(()),
        }
    }
}
