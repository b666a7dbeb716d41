//! Informs the counters and the witnesses of the handshakes that the fast lane has forwarded.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::Forwarding;
use super::track::report_connected;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::evidence::{count_begun, count_completed, prefetch_credits};
use crate::core::outcomes;
use crate::core::protection::Protection;
use crate::fast_lane::{FastLane, Notice, event};
use crate::session::{Session, Side, Slot};

/// The maximum number of notices that one call handles, so that packets are not delayed.
pub(super) const MAX_NOTICES: usize = 1_024;

impl Forwarding {
    /// Reads notices from a worker's rings, and returns whether the rings may have more.
    pub(crate) fn read_notices(&mut self, fast_lane: &FastLane, worker: u32) -> bool {
        // Resume at the ring where the last call stopped, so that a busy processor cannot starve the others.
        let skipped = std::mem::take(&mut self.next_ring);
        for (index, ring) in fast_lane.notice_rings(worker).enumerate().skip(skipped) {
            ring.take(&mut self.notices);
            if self.notices.len() == self.notices.capacity() {
                self.next_ring = index + 1;
                break;
            }
        }
        skipped > 0 || self.next_ring > 0
    }

    pub(crate) fn has_notices(&self) -> bool {
        !self.notices.is_empty()
    }

    /// Handles the notices that were read.
    pub(crate) fn report_notices(&mut self, ctx: &Context, protection: &mut Protection) {
        ctx.add(Count::Notices, self.notices.len() as u64);
        for notice in &self.notices {
            let slot = Slot::from_index(notice.slot);
            ctx.sessions.flow_entries().prefetch(slot);
            if notice.offer != (0, 0) {
                let session = ctx.session(slot);
                prefetch_credits(ctx, &session.key().src);
                outcomes::prefetch_standing(ctx, &session);
            }
        }
        for notice in self.notices.drain(..) {
            report_events(ctx, protection, notice);
        }
        self.handshake_ns = ctx.now_ns;
    }
}

/// Reports what has happened to a session in the fast lane since the last report.
#[inline(never)]
pub(crate) fn report_events(ctx: &Context, protection: &mut Protection, notice: Notice) {
    let slot = Slot::from_index(notice.slot);
    let has_offer = notice.offer != (0, 0);
    let Some(new) =
        ctx.sessions.flow_entries().take_events(slot).filter(|new| *new != 0 || has_offer)
    else {
        return;
    };
    let session = ctx.session(slot);
    let listener = ctx.listener_of(&session);
    let (mss, window) = notice.offer;
    if has_offer && listener.is_some_and(|l| l.flood.offer.learn(session.backend(), mss, window)) {
        ctx.sessions.hooks.flood.call();
    }
    let key = session.key();
    let has = |events| new & events != 0;
    if let Some(listener) = listener.filter(|_| key.protocol == Protocol::Tcp) {
        if has(event::ESTABLISHED) {
            count_completed(ctx, listener, &key.src);
        }
        if has(event::ANSWERED) {
            ctx.count_connect_time(&session);
        }
        if has(event::ANSWERED) && session.mode() == ForwardingMode::FullNat {
            count_begun(ctx, listener);
        }
        note_outcome(ctx, &session, new);
    } else if key.protocol == Protocol::Udp && has(event::ANSWERED) {
        outcomes::note_reply(ctx, &session);
    }
    let has_ended = has(event::CLIENT_FIN | event::BACKEND_FIN) && session.flags().closing();
    if has(event::ESTABLISHED) {
        if session.has_duplicate() {
            ctx.sessions.duplicates().note_won(slot);
        }
        report_connected(ctx, &session);
    }
    if has(event::ANSWERED | event::ESTABLISHED) || has_ended {
        protection.update(ctx, slot);
    }
}

/// Passes the end of a connection on to [`outcomes`].
#[inline]
fn note_outcome(ctx: &Context, session: &Session<'_>, new: u8) {
    if new & event::CLOSED_FIRST != 0 && session.flags().has(SessionFlags::BACKEND_CLOSED_FIRST) {
        outcomes::note_end(ctx, session, Side::Backend);
    } else if new & event::CLIENT_FIN != 0
        && !session.flags().has(SessionFlags::BACKEND_CLOSED_FIRST)
    {
        outcomes::note_end(ctx, session, Side::Client);
    }
}
