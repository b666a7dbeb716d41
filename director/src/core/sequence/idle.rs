//! Derives the sequence numbers that an idle endpoint has from the last packets of both directions.

use crate::core::packet::packet_meta::Segment;
use crate::session::{Session, Side};
use crate::wire::TcpFlags;

/// The end sequence number and the acknowledgement number of one direction's last packet.
type SeqAck = Option<(u32, u32)>;

/// The sequence numbers that an idle endpoint should have. Each number has two candidates, one from each direction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdleNumbers {
    /// The next number that the endpoint sends: the end of its own last packet, and its peer's last acknowledgement.
    pub(crate) next: [Option<u32>; 2],
    /// The next number that the endpoint expects: the end of its peer's last packet, and its own last acknowledgement.
    pub(crate) expected: [Option<u32>; 2],
}

impl IdleNumbers {
    /// Derives an endpoint's numbers from its own last packet (`own`) and its peer's last packet (`peer`).
    fn from_last_packets(own: SeqAck, peer: SeqAck) -> IdleNumbers {
        // Zeros mean that a number is unknown: no director has seen that direction, or the last packet was a SYN, which
        // acknowledges nothing.
        let seen = |numbers: SeqAck| numbers.filter(|numbers| *numbers != (0, 0));
        let end = |numbers: SeqAck| seen(numbers).map(|(end, _)| end);
        let acked = |numbers: SeqAck| seen(numbers).map(|(_, ack)| ack).filter(|ack| *ack != 0);
        IdleNumbers { next: [end(own), acked(peer)], expected: [end(peer), acked(own)] }
    }

    /// Whether a segment is this endpoint's reply to a probe and shows that the endpoint has been idle. A keep-alive
    /// does not match, because its sequence number is one lower.
    pub(crate) fn matches_reply(&self, segment: &Segment) -> bool {
        const CONTROL_FLAGS: u8 = TcpFlags::FIN.0 | TcpFlags::SYN.0 | TcpFlags::RST.0;
        let bare = segment.flags.has(TcpFlags::ACK)
            && segment.flags.0 & CONTROL_FLAGS == 0
            && !segment.has_data;
        bare && self.next.contains(&Some(segment.seq)) && self.expected.contains(&Some(segment.ack))
    }
}

/// The later of two sequence numbers (RFC 1982), or the only one.
pub(crate) fn later([one, two]: [Option<u32>; 2]) -> Option<u32> {
    match (one, two) {
        (Some(one), Some(two)) => Some(if two.wrapping_sub(one) < 1 << 31 { two } else { one }),
        (known, None) | (None, known) => known,
    }
}

/// The recorded sequence numbers of one endpoint.
pub(crate) fn idle_numbers(session: &Session<'_>, side: Side) -> IdleNumbers {
    let (client, backend) = (session.seq_numbers(Side::Client), session.seq_numbers(Side::Backend));
    let IdleNumbers { next: [sent, acknowledged], expected: of_backend } =
        IdleNumbers::from_last_packets(client, backend);
    // If the client's initial sequence number is 2^32 - 1, its SYN ends at 0 and the backend acknowledges 0. These
    // zeros are real numbers, although they look like unknown ones.
    let zero = || (session.incarnation().isn == u32::MAX).then_some(0);
    let [backend_sent, _] = of_backend;
    let of_client =
        [sent.or_else(zero), acknowledged.or_else(|| backend_sent.and_then(|_| zero()))];
    match side {
        Side::Client => IdleNumbers { next: of_client, expected: of_backend },
        Side::Backend => IdleNumbers { next: of_backend, expected: of_client },
    }
}
