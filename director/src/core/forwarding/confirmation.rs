//! Confirms a tentative session once its flow continues beyond the opening packets.

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::SessionFlags;

use crate::core::context::{Context, Found};
use crate::core::protection::Protection;
use crate::session::Side;

/// Confirms a tentative session (one opened during a flood) if this packet shows that the flow has continued beyond
/// its opening packets. `before` holds the session's flags from before the packet.
#[inline]
pub(super) fn confirm_if_tentative(
    ctx: &Context,
    protection: &mut Protection,
    found: Found,
    before: SessionFlags,
) {
    let Found { session, side } = found;
    if !session.is_tentative() {
        return;
    }
    let established = before.established();
    let continues = match side {
        Side::Client => {
            established || session.key().protocol == Protocol::Udp && session.age_ms(ctx.now_ms) > 0
        }
        // A backend's packet also confirms the session, because with `dnat` this director may receive only the
        // replies.
        Side::Backend => established && session.owner() != ctx.sessions.me(),
    };
    if continues {
        session.confirm();
        protection.register(ctx, found.slot());
    }
}
