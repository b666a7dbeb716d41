//! Moves clients to another backend when their session's backend is dead.
//!
//! A session normally stays with its backend, because only that backend has the connection's state. In three cases
//! there is no state to preserve, and another backend serves the client better. The first is a SYN that was never
//! answered, and the second is a UDP datagram. The third is a new connection that reuses the client port of a
//! connection to the dead backend. For established connections, the listener's `reset-dead-after` setting determines
//! when the client is reset. If no other backend is healthy, the session keeps its backend, because the health check
//! may be wrong.
#![forbid(unsafe_code)]

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::SessionFlags;

use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply;
use crate::core::packet::packet_meta::{Meta, Segment};
use crate::core::{BatchContext, Core};
use crate::counter_slots::Sender;
use crate::drop_reason::DropReason;
use crate::session::{MIN_UNANSWERED_SYN_MS, Side, Slot};

/// A dead backend must have been silent for this many milliseconds before its sessions move. Health checks can be
/// wrong, and some backends fail them on purpose before they shut down.
const MIN_BACKEND_IDLE_MS: u64 = 1_000;

/// The precision, in milliseconds, with which a session records the time of an unanswered SYN.
const SYN_TIME_PRECISION_MS: u64 = 128;

impl Core {
    /// Whether a client's datagram or SYN should replace its session, because the session's backend is dead and
    /// another backend is available.
    #[cold]
    pub(in crate::core) fn should_leave_dead_backend(
        &self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        segment: &Segment,
        slot: Slot,
    ) -> bool {
        let session = self.table.session(slot);
        let alternative = || {
            let listener = ctx.tables.listener(&key.dst, key.dst_port, key.protocol)?;
            ctx.tables.schedule(listener, &key.src, key.src_port)
        };
        if !ctx.tables.is_dead(session.backend())
            || session.is_detached()
            || alternative().is_none()
        {
            return false;
        }
        let silent_ms = session.cluster_idle_ms(Side::Backend, ctx.now_ms);
        match key.protocol {
            Protocol::Udp => {
                silent_ms >= MIN_BACKEND_IDLE_MS
                    && silent_ms > session.cluster_idle_ms(Side::Client, ctx.now_ms)
            }
            Protocol::Tcp if segment.seq == session.incarnation().isn => {
                !session.flags().has(SessionFlags::BACKEND_ANSWERED)
            }
            // This SYN starts a new connection, but it may be forged. So the session moves only if the backend leaves
            // the SYN unanswered. A live backend would reply and keep the existing connection.
            Protocol::Tcp => session.foreign_syn_age_ms(ctx.now_ms).is_some_and(|since_ms| {
                since_ms >= MIN_UNANSWERED_SYN_MS && silent_ms > since_ms + SYN_TIME_PRECISION_MS
            }),
        }
    }

    /// Resets a client whose backend is dead, so that the client reconnects. The client accepts the reset, because the
    /// reset's sequence number is copied from the acknowledgement number of the client's segment.
    #[cold]
    pub(in crate::core) fn reset_dead_connection(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        slot: Slot,
    ) -> Verdict {
        let Some(hop) = ctx.tables.reply_hop(key) else {
            return self.drop(DropReason::NoRoute);
        };
        if local_reply::reset(frame, &hop).is_none() {
            return self.drop(DropReason::SessionDenied); // the segment was a reset itself
        }
        self.counters.add(Count::AnsweredDead, 1);
        self.table.session(slot).set_flags(SessionFlags::RESET);
        self.table.counter_slots().count_reset(self.table.counter_slot(slot), Sender::Director);
        Verdict::Transmit
    }

    /// Replaces a client's session with a new one.
    pub(in crate::core) fn reopen(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        slot: Slot,
    ) -> Verdict {
        let Some(listener) = ctx.tables.listener(&key.dst, key.dst_port, key.protocol) else {
            return self.drop(DropReason::NoListener);
        };
        self.open(ctx, frame, key, meta, segment, listener, Some(slot))
    }
}
