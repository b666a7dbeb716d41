//! Passes a packet that cannot be forwarded as it is to the part that can deal with it.

use super::Pipeline;
use crate::core::admission::handshake::Retry;
use crate::core::admission::lost_backend::{reset_dead_connection, reset_fenced};
use crate::core::admission::open_session::reopen_for_port_reuse;
use crate::core::context::{Context, Found};
use crate::core::cookies::backend::end_if_overdue;
use crate::core::egress::resets::repeat_reset;
use crate::core::evidence::note_limited_ack;
use crate::core::forwarding::fragmenter::fragment_packet;
use crate::core::packet::Packet;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Class, classify};
use crate::core::recovery::tcp_probe::{probe_backend, probe_client, reset_end};
use crate::core::step::{Obstacle, Step};
use crate::drop_reason::DropReason;

impl Pipeline {
    /// Handles an obstacle that forwarding has met.
    #[cold]
    #[inline(never)]
    pub(super) fn divert(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        found: Found,
        obstacle: Obstacle,
    ) -> Step {
        let session = &found.session;
        let support = &mut self.support;
        let verdict = match obstacle {
            Obstacle::Drop(reason) => ctx.drop(reason),
            Obstacle::SendError(error) => support.egress.send_icmp_error(ctx, packet, error),
            Obstacle::Fragment(max_len) => {
                return fragment_packet(ctx, support, packet, found, max_len);
            }
            Obstacle::Reopen if !packet.is_tcp() && session.is_ended_flow() => {
                return self.admission.open_next_flow(ctx, support, packet, session);
            }
            Obstacle::Reopen => return Step::Reopen(found.slot()),
            Obstacle::Uncommitted => support.protection.hold(ctx, packet, session, None),
            Obstacle::Duplicate => {
                return self.recovery.resolve_duplicate(ctx, support, packet, session);
            }
            Obstacle::PortReuse => return self.follow_port_reuse(ctx, packet, found),
            Obstacle::DeadBackend => reset_dead_connection(ctx, packet, session),
            Obstacle::Fenced => reset_fenced(ctx, &mut support.protection, packet, found),
            Obstacle::PeerGone => reset_end(ctx, packet, found),
            Obstacle::Probe => probe_backend(ctx, packet, session),
            Obstacle::ProbeClient => probe_client(ctx, packet, session),
            Obstacle::Reset => repeat_reset(ctx, packet),
            Obstacle::Refused => self.retry_syn(ctx, packet.frame, found),
            Obstacle::Limit(_) if end_if_overdue(ctx, session) => repeat_reset(ctx, packet),
            Obstacle::Limit(reason) => {
                note_limited_ack(ctx, session, packet.meta.segment.ack);
                if support.waiting.await_capacity(ctx, packet, Some(session.backend())) {
                    Verdict::Parked
                } else {
                    ctx.drop(reason)
                }
            }
        };
        verdict.into()
    }

    /// Gives the new connection from a reused port its own session, and commits that.
    fn follow_port_reuse(&mut self, ctx: &Context, packet: &Packet, found: Found) -> Step {
        let slot = match reopen_for_port_reuse(ctx, &mut self.support.waiting, packet, found) {
            Ok(slot) => slot,
            Err(verdict) => return verdict.into(),
        };
        self.cache.insert(packet.key, slot, found.side);
        let held = self.support.protection.commit(ctx, packet, slot, true);
        held.map_or(Step::Forward(slot, found.side), Step::Done)
    }

    /// Overwrites a frame with the client's SYN, and sends that to another backend.
    fn retry_syn(&mut self, ctx: &Context, frame: &mut Frame<'_>, found: Found) -> Verdict {
        // Another worker may have overwritten the copy of the SYN meanwhile. The client then retransmits its SYN.
        let Some(retry) = Retry::of(ctx, found) else { return ctx.drop(DropReason::Contended) };
        let restored = retry.restore_syn(frame);
        let Some(Ok(Class::Flow(key, meta))) = restored.map(|()| classify(frame.packet())) else {
            return ctx.drop(DropReason::Internal);
        };
        let syn = &mut Packet { frame, key: &key, meta };
        let step = self.admission.retry(ctx, &mut self.support, syn, &retry);
        self.follow(ctx, syn, step)
    }
}
