//! Tracks parked packets. Every packet that a director later releases must have been parked by that director, and must
//! be released only once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast_schema::config::ClientAddress;

use super::oracle::{Fingerprint, fingerprint};
use super::trace::FlowId;
use crate::director::frame;
use crate::endpoint::segment::Flags;
use crate::plan::forwarding::Family;
use crate::plan::{Plan, cluster};

/// The maximum number of answered packets that are tracked per director. It is more than a waiting room holds.
const MAX_ANSWERED: usize = 256;

/// The packets parked at each director. A flag beside each packet shows whether the packet is *answered*, which means
/// that the director may already have sent a packet of its own instead of forwarding the parked one.
#[derive(Default)]
pub(super) struct ParkedPackets {
    at: BTreeMap<u32, VecDeque<(Vec<u8>, bool)>>,
    /// The length of the PROXY header, which shifts the sequence numbers of the client's data.
    header: Option<u32>,
    /// Sequence number offsets. Each is the difference between a SYN cookie and the backend's initial sequence number.
    splices: BTreeSet<u32>,
}

/// Whether a director may have produced the packet `rewritten` by rewriting the packet `before`.
fn is_rewrite_of(
    before: &[u8],
    rewritten: &[u8],
    header: Option<u32>,
    splices: &BTreeSet<u32>,
) -> bool {
    let returns =
        frame::tuple(before).map(|(src, ..)| src) == frame::tuple(rewritten).map(|(_, dst, _)| dst);
    let (before, rewritten) = (fingerprint(before), fingerprint(rewritten));
    let (
        Fingerprint::Segment(seq, ack, flags, data),
        Fingerprint::Segment(new_seq, new_ack, new_flags, new_data),
    ) = (&before, &rewritten)
    else {
        return before == rewritten;
    };
    let (added, subtracted) = (new_seq.wrapping_sub(*seq), ack.wrapping_sub(*new_ack));
    if Flags(*flags).has(Flags::SYN) {
        // With SYN cookies, the outgoing packet can be of a different kind. A director answers the client's SYN with a
        // SYN-ACK, and turns the backend's SYN-ACK into a probe or a window update.
        let is_cookie = if !Flags(*flags).has(Flags::ACK) {
            returns
                && Flags(*new_flags) == Flags::SYN.with(Flags::ACK)
                && *new_ack == seq.wrapping_add(1)
        } else {
            Flags(*new_flags) == Flags::ACK
                && subtracted == 0
                && (splices.contains(&added) || splices.contains(&added.wrapping_sub(1)))
        };
        return is_cookie || before == rewritten;
    }
    let header = header.unwrap_or(0);
    let longer = (new_data.len() - new_data.len().min(data.len())) as u32;
    flags == new_flags
        && new_data.ends_with(data)
        && [0, header].contains(&longer)
        && ([0, header].contains(&added) || splices.contains(&added))
        && (subtracted <= header || splices.contains(&subtracted))
}

/// Whether `answer` is a reset for the backend that sent `packet`, with the sequence number that the backend expects
/// (RFC 9293 section 3.5.2).
fn resets_backend(answer: &[u8], packet: &[u8]) -> bool {
    let (Some((lip, to, _)), Some((from, dst, _))) = (frame::tuple(answer), frame::tuple(packet))
    else {
        return false;
    };
    let (Fingerprint::Segment(seq, _, reset, _), Fingerprint::Segment(_, ack, flags, _)) =
        (fingerprint(answer), fingerprint(packet))
    else {
        return false;
    };
    cluster::backend_at(*to.ip()).is_some()
        && (to, lip) == (from, dst)
        && (Flags(reset).has(Flags::RST) && Flags(flags).has(Flags::ACK) && seq == ack)
}

impl ParkedPackets {
    /// Creates an empty tracker.
    pub(super) fn new(plan: &Plan) -> ParkedPackets {
        let length = if plan.forwarding.clients == Family::V6 { 52 } else { 28 };
        let header = (plan.client_address == ClientAddress::ProxyV2).then_some(length);
        ParkedPackets { header, ..ParkedPackets::default() }
    }

    /// Whether a segment's data are only a PROXY header.
    pub(super) fn is_header(&self, data: &[u8]) -> bool {
        self.header == Some(data.len() as u32) && data.starts_with(b"\r\n\r\n\0\r\nQUIT\n")
    }

    /// Records an offset that directors may add to a backend's sequence numbers.
    pub(super) fn add_splice(&mut self, difference: u32) {
        self.splices.insert(difference);
    }

    /// Records that a director parked a packet.
    pub(super) fn park(&mut self, id: u32, packet: Vec<u8>) {
        let waiting = self.at.entry(id).or_default();
        waiting.push_back((packet, false));
        if waiting.iter().filter(|(_, answered)| *answered).count() > MAX_ANSWERED
            && let Some(oldest) = waiting.iter().position(|(_, answered)| *answered)
        {
            waiting.remove(oldest);
        }
    }

    /// Removes and returns the parked packet from which the director produced `rewritten`. Different clients often
    /// choose the same initial sequence number near 2^32, and their segments are then equal except for the addresses.
    /// A packet of `client` therefore takes precedence, and a SYN must be one of `client`.
    pub(super) fn release(
        &mut self,
        id: u32,
        rewritten: &[u8],
        client: Option<FlowId>,
    ) -> Option<Vec<u8>> {
        let header = self.header;
        let waiting = self.at.get_mut(&id)?;
        let opens = matches!(fingerprint(rewritten), Fingerprint::Segment(_, _, flags, _)
            if Flags(flags).has(Flags::SYN) && !Flags(flags).has(Flags::ACK));
        let is_other = |before: &[u8]| client.is_some() && super::packets::source(before) != client;
        // An outgoing SYN-ACK can match a parked SYN-ACK of the backend, or a parked SYN that was answered with a
        // cookie. Prefer the backend's SYN-ACK.
        let is_reply = |before: &[u8]| frame::flags(before) != frame::flags(rewritten);
        // Prefer an unanswered copy, because the packet may have arrived again after the first copy was answered.
        let (at, _) = (waiting.iter().enumerate())
            .filter(|(_, (before, _))| is_rewrite_of(before, rewritten, header, &self.splices))
            .filter(|(_, (before, _))| !(opens && is_other(before)))
            .min_by_key(|(_, (before, answered))| {
                (is_reply(before), is_other(before), *answered)
            })?;
        let (before, was_answered) = waiting.remove(at)?;
        // The director had then answered another packet of this sender. Packets that wait for a commit can overtake
        // those in the waiting room.
        let sender = super::packets::source(&before);
        let mut others = waiting
            .iter_mut()
            .filter(|(other, answered)| !answered && super::packets::source(other) == sender);
        if was_answered && let Some((_, answered)) = others.next() {
            *answered = true;
        }
        Some(before)
    }

    /// Records that a director generated the packet `answer` on this client's connection. `answer` is either a reset or
    /// a probe, which asks the backend for its sequence number. The director may have sent `answer` instead of the
    /// oldest parked packet, so that parked packet is marked as answered.
    pub(super) fn answered_in_place(&mut self, id: u32, flow: FlowId, answer: &[u8]) {
        let Some(waiting) = self.at.get_mut(&id) else { return };
        let first = |predicate: &dyn Fn(&[u8]) -> bool| {
            waiting.iter().position(|(before, answered)| !answered && predicate(before))
        };
        let backends = first(&|before| resets_backend(answer, before));
        let from_client = |before: &[u8]| {
            frame::tuple(before).is_some_and(|(src, ..)| frame::encode_socket(&src) == flow)
        };
        if let Some(at) = backends.or_else(|| first(&from_client)) {
            waiting[at].1 = true;
        }
    }

    /// The packets that a director has parked and has not yet sent, answered or dropped.
    pub(super) fn at(&self, id: u32) -> impl Iterator<Item = &[u8]> {
        let waiting = self.at.get(&id).into_iter().flatten();
        waiting.filter(|(_, answered)| !answered).map(|(packet, _)| packet.as_slice())
    }

    /// Discards the packets parked at a director.
    pub(super) fn forget(&mut self, id: u32) {
        self.at.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::segment::Segment;

    const ACK: Flags = Flags::ACK;

    #[test]
    fn reset_to_backend_marks_parked_backend_packet_as_answered() {
        let segment = |src: &str, dst: &str, seq: u32, flags: Flags| {
            let (src, dst) = (src.parse().unwrap(), dst.parse().unwrap());
            Segment { seq, ack: 9, ..Segment::bare(src, dst, flags) }.encode(&[])
        };
        let (client, vip) = ("198.51.100.1:1000", "203.0.113.10:80");
        let (local, backend) = ("10.9.0.1:1063", "10.1.0.1:8080");
        let flow = frame::encode_socket(&client.parse().unwrap());
        let mut waiting = ParkedPackets::default();
        for (src, dst) in [(client, vip), (backend, local)] {
            waiting.park(1, segment(src, dst, 7, ACK));
        }
        let (reset, other) = (Flags::RST, "10.9.0.1:1064");
        waiting.answered_in_place(1, flow, &segment(other, backend, 9, reset));
        let left = |waiting: &ParkedPackets| waiting.at(1).map(<[u8]>::to_vec).collect::<Vec<_>>();
        assert_eq!(
            left(&waiting),
            [segment(backend, local, 7, ACK)],
            "the client's packet counts as answered"
        );
        for (seq, flags) in [(9, ACK), (8, reset)] {
            waiting.answered_in_place(1, flow, &segment(local, backend, seq, flags));
        }
        assert_eq!(
            left(&waiting).len(),
            1,
            "neither a probe nor a reset with a wrong sequence number answers the backend's packet"
        );
        waiting.answered_in_place(1, flow, &segment(local, backend, 9, reset));
        assert_eq!(left(&waiting).len(), 0);
    }

    #[test]
    fn answer_accounts_for_exactly_one_packet() {
        let (client, vip) =
            ("198.51.100.1:1000".parse().unwrap(), "203.0.113.10:80".parse().unwrap());
        let ack = |seq| Segment { seq, ..Segment::bare(client, vip, ACK) }.encode(&[]);
        let mut waiting = ParkedPackets::default();
        (1..=3).for_each(|seq| waiting.park(1, ack(seq)));
        waiting.answered_in_place(1, crate::plan::forwarding::encode_socket(client), &ack(0));
        assert_eq!(waiting.release(1, &ack(1), None), Some(ack(1)));
        assert_eq!(Vec::from_iter(waiting.at(1)), [ack(3)]);
    }

    #[test]
    fn equal_segments_are_released_for_their_own_clients() {
        let ack = |src: &str, dst: &str| {
            Segment::bare(src.parse().unwrap(), dst.parse().unwrap(), ACK).encode(&[])
        };
        let (first, second, vip) = ("198.51.100.1:1000", "198.51.100.1:1001", "203.0.113.10:80");
        let mut waiting = ParkedPackets::default();
        waiting.park(1, ack(first, vip));
        waiting.park(1, ack(second, vip));
        let client = frame::encode_socket(&second.parse().unwrap());
        let released = waiting.release(1, &ack("10.9.0.1:1063", "10.1.0.1:8080"), Some(client));
        assert_eq!(released, Some(ack(second, vip)));
    }

    #[test]
    fn parked_packet_is_released_once() {
        let datagram = |client: &str, payload: &[u8]| {
            let (src, dst) = (client.parse().unwrap(), "203.0.113.10:53".parse().unwrap());
            crate::endpoint::datagram::Datagram { src, dst, payload }.encode()
        };
        let mut waiting = ParkedPackets::default();
        waiting.park(1, datagram("198.51.100.1:1000", b"one"));
        let rewritten = datagram("10.9.0.1:4000", b"one");
        assert!(waiting.release(1, &datagram("10.9.0.1:4000", b"two"), None).is_none());
        assert!(
            waiting.release(2, &rewritten, None).is_none(),
            "director 2 did not park the packet"
        );
        assert_eq!(
            waiting.release(1, &rewritten, None),
            Some(datagram("198.51.100.1:1000", b"one"))
        );
        assert!(waiting.release(1, &rewritten, None).is_none(), "the packet was already released");
    }
}
