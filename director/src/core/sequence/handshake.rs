//! Decides from its sequence numbers whether a segment belongs to the handshake of a half-open session.

use holdfast_schema::session::SessionFlags;

use super::idle::idle_numbers;
use crate::core::packet::packet_meta::Segment;
use crate::session::{Session, Side};
use crate::wire::TcpFlags;

/// The session age, in milliseconds, by which the backend would have retransmitted an unanswered SYN-ACK three times.
/// The retransmissions come after one, three and seven seconds (RFC 6298 section 2). The rest is a margin for network
/// delay.
const SYN_ACK_RETRIES_MS: u64 = 7_500;

/// The time to wait for a backend's reset after a probe, in milliseconds. It is longer than a round trip, but ends
/// shortly before the client's next retransmission (RFC 6298 section 2).
const RESET_WAIT_MS: u64 = 500;

/// The maximum number of bytes that a client is assumed to have received before this director learns that the handshake
/// is complete. Another backend's sequence number falls within this range by chance once in 4,096 times.
pub(crate) const MAX_ACK_LEAD: u32 = 1 << 20;

/// The acknowledgement number that completes the handshake with this session's backend, if the SYN-ACK was seen.
#[inline]
pub(crate) fn handshake_ack(session: &Session<'_>) -> Option<u32> {
    let answered = session.flags().has(SessionFlags::BACKEND_ANSWERED);
    session.seq_numbers(Side::Backend).filter(|_| answered).map(|(end, _)| end)
}

/// Whether a client's segment may belong to a duplicate of this session. This is possible if the segment does not
/// acknowledge the SYN-ACK of this session's backend, or if the SYN-ACK's sequence number is unknown.
#[inline]
pub(crate) fn may_belong_to_duplicate(
    session: &Session<'_>,
    now_ms: u64,
    segment: &Segment,
) -> bool {
    let midstream = segment.flags.has(TcpFlags::ACK) && !segment.flags.has(TcpFlags::SYN);
    midstream
        && handshake_ack(session) != Some(segment.ack)
        && (has_probed_sequence(session)
            || !(session.was_queried() && may_belong_to_session(session, now_ms, segment)))
}

/// Whether the backend's sequence number is known although no director saw its SYN-ACK.
pub(crate) fn has_probed_sequence(session: &Session<'_>) -> bool {
    handshake_ack(session).is_none() && idle_numbers(session, Side::Backend).next[0].is_some()
}

/// Whether a segment that does not acknowledge the SYN-ACK exactly may still belong to this session, provided that no
/// duplicate is found.
pub(crate) fn may_belong_to_session(session: &Session<'_>, now_ms: u64, segment: &Segment) -> bool {
    if let Some(number) = handshake_ack(session) {
        return segment.ack.wrapping_sub(number) < MAX_ACK_LEAD;
    }
    match idle_numbers(session, Side::Backend).next {
        // The backend has answered the probe. The backend may have sent more data than the client has received.
        [Some(end), _] => {
            segment.ack.wrapping_sub(end).wrapping_add(MAX_ACK_LEAD) <= 2 * MAX_ACK_LEAD
        }
        _ => is_presumed_connected(session, now_ms, segment),
    }
}

/// Whether the client is most likely connected to this session's backend, although none of the backend's packets reach
/// this director. This is presumed once the backend has had time to retransmit its SYN-ACK and to answer a probe with a
/// reset. A pure ACK is harmless at the wrong backend and is forwarded after one probe; a segment with data is
/// forwarded after two probes.
fn is_presumed_connected(session: &Session<'_>, now_ms: u64, segment: &Segment) -> bool {
    session.age_ms(now_ms) >= SYN_ACK_RETRIES_MS
        && session
            .undenied_probe_age_ms(segment.len > 0, now_ms)
            .is_some_and(|since| since >= RESET_WAIT_MS)
}

/// Whether a backend's segment belongs to this half-open session. It does if the backend has sent a SYN-ACK, or if the
/// segment acknowledges a number shortly after the client's SYN. The check is needed because a socket in TIME_WAIT
/// answers a SYN with an acknowledgement that belongs to the previous connection. That connection may also still
/// retransmit its data or its FIN.
pub(crate) fn belongs_to_handshake(flags: SessionFlags, isn: u32, segment: &Segment) -> bool {
    flags.has(SessionFlags::BACKEND_ANSWERED)
        || (1..MAX_ACK_LEAD).contains(&segment.ack.wrapping_sub(isn))
}

/// Whether a backend's segment belongs to an earlier connection on the local port of this half-open session.
pub(crate) fn is_of_earlier_connection(session: &Session<'_>, segment: &Segment) -> bool {
    !belongs_to_handshake(session.flags(), session.incarnation().isn, segment)
        && session.seq_numbers(Side::Client).is_none_or(|(_, ack)| ack == 0)
}

/// Whether a client's acknowledgement completes the handshake with the session's backend. Only the receiver of the
/// SYN-ACK knows which number to acknowledge. A slightly higher number means that the handshake was completed at
/// another director.
pub(crate) fn completes_handshake(session: &Session<'_>, ack: u32) -> bool {
    session.seq_numbers(Side::Backend).is_none_or(|(end, _)| {
        end == ack || session.was_queried() && ack.wrapping_sub(end) < MAX_ACK_LEAD
    })
}
