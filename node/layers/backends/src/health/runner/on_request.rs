//! Runs single checks for the admin API. Their results do not count towards a backend's health.

use std::time::Duration;

use holdfast_admin::CheckResult;
use holdfast_common::text::abridged;
use holdfast_schema::cluster::BackendId;
use tokio::time::timeout;

use super::Runner;
use crate::health::check::CheckList;
use crate::health::failure::{Failure, MAX_REASON_CHARS};
use crate::health::target::Target;

/// The time limit for a check, which includes its wait for a permit.
const TIME_LIMIT: Duration = Duration::from_secs(15);

/// The time limit for closing the check's connection gracefully.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);

fn reason(failure: Failure) -> String {
    abridged(failure.text(), MAX_REASON_CHARS)
}

impl Runner {
    /// Runs the given check once, whether or not it is in the cluster's configuration. Returns `None` if the check has
    /// no result within `TIME_LIMIT`.
    pub async fn try_check(&self, target: &Target) -> Option<Result<(), String>> {
        Some(self.check_once(target).await?.map_err(reason))
    }

    async fn check_once(&self, target: &Target) -> Option<Result<(), Failure>> {
        let mut checker = CheckList::new(target, self.settings.get()?);
        // A `program` check takes its permit from the pool for unhealthy backends, so that it cannot delay the regular
        // checks of healthy backends.
        let permits =
            if target.runs_program() { &self.unhealthy_program_permits } else { &self.permits };
        let (_permit, outcome) =
            timeout(TIME_LIMIT, async { (permits.acquire().await, checker.check().await) })
                .await
                .ok()?;
        let _ = timeout(CLOSE_LIMIT, checker.finish()).await;
        Some(outcome.result)
    }

    /// Runs the configured check of a backend, if it has one.
    pub async fn check_now(&self, id: BackendId) -> Option<CheckResult> {
        let id = self.tracking.lock().get(&id).map_or(id, |tracked| tracked.id);
        let (target, local) = self
            .backends
            .lock()
            .get(&id)
            .and_then(|state| Some((state.shared_target()?, state.local())))?;
        let check = async {
            // If the regular check is failing, return its failure without a new check. A new check would bypass the
            // pause after failed logins, and the server could then block this director.
            local.reason.map_or(Ok(()), Err)?;
            match self.check_once(&target).await.ok_or("the check took too long")? {
                Ok(()) | Err(Failure::Standby) => {}
                Err(failure) => return Err(reason(failure)),
            }
            self.reach(id, &target, target.timeout()).await.map_err(reason)
        };
        Some(CheckResult {
            failure: check.await.err(),
            rise: target.health.rise,
            interval_ms: target.health.interval_ms,
        })
    }
}
