//! Completes a `dnat` handshake whose two directions passed through different directors.
//!
//! One director then knows the backend's sequence number, and another knows what the client has acknowledged. Neither
//! can establish the session alone. The first data do that, but a silent connection would expire as half-open. The
//! client's director therefore replicates the session, and the other director compares the two numbers.
//!
//! The session stays half-open until replication (about four seconds) or the first data. If neither happens, it expires
//! after 30 s. Above 4,096 half-open sessions, a director replicates only 200 of them a second, and a flood may evict a
//! session before it is replicated.
#![forbid(unsafe_code)]

use holdfast_schema::session::{ForwardingMode, SessionFlags};

use crate::session::{Session, Side};

/// The age at which a half-open session is replicated if its client has acknowledged a SYN-ACK.
pub(super) const SHARE_AFTER_MS: u64 = 3_000;

/// The number of such sessions that a director replicates per second while many sessions are half-open. A forged SYN
/// and a blind ACK also produce such a session.
pub(super) const SHARED_PER_SECOND_IN_FLOOD: u32 = 200;

/// Whether the session is half-open, and the backend's packets may pass through another director.
pub(super) fn may_be_split(session: &Session<'_>) -> bool {
    let flags = session.flags();
    session.mode() == ForwardingMode::Dnat && !flags.established() && !flags.ending()
}

/// Whether the client has acknowledged a SYN-ACK that this director has not seen, and has sent nothing else.
pub(super) fn awaits_syn_ack(session: &Session<'_>) -> bool {
    let after_syn = session.incarnation().isn.wrapping_add(1);
    !session.flags().has(SessionFlags::BACKEND_ANSWERED)
        && session.seq_numbers(Side::Client).is_some_and(|(end, ack)| end == after_syn && ack != 0)
}

/// Whether this director has forwarded the client's ACK, and no director has reported the backend's SYN-ACK.
pub(super) fn is_unconfirmed(session: &Session<'_>) -> bool {
    may_be_split(session)
        && session.record.last_local_packet() != 0
        && !session.flags().has(SessionFlags::BACKEND_ANSWERED)
        && session.seq_numbers(Side::Client).is_some_and(|(_, ack)| ack != 0)
}

/// Whether the client has acknowledged exactly the backend's SYN-ACK, which the sender of a forged SYN cannot do.
pub(super) fn is_complete(session: &Session<'_>) -> bool {
    let numbers = session.seq_numbers(Side::Client).zip(session.seq_numbers(Side::Backend));
    session.flags().has(SessionFlags::BACKEND_ANSWERED)
        && numbers.is_some_and(|((_, ack), (end, _))| ack != 0 && ack == end)
}

/// Takes the backend's sequence number from the client's ACK, because the director that saw the SYN-ACK may have failed.
pub(super) fn assume_lost_syn_ack(session: &Session<'_>, now_ms: u64) {
    if let Some((end, ack)) = session.seq_numbers(Side::Client).filter(|(_, ack)| *ack != 0)
        && !session.flags().has(SessionFlags::BACKEND_ANSWERED)
        && !session.has_duplicate()
    {
        session.touch(Side::Backend, now_ms, ack, end);
        session.set_flags(SessionFlags::BACKEND_ANSWERED);
    }
}
