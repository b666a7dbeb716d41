//! Decides from its sequence numbers whether a segment belongs to a session's connection.
//!
//! A segment causes a revalidation if its sequence and acknowledgement numbers are far (16 MiB) from all known values.
//! With RFC 6528, only one in thousands of later connections has numbers close enough to escape this test. Port reuse
//! within a second is undetectable if the numbers are close to the old ones in both directions.
//!
//! Moving a session to another director therefore costs a query if the connection has sent over 16 MiB since its record
//! in the store was last updated. If it has also sent over 1 MiB the other way and its director has died, a probe must
//! first make the backend report its numbers.
//!
//! These alternatives were rejected:
//!
//! - With a query for every moved session, a drain or failure would cause a million queries, and crowd out those for
//!   unknown sessions.
//! - Flagging directors that were out of contact does not suffice. The stale record may be on another director, and a
//!   shard that lacks updates because it has no leader looks like an idle shard.
//! - Packets cannot be dropped until a director replies, because a partitioned director must continue to serve.

use super::idle::idle_numbers;
use crate::core::packet::packet_meta::Segment;
use crate::fast_lane::layout::{DIRECT_TOLERANCE, DIRECT_WINDOW};
use crate::session::{Session, Side};
use crate::wire::TcpFlags;

/// The maximum distance between a matching segment's sequence numbers and the known numbers. It exceeds the data in
/// flight on nearly all connections. Another connection's number is this close by chance only once in 128 times.
pub(crate) const MAX_SEQ_DISTANCE: u32 = 1 << 24;

/// If one of a segment's sequence and acknowledgement numbers is beyond `MAX_SEQ_DISTANCE`, the other number must be
/// within this tolerance. The tolerance allows for the little data that a bulk transfer sends in the reverse direction.
const REVERSE_TOLERANCE: u32 = 1 << 20;

/// Whether `number` is farther than `distance` from every known number. False if none is known.
pub(crate) fn is_beyond(distance: u32, number: u32, known: [Option<u32>; 2]) -> bool {
    let within =
        |reference: u32| number.wrapping_sub(reference).wrapping_add(distance) <= 2 * distance;
    known != [None, None] && !known.into_iter().flatten().any(within)
}

/// Whether a segment most likely belongs to a different connection than the session does. This is the case if one of
/// its sequence and acknowledgement numbers is beyond `MAX_SEQ_DISTANCE` and the other is beyond `REVERSE_TOLERANCE`.
/// It is also the case if the sequence number is beyond `MAX_SEQ_DISTANCE` and the acknowledgement went backwards.
#[inline]
pub(crate) fn contradicts_record(session: &Session<'_>, side: Side, segment: &Segment) -> bool {
    let known = idle_numbers(session, side);
    let far_seq = is_beyond(MAX_SEQ_DISTANCE, segment.seq, known.next);
    let far_ack = is_beyond(MAX_SEQ_DISTANCE, segment.ack, known.expected);
    let seq = is_beyond(REVERSE_TOLERANCE, segment.seq, known.next);
    let ack = is_beyond(REVERSE_TOLERANCE, segment.ack, known.expected);
    let [_, acked] = known.expected;
    let ack_decreased = acked.is_some_and(|acked| segment.ack.wrapping_sub(acked) > 1 << 31);
    // A next sequence number of 0 can look like an unknown one. For a FIN, the acknowledgement alone then decides.
    let seq = seq || known.next == [None, None] && segment.flags.has(TcpFlags::FIN);
    far_seq && (ack || ack_decreased) || far_ack && seq
}

/// Whether a backend's reset is meant for a later connection from the same client port. A director with a stale,
/// half-open record of this session probes the backend with that connection's acknowledgement number, and the backend's
/// reset then has exactly the sequence number that the client expects. Only this director's own observation of the
/// backend is reliable enough for the comparison.
#[cold]
pub(crate) fn resets_other_connection(
    session: &Session<'_>,
    now_ms: u64,
    segment: &Segment,
) -> bool {
    session.local_idle_ms(Side::Backend, now_ms) != u64::MAX
        && is_beyond(MAX_SEQ_DISTANCE, segment.seq, idle_numbers(session, Side::Backend).next)
}

/// The maximum distance by which a client's acknowledgement may advance in one step when the backend's sequence numbers
/// are unknown. It is one window, because the network may have lost all but the last of the client's acknowledgements.
const WINDOW: u32 = 1 << 23;

// The fast lane applies the limits of `continues_stream` too.
const _: () = assert!(WINDOW == DIRECT_WINDOW && REVERSE_TOLERANCE == DIRECT_TOLERANCE);

/// Whether a client's segment continues from the client's previous segment, judging by the client's sequence and
/// acknowledgement numbers alone. An attacker guesses both numbers once in a million tries.
pub(crate) fn continues_stream(session: &Session<'_>, segment: &Segment) -> bool {
    let known = session.seq_numbers(Side::Client);
    known.is_none_or(|(end, ack)| {
        let follows = segment.ack.wrapping_sub(ack).wrapping_add(REVERSE_TOLERANCE)
            <= WINDOW + REVERSE_TOLERANCE;
        !is_beyond(REVERSE_TOLERANCE, segment.seq, [Some(end), None]) && (ack == 0 || follows)
    })
}

/// Whether a client's segment starts at or shortly after the initial sequence number `isn`.
pub(crate) fn follows_syn(isn: u32, segment: &Segment) -> bool {
    segment.seq.wrapping_sub(isn) <= REVERSE_TOLERANCE
}

/// The maximum length in sequence space of a SYN with data (RFC 7413), which is one jumbo frame.
const MAX_SYN_LEN: u32 = 9_000;

/// Whether a SYN-ACK's `ack` acknowledges the SYN that opened the session, with or without the SYN's data.
pub(crate) fn acknowledges_syn(session: &Session<'_>, ack: u32) -> bool {
    let isn = session.incarnation().isn;
    let sent = session.seq_numbers(Side::Client).map_or(1, |(end, _)| end.wrapping_sub(isn));
    (1..=sent.clamp(1, MAX_SYN_LEN)).contains(&ack.wrapping_sub(isn))
}

/// Whether a segment does not match the session's connection.
pub(crate) fn is_mismatch(session: &Session<'_>, side: Side, segment: &Segment) -> bool {
    if segment.flags.has(TcpFlags::RST) {
        return false;
    }
    if segment.flags.has(TcpFlags::SYN) {
        return match side {
            Side::Client => segment.seq != session.incarnation().isn,
            Side::Backend => !acknowledges_syn(session, segment.ack),
        };
    }
    let known = idle_numbers(session, side);
    segment.flags.has(TcpFlags::ACK)
        && (is_beyond(MAX_SEQ_DISTANCE, segment.seq, known.next)
            || is_beyond(MAX_SEQ_DISTANCE, segment.ack, known.expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_distance_is_symmetric_and_handles_wraparound() {
        for (number, known, expected) in [
            (5, [None, None], false),
            (5, [Some(5), None], false),
            (MAX_SEQ_DISTANCE, [Some(0), None], false),
            (MAX_SEQ_DISTANCE + 1, [Some(0), None], true),
            (MAX_SEQ_DISTANCE + 1, [Some(0), Some(1)], false),
            (0, [None, Some(MAX_SEQ_DISTANCE)], false),
            (0, [None, Some(MAX_SEQ_DISTANCE + 1)], true),
            (3, [Some(u32::MAX), None], false),
            (u32::MAX, [Some(3), None], false),
            (1 << 31, [Some(0), Some(MAX_SEQ_DISTANCE)], true),
        ] {
            assert_eq!(is_beyond(MAX_SEQ_DISTANCE, number, known), expected, "{number} {known:?}");
        }
    }
}
