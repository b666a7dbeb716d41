//! Clears a local port on which the backend still has an earlier connection, usually in TIME_WAIT.
//!
//! Such a backend answers the SYN with a segment of the earlier connection. The director resets that connection in the
//! client's place (RFC 9293 section 3.5.1), and repeats the SYN. If the backend ignores the reset (RFC 1337), the
//! client's retransmitted SYN gets another port.
//!
//! On one reused port in 4,096, the old connection's acknowledgement number lies within 1 MiB after the new SYN. Its
//! segments then look like those of a handshake that completed through other directors, so they reach the client, which
//! repeats its SYN. The client must also do so if the repeated SYN overtakes the reset.

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::Admission;
use crate::core::context::{Context, Found};
use crate::core::egress::resets::repeat_reset;
use crate::core::packet::Packet;
use crate::core::sequence::handshake::is_of_earlier_connection;
use crate::core::step::Step;
use crate::session::{MIN_UNANSWERED_SYN_MS, Side, Slot};
use crate::tables::SynCopy;

/// The maximum number of SYNs that wait to be repeated.
pub(super) const MAX_REPEATS: usize = 256;

impl Admission {
    /// Handles a packet of an unanswered session if an earlier connection blocks the session's port. Returns `None` for
    /// any other packet.
    #[inline(never)]
    pub(crate) fn clear_blocked_port(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        found: Found,
    ) -> Option<Step> {
        let meta = packet.meta;
        let session = &found.session;
        let incarnation = session.incarnation();
        // The handshake of an older session may have completed through other directors, so its backend is not reset.
        let is_new = session.age_ms(ctx.now_ms) < MIN_UNANSWERED_SYN_MS;
        let applies = match found.side {
            Side::Backend => {
                is_new && meta.is_midstream() && is_of_earlier_connection(session, &meta.segment)
            }
            Side::Client => !is_new && meta.opens() && meta.segment.seq == incarnation.isn,
        };
        if !applies
            || session.mode() != ForwardingMode::FullNat
            || !ctx.has_created(session)
            || session.had_foreign_syn()
            || session.was_probed()
            || session.flags().is_verified()
        {
            return None;
        }
        let copies = ctx.tables.syn_copies()?;
        if found.is_from_client() {
            let is_blocked = copies.get(incarnation.counter)?.is_repeated;
            return is_blocked.then_some(Step::Reopen(found.slot()));
        }
        if self.repeats.len() == MAX_REPEATS {
            return None;
        }
        self.repeats.push((found.slot(), copies.repeat(incarnation.counter)?));
        Some(repeat_reset(ctx, packet).into())
    }

    /// Takes a SYN that is to be repeated, together with its session.
    pub(crate) fn next_repeat(&mut self) -> Option<(Slot, SynCopy)> {
        self.repeats.pop()
    }
}

/// Whether the session for which a SYN was copied still waits for its backend's answer.
pub(crate) fn awaits_answer(ctx: &Context, slot: Slot, key: &FlowKey, copy: &SynCopy) -> bool {
    ctx.sessions.verify(slot, Side::Client, key).is_some_and(|session| {
        session.incarnation().counter == copy.session
            && !session.flags().has(SessionFlags::BACKEND_ANSWERED)
    })
}
