//! Handles open sessions that time out during an *outage*, a period in which their shard has no quorum.
//!
//! A UDP flow that began during the outage is unknown to the unreachable directors, so its owner expires it as usual.
//!
//! Any other session may be in use behind a partition, where this director sees neither its packets nor the replies to
//! probes. Silence therefore proves nothing, and the session only becomes *overdue*:
//!
//! - It no longer counts towards connection limits.
//! - Its ends are probed. A live end's reply counts as activity, and a closed end's reset closes the session.
//! - It is freed if new sessions need its slot or port. No end is reset.
//!
//! A replicated session yields only on a director that has served for the whole idle timeout. That director reloads its
//! sessions when the quorum returns. During an outage, directors also keep ended sessions while there is room, because
//! the store still reports those sessions as open.
//!
//! Replicated connections do not age while a serving director is down and no other director is active. The director
//! that seems down may merely be partitioned, and still be forwarding all traffic.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;

use super::idle_expiry::{MAX_PROBES, PROBE_INTERVAL_MS, Probe};
use super::sweep::Step;
use super::tentative::is_udp;
use crate::session::EndReason;
use crate::session::Slot;
use crate::session::state::{State, Transition};
use crate::session::storage::record::{Record, high, word};

/// A director that has opened no session for this long may have lost its traffic to another director.
const UNUSED_MS: u64 = 10_000;

/// The history of an outage.
#[derive(Clone, Copy)]
pub(super) struct Outage {
    since: u64,
    /// The table's count of opened sessions, and the time at which that count last changed.
    opened: (u64, u64),
    /// The time since which this director has been opening sessions without a pause of `UNUSED_MS`.
    serving_since: u64,
}

impl Outage {
    /// Begins or continues an outage. `opened` is the number of sessions that this director has ever opened.
    pub(super) fn observe(before: Option<Outage>, opened: u64, now: u64) -> Outage {
        let mut outage =
            before.unwrap_or(Outage { since: now, opened: (opened, now), serving_since: now });
        if now >= outage.opened.1 + UNUSED_MS {
            outage.serving_since = now;
        }
        if opened != outage.opened.0 {
            outage.opened = (opened, now);
        }
        outage
    }
}

impl Step<'_> {
    /// Whether this director can expire a session without a quorum, because no unreachable director knows the session.
    /// A TCP client's segments may go to such a director nevertheless, and its silence would then cause a reset.
    fn expires_alone(&self, record: Record<'_>, state: State) -> bool {
        state.is_never_replicated()
            || state.is_owned()
                && !state.may_be_stored()
                && is_udp(record)
                && self.outage.is_some_and(|outage| record.get(word::CREATED) > outage.since)
    }

    /// Marks, probes or frees an overdue session, and returns the time of its next check. Returns `None` if the session
    /// is not overdue.
    pub(super) fn review_overdue(
        &mut self,
        slot: Slot,
        version: u64,
        state: State,
        due: u64,
    ) -> Option<u64> {
        let session = self.table.session(slot);
        let record = session.record;
        let flags = session.flags();
        let is_overdue = !self.has_quorum(record)
            && self.now >= record.expires_at()
            && flags.established()
            && !flags.closing()
            && !state.is_detached()
            && !self.expires_alone(record, state);
        let was_overdue = state.is_overdue();
        if is_overdue != was_overdue {
            self.table.apply_transition(record, Transition::Overdue(is_overdue));
        }
        if !is_overdue {
            return None;
        }
        if was_overdue && self.now < due {
            return Some(due);
        }
        let needs_probe =
            session.key().protocol == Protocol::Tcp && state.overdue_probes() < MAX_PROBES;
        if (!needs_probe || self.table.room().is_nearly_full()) && self.must_yield(record, state) {
            self.end(slot, version, EndReason::Idle);
            *self.lacks_stored |= state.is_stored();
            return Some(0);
        }
        if needs_probe && self.probe_budget.is_half_full() && self.probe_budget.take(2) {
            self.probes.push(Probe::unexpired(slot, version, [true, true]));
            self.table.apply_transition(record, Transition::EndsProbed);
        }
        Some(self.now + PROBE_INTERVAL_MS)
    }

    /// Whether an overdue session must make room. A replicated session does so only if this director has served for the
    /// whole idle timeout, and has thus received all replies to its LIPs. A director that had lost its network would
    /// otherwise reuse the ports of sessions that the other directors are forwarding.
    fn must_yield(&self, record: Record<'_>, state: State) -> bool {
        let timeout = u64::from(high(record.get(word::TIMES)));
        let has_served = |outage: Outage| outage.opened.1 >= outage.serving_since + timeout;
        (!state.is_stored() || self.outage.is_some_and(has_served))
            && self.table.room().blocks_new_sessions(record)
    }
}
