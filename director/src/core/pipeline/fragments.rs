//! Forwards IP fragments, of which only the first carries the ports.
//!
//! The first fragment is processed like any packet, and its flow is recorded for all workers
//! ([`Fragments::note`]). Later fragments are translated using that flow's session. Fragments that arrive
//! before the first one wait in the waiting room, keyed by their addresses and IP identification. Meanwhile the other
//! directors are queried, because the first fragment may have reached one of them: routers hash fragments on fewer
//! fields than whole packets.
//!
//! A first fragment's flow is remembered for one second, and an early fragment waits for at least 10 ms. Fragments may
//! use a quarter of the waiting room, and half of the query budget.
//!
//! An IPv4 fragment that is too large for the next hop is fragmented further, and an IPv6 fragment is dropped. An IPv4
//! packet without DF that is translated to IPv6 is fragmented to 1,280 bytes. With IPv4 options or `client-address`,
//! the next hop's MTU applies instead.
//!
//! [`Fragments::note`]: crate::session::Fragments::note

use super::Pipeline;
use super::batch::drop_if_denied;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::forwarding::fragment::forward_later_fragment;
use crate::core::forwarding::requests::forward_reply_fragment;
use crate::core::packet::Packet;
use crate::core::packet::fragment::{ParsedFragment, rewrite_first_id};
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::recovery::unknown_session::wait_for_first_fragment;
use crate::session::Lookup;

impl Pipeline {
    /// Processes an IP fragment.
    #[cold]
    #[inline(never)]
    pub(super) fn process_fragment(&mut self, ctx: &Context, frame: &mut Frame<'_>) -> Verdict {
        match ParsedFragment::parse(frame.packet()) {
            Ok(parsed) if parsed.fragment.offset == 0 => {
                self.process_first_fragment(ctx, frame, &parsed)
            }
            Ok(parsed) => self.process_later_fragment(ctx, frame, &parsed),
            Err(reason) => ctx.drop(reason),
        }
    }

    fn process_first_fragment(
        &mut self,
        ctx: &Context,
        frame: &mut Frame<'_>,
        parsed: &ParsedFragment,
    ) -> Verdict {
        let (key, meta) = match parsed.parse_flow(frame.packet()) {
            Ok(flow) => flow,
            Err(reason) => return ctx.drop(reason),
        };
        if let Some(verdict) = drop_if_denied(ctx, &key) {
            return verdict;
        }
        let forwarded =
            || ctx.tally.get(Count::ToBackendPackets) + ctx.tally.get(Count::ToClientPackets);
        let before = forwarded();
        let verdict = self.process(ctx, &mut Packet { frame, key: &key, meta }, None);
        // If the count of forwarded packets has not grown, the fragment is waiting, was dropped, or was replaced by a
        // reply.
        if forwarded() > before {
            ctx.count(Count::FragmentsForwarded);
            if !ctx.sessions.fragments().note(&parsed.key, &key) {
                ctx.count(Count::FragmentsForgotten);
            }
            let _ = rewrite_first_id(frame, parsed);
            self.support.waiting.wake(&parsed.key);
        }
        verdict
    }

    fn process_later_fragment(
        &mut self,
        ctx: &Context,
        frame: &mut Frame<'_>,
        parsed: &ParsedFragment,
    ) -> Verdict {
        let support = &mut self.support;
        let Some(key) = ctx.sessions.fragments().flow_of(&parsed.key) else {
            return wait_for_first_fragment(ctx, &mut support.waiting, frame, parsed);
        };
        if let Some(verdict) = drop_if_denied(ctx, &key) {
            return verdict;
        }
        let forwarded = match ctx.sessions.lookup(&key) {
            Lookup::Found(slot, side) => {
                forward_later_fragment(ctx, support, frame, parsed, &key, ctx.found(slot, side))
            }
            Lookup::Absent => forward_reply_fragment(ctx, support, frame, parsed, &key),
            Lookup::Contended => {
                return support
                    .waiting
                    .await_lock(ctx, &Packet { frame, key: &parsed.key, meta: parsed.meta });
            }
        };
        match forwarded {
            Ok(()) => Verdict::Transmit,
            Err(reason) => ctx.drop(reason),
        }
    }
}
