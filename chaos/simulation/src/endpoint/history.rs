//! Records a host's ended connections, so that the host can distinguish late segments of those connections from
//! segments that were sent to the wrong host.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::event::{ConnectionId, EventKind, Stray};
use super::segment::{Flags, Segment};
use super::tcp::Tcp;

/// The local and the remote socket address.
pub(super) type Sockets = (SocketAddr, SocketAddr);

/// The maximum distance between a late segment's sequence numbers and the last ones of its connection. The distance
/// allows for one window in each direction, plus data that was written but never sent.
const MAX_LATE_DISTANCE: u32 = 1 << 18;

#[derive(Clone, Copy, Debug)]
struct EndedConnection {
    id: Option<ConnectionId>,
    expected: u32,
    sent: u32,
    peer_isn: u32,
}

/// The last ended connection of each socket pair.
#[derive(Clone, Default, Debug)]
pub(super) struct ConnectionHistory {
    ended: BTreeMap<Sockets, EndedConnection>,
}

impl ConnectionHistory {
    pub(super) fn add(&mut self, id: Option<ConnectionId>, tcp: &Tcp) {
        let (expected, sent) = (tcp.sequence_expected(), tcp.sequence_end());
        let ended = EndedConnection { id, expected, sent, peer_isn: tcp.peer_isn() };
        self.ended.insert(tcp.sockets(), ended);
    }

    /// Whether a SYN with this sequence number opened the previous connection on this socket pair.
    pub(super) fn is_previous_syn(&self, sockets: &Sockets, seq: u32) -> bool {
        self.ended.get(sockets).is_some_and(|ended| ended.peer_isn == seq)
    }

    /// The sequence number that follows everything this host sent on the previous connection.
    pub(super) fn sequence_end(&self, sockets: &Sockets) -> Option<u32> {
        self.ended.get(sockets).map(|ended| ended.sent)
    }

    /// Whether a segment's sequence or acknowledgement number is close to the last ones of the previous connection on
    /// this socket pair.
    pub(super) fn is_near(&self, sockets: &Sockets, stray: &Stray) -> bool {
        let near = |a: u32, b: u32| {
            a.wrapping_sub(b).wrapping_add(MAX_LATE_DISTANCE) <= 2 * MAX_LATE_DISTANCE
        };
        self.ended.get(sockets).is_some_and(|ended| {
            near(stray.seq, ended.expected)
                || stray.flags.has(Flags::ACK) && near(stray.ack, ended.sent)
        })
    }

    /// Classifies a segment that matches no connection.
    pub(super) fn classify(&self, segment: &Segment<'_>) -> (Option<ConnectionId>, EventKind) {
        let stray = Stray {
            flags: segment.flags,
            seq: segment.seq,
            ack: segment.ack,
            data: segment.payload.len() as u32,
        };
        let sockets = (segment.dst, segment.src);
        match self.ended.get(&sockets) {
            Some(ended) if self.is_near(&sockets, &stray) => (ended.id, EventKind::Late(stray)),
            // A reset for a connection that this host no longer has is no evidence of misrouting.
            _ if segment.flags.has(Flags::RST) => (None, EventKind::Late(stray)),
            _ => (None, EventKind::Misrouted(stray)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::tcp::TcpConfig;

    #[test]
    fn sequence_numbers_distinguish_late_from_misrouted_segments() {
        let (client, backend): Sockets =
            ("192.0.2.1:1000".parse().unwrap(), "192.0.2.2:80".parse().unwrap());
        let mut out = Vec::new();
        let mut tcp =
            Tcp::connect(&TcpConfig::default(), (client, backend), u32::MAX - 5, 0, &mut out);
        let mut answer = Segment::bare(backend, client, Flags::SYN.with(Flags::ACK));
        (answer.seq, answer.ack) = (u32::MAX, u32::MAX - 4);
        tcp.receive(0, &answer, &mut out);
        let mut history = ConnectionHistory::default();
        history.add(Some(ConnectionId(3)), &tcp);
        let far = 1 << 30;
        for (seq, ack, flags, id) in [
            (0, far, Flags::ACK, Some(3)),
            (100_000, far, Flags::ACK, Some(3)),
            (far, u32::MAX - 4, Flags::ACK, Some(3)),
            (far, u32::MAX - 4, Flags::FIN, None), // no acknowledgement
            (far, far, Flags::ACK, None),
        ] {
            let mut segment = Segment::bare(backend, client, flags);
            (segment.seq, segment.ack) = (seq, ack);
            let (classified, kind) = history.classify(&segment);
            assert_eq!(classified, id.map(ConnectionId), "{seq} {ack}");
            assert_eq!(matches!(kind, EventKind::Late(_)), id.is_some(), "{seq} {ack}");
        }
        // A segment of another socket pair.
        let other = Segment { seq: 0, ..Segment::bare(client, backend, Flags::ACK) };
        assert!(matches!(history.classify(&other), (None, EventKind::Misrouted(_))));
        let reset = Segment { flags: Flags::RST, ..other };
        assert!(matches!(history.classify(&reset), (None, EventKind::Late(_))));
        assert!(history.is_previous_syn(&(client, backend), u32::MAX));
        assert!(!history.is_previous_syn(&(client, backend), 0));
    }
}
