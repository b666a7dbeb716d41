//! Adds sessions to the fast lane as soon as a worker no longer needs to see their packets.
#![forbid(unsafe_code)]

use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::Protocol;
use holdfast_schema::protection::Mode;
use holdfast_schema::session::SessionFlags;

use super::listener_edits::{address_method, overhead};
use crate::core::packet::toa::handshake_may_be_open;
use crate::core::{BatchContext, Core};
use crate::fast_lane::{Opening, event};
use crate::session::{Admission, Session, Side, Slot};
use crate::tables::ListenerEntry;

/// The part of the handshake that the fast lane may handle after a session's first packet. It handles only the usual
/// course of a handshake, so this director must have opened the session and seen nothing but that packet.
fn first_steps(session: &Session<'_>, listener: &ListenerEntry) -> Option<Opening> {
    let (incarnation, is_direct) = (session.incarnation(), session.mode().is_direct());
    let answered = if is_direct { 0 } else { event::ANSWERED };
    let has_limits = listener.has_limits || listener.limits_backends;
    if !session.is_untouched() {
        return None;
    } else if listener.protocol == Protocol::Udp {
        // The reply ends the flow, which must not count towards a limit when the client's next request arrives.
        let replies = listener.udp_replies(session.key().dst_port);
        let is_awaited = replies.is_none_or(|replies| replies == 1 && !has_limits);
        return (is_awaited && session.is_first_datagram())
            .then_some(Opening { permitted: answered, ..Opening::default() });
    }
    let (first, method) =
        (incarnation.isn.wrapping_add(1), address_method(session, Some(&listener.options)));
    // A worker must see the client's ACK to add the client's address, or to check the limits on connections.
    let needs_ack = method != ClientAddress::None || has_limits;
    (session.seq_numbers(Side::Client) == Some((first, 0))).then_some(Opening {
        permitted: answered | if needs_ack { 0 } else { event::ESTABLISHED },
        first,
        mss_limit: listener.options.mss.unwrap_or(u16::MAX),
        overhead: overhead(session, method).try_into().ok()?,
    })
}

/// If the backend of an established session has yet to acknowledge the client's address, the step that shows this.
fn address_step(session: &Session<'_>, uses_toa: bool) -> Option<Opening> {
    let (flags, first) = (session.flags(), session.incarnation().isn.wrapping_add(1));
    // The PROXY header occupies sequence numbers, but only the client's data can show that the TOA option has arrived.
    let first = match flags.has(SessionFlags::PROXY_HEADER) {
        true => (!flags.has(SessionFlags::PROXY_HEADER_ACKED)).then_some(first)?,
        false => (uses_toa && handshake_may_be_open(session)).then_some(first.wrapping_add(1))?,
    };
    Some(Opening { permitted: event::ADDRESS_ACKED, first, ..Opening::default() })
}

fn uses_toa(listener: Option<&ListenerEntry>) -> bool {
    listener.is_some_and(|listener| listener.options.client_address == ClientAddress::Toa)
}

impl Core {
    /// After a worker has forwarded a packet, adds the packet's session to the fast lane or updates the session's flow
    /// entry.
    #[cold]
    pub(in crate::core) fn update_fast_lane(
        &mut self,
        ctx: &BatchContext<'_>,
        (slot, side): (Slot, Side),
        in_fast_lane: bool,
    ) {
        if self.table.fast_lane().is_none() {
            return;
        }
        let session = self.table.session(slot);
        let is_opening = || {
            let listener = ctx.tables.listener_by_id(session.listener());
            address_step(&session, uses_toa(listener)).is_some()
        };
        let generation = ctx.tables.hop_ids().generation();
        if !(in_fast_lane && self.table.update_flow_entry(slot, side, generation, is_opening)) {
            if in_fast_lane {
                self.table.pause_fast_lane(slot);
            }
            self.enter_fast_lane(ctx, slot, None);
        }
        if self.sheds_order(ctx, slot) {
            self.table.permit_overtaking(slot);
        }
    }

    /// Leaves the rest of a session's opening to the fast lane, after a worker has forwarded the client's first packet.
    /// The sessions of a flood are excluded, because few of them continue. Below format 11 all sessions are, because their
    /// registrations must not wait for notices: a witness of an older release may be unable to recover a handshake.
    #[inline(never)]
    pub(in crate::core) fn enter_at_opening(&mut self, ctx: &BatchContext<'_>, slot: Slot) {
        let session = self.table.session(slot);
        let flags = session.flags();
        let listener = ctx.tables.listener_by_id(session.listener());
        let opening = listener.and_then(|listener| first_steps(&session, listener));
        if opening.is_some_and(|opening| opening.permitted != 0)
            && self.commits.plan.mode != Mode::Off
            && !session.is_in_flood()
            && self.permits_fast_lane(ctx, &session)
        {
            let admission = Admission {
                worker: self.commits.worker(),
                flags,
                opening,
                none_in_flight: [true; 2],
            };
            self.table.enter_fast_lane(slot, ctx.tables, ctx.now_ms, &admission);
            self.handshake_ns = ctx.now_ns;
        }
    }

    /// Adds a connection to the fast lane when the client's segment completes the handshake. The backend sends nothing
    /// until it receives that segment, so even its first reply can take the fast lane without being reordered.
    #[cold]
    pub(in crate::core) fn enter_after_handshake(&self, ctx: &BatchContext<'_>, slot: Slot) {
        let session = self.table.session(slot);
        let first = session.incarnation().isn.wrapping_add(1);
        // A backend that has accepted data with the SYN (TCP Fast Open) may send before the handshake is complete.
        let waits = session.seq_numbers(Side::Backend).is_some_and(|(_, ack)| ack == first);
        self.enter_fast_lane(ctx, slot, waits.then_some(Side::Backend));
    }

    fn enter_fast_lane(&self, ctx: &BatchContext<'_>, slot: Slot, idle_side: Option<Side>) {
        let session = self.table.session(slot);
        let flags = session.flags();
        let uses_toa = uses_toa(ctx.tables.listener_by_id(session.listener()));
        let opening = address_step(&session, uses_toa);
        let may_await = || {
            !flags.ending()
                && session.cookie().is_none()
                && session.local_idle_ms(Side::Backend, ctx.now_ms) != u64::MAX
        };
        if flags.established()
            && !(uses_toa && session.had_foreign_syn())
            && (opening.is_none() || may_await())
            && self.permits_fast_lane(ctx, &session)
        {
            let none_in_flight = [Side::Client, Side::Backend].map(|side| idle_side == Some(side));
            let admission =
                Admission { worker: self.commits.worker(), flags, opening, none_in_flight };
            self.table.enter_fast_lane(slot, ctx.tables, ctx.now_ms, &admission);
        }
    }

    fn permits_fast_lane(&self, ctx: &BatchContext<'_>, session: &Session<'_>) -> bool {
        // Only a worker can split the segments that may exceed the backend's MSS.
        let may_split = session.cookie().is_some_and(|cookie| cookie.segment_limit().is_some());
        // If some of the session's packets are still waiting in this worker, later packets in the fast lane would
        // overtake them.
        let waits = ctx.waited.is_some()
            || self.room.len() > 0
                && (self.room.contains(&session.key()) || self.room.contains(&session.reply()));
        !may_split
            && !self.is_captured(ctx, session)
            && (!waits || session.flags().established() && self.sheds_order(ctx, session.slot()))
    }
}
