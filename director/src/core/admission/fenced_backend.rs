//! Stops the packets of sessions whose backend is fenced: its drain deadline has passed, or it is not the active
//! backend of a group with `single-active`.

use holdfast_schema::session::SessionFlags;

use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::packet::frame::Verdict;
use crate::core::packet::{Packet, local_reply};
use crate::core::protection::Protection;
use crate::core::step::Obstacle;
use crate::drop_reason::DropReason;
use crate::session::EndReason;
use crate::tables::Fence;

/// Checks that the session's backend is not *fenced*, that is, cut off by a drain deadline or by `single-active`.
#[inline(never)]
pub(crate) fn check_fence(ctx: &Context, packet: &Packet, found: Found) -> Result<(), Obstacle> {
    let is_udp = !packet.is_tcp();
    Err(match ctx.tables.fence(found.session.listener(), found.session.backend(), ctx.now_ms) {
        None => return Ok(()),
        Some(Fence::Suspended) => Obstacle::Drop(DropReason::NoLease),
        Some(_) if found.is_from_client() && (packet.meta.opens() || is_udp) => Obstacle::Reopen,
        Some(_) if is_udp => Obstacle::Drop(DropReason::SessionEnded),
        Some(_) => Obstacle::Fenced,
    })
}

/// Answers a segment of a fenced session with a reset, whether the client or the backend sent the segment.
#[cold]
pub(crate) fn reset_fenced(
    ctx: &Context,
    protection: &mut Protection,
    packet: &mut Packet,
    found: Found,
) -> Verdict {
    let Some(hop) = ctx.tables.routes().reply_hop(packet.key) else {
        return ctx.drop(DropReason::NoRoute);
    };
    let session = &found.session;
    // Restart the idle timers and mark the session as reset. The session then remains for a few more seconds, during which
    // the sweep probes both ends.
    if found.is_from_client() && !session.flags().has(SessionFlags::RESET) {
        session.restart_idle_timers(ctx.now_ms);
        session.reset(EndReason::Killed);
        protection.register(ctx, found.slot());
    }
    if local_reply::reset(packet.frame, &hop).is_none() {
        // The segment is itself a reset, so it gets no reply. Record the reset, so that the sweep stops probing this
        // endpoint. Only the endpoint's reset stops the probes, because a reset that the director sends may be lost.
        session.note_reset(found.side);
        return ctx.drop(DropReason::SessionEnded);
    }
    ctx.count_own_reset(found.slot());
    ctx.answer(Count::AnsweredDead)
}
