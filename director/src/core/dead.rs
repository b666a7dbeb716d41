//! Moves clients to another backend when their session's backend is dead.
//!
//! A session normally stays with its backend, because only that backend has the connection's state. In three cases
//! there is no state to preserve, and another backend serves the client better: a SYN that was never answered, a
//! datagram, and a new connection from a port whose previous connection was lost with the backend. For established
//! connections, the listener's `reset-dead-after` decides. If no other backend is healthy, the session stays, because
//! the health check may be wrong.
#![forbid(unsafe_code)]

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::SessionFlags;

use super::answer;
use super::counters::Count;
use super::frame::{Frame, Verdict};
use super::meta::{Meta, Segment};
use super::reason::DropReason;
use super::{Core, Moment};
use crate::accounts::Sender;
use crate::session::{Side, Slot};

/// How long (ms) a dead backend must have been silent before its sessions move. Health checks can be wrong, and some
/// backends fail them on purpose before they shut down.
const SILENT_MS: u64 = 1_000;

/// How long (ms) a new connection's SYN must have gone unanswered. Clients retransmit a SYN after one second.
const UNANSWERED_MS: u64 = 900;

/// The precision (ms) with which a session records the time of that SYN.
const ABOUT_MS: u64 = 128;

impl Core {
    /// Whether a client's datagram or SYN should replace its session, because the session's backend is dead and
    /// another backend is available.
    #[cold]
    pub(super) fn leaves_the_dead(
        &self,
        at: &Moment<'_>,
        key: &FlowKey,
        segment: &Segment,
        slot: Slot,
    ) -> bool {
        let session = self.table.session(slot);
        let another = || {
            let listener = at.tables.listener(&key.dst, key.dst_port, key.protocol)?;
            at.tables.schedule(listener, &key.src, key.src_port)
        };
        if !at.tables.is_dead(session.backend()) || session.is_detached() || another().is_none() {
            return false;
        }
        let silent_ms = session.unheard_ms(Side::Backend, at.now_ms);
        match key.protocol {
            Protocol::Udp => {
                silent_ms >= SILENT_MS && silent_ms > session.unheard_ms(Side::Client, at.now_ms)
            }
            Protocol::Tcp if segment.seq == session.incarnation().isn => {
                !session.flags().has(SessionFlags::BACKEND_ANSWERED)
            }
            // The SYN may be forged. A live backend answers it and keeps its connection.
            Protocol::Tcp => session.foreign_syn_ms(at.now_ms).is_some_and(|since_ms| {
                since_ms >= UNANSWERED_MS && silent_ms > since_ms + ABOUT_MS
            }),
        }
    }

    /// Resets a client whose backend is dead, so that it reconnects. The client accepts the reset, because its
    /// sequence number is the one that the client's segment acknowledges.
    #[cold]
    pub(super) fn give_up(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        slot: Slot,
    ) -> Verdict {
        let Some(hop) = at.tables.next_hop(&key.src) else {
            return self.drop(DropReason::NoRoute);
        };
        if answer::reset(frame, &hop).is_none() {
            return self.drop(DropReason::SessionDenied); // it was a reset itself
        }
        self.counters.add(Count::AnsweredDead, 1);
        self.table.session(slot).set_flags(SessionFlags::RESET);
        self.table.accounts().reset(self.table.account(slot), Sender::Director);
        Verdict::Transmit
    }

    /// Replaces a client's session with a new one.
    pub(super) fn reopen(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        slot: Slot,
    ) -> Verdict {
        let Some(listener) = at.tables.listener(&key.dst, key.dst_port, key.protocol) else {
            return self.drop(DropReason::NoListener);
        };
        self.open(at, frame, key, meta, segment, listener, Some(slot))
    }
}
