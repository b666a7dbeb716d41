//! Tracks one Service: its requests in progress, its retries and its Events.
//!
//! kube-proxy applies changes up to a second late, so the controller waits before it publishes the address of a new
//! Service with node ports. With `dsr-l2`, kube-proxy learns the address only from the Service's status, so a
//! connection in the second after its publication can fail.
//!
//! A refused Service is submitted again when its owner's grant changes or another service releases something, and every
//! 30 s. The node ports are probed after the ports or their health have changed.

use std::time::{Duration, Instant};

use holdfast_admin::{ServiceDocument, ServiceSpec};

use super::action::{Action, Change, Outcome, Write};
use super::events::Events;
use super::pace::{Budget, Requests};
use super::search::Search;
use crate::core::addresses::Assignment;
use crate::core::addresses::claim::AddressClaim;
use crate::core::mapping::Withheld;
use crate::core::mapping::detour::Detour;
use crate::core::notice::{Notice, Reason};
use crate::core::objects::Service;

/// The delay before a refused service is submitted again. The cause of the refusal may disappear without any change to
/// the owner's services.
const REFUSAL_RETRY: Duration = Duration::from_secs(30);
/// The time that kube-proxy gets to apply a change. By default, it updates its rules at most once a second.
const KUBE_PROXY_DELAY: Duration = Duration::from_millis(1_100);
const EVENT_INTERVAL: Duration = Duration::from_secs(60);
/// Limits the rate of patches, in case another controller keeps overwriting the same status.
const PATCH_INTERVAL: Duration = Duration::from_secs(2);

/// How long to wait before requesting the health of new backends, so that the directors can check them first.
const CHECK_DELAY: Duration = Duration::from_millis(1_200);

/// The next steps for one Service.
#[derive(Default)]
pub struct Plan {
    pub change: Option<Change>,
    /// Whether some part of the Service has not been applied in Holdfast.
    pub is_incomplete: bool,
    /// The parts of the Service that `change` omits because Holdfast has refused the service.
    pub withheld: Withheld,
    pub write: Option<Write>,
    /// Whether kube-proxy must apply `write` before the next change.
    pub prepares_nodes: bool,
    pub warnings: Vec<Notice>,
    /// A problem that becomes a warning if it lasts.
    pub obstacle: Option<Notice>,
    pub is_served: bool,
}

#[derive(Default)]
pub struct Entry {
    pub service: Option<Box<Service>>,
    pub running: Option<ServiceDocument>,
    /// The addresses that the Service requests. The claim has no address families if the Service should not be served.
    pub claim: AddressClaim,
    /// Whether the claim's sharing key has changed since the last allocation, and the time of its last change.
    pub has_new_key: bool,
    pub key_changed_at: Option<Instant>,
    pub assignment: Assignment,
    /// The time of the last successful change. A list of Holdfast's services that was requested before this time may
    /// not include the change.
    pub changed_at: Option<Instant>,
    /// The variants of the service that Holdfast has refused recently. `refusal` holds Holdfast's reason for refusing
    /// the complete variant, from which nothing was withheld.
    pub refused: Vec<ServiceSpec>,
    pub refusal: Option<String>,
    /// If the last change failed, the time and the reason of the failure.
    pub failure: Option<(Instant, String)>,
    pub write_failure: Option<Notice>,
    pub holdfast: Requests,
    pub kubernetes: Requests,
    pub search: Search,
    pub events: Events,
    /// Whether a dry run is in progress. It is tracked separately, because it can take seconds and must not delay
    /// changes.
    is_trying: bool,
    sent_whole: bool,
    retry_at: Option<Instant>,
    list_at: Option<Instant>,
    /// The `resourceVersion` that the Service had before the last patch. The next patch waits until the watch delivers
    /// a newer version.
    outdated_version: Option<String>,
    prepares_nodes: bool,
    patch_budget: Budget,
    event_budget: Budget,
}

impl Entry {
    /// Stores the new version of the Service. Returns whether its addresses must be allocated again.
    pub fn set_service(&mut self, service: Option<Box<Service>>, claim: AddressClaim) -> bool {
        if self.service.as_ref().map(|old| &old.metadata.uid)
            != service.as_ref().map(|new| &new.metadata.uid)
        {
            (self.refusal, self.refused, self.events, self.write_failure) = Default::default();
        }
        if self.service.as_ref().map(|old| &old.spec.ports)
            != service.as_ref().map(|new| &new.spec.ports)
        {
            (self.search.probe, self.search.is_current) = (None, false);
        }
        let [old, new] = [&self.service, &service]
            .map(|s| s.as_ref().map(|s| s.published()).unwrap_or_default());
        let is_expected = old == new
            || old.is_empty() && new.iter().all(|vip| self.assignment.vips.contains(vip));
        self.has_new_key |= self.service.is_some() && claim.key != self.claim.key;
        self.service = service;
        std::mem::replace(&mut self.claim, claim) != self.claim || !is_expected
    }

    /// Restores this entry's state from the status condition that an earlier leader has written to the Service.
    pub fn resume(&mut self, condition: &str) {
        match self
            .service
            .as_ref()
            .and_then(|service| service.condition(condition)?["reason"].as_str())
        {
            Some("Served") => self.search.probe = Some(Ok(())),
            Some("PortUnreachable") => {
                self.search.probe =
                    Some(Err("the last connection to a node port failed".to_owned()))
            }
            reason => {
                self.events.inherited =
                    reason.filter(|reason| *reason != "Pending").map(str::to_owned)
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.service.is_none()
            && self.running.is_none()
            && !self.holdfast.in_progress
            && !self.kubernetes.in_progress
    }

    fn timers(&mut self) -> [&mut Option<Instant>; 9] {
        [
            &mut self.retry_at,
            &mut self.list_at,
            &mut self.search.next_round,
            &mut self.events.repeat_at,
            &mut self.events.grace_until,
            &mut self.holdfast.not_before,
            &mut self.kubernetes.not_before,
            &mut self.patch_budget.not_before,
            &mut self.event_budget.not_before,
        ]
    }

    /// The time of the next timer.
    pub fn deadline(&mut self) -> Option<Instant> {
        let is_trying = self.is_trying;
        self.timers().into_iter().filter_map(|timer| *timer).min().filter(|_| !is_trying)
    }

    /// Clears the expired timers. Returns whether it is time to list Holdfast's services again.
    pub fn expire(&mut self, now: Instant) -> bool {
        let (wants_listing, round) = (
            self.list_at.is_some_and(|at| at <= now),
            self.search.next_round.filter(|_| self.is_trying),
        );
        for timer in self.timers() {
            timer.take_if(|at| *at <= now);
        }
        self.search.next_round = self.search.next_round.or(round);
        if self.retry_at.is_none() {
            self.refused.clear();
        }
        wants_listing
    }

    /// Returns the parts of a plan that may be sent now. A write to Kubernetes that hangs or fails does not delay a
    /// change of backends in Holdfast.
    pub fn start(&mut self, mut plan: Plan, now: Instant) -> Vec<Action> {
        self.refusal.take_if(|_| !plan.is_incomplete);
        self.failure.take_if(|_| matches!(plan.change, None | Some(Change::Try(_))));
        self.write_failure.take_if(|_| plan.write.is_none());
        plan.warnings.extend(self.write_failure.clone());
        self.events.update(plan.warnings, plan.obstacle, plan.is_served, now);
        // Do not patch the Service while a change in Holdfast is in progress, because that change may create or delete
        // the service, or alter its addresses.
        let is_certain = !self.holdfast.in_progress;
        let change = plan.change.filter(|change| match change {
            _ if !self.holdfast.may_send() || self.prepares_nodes => false,
            Change::Try(_) => !std::mem::replace(&mut self.is_trying, true),
            Change::Put(_) | Change::Delete { .. } => {
                (self.holdfast.in_progress, self.sent_whole) =
                    (true, plan.withheld == Withheld::default());
                true
            }
        });
        let mut actions = Vec::from_iter(change.map(Action::Holdfast));
        if let Some(service) = self.service.as_ref().filter(|_| self.kubernetes.may_send()) {
            let is_current =
                self.outdated_version.as_ref() != Some(&service.metadata.resource_version);
            let patch = plan.write.filter(|_| {
                is_certain && is_current && self.patch_budget.take(PATCH_INTERVAL, now)
            });
            // Record these warnings before sending the patch, because they are about that patch.
            let mut urgent = self
                .events
                .pending()
                .filter(|n| matches!(n.reason, Reason::AddressChanged | Reason::WriteFailed));
            let write = patch
                .map(|patch| urgent.next().cloned().map_or(patch, Write::Event))
                .or_else(|| {
                    let notice = self.events.pending().next()?;
                    self.event_budget
                        .take(EVENT_INTERVAL, now)
                        .then(|| Write::Event(notice.clone()))
                });
            self.prepares_nodes = plan.prepares_nodes && matches!(write, Some(Write::Status(..)));
            self.kubernetes.in_progress = write.is_some();
            actions.extend(
                write.map(|write| Action::Kubernetes(Box::new(service.metadata.clone()), write)),
            );
        }
        actions
    }

    pub fn finish_trial(&mut self, detour: Detour, outcome: &Outcome, now: Instant) {
        let (is_probe, is_direct) = (
            self.search.is_probe(detour),
            self.running.iter().flat_map(|r| &r.spec.listeners).any(|l| l.mode.is_direct()),
        );
        // With direct server return or the traffic policy `Local`, probes and clients take different paths. A network
        // policy or firewall may then block just the probes, so only a refused connection counts as a failure.
        let may_be_blocked = is_probe
            && (is_direct || self.service.as_ref().is_some_and(|service| service.is_local()));
        let result = match outcome {
            Outcome::Done(Some(ServiceDocument { problem: Some(problem), .. }))
                if !may_be_blocked || problem.message.contains("refused") =>
            {
                Err(problem.message.clone())
            }
            Outcome::Done(_) => Ok(()),
            _ if is_probe => self.search.probe.clone().unwrap_or(Ok(())),
            _ => Err(String::new()),
        };
        (self.is_trying, self.list_at) =
            (false, (result.is_ok() && !is_probe).then(|| now + CHECK_DELAY).or(self.list_at));
        let current = self.running.as_ref().map_or_default(|running| Detour::of(&running.spec));
        self.search.record(detour, current, result, now);
    }

    pub fn finish_change(&mut self, change: Change, outcome: Outcome, now: Instant) {
        let is_decided = matches!(
            (&change, &outcome),
            (_, Outcome::Done(_)) | (Change::Put(_), Outcome::Refused(_))
        );
        self.holdfast.finish(!is_decided, now);
        self.failure = None;
        match (change, outcome) {
            (_, Outcome::Done(mut running)) => {
                match &mut running {
                    Some(new) => {
                        // Only a listing reports this field.
                        new.fallback = self.running.as_mut().and_then(|old| old.fallback.take());
                        self.accept(new, now);
                    }
                    None => self.search = Search::default(),
                }
                (self.running, self.changed_at) = (running, Some(now));
            }
            (Change::Put(change), Outcome::Refused(reason)) => {
                self.refused.insert(0, change.spec);
                self.refused.truncate(2 * Withheld::all().len());
                self.refusal = self.refusal.take().filter(|_| !self.sent_whole).or(Some(reason));
                self.retry_at = Some(now + REFUSAL_RETRY);
            }
            (_, Outcome::Refused(reason) | Outcome::Failed(reason)) => {
                self.failure = Some((now, reason))
            }
            (_, Outcome::Conflict) => {}
        }
    }

    fn accept(&mut self, new: &ServiceDocument, now: Instant) {
        let (old, detour) = (self.running.as_ref(), Detour::of(&new.spec));
        if old.is_none_or(|old| old.vips != new.vips) {
            let vips: Vec<_> = new.vips.iter().map(ToString::to_string).collect();
            self.events.queue(
                Reason::AddressAssigned,
                &format!("Holdfast service {} has {}", new.name, vips.join(" and ")),
            );
        }
        if old.is_some_and(|old| Detour::of(&old.spec) != detour) {
            self.events.queue(Reason::PathChanged, &detour.describe());
        }
        // Delay the status of a new service, so that kube-proxy has time to open the node ports. Clients connect as
        // soon as the status has an address.
        if old.is_none() && new.spec.listeners.iter().all(|l| l.options.backend_port.is_some()) {
            self.kubernetes.not_before = Some(now + KUBE_PROXY_DELAY);
        }
        if old.is_none_or(|old| old.spec.listeners != new.spec.listeners)
            || self.search.problem().is_some()
        {
            self.list_at = Some(now + CHECK_DELAY);
        }
        (self.search.is_current, self.search.chosen) =
            (false, self.search.chosen.filter(|chosen| *chosen != detour));
    }

    pub fn finish_write(&mut self, version: String, write: Write, outcome: &Outcome, now: Instant) {
        let mut failed = matches!(outcome, Outcome::Failed(_));
        match (write, outcome) {
            // Retry an Event after a failure, but drop it after a refusal, which may be permanent. For example, a
            // namespace that is being deleted accepts no Events.
            (Write::Event(_), Outcome::Failed(_)) => {}
            (Write::Event(notice), _) => self.events.finish(notice, now),
            (_, Outcome::Refused(reason) | Outcome::Failed(reason)) => {
                let text = format!(
                    "the controller cannot update the Service: {reason}; check its permissions and the admission policies"
                );
                failed = true;
                self.write_failure.get_or_insert(Notice::new(Reason::WriteFailed, &text));
            }
            _ => (self.outdated_version, self.write_failure) = (Some(version), None),
        }
        self.kubernetes.finish(failed, now);
        if std::mem::take(&mut self.prepares_nodes) {
            self.holdfast.not_before = Some(now + KUBE_PROXY_DELAY);
        }
    }

    /// Forgets the requests in progress. Also resets the search for a traffic path to the pods, because another leader
    /// may choose a different path.
    pub fn abandon(&mut self) {
        (
            self.holdfast.in_progress,
            self.kubernetes.in_progress,
            self.prepares_nodes,
            self.is_trying,
            self.search,
        ) = Default::default();
    }
}
