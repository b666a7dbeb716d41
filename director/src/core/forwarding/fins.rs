//! Updates sessions for the FINs that the XDP program has forwarded in the fast lane.
//!
//! The program validates a FIN's sequence numbers and records them in the flow entry, like those of any other segment.
//! Only the session's flags remain to be set.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::SessionFlags;

use super::admit::Admitted;
use crate::core::packet::packet_meta::Segment;
use crate::core::packet::tcp_state;
use crate::core::{BatchContext, Core};
use crate::fast_lane::{FIN_NOTICES, FinNotice};
use crate::session::{Lookup, Side, Slot};
use crate::tables::ForwardingTables;
use crate::wire::TcpFlags;

/// A FIN notice may be older than a SYN that was forwarded less than this many milliseconds ago.
const OVERTAKEN_MS: u64 = 1_000;

impl Core {
    /// Applies the FIN notices of a receive queue. The XDP program forwards a queue's FINs only while this method is
    /// called every few milliseconds. Call it before each batch of the queue, so that a SYN finds the previous
    /// connection from its port closed.
    #[inline]
    pub fn collect_fins(&mut self, tables: &ForwardingTables, now_ns: u64, queue: u32) {
        let Some(ring) = self.table.fast_lane().and_then(|lane| lane.fin_ring(queue)) else {
            return;
        };
        ring.accept(now_ns / 1_000_000);
        if ring.peek().is_some() {
            let ctx = self.begin_batch(tables, now_ns);
            for _ in 0..FIN_NOTICES {
                if self.apply_next_fin(&ctx, queue).is_none() {
                    break;
                }
            }
            self.end_batch();
        }
    }

    /// Returns `None` if there is no notice, or if the oldest notice must wait for a lock.
    fn apply_next_fin(&mut self, ctx: &BatchContext<'_>, queue: u32) -> Option<()> {
        let ring = self.table.fast_lane()?.fin_ring(queue)?;
        let notice = ring.peek()?;
        let found = match self.table.lookup(&notice.key) {
            Lookup::Found(slot, side) => Some((slot, side)),
            Lookup::Absent => None,
            Lookup::Contended => return None,
        };
        ring.pop();
        if let Some(found) = found {
            self.apply_fin(ctx, &notice, found);
        }
        Some(())
    }

    fn apply_fin(&mut self, ctx: &BatchContext<'_>, notice: &FinNotice, found: (Slot, Side)) {
        let (slot, side) = found;
        self.table.collect_slot_activity(slot);
        let session = self.table.session(slot);
        let (flags, mode) = (session.flags(), session.mode());
        // The record of a later connection from the same port may have replaced the FIN's session.
        if !flags.established() || session.local_idle_ms(side, ctx.now_ms) == u64::MAX {
            return;
        }
        // The next connection's SYN may have overtaken this notice. With direct server return, no SYN-ACK reopens the
        // session, and a closed session would drop that connection's segments.
        let syn_age_ms = session.foreign_syn_age_ms(ctx.now_ms);
        if mode.is_direct() && syn_age_ms.is_some_and(|age| age < OVERTAKEN_MS) {
            return;
        }
        let fin = Segment { flags: TcpFlags::FIN, ..Segment::default() };
        let mut after = match mode.is_direct() {
            true => tcp_state::flags_after_direct(flags, Protocol::Tcp, &fin, 0),
            false => tcp_state::flags_after(flags, Protocol::Tcp, side, &fin, 0, || false),
        };
        // The two FINs may arrive on different queues, so their notices may be applied in either order.
        let precedes_client_fin = side == Side::Backend
            && !flags.has(SessionFlags::BACKEND_FIN)
            && session.seq_numbers(Side::Client).is_some_and(|(end, _)| end != notice.ack);
        if precedes_client_fin {
            after = after.with(SessionFlags::BACKEND_CLOSED_FIRST);
        }
        if after != flags {
            session.set_flags(after);
            let admitted = Admitted {
                is_at_rest: false,
                flags,
                mode,
                isn: 0,
                foreign: false,
                undecided: false,
                needs_edit: false,
            };
            self.report_new_flags(ctx, true, found, &admitted, after);
        }
    }
}
