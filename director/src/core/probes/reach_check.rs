//! Sends health checks over the same path as client packets, and handles the replies (see [`crate::reach`]).

use holdfast_schema::flow::FlowKey;

use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, HEADROOM, Verdict};
use crate::core::packet::packet_meta::{self, Class, Segment};
use crate::core::{BatchContext, Core, Release};
use crate::drop_reason::DropReason;
use crate::reach::{ReachCheck, is_check_port};
use crate::rewrite::{Direction, Rewrite, own_lip};
use crate::tables::ForwardingTables;
use crate::wire::TcpFlags;
use crate::wire::emit::{BARE_FRAME, BareSegment, bare_frame};
use holdfast_schema::cluster::BackendId;

impl Core {
    /// Sends the SYN of a health check, or records that the SYN could not be sent.
    pub fn check_reach(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        check: &ReachCheck,
        release: &mut Release<'_>,
    ) {
        let ctx = self.begin_batch(tables, now_ns);
        let mut chunk = [0; HEADROOM + BARE_FRAME];
        let mut frame = Frame::new(&mut chunk, HEADROOM, BARE_FRAME);
        let sent = own_lip(tables, &check.vip).and_then(|lip| {
            let syn = BareSegment {
                src: (lip, check.local_port()),
                dst: (check.vip, check.port),
                seq: check.isn.wrapping_add(check.resets.into()),
                ack: 0,
                flags: if check.resets { TcpFlags::RST } else { TcpFlags::SYN },
            };
            self.send_directly(&ctx, &mut frame, &syn, check.backend)
        });
        if sent.is_some() {
            self.counters.add(Count::ReachChecks, 1);
            release(&mut frame, Verdict::Transmit);
        } else {
            self.table.reach().record_unsent(check);
        }
        self.end_batch();
    }

    /// Writes a segment into a frame, and prepares the frame for a backend in the same way as a client's packet.
    fn send_directly(
        &self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        segment: &BareSegment,
        backend: BackendId,
    ) -> Option<()> {
        let ((lip, local_port), (vip, port)) = (&segment.src, &segment.dst);
        let mut write = |dst_mac, src_mac| {
            let (bytes, len) = bare_frame(segment, dst_mac, src_mac);
            frame.resize(len).then_some(())?;
            frame.packet_mut().iter_mut().zip(bytes).for_each(|(to, from)| *to = from);
            Some(())
        };
        if is_check_port(*local_port) {
            let hop = ctx.tables.hops_between(lip, vip).first()?;
            return write(hop.dst_mac, hop.src_mac);
        }
        let protocol = holdfast_schema::flow::Protocol::Tcp;
        let listener = ctx.tables.listener(vip, *port, protocol).filter(|l| l.mode.is_direct())?;
        write([0; 6], [0; 6])?;
        let Ok(Class::Flow(key, meta)) = packet_meta::classify(frame.packet()) else { return None };
        let direction = Direction {
            key,
            other: key.reversed(),
            from_backend: false,
            mode: listener.mode,
            listener: listener.id,
            backend,
            shift: None,
            splice: None,
        };
        let rewrite =
            Rewrite::compile(&direction, ctx.tables, |to| ctx.tables.reply_hop(to)).ok()?;
        rewrite.apply(frame, &meta.packet(protocol)).ok()
    }

    /// Handles a backend's reply to a health check. The reply's destination is a LIP. The
    /// connection is reset even if the reply belongs to an earlier check, because a leftover connection on the backend
    /// would interfere with the next check.
    #[cold]
    pub(in crate::core) fn handle_reach_reply(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        segment: &Segment,
    ) -> Verdict {
        let refused = segment.flags.has(TcpFlags::RST);
        let checked_backend = self.table.reach().record_reply(key.dst_port, segment.ack, refused);
        let reset = BareSegment {
            src: (key.dst, key.dst_port),
            dst: (key.src, key.src_port),
            seq: segment.ack,
            ack: 0,
            flags: TcpFlags::RST,
        };
        match checked_backend {
            Some(backend)
                if !refused && self.send_directly(ctx, frame, &reset, backend).is_some() =>
            {
                self.counters.add(Count::AnsweredReach, 1);
                Verdict::Transmit
            }
            _ => self.drop(DropReason::ReachAnswer),
        }
    }
}
