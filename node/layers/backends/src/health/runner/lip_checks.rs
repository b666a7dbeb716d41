//! Schedules one backend's checks from a LIP.

use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::CheckType;
use parking_lot::Mutex;

use crate::health::check::CheckOutcome;
use crate::health::reach::evidence::{BackendEvidence, GroupEvidence, Start};
use crate::health::reach::{Sender, from_lip};
use crate::health::target::Target;

/// A group's results, by address family and by whether a UDP check is among the checks. A backend's pass says nothing
/// about the other cases.
#[derive(Default)]
pub(super) struct GroupResults([[Mutex<GroupEvidence>; 2]; 2]);

pub(super) struct LipChecks<'t> {
    id: BackendId,
    target: &'t Target,
    group: &'t Mutex<GroupEvidence>,
    own: BackendEvidence,
}

impl<'t> LipChecks<'t> {
    /// Returns `None` if none of the backend's checks is repeated from a LIP.
    pub(super) fn new(id: BackendId, target: &'t Target, group: &'t GroupResults) -> Option<Self> {
        let repeated = target.all().filter(|target| from_lip::applies_to(target));
        let has_udp = repeated.map(|target| target.health.check.kind == CheckType::Udp).max()?;
        let group = &group.0[usize::from(target.backend.is_ipv4())][usize::from(has_udp)];
        Some(LipChecks { id, target, group, own: BackendEvidence::default() })
    }

    /// Adds the result from a LIP to `outcome`, the outcome of checks that have passed.
    pub(super) async fn confirm(
        &mut self,
        sender: &Sender,
        is_healthy: bool,
        outcome: &mut CheckOutcome,
    ) {
        let start = Start { group: *self.group.lock(), is_healthy, at_ms: mono_ms() };
        if self.own.is_due(start) {
            // The future is boxed because it is large, and the task of a backend is idle most of the time.
            let result = Box::pin(from_lip::check(sender, self.target, self.id)).await;
            outcome.result = self.own.record(&mut self.group.lock(), start, result, mono_ms());
        }
        outcome.warning = self.own.warning().or(outcome.warning);
    }
}
