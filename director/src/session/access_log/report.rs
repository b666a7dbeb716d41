//! Describes an ended session.
//!
//! Byte counts are not replicated, so a report has only the bytes that its director has forwarded, and is marked
//! `partial` if the session has moved. The same holds after the daemon's restart, and for a session that was open when
//! the log was turned on. All other fields cover the whole session.
//!
//! A director that crashes loses the lines of its last 60 ms. If the other directors had not learned of those closes,
//! they report the sessions later, as `partial`. A crash, a restart or a partition can therefore rarely cause a second
//! line, which has the same client and `start`. A session that is lost with its director has no line.
#![forbid(unsafe_code)]

use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::tally::{Tally, mark};
use crate::session::lifecycle::tentative::is_udp;
use crate::session::storage::record::{half, word};
use crate::session::{Session, Side};

holdfast_schema::labels! {
    /// The reasons for which a session ends.
    pub enum EndReason {
        ClientClosed "client_closed" "Both sides sent a FIN, the client first.";
        BackendClosed "backend_closed" "Both sides sent a FIN, the backend first.";
        Closed "closed" "The connection was closed, and the director does not know which side began.";
        ClientReset "client_reset" "The client reset the connection.";
        BackendReset "backend_reset" "The backend reset the connection.";
        Reset "reset" "The connection was reset, and the director does not know by which side.";
        Completed "completed" "The UDP flow had received its `udp-replies`.";
        Idle "idle" "The session was idle for `idle-timeout`. With TCP, an end was also gone.";
        Refused "refused" "The backend refused the connection, or a draining backend had closed its UDP port.";
        Unanswered "unanswered" "The backend never answered.";
        BackendDead "backend_dead" "The director reset the client, as `reset-dead-after` requires.";
        Killed "killed" "A drain reached its deadline, or the backend was no longer the active one.";
        Removed "removed" "The listener or the backend was removed by force.";
        Replaced "replaced" "A new session took the same addresses and ports, or the UDP flow moved to another backend.";
        Evicted "evicted" "New sessions needed the room.";
    }
}

/// Whether this director has forwarded all of a session's packets, as far as it can know.
fn is_whole(session: &Session<'_>, tally: &Tally) -> bool {
    // With `dnat`, all replies may pass through another director.
    let has_missed_replies = session.flags().has(SessionFlags::BACKEND_ANSWERED)
        && !session.mode().is_direct()
        && session.record.get(word::BACKEND + half::LOCAL) == 0;
    tally.has(mark::WHOLE) && !has_missed_replies
}

impl EndReason {
    /// The reason that the flags of a closed session show.
    pub(super) fn of_close(session: &Session<'_>, tally: &Tally) -> EndReason {
        let flags = session.flags();
        if !flags.has(SessionFlags::CLIENT_FIN.with(SessionFlags::BACKEND_FIN)) {
            EndReason::Reset
        } else if is_udp(session.record) {
            EndReason::Completed
        } else if !flags.has(SessionFlags::BACKEND_CLOSED_FIRST) {
            EndReason::ClientClosed
        } else if is_whole(session, tally) && !session.mode().is_direct() {
            EndReason::BackendClosed
        } else {
            // A director also sets that flag if it may have missed the client's FIN.
            EndReason::Closed
        }
    }

    /// The reason to report for a session with these flags. Returns `None` for a TCP handshake that the client has
    /// abandoned, or that goes on with another backend.
    pub(super) fn reported_as(self, session: &Session<'_>, flags: SessionFlags) -> Option<Self> {
        let is_unanswered =
            !flags.has(SessionFlags::BACKEND_ANSWERED) && !session.mode().is_direct();
        match self {
            EndReason::Idle
                if is_unanswered && (is_udp(session.record) || !flags.established()) =>
            {
                Some(EndReason::Unanswered)
            }
            _ if flags.established() => Some(self),
            EndReason::BackendReset => Some(EndReason::Refused),
            EndReason::Replaced if !is_udp(session.record) => None,
            _ => (flags.is_verified() || is_udp(session.record)).then_some(self),
        }
    }
}

/// A session that has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EndedSession {
    /// The session's listener.
    pub listener: ListenerId,
    /// The session's backend.
    pub backend: BackendId,
    /// The flow key from the client to the VIP.
    pub key: FlowKey,
    /// The flow key of the backend's replies. With full NAT, they go to a LIP. With direct server return, they come
    /// from the VIP.
    pub reply: FlowKey,
    /// The forwarding mode.
    pub mode: ForwardingMode,
    /// The Unix time in milliseconds at which the session was opened, on the clock of the director that opened it.
    pub start_ms: u64,
    /// The milliseconds from the first packet to the last.
    pub duration_ms: u64,
    /// The payload that this director has forwarded from the client, with retransmissions.
    pub client_bytes: u64,
    /// The same for the backend. It is 0 with direct server return.
    pub backend_bytes: u64,
    /// Whether packets are missing from the two counts.
    pub is_partial: bool,
    /// Why the session has ended.
    pub reason: EndReason,
}

impl EndedSession {
    pub(super) fn new(session: &Session<'_>, tally: &Tally, reason: EndReason) -> EndedSession {
        let record = session.record;
        EndedSession {
            listener: session.listener(),
            backend: session.backend(),
            key: session.key(),
            reply: session.reply(),
            mode: session.mode(),
            start_ms: record.get(word::STAMP),
            duration_ms: record.last_packet().saturating_sub(record.get(word::CREATED)),
            client_bytes: tally.bytes(Side::Client),
            backend_bytes: tally.bytes(Side::Backend),
            is_partial: !is_whole(session, tally),
            reason,
        }
    }
}
