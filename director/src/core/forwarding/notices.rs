//! Informs the counters and the witnesses of the handshakes that the fast lane has forwarded.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use crate::core::counters::Count;
use crate::core::{BatchContext, Core};
use crate::fast_lane::{Notice, event};
use crate::session::Slot;
use crate::tables::ForwardingTables;

/// The maximum number of notices that one call handles, so that packets are not delayed.
pub(in crate::core) const MAX_NOTICES: usize = 1_024;

impl Core {
    /// Handles a worker's notices, and returns whether more are waiting. The fast lane forwards handshakes only while
    /// this method is called every few milliseconds. Between calls, the events of a short connection accumulate, and
    /// then need only one update.
    pub fn collect_notices(&mut self, tables: &ForwardingTables, now_ns: u64, worker: u32) -> bool {
        // An idle worker begins no batch, but must notice when a change of the membership has happened.
        self.follow_membership(tables, now_ns / 1_000_000);
        let rings = self.table.fast_lane().into_iter().flat_map(|lane| lane.notice_rings(worker));
        rings.for_each(|ring| ring.accept(now_ns / 1_000_000));
        self.read_notices(tables, now_ns, worker)
    }

    /// Handles a stopping worker's last notices, because the next process does not see the progress cells.
    pub fn close_notices(&mut self, tables: &ForwardingTables, now_ns: u64, worker: u32) {
        while self.table.fast_lane().is_some_and(|lane| !lane.close_notice_rings(worker)) {
            self.read_notices(tables, now_ns, worker);
        }
    }

    fn read_notices(&mut self, tables: &ForwardingTables, now_ns: u64, worker: u32) -> bool {
        let Some(fast_lane) = self.table.fast_lane() else { return false };
        // Resume at the ring where the last call stopped, so that a busy processor cannot starve the others.
        let skipped = std::mem::take(&mut self.next_ring);
        for (index, ring) in fast_lane.notice_rings(worker).enumerate().skip(skipped) {
            ring.take(&mut self.notices);
            if self.notices.len() == self.notices.capacity() {
                self.next_ring = index + 1;
                break;
            }
        }
        if !self.notices.is_empty() {
            let (ctx, mut notices) =
                (self.begin_batch(tables, now_ns), std::mem::take(&mut self.notices));
            self.counters.add(Count::Notices, notices.len() as u64);
            notices.drain(..).for_each(|notice| self.report_events(&ctx, notice));
            (self.notices, self.handshake_ns) = (notices, now_ns);
            self.end_batch();
        }
        skipped > 0 || self.next_ring > 0
    }

    /// The last time at which this worker read a notice, or left a handshake to the fast lane.
    pub fn handshake_ns(&self) -> u64 {
        self.handshake_ns
    }

    #[inline(never)]
    pub(in crate::core) fn report_events(
        &mut self,
        ctx: &BatchContext<'_>,
        Notice { slot, offer }: Notice,
    ) {
        let slot = Slot::from_index(slot);
        let Some(new) = self.table.take_events(slot).filter(|new| (*new, offer) != (0, (0, 0)))
        else {
            return;
        };
        let session = self.table.session(slot);
        let listener = ctx.tables.listener_by_id(session.listener());
        if offer != (0, 0)
            && listener.is_some_and(|l| l.flood.offer.learn(session.backend(), offer.0, offer.1))
        {
            self.table.hooks.flood.call();
        }
        let (key, has) = (session.key(), |events| new & events != 0);
        if let Some(listener) = listener.filter(|_| key.protocol == Protocol::Tcp) {
            if has(event::ESTABLISHED) {
                self.count_completed(ctx, listener, &key.src);
            }
            if has(event::ANSWERED) && session.mode() == ForwardingMode::FullNat {
                self.count_begun(listener);
            }
        }
        let has_ended = has(event::CLIENT_FIN | event::BACKEND_FIN) && session.flags().closing();
        if has(event::ESTABLISHED) {
            if session.has_duplicate() {
                self.table.note_won_over_duplicate(slot);
            }
            self.report_connected(ctx, slot);
        }
        if has(event::ANSWERED | event::ESTABLISHED) || has_ended {
            self.queue_update(ctx, slot);
        }
    }
}
