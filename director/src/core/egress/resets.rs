//! Answers segments with resets. The sender accepts such a reset, because its sequence number is copied from the
//! segment's acknowledgement number.

use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::frame::Verdict;
use crate::core::packet::{Packet, local_reply};
use crate::drop_reason::DropReason;

/// Overwrites a segment with a reset for its sender. `otherwise` is the error for a segment that is a reset itself.
pub(crate) fn write_reset(
    ctx: &Context,
    packet: &mut Packet,
    otherwise: DropReason,
) -> Result<(), DropReason> {
    let hop = ctx.tables.routes().reply_hop(packet.key).ok_or(DropReason::NoRoute)?;
    local_reply::reset(packet.frame, &hop).ok_or(otherwise)
}

/// Answers a segment on a reset connection with another reset, as the other end would. The sender may have missed the
/// first reset, or have answered it with a challenge ACK because earlier data were lost (RFC 5961 section 3.2).
#[cold]
pub(crate) fn repeat_reset(ctx: &Context, packet: &mut Packet) -> Verdict {
    match write_reset(ctx, packet, DropReason::ProxyHeader) {
        Ok(()) => ctx.answer(Count::AnsweredReset),
        Err(reason) => ctx.drop(reason),
    }
}
