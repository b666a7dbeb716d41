//! Runs one term as the leader: passes updates to the reconciler, and sends its requests.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::Controller;
use super::api_server::ApiServer;
use super::directors::Writer;
use super::status::{Part, Role};
use super::watch::Watch;
use crate::core::objects::Kind;
use crate::core::reconcile::Reconciler;
use crate::core::reconcile::action::{Action, Change, Outcome, Write};

/// A leader resigns after it has been unable to work for this long, for example because its own director has stopped.
pub const MAX_IMPAIRMENT: Duration = Duration::from_secs(10);

const QUEUED_UPDATES: usize = 256;

impl Controller {
    /// Reconciles until this instance should resign, and returns the reason. Dropping the future cancels its requests.
    pub async fn lead(
        &mut self,
        reconciler: &mut Reconciler,
        authority: &Cell<Instant>,
    ) -> anyhow::Result<&'static str> {
        let began = Instant::now();
        let (sender, mut updates) = mpsc::channel(QUEUED_UPDATES);
        let (mut watches, mut requests) = (JoinSet::new(), JoinSet::new());
        for kind in Kind::ALL {
            watches.spawn(
                Watch {
                    api: self.api.clone(),
                    kind,
                    updates: sender.clone(),
                    status: self.status.clone(),
                }
                .run(),
            );
        }
        self.request_listing();
        let (mut writer, mut resign_at, mut batch) = (None::<Writer>, None, Vec::new());
        loop {
            let now = Instant::now();
            // Check the Lease's deadline here too, because a process that was frozen may get here before the Lease's
            // timer fires.
            if now >= authority.get() {
                return Ok("the Lease was not renewed in time");
            }
            reconciler.set_outage(self.status.problem(Part::Directors));
            for (name, action) in reconciler.actions(now) {
                requests.spawn(perform(self.api.clone(), writer.clone(), name, action));
            }
            if reconciler.take_listing_request() {
                self.request_listing();
            }
            self.status.report(
                Part::Changes,
                reconciler.failure().map(|reason| format!("changes fail: {reason}")),
            );
            self.status
                .set_role(Role::Leader(reconciler.is_current().then(|| reconciler.counts())));
            resign_at =
                self.status.is_impaired().then(|| resign_at.unwrap_or(now + MAX_IMPAIRMENT));
            if resign_at.is_some_and(|at| at <= now) {
                return Ok("it cannot work, and another instance may be able to");
            }
            let deadline = reconciler
                .deadline()
                .into_iter()
                .chain(resign_at)
                .fold(authority.get(), Instant::min);
            tokio::select! {
                _ = updates.recv_many(&mut batch, QUEUED_UPDATES) => {
                    batch.drain(..).for_each(|update| reconciler.update(update));
                }
                Ok(()) = self.listings.changed() => {
                    let listing = self.listings.borrow_and_update().clone();
                    if let Some(listing) = listing.filter(|listing| listing.requested_at >= began) {
                        reconciler.list_services(listing.owner, listing.requested_at);
                        writer = Some(listing.writer);
                    }
                }
                Some(finished) = requests.join_next() => {
                    let (name, action, outcome) = finished.context("a request's task failed")?;
                    self.status.count(&action, &outcome);
                    reconciler.finish(&name, action, outcome, Instant::now());
                }
                Some(Err(error)) = watches.join_next() => return Err(error).context("a watch's task failed"),
                () = sleep_until(deadline.into()) => {}
            }
        }
    }

    fn request_listing(&self) {
        // Ignore the error, because a full channel means that a listing has already been requested.
        let _ = self.listing_requests.try_send(());
    }
}

async fn perform(
    api: ApiServer,
    writer: Option<Writer>,
    service: String,
    action: Action,
) -> (String, Action, Outcome) {
    let outcome = match (&action, writer) {
        (Action::Holdfast(change), Some(writer)) => writer.change(&service, change).await,
        (Action::Holdfast(_), None) => Outcome::Conflict,
        (Action::Kubernetes(metadata, write), _) => api.write(metadata, write).await,
    };
    log(&service, &action, &outcome);
    (service, action, outcome)
}

fn log(service: &str, action: &Action, outcome: &Outcome) {
    match (action, outcome) {
        (Action::Kubernetes(..), Outcome::Refused(error) | Outcome::Failed(error)) => {
            tracing::warn!(service, error, "cannot write to the API server");
        }
        (Action::Kubernetes(_, Write::Event(notice)), _) => {
            tracing::info!(service, reason = ?notice.reason, "{}", notice.note)
        }
        (Action::Holdfast(Change::Delete { .. }), Outcome::Done(_)) => {
            tracing::info!(service, "deleted the service")
        }
        (Action::Holdfast(Change::Try(_)), Outcome::Done(Some(new))) => {
            tracing::debug!(service, new.spec.origin, ?new.problem, "tried a path")
        }
        (_, Outcome::Done(Some(new))) => {
            tracing::debug!(service, new.generation, "changed the service")
        }
        (_, Outcome::Done(None)) => tracing::debug!(service, "patched the Service"),
        (_, Outcome::Conflict) => tracing::debug!(service, "a request was based on outdated state"),
        (_, Outcome::Refused(error) | Outcome::Failed(error)) => {
            tracing::debug!(service, error, "a change failed")
        }
    }
}
