//! Stops the packets of sessions whose backend is fenced: its drain deadline has passed, or it is not the active
//! backend of a group with `single-active`.

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::SessionFlags;

use crate::core::counters::Count;
use crate::core::forwarding::forward::Obstacle;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply;
use crate::core::{BatchContext, Core};
use crate::counter_slots::Sender;
use crate::drop_reason::DropReason;
use crate::session::{Side, Slot};
use crate::tables::Fence;

impl Core {
    /// Checks that the session's backend is not *fenced*, that is, cut off by a drain deadline or by `single-active`.
    /// `is_syn` is true if the packet begins a TCP connection.
    #[inline(never)]
    pub(in crate::core) fn check_fence(
        &self,
        ctx: &BatchContext<'_>,
        protocol: Protocol,
        is_syn: bool,
        (slot, side): (Slot, Side),
    ) -> Result<(), Obstacle> {
        let (session, is_udp) = (self.table.session(slot), protocol == Protocol::Udp);
        Err(match ctx.tables.fence(session.listener(), session.backend(), ctx.now_ms) {
            None => return Ok(()),
            Some(Fence::Suspended) => Obstacle::Drop(DropReason::NoLease),
            Some(_) if side == Side::Client && (is_syn || is_udp) => Obstacle::Reopen,
            Some(_) if is_udp => Obstacle::Drop(DropReason::SessionEnded),
            Some(_) => Obstacle::Fenced,
        })
    }

    /// Answers a segment of a fenced session with a reset, whether the client or the backend sent the segment.
    #[cold]
    pub(in crate::core) fn reset_fenced(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        (slot, side): (Slot, Side),
    ) -> Verdict {
        let Some(hop) = ctx.tables.reply_hop(key) else {
            return self.drop(DropReason::NoRoute);
        };
        let session = self.table.session(slot);
        // Restart the idle timers and mark the session as reset. The session then remains for a few more seconds,
        // during which the sweep probes both ends.
        if side == Side::Client && !session.flags().has(SessionFlags::RESET) {
            session.note_both_idle(ctx.now_ms);
            session.set_flags(SessionFlags::RESET);
            self.queue_registration(slot);
        }
        if local_reply::reset(frame, &hop).is_none() {
            // The segment is itself a reset, so it gets no reply. Record the reset, so that the sweep stops probing
            // this endpoint. Only the endpoint's reset stops the probes, because a reset that the director sends may be
            // lost.
            self.table.session(slot).note_reset(side);
            return self.drop(DropReason::SessionEnded);
        }
        self.counters.add(Count::AnsweredDead, 1);
        self.table.counter_slots().count_reset(self.table.counter_slot(slot), Sender::Director);
        Verdict::Transmit
    }
}
