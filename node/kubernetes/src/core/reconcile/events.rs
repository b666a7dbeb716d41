//! Decides which Event to record next for one Service.
//!
//! A lasting warning is repeated as an Event series.

use std::time::{Duration, Instant};

use crate::core::notice::{Notice, Reason};

/// A lasting warning is repeated, because the API server deletes Events after an hour.
const WARNING_REPEAT: Duration = Duration::from_secs(30 * 60);
/// How long a problem that blocks a Service must last before it is reported. Every new Service briefly has such a
/// problem. The time exceeds the interval between two listings of Holdfast's services.
const GRACE: Duration = Duration::from_secs(8);

#[derive(Default)]
pub struct Events {
    pub repeat_at: Option<Instant>,
    pub grace_until: Option<Instant>,
    pub warnings: Vec<Notice>,
    /// The `reason` of a warning that a previous leader reported for this Service.
    pub inherited: Option<String>,
    obstacle: Option<Reason>,
    reported: Vec<Notice>,
    /// The queued Events other than warnings, at most one for each reason.
    queued: Vec<Notice>,
    awaits_recovery: bool,
}

impl Events {
    pub fn queue(&mut self, reason: Reason, text: &str) {
        self.queued.retain(|notice| notice.reason != reason);
        self.queued.push(Notice::new(reason, text));
    }

    /// Records a new plan's warnings and its *obstacle*, a problem that becomes a warning only if it lasts.
    pub fn update(
        &mut self,
        warnings: Vec<Notice>,
        obstacle: Option<Notice>,
        is_served: bool,
        now: Instant,
    ) {
        let reason = obstacle.as_ref().map(|notice| notice.reason);
        if std::mem::replace(&mut self.obstacle, reason) != reason {
            self.grace_until = reason.map(|_| now + GRACE);
        }
        self.warnings = warnings;
        self.warnings.extend(obstacle.filter(|_| self.grace_until.is_none()));
        let has_ended = |old: &Notice| {
            old.reason != Reason::AddressChanged
                && self.warnings.iter().all(|new| new.reason != old.reason)
        };
        self.awaits_recovery |= self.reported.iter().any(has_ended);
        let inherited = self.inherited.take_if(|_| is_served);
        self.awaits_recovery |= inherited
            .is_some_and(|old| self.warnings.iter().all(|new| format!("{:?}", new.reason) != old));
        self.reported.retain(|notice| self.repeat_at.is_some() && self.warnings.contains(notice));
        if !is_served {
            self.awaits_recovery |= self.queued.iter().any(|n| n.reason == Reason::Recovered);
            self.queued.retain(|notice| notice.reason != Reason::Recovered);
        } else if std::mem::take(&mut self.awaits_recovery) {
            let text = match &Vec::from_iter(self.warnings.iter().map(|notice| notice.reason))[..] {
                [] => "the Service is served, and no warning applies any more".to_owned(),
                reasons => format!(
                    "the Service is served, and only these warnings still apply: {reasons:?}"
                ),
            };
            self.queue(Reason::Recovered, &text);
        }
    }

    pub fn pending(&self) -> impl Iterator<Item = &Notice> {
        self.queued
            .iter()
            .chain(self.warnings.iter().filter(|notice| !self.reported.contains(notice)))
    }

    pub fn finish(&mut self, notice: Notice, now: Instant) {
        self.queued.retain(|queued| *queued != notice);
        if notice.is_warning() {
            self.reported.push(notice);
            self.repeat_at.get_or_insert(now + WARNING_REPEAT);
        }
    }
}
