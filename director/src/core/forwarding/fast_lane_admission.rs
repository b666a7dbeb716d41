//! Adds sessions to the fast lane as soon as a worker no longer needs to see their packets.
//!
//! With NAT, workers still forward client segments that have options other than timestamps and SACK. A `toa` session
//! leaves the fast lane if another SYN arrives from the same port.
#![forbid(unsafe_code)]

use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::Protocol;
use holdfast_schema::protection::Mode;
use holdfast_schema::session::SessionFlags;

use super::Forwarding;
use super::listener_edits::{address_method, overhead};
use crate::core::admission::overload::sheds_order;
use crate::core::context::{Context, Found};
use crate::core::packet::toa::handshake_may_be_open;
use crate::core::support::Support;
use crate::core::waiting::Waiting;
use crate::fast_lane::{Opening, event};
use crate::session::{LaneRequest, Session, Side};
use crate::tables::ListenerEntry;

/// The part of the handshake that the fast lane may handle after a session's first packet. It handles only the usual
/// course of a handshake, so this director must have opened the session and seen nothing but that packet.
fn first_steps(session: &Session<'_>, listener: &ListenerEntry) -> Option<Opening> {
    let answered = if session.mode().is_direct() { 0 } else { event::ANSWERED };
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
    let first = session.incarnation().isn.wrapping_add(1);
    let method = address_method(session, Some(&listener.options));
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
    let flags = session.flags();
    let first = session.incarnation().isn.wrapping_add(1);
    // The PROXY header occupies sequence numbers, but only the client's data can show that the TOA option has arrived.
    let first = if flags.has(SessionFlags::PROXY_HEADER) {
        (!flags.has(SessionFlags::PROXY_HEADER_ACKED)).then_some(first)?
    } else {
        (uses_toa && handshake_may_be_open(session)).then_some(first.wrapping_add(1))?
    };
    Some(Opening { permitted: event::ADDRESS_ACKED, first, ..Opening::default() })
}

fn uses_toa(listener: Option<&ListenerEntry>) -> bool {
    listener.is_some_and(|listener| listener.options.client_address == ClientAddress::Toa)
}

impl Forwarding {
    /// After a worker has forwarded a packet, adds the packet's session to the fast lane or updates the session's flow
    /// entry.
    #[cold]
    pub(super) fn update_fast_lane(
        &self,
        ctx: &Context,
        support: &Support,
        found: Found,
        in_fast_lane: bool,
    ) {
        if ctx.sessions.fast_lane().is_none() {
            return;
        }
        let session = &found.session;
        let is_opening = || address_step(session, uses_toa(ctx.listener_of(session))).is_some();
        let generation = ctx.tables.routes().hop_ids().generation();
        if !(in_fast_lane
            && ctx.sessions.flow_entries().update(found.slot(), found.side, generation, is_opening))
        {
            if in_fast_lane {
                ctx.sessions.flow_entries().pause(found.slot());
            }
            self.enter_established(ctx, support, session, None);
        }
        if sheds_order(ctx, session) {
            ctx.sessions.flow_entries().permit_overtaking(found.slot());
        }
    }

    /// Leaves the rest of a session's opening to the fast lane, after a worker has forwarded the client's first packet.
    /// The sessions of a flood are excluded, because few of them continue.
    #[inline(never)]
    pub(super) fn enter_at_opening(
        &mut self,
        ctx: &Context,
        support: &Support,
        session: &Session<'_>,
    ) {
        let flags = session.flags();
        let opening = ctx.listener_of(session).and_then(|listener| first_steps(session, listener));
        if opening.is_some_and(|opening| opening.permitted != 0)
            && support.protection.plan().mode != Mode::Off
            && !session.is_in_flood()
            && self.permits_fast_lane(ctx, &support.waiting, session)
        {
            let worker = support.protection.worker();
            let entry = LaneRequest { worker, flags, opening, none_in_flight: [true; 2] };
            ctx.sessions.flow_entries().enter(session.slot(), ctx.tables, ctx.now_ms, &entry);
            self.handshake_ns = ctx.now_ns;
        }
    }

    /// Adds a connection to the fast lane when the client's segment completes the handshake. The backend sends nothing
    /// until it receives that segment, so even its first reply can take the fast lane without being reordered.
    #[cold]
    pub(super) fn enter_after_handshake(
        &self,
        ctx: &Context,
        support: &Support,
        session: &Session<'_>,
    ) {
        let first = session.incarnation().isn.wrapping_add(1);
        // A backend that has accepted data with the SYN (TCP Fast Open) may send before the handshake is complete.
        let waits = session.seq_numbers(Side::Backend).is_some_and(|(_, ack)| ack == first);
        self.enter_established(ctx, support, session, waits.then_some(Side::Backend));
    }

    fn enter_established(
        &self,
        ctx: &Context,
        support: &Support,
        session: &Session<'_>,
        idle_side: Option<Side>,
    ) {
        let flags = session.flags();
        let uses_toa = uses_toa(ctx.listener_of(session));
        let opening = address_step(session, uses_toa);
        let may_await = || {
            !flags.ending()
                && session.cookie().is_none()
                && session.local_idle_ms(Side::Backend, ctx.now_ms) != u64::MAX
        };
        if flags.established()
            && !(uses_toa && session.had_foreign_syn())
            && (opening.is_none() || may_await())
            && self.permits_fast_lane(ctx, &support.waiting, session)
        {
            let none_in_flight = [Side::Client, Side::Backend].map(|side| idle_side == Some(side));
            let entry =
                LaneRequest { worker: support.protection.worker(), flags, opening, none_in_flight };
            ctx.sessions.flow_entries().enter(session.slot(), ctx.tables, ctx.now_ms, &entry);
        }
    }

    fn permits_fast_lane(&self, ctx: &Context, waiting: &Waiting, session: &Session<'_>) -> bool {
        // Only a worker can split the segments that may exceed the backend's MSS.
        let may_split = session.cookie().is_some_and(|cookie| cookie.segment_limit().is_some());
        let is_captured = || {
            self.captured.as_ref().is_some_and(|filter| filter.matches_session(ctx.tables, session))
        };
        // If some of the session's packets are still waiting in this worker, later packets in the fast lane would
        // overtake them.
        let room = waiting.room();
        let waits = ctx.waited.is_some()
            || room.len() > 0 && (room.contains(&session.key()) || room.contains(&session.reply()));
        !may_split
            && !is_captured()
            && (!waits || session.flags().established() && sheds_order(ctx, session))
    }
}
