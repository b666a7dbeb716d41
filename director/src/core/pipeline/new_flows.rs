//! Runs the phases of a packet without a session: it recovers its session from another director, or opens one.

use super::Pipeline;
use crate::core::admission::hashed_syn::{forward_hashed_syn, translate_hashed_reply};
use crate::core::admission::open_session::{check_first_packet, reject};
use crate::core::admission::overload::sheds_datagram;
use crate::core::admission::time_wait::awaits_answer;
use crate::core::context::Context;
use crate::core::cookies::client::cookie_to_open;
use crate::core::counters::Count;
use crate::core::forwarding::requests::{forward_client_error, forward_reply};
use crate::core::packet::Packet;
use crate::core::packet::cookie_syn::write_syn;
use crate::core::packet::frame::{Frame, HEADROOM, Release, Verdict, emit};
use crate::core::packet::packet_meta::{Class, classify};
use crate::core::probes::reach_check::{handle_reach_reply, is_reach_reply};
use crate::core::probes::reach_datagram::keep_reply;
use crate::core::step::{Refusal, Step};
use crate::drop_reason::DropReason;
use crate::session::{Side, Slot};
use crate::syn_cookie::Cookie;
use crate::tables::{ListenerEntry, SynCopy};
use crate::wire::TcpFlags;

/// Room for a copied SYN, and for the headers and options that forwarding may add.
const SYN_ROOM: usize = 256;

impl Pipeline {
    /// Decides whether a packet without a session begins a new flow, or has to wait for a query.
    #[inline(never)]
    pub(super) fn recover(&mut self, ctx: &Context, packet: &mut Packet) -> Step {
        let key = packet.key;
        let support = &mut self.support;
        if ctx.is_for_request_port(key) {
            return forward_reply(ctx, support, packet);
        }
        let denied = self.recovery.is_denied(ctx, key);
        if !ctx.tables.is_vip(&key.dst) {
            return self.recover_reply(ctx, packet, denied).into();
        }
        let Some(listener) = ctx.listener_at(key) else {
            return ctx.drop(DropReason::NoListener).into();
        };
        if packet.meta.is_icmp_error {
            if let Some(verdict) = forward_client_error(ctx, &mut support.egress, packet, listener)
            {
                return verdict.into();
            }
            return self.recovery.handle_reply(ctx, &mut support.waiting, packet, denied).into();
        }
        if packet.is_tcp() && !packet.meta.opens() {
            return self.recover_connection(ctx, packet, listener, denied);
        }
        // If a datagram was parked while its backend was being chosen, its session lookup is already done.
        if !packet.is_tcp() && !denied && ctx.placed().is_none() {
            if sheds_datagram(ctx, &support.waiting, key, listener) {
                return ctx.drop(DropReason::Overload).into();
            }
            if let Some(verdict) = self.recovery.handle_datagram(ctx, support, packet, listener) {
                return verdict.into();
            }
        }
        self.open(ctx, packet, listener, None)
    }

    /// Handles a client's segment that does not begin a connection. It may complete a handshake that had no session.
    fn recover_connection(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        listener: &ListenerEntry,
        denied: bool,
    ) -> Step {
        let support = &mut self.support;
        let flags = packet.meta.segment.flags;
        if flags.has(TcpFlags::SYN) && !flags.has(TcpFlags::ACK) {
            return ctx.drop(DropReason::TcpFlags).into(); // SYN with RST or FIN
        }
        if let Some(step) = self.cookies.accept(ctx, support, packet, listener, None) {
            return step;
        }
        if let Some(step) = self.admission.accept_hashed(ctx, support, packet, listener, denied) {
            return step;
        }
        self.recovery.handle_segment(ctx, &mut support.waiting, packet, listener, denied).into()
    }

    /// Handles a packet that is not addressed to a VIP.
    fn recover_reply(&mut self, ctx: &Context, packet: &mut Packet, denied: bool) -> Verdict {
        let key = packet.key;
        if let Some(verdict) = translate_hashed_reply(ctx, &mut self.support, packet, denied) {
            return verdict;
        }
        if !ctx.tables.is_lip(&key.dst)
            && !ctx.tables.is_dnat_source(&key.src, key.src_port, key.protocol)
        {
            return ctx.drop(DropReason::NotOurs);
        }
        if is_reach_reply(ctx, packet) {
            return handle_reach_reply(ctx, packet);
        }
        if let Some(verdict) = keep_reply(ctx, packet) {
            return verdict;
        }
        self.recovery.handle_reply(ctx, &mut self.support.waiting, packet, denied)
    }

    /// Opens a session for a flow's first packet. During a flood, a SYN is forwarded by hash or answered with a cookie
    /// instead. `replaces` is an earlier session with the same key.
    fn open(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        listener: &ListenerEntry,
        replaces: Option<Slot>,
    ) -> Step {
        let support = &mut self.support;
        if let Some(verdict) = check_first_packet(ctx, &mut support.egress, packet) {
            return verdict.into();
        }
        if let Some(verdict) = forward_hashed_syn(ctx, &mut support.egress, packet, listener) {
            return verdict.into();
        }
        let cookie = cookie_to_open(ctx, &packet.meta, replaces);
        if packet.meta.opens()
            && cookie.is_none()
            && let Some(verdict) = self.cookies.defend_against_syn(ctx, packet, listener)
        {
            return verdict.into();
        }
        self.admission.open(ctx, support, packet, listener, replaces, cookie)
    }

    /// Like `open`, for a packet whose listener has yet to be found.
    pub(super) fn reopen(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        replaces: Option<Slot>,
    ) -> Step {
        match ctx.listener_at(packet.key) {
            Some(listener) => self.open(ctx, packet, listener, replaces),
            None => ctx.drop(DropReason::NoListener).into(),
        }
    }

    /// Refuses a client that has acknowledged a cookie. Such a client considers itself connected, and does not retransmit
    /// its SYN. So it is reset, unless the director will prompt it to try again.
    pub(super) fn decline(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        cookie: Cookie,
        refusal: Refusal,
    ) -> Verdict {
        if !refusal.rejects && self.cookies.will_prompt(packet.key, cookie) {
            return ctx.drop(refusal.reason);
        }
        self.cookies.forget(packet.key, cookie);
        self.admission.record_refusal(ctx, packet.key, refusal.reason);
        reject(ctx, &mut self.support.egress, packet, refusal)
    }

    /// Overwrites a frame with the SYN of a cookie session, and forwards it.
    pub(super) fn send_syn(&mut self, ctx: &Context, frame: &mut Frame<'_>, slot: Slot) -> Verdict {
        let written = write_syn(frame, &ctx.session(slot));
        let Some(Ok(Class::Flow(key, meta))) = written.map(|()| classify(frame.packet())) else {
            return ctx.drop(DropReason::Internal);
        };
        self.follow(ctx, &mut Packet { frame, key: &key, meta }, Step::Forward(slot, Side::Client))
    }

    /// Forwards the copy of a SYN that has met an earlier connection on its backend.
    pub(crate) fn repeat_syn(
        &mut self,
        ctx: &Context,
        slot: Slot,
        copy: &SynCopy,
        release: &mut Release<'_>,
    ) {
        let Ok(Class::Flow(key, meta)) = classify(copy.frame()) else { return };
        let mut bytes = [0; HEADROOM + SYN_ROOM];
        let frame = &mut Frame::new(&mut bytes, HEADROOM, 0);
        if awaits_answer(ctx, slot, &key, copy) && frame.assign(copy.frame()).is_some() {
            ctx.count(Count::SynsRepeated);
            let verdict = self.follow(
                ctx,
                &mut Packet { frame, key: &key, meta },
                Step::Forward(slot, Side::Client),
            );
            emit(release, frame, verdict);
        }
    }
}
