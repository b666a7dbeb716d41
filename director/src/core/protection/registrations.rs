//! Queues sessions for registration, the reliable way to their witnesses. Another thread sends the registrations.

use super::Protection;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::session::Slot;
use crate::tables::ForwardingTables;

/// The maximum number of young sessions that wait for their registration.
pub(super) const MAX_PENDING_YOUNG: usize = 4_096;

impl Protection {
    #[inline]
    pub(crate) fn follow_membership(&mut self, tables: &ForwardingTables, now_ms: u64) {
        if self.membership_epoch.replace(tables.membership_epoch) != Some(tables.membership_epoch) {
            self.witnesses_settled_ms = now_ms + holdfast_schema::witness::TRANSITION_MS;
        }
        self.is_sole_director = tables.directors() == 1;
    }

    /// Queues a session that is new or has changed. A director that joins a sole one gets the existing sessions in a
    /// resync.
    pub(crate) fn register(&mut self, ctx: &Context, slot: Slot) {
        if self.is_sole_director {
            return;
        }
        if self.young.len() < MAX_PENDING_YOUNG {
            self.young.push(slot);
        } else {
            ctx.count(Count::RegistrationsDropped);
        }
    }

    /// Like `register`, unless the same packet has already queued the session.
    pub(crate) fn register_once(&mut self, ctx: &Context, slot: Slot) {
        if self.young.last() != Some(&slot) {
            self.register(ctx, slot);
        }
    }

    /// Passes each queued session to `take`, and returns for how many it had no room.
    pub(crate) fn take_young(&mut self, mut take: impl FnMut(Slot) -> bool) -> usize {
        self.young.drain(..).filter(|slot| !take(*slot)).count()
    }
}
