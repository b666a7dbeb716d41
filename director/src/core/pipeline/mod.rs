//! Leads each packet through its phases (docs/internals/packet-path.md). Only this module calls from one part to the next:
//! a part returns a [`Step`], and [`Pipeline::follow`] takes it.

mod batch;
mod commits;
mod fragments;
mod new_flows;
mod obstacles;
mod release;

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionFlags;

use super::admission::Admission;
use super::config::CoreConfig;
use super::context::{Context, Found};
use super::cookies::Cookies;
use super::cookies::backend::await_backend;
use super::cookies::translation::check_cookie_session;
use super::counters::Count;
use super::egress::Egress;
use super::forwarding::Forwarding;
use super::forwarding::notices::report_events;
use super::packet::frame::Verdict;
use super::packet::{Packet, proxy_header};
use super::protection::Protection;
use super::query::kinds::Priority;
use super::query::outcome::CookieOutcome;
use super::recovery::Recovery;
use super::recovery::answers::has_session_arrived;
use super::recovery::revalidation::{needs_revalidation, restore_hidden_connection};
use super::step::Step;
use super::support::Support;
use super::waiting::Waiting;
use super::waiting_room::Flow;
use crate::fast_lane::Notice;
use crate::session::{FlowCache, Lookup, SessionTable, Side, Slot};
use batch::Batch;

/// The parts of the core.
pub(super) struct Pipeline {
    cache: FlowCache,
    batch: Batch,
    pub(super) admission: Admission,
    pub(super) cookies: Cookies,
    pub(super) recovery: Recovery,
    pub(super) forwarding: Forwarding,
    pub(super) support: Support,
}

impl Pipeline {
    pub(super) fn new(sessions: &SessionTable, config: &CoreConfig, seed: u64) -> Pipeline {
        Pipeline {
            cache: FlowCache::new(config.flow_cache_sessions, seed),
            batch: Batch::new(),
            admission: Admission::new(),
            cookies: Cookies::new(config, seed),
            recovery: Recovery::new(seed),
            forwarding: Forwarding::new(),
            support: Support {
                egress: Egress::new(sessions, config, seed),
                waiting: Waiting::new(config, seed),
                protection: Protection::new(sessions, config),
            },
        }
    }

    /// Processes a packet of a flow, or an ICMP error about it. `cached` is its session, if that is known already.
    #[inline]
    fn process(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        cached: Option<(Slot, Side)>,
    ) -> Verdict {
        if let Some(verdict) = self.keep_order(ctx, packet) {
            return verdict;
        }
        let step = match self.look_up(ctx, packet.key, cached) {
            Lookup::Found(slot, side) => {
                let found = ctx.found(slot, side);
                match self.validate(ctx, packet, found) {
                    None => return self.forward(ctx, packet, found),
                    Some(step) => step,
                }
            }
            Lookup::Absent => self.recover(ctx, packet),
            Lookup::Contended => return self.support.waiting.await_lock(ctx, packet),
        };
        self.follow(ctx, packet, step)
    }

    /// Queues a packet behind the waiting packets of its flow. A SYN starts a new connection and need not wait.
    #[inline]
    fn keep_order(&mut self, ctx: &Context, packet: &Packet) -> Option<Verdict> {
        let waiting = &mut self.support.waiting;
        let room = waiting.room();
        if room.len() == 0
            || ctx.waited.is_some()
            || packet.meta.opens()
            || !room.contains(packet.key)
        {
            return None;
        }
        let entered = waiting.defer(ctx, packet.bytes(), packet.key);
        // If the packet could not be queued, but this director has a session or a record for the flow, process the packet
        // out of order rather than drop it.
        let has_record = |flow: &Flow| flow.query.known.is_some() || has_session_arrived(ctx, flow);
        if entered.is_err() && waiting.room().get(packet.key).is_some_and(has_record) {
            return None;
        }
        Some(ctx.park_or_drop(entered))
    }

    /// Finds a flow's session in the index that all workers share, unless the worker's own cache had it.
    #[inline]
    fn look_up(&mut self, ctx: &Context, key: &FlowKey, cached: Option<(Slot, Side)>) -> Lookup {
        if let Some((slot, side)) = cached {
            return Lookup::Found(slot, side);
        }
        ctx.count(Count::SharedLookups);
        let lookup = ctx.sessions.lookup(key);
        if let Lookup::Found(slot, side) = lookup {
            self.cache.insert(key, slot, side);
        }
        lookup
    }

    /// Checks that the session belongs to the packet's connection, and not to another one with the same key. Returns `None`
    /// if the packet may be forwarded with it. The packet's metadata then has the sequence numbers that the client sees.
    #[inline]
    fn validate(&mut self, ctx: &Context, packet: &mut Packet, found: Found) -> Option<Step> {
        let session = &found.session;
        let support = &mut self.support;
        if ctx.sessions.flow_entries().take_from_fast_lane(found.slot()) {
            // This packet may end the session before its notices are read.
            report_events(
                ctx,
                &mut support.protection,
                Notice { slot: found.slot().index(), offer: (0, 0) },
            );
        }
        let flags = session.flags();
        let may_be_stale = found.may_be_stale(ctx.now_ms);
        // A client's segment may belong to a handshake that had no session, or to a connection that this session hides.
        if found.is_from_client() && packet.meta.is_midstream() {
            if let Some(step) = self.cookies.accept_over(ctx, support, packet, session) {
                return Some(step);
            }
            if (may_be_stale || !flags.established())
                && let Some(step) = self.admission.accept_hashed_over(ctx, support, packet, session)
            {
                return Some(step);
            }
            if !flags.established()
                && let Some(step) =
                    restore_hidden_connection(ctx, &mut support.waiting, packet, session)
            {
                return Some(step);
            }
        }
        if flags.has(SessionFlags::SYN_COOKIE)
            && let Some(step) = check_cookie_session(ctx, support, packet, found)
        {
            return Some(step);
        }
        if !found.is_from_client() && flags.has(SessionFlags::PROXY_HEADER) {
            packet.meta = proxy_header::in_client_numbering(&packet.meta, session);
        }
        if !flags.has(SessionFlags::BACKEND_ANSWERED)
            && let Some(step) = self.admission.clear_blocked_port(ctx, packet, found)
        {
            return Some(step);
        }
        if may_be_stale && needs_revalidation(ctx, packet, found) {
            return Some(self.recovery.revalidate(ctx, &mut support.waiting, packet, found));
        }
        None
    }

    /// Admits, rewrites and tracks a packet with its session.
    #[inline]
    fn forward(&mut self, ctx: &Context, packet: &mut Packet, found: Found) -> Verdict {
        match self.forwarding.forward(ctx, &mut self.support, packet, found) {
            Ok(()) => Verdict::Transmit,
            Err(obstacle) => {
                let step = self.divert(ctx, packet, found, obstacle);
                self.follow(ctx, packet, step)
            }
        }
    }

    /// Takes a step and those that follow from it, until the packet has its verdict.
    #[inline(never)]
    fn follow(&mut self, ctx: &Context, packet: &mut Packet, step: Step) -> Verdict {
        let next = match step {
            Step::Done(verdict) => return verdict,
            Step::LookUp => return self.process(ctx, packet, None),
            Step::Forward(slot, side) => return self.forward(ctx, packet, ctx.found(slot, side)),
            Step::Refresh(slot) => {
                let verdict = self.follow(ctx, packet, Step::Forward(slot, Side::Backend));
                ctx.session(slot).replicate_soon();
                return verdict;
            }
            Step::Revalidate(slot) => {
                let found = ctx.found(slot, Side::Client);
                self.recovery.revalidate(ctx, &mut self.support.waiting, packet, found)
            }
            Step::FindSynAck(slot) => {
                let waiting = &mut self.support.waiting;
                let session = &ctx.session(slot);
                return ctx.park_or_drop(self.recovery.query_newer(
                    ctx,
                    waiting,
                    packet,
                    session,
                    Priority::Established,
                ));
            }
            Step::Reopen(slot) => self.reopen(ctx, packet, Some(slot)),
            Step::OpenGranted(cookie, replaces) => {
                let ctx = &Context { claim: Some(CookieOutcome::Granted(cookie)), ..*ctx };
                let next = self.reopen(ctx, packet, replaces);
                return self.follow(ctx, packet, next);
            }
            Step::Connect(slot, cookie) => {
                self.cookies.forget(packet.key, cookie);
                await_backend(ctx, &mut self.support.waiting, packet, &ctx.session(slot), true)
            }
            Step::Decline(cookie, refusal) => return self.decline(ctx, packet, cookie, refusal),
            Step::SendSyn(slot) => return self.send_syn(ctx, packet.frame, slot),
            Step::Fragment => return self.process_fragment(ctx, packet.frame),
        };
        self.follow(ctx, packet, next)
    }
}
