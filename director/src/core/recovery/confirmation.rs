//! Confirms a tentative session once its flow continues beyond the opening packets.

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::SessionFlags;

use crate::core::{BatchContext, Core};
use crate::session::{Side, Slot};

impl Core {
    /// Confirms a tentative session (one opened during a flood) if this packet shows that the flow has continued beyond
    /// its opening packets. `before` holds the session's flags from before the packet.
    #[inline]
    pub(in crate::core) fn confirm_if_tentative(
        &mut self,
        ctx: &BatchContext<'_>,
        (slot, side): (Slot, Side),
        before: SessionFlags,
    ) {
        let session = self.table.session(slot);
        if !session.is_tentative() {
            return;
        }
        let established = before.established();
        let continues = match side {
            Side::Client => {
                established
                    || session.key().protocol == Protocol::Udp && session.age_ms(ctx.now_ms) > 0
            }
            // A backend's packet also confirms the session, because with `dnat` this director may receive only the
            // replies.
            Side::Backend => established && session.owner() != self.table.me(),
        };
        if continues {
            session.confirm();
            self.queue_registration(slot);
        }
    }
}
