//! Moves clients to another backend when their session's backend is dead.
//!
//! A session normally stays with its backend, because only that backend has the connection's state. In three cases
//! there is no state to preserve, and another backend serves the client better. The first is a SYN that was never
//! answered, and the second is a UDP datagram. The third is a new connection that reuses the client port of a
//! connection to the dead backend. For established connections, the listener's `reset-dead-after` setting determines
//! when the client is reset. If no other backend is healthy, the session keeps its backend, because the health check
//! may be wrong.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::SessionFlags;

use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::egress::resets::write_reset;
use crate::core::outcomes::note_dead_backend;
use crate::core::packet::Packet;
use crate::core::packet::frame::Verdict;
use crate::drop_reason::DropReason;
use crate::session::{EndReason, MIN_UNANSWERED_SYN_MS, Session, Side};

/// A dead backend must have been silent for this many milliseconds before its sessions move. Health checks can be
/// wrong, and some backends fail them on purpose before they shut down.
const MIN_BACKEND_IDLE_MS: u64 = 1_000;

/// The precision, in milliseconds, with which a session records the time of an unanswered SYN.
const SYN_TIME_PRECISION_MS: u64 = 128;

/// Whether a client's datagram or SYN should replace its session, because the session's backend is dead and
/// another backend is available.
#[cold]
pub(crate) fn should_leave_dead_backend(
    ctx: &Context,
    packet: &Packet,
    session: &Session<'_>,
) -> bool {
    let key = packet.key;
    let alternative = || {
        let listener = ctx.listener_at(key)?;
        ctx.tables.schedule(listener, &key.src, key.src_port)
    };
    if !ctx.tables.is_dead(session.backend()) || session.is_detached() || alternative().is_none() {
        return false;
    }
    let silent_ms = session.cluster_idle_ms(Side::Backend, ctx.now_ms);
    match key.protocol {
        Protocol::Udp => {
            silent_ms >= MIN_BACKEND_IDLE_MS
                && silent_ms > session.cluster_idle_ms(Side::Client, ctx.now_ms)
        }
        Protocol::Tcp if packet.meta.segment.seq == session.incarnation().isn => {
            !session.flags().has(SessionFlags::BACKEND_ANSWERED)
        }
        // This SYN starts a new connection, but it may be forged. So the session moves only if the backend leaves
        // the SYN unanswered. A live backend would reply and keep the existing connection.
        Protocol::Tcp => session.foreign_syn_age_ms(ctx.now_ms).is_some_and(|since_ms| {
            since_ms >= MIN_UNANSWERED_SYN_MS && silent_ms > since_ms + SYN_TIME_PRECISION_MS
        }),
    }
}

/// Resets a client whose backend is dead, so that the client reconnects.
#[cold]
pub(crate) fn reset_dead_connection(
    ctx: &Context,
    packet: &mut Packet,
    session: &Session<'_>,
) -> Verdict {
    if let Err(reason) = write_reset(ctx, packet, DropReason::SessionDenied) {
        return ctx.drop(reason);
    }
    note_dead_backend(ctx, session);
    session.reset(EndReason::BackendDead);
    ctx.count_own_reset(session.slot());
    ctx.answer(Count::AnsweredDead)
}
