//! Tracks TCP state by deriving a session's flags from the packets that pass through the director.

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::SessionFlags;

use super::packet_meta::Segment;
use crate::session::Side;
use crate::wire::TcpFlags;

/// Whether a reset from `side` ends the session. An attacker can send a RST with the right addresses and ports, but an
/// endpoint ignores a RST that lacks the expected sequence number (RFC 5961 section 3.2). If the director were less
/// strict than the endpoint, it would remove the session of a live connection. `numbers` returns the end sequence
/// number and the acknowledgement number of a side's last packet.
///
/// An implausible reset is still forwarded. If the endpoint accepts the reset, the session ends by its idle timeout.
/// Resets from another connection are not forwarded ([`denies_handshake`], and `resets_other_connection` in the
/// revalidation module). A backend sends such a reset when the client's segment belongs to a
/// connection with a different backend. That reset has exactly the sequence number that the client expects, so it would
/// end the client's connection with the other backend.
#[cold]
pub(crate) fn is_plausible_reset(
    flags: SessionFlags,
    side: Side,
    segment: &Segment,
    isn: u32,
    numbers: impl Fn(Side) -> Option<(u32, u32)>,
) -> bool {
    // A client in SYN-SENT answers an unexpected segment with a reset, but keeps waiting for its SYN-ACK (RFC 9293
    // section 3.10.7.3). The unexpected segment may come from an older connection on the same backend port.
    let answered = flags.established() || flags.has(SessionFlags::BACKEND_ANSWERED);
    if side == Side::Client && !answered {
        return false;
    }
    let (own, peer) = match side {
        Side::Client => (numbers(Side::Client), numbers(Side::Backend)),
        Side::Backend => (numbers(Side::Backend), numbers(Side::Client)),
    };
    // A backend that refuses a SYN has no sequence number yet. Its reset acknowledges the SYN, and possibly the SYN's
    // data.
    let refuses = side == Side::Backend
        && !flags.established()
        && segment.flags.has(TcpFlags::ACK)
        && (segment.ack == isn.wrapping_add(1)
            || peer.is_some_and(|(sent, _)| sent == segment.ack));
    // With a PROXY header, a backend's reset is accepted if it is near the backend's own last sequence number. The
    // client controls the other recorded numbers, and must not be able to use them to keep a session whose connection
    // is gone (see `proxy_guard`).
    let proxied = side == Side::Backend && flags.has(SessionFlags::PROXY_HEADER_ACKED);
    if proxied && own.is_some_and(|(end, _)| within_window(end, segment.seq)) {
        return true;
    }
    // Two sequence numbers are plausible. The first is the number that the reset's receiver expects; a recorded 0 means
    // that the receiver has sent only a SYN. If no packet of the backend has been seen, this match proves nothing,
    // because the client may be connected to a different backend. The second is the end of the sender's last packet,
    // which is ahead of the expected number while data are in flight. If it is more than a window ahead, both the data
    // and the reset are probably forged.
    refuses
        || (answered || own.is_some())
            && peer.is_some_and(|(_, expected)| expected != 0 && expected == segment.seq)
        || own.is_some_and(|(end, _)| end == segment.seq)
            && peer
                .is_none_or(|(_, expected)| expected == 0 || within_window(expected, segment.seq))
        || own.is_none() && peer.is_none()
}

/// Whether two sequence numbers differ by no more than the data in flight on most connections.
fn within_window(expected: u32, number: u32) -> bool {
    const WINDOW: u32 = 1 << 20;
    number.wrapping_sub(expected).wrapping_add(WINDOW) <= 2 * WINDOW
}

/// Whether a reset shows that the client's handshake was not with this backend. A backend sends such a reset for a
/// segment that does not acknowledge its SYN-ACK (RFC 9293 section 3.10.7.4), or if it has no such connection (section
/// 3.10.7.1).
pub(crate) fn denies_handshake(flags: SessionFlags, side: Side, segment: &Segment) -> bool {
    side == Side::Backend
        && !flags.established()
        && segment.flags.has(TcpFlags::RST)
        && !segment.flags.has(TcpFlags::ACK)
}

/// A session's flags after a packet from `side`. The caller has already validated any reset. `isn` is the client's
/// initial sequence number, and `completes` returns whether the client's ACK acknowledges the backend's SYN-ACK.
#[inline]
pub(crate) fn flags_after(
    flags: SessionFlags,
    protocol: Protocol,
    side: Side,
    segment: &Segment,
    isn: u32,
    completes: impl FnOnce() -> bool,
) -> SessionFlags {
    let needs_ack = segment.has_data || segment.flags.has(TcpFlags::FIN);
    let retransmits = flags.closing() && needs_ack && !flags.has(SessionFlags::RESET);
    let flags = if retransmits { flags.with(SessionFlags::LATE_DATA) } else { flags };
    match (protocol, side) {
        (Protocol::Tcp, Side::Client) => flags_after_client(flags, segment, completes),
        (Protocol::Tcp, Side::Backend) => flags_after_backend(flags, segment, isn),
        (Protocol::Udp, Side::Client) => flags.with(SessionFlags::CLIENT_OPENED),
        (Protocol::Udp, Side::Backend) => {
            flags.with(SessionFlags::BACKEND_ANSWERED).with(SessionFlags::ESTABLISHED)
        }
    }
}

/// Like `flags_after`, but for direct server return. The backend's packets bypass the directors, so the backend's state
/// is inferred from the client's packets.
pub(crate) fn flags_after_direct(
    flags: SessionFlags,
    protocol: Protocol,
    segment: &Segment,
    age_ms: u64,
) -> SessionFlags {
    type F = SessionFlags;
    let open = flags.with(F::CLIENT_OPENED).with(F::BACKEND_ANSWERED).with(F::ESTABLISHED);
    let has_flags = |bits| segment.flags.has(bits);
    match protocol {
        // The first datagram does not establish the session, because the flow may be a single request and reply. A
        // later datagram establishes the session.
        Protocol::Udp if age_ms == 0 => flags.with(F::CLIENT_OPENED),
        Protocol::Udp => open,
        Protocol::Tcp if has_flags(TcpFlags::RST) => flags.with(F::RESET),
        Protocol::Tcp if has_flags(TcpFlags::SYN) => flags.with(F::CLIENT_OPENED),
        // The backend's FIN is never seen. The session stays for as long as the client keeps sending.
        Protocol::Tcp if has_flags(TcpFlags::FIN) => {
            open.with(F::CLIENT_FIN).with(F::BACKEND_FIN).with(F::BACKEND_CLOSED_FIRST)
        }
        Protocol::Tcp if has_flags(TcpFlags::ACK) => open,
        Protocol::Tcp => flags,
    }
}

#[inline]
fn flags_after_client(
    flags: SessionFlags,
    segment: &Segment,
    completes: impl FnOnce() -> bool,
) -> SessionFlags {
    let has_flags = |bits| segment.flags.has(bits);
    if has_flags(TcpFlags::RST) {
        return flags.with(SessionFlags::RESET);
    }
    if has_flags(TcpFlags::SYN) {
        return flags.with(SessionFlags::CLIENT_OPENED);
    }
    let mut updated = flags;
    // An attacker can forge a SYN and an ACK, but only the real receiver of the SYN-ACK knows which number to
    // acknowledge.
    if !flags.established()
        && has_flags(TcpFlags::ACK)
        && flags.has(SessionFlags::BACKEND_ANSWERED)
        && completes()
    {
        updated = updated.with(SessionFlags::ESTABLISHED);
    }
    if has_flags(TcpFlags::FIN) {
        updated = updated.with(SessionFlags::CLIENT_FIN);
    }
    updated
}

#[inline]
fn flags_after_backend(flags: SessionFlags, segment: &Segment, isn: u32) -> SessionFlags {
    let has_flags = |bits| segment.flags.has(bits);
    if has_flags(TcpFlags::RST) {
        return flags.with(SessionFlags::RESET);
    }
    if has_flags(TcpFlags::SYN) {
        let answered = has_flags(TcpFlags::ACK);
        return if answered { flags.with(SessionFlags::BACKEND_ANSWERED) } else { flags };
    }
    let mut updated = flags;
    if !flags.established() && has_flags(TcpFlags::ACK) {
        // A segment without data that acknowledges only the SYN proves nothing. It may be a challenge ACK from a socket
        // that is half-open or in TIME_WAIT. Data, a FIN, or an ACK of the client's data prove that the connection is
        // established.
        let acknowledged = segment.ack.wrapping_sub(isn.wrapping_add(1));
        let acks_data = flags.has(SessionFlags::BACKEND_ANSWERED)
            && acknowledged != 0
            && acknowledged < 1 << 31;
        if segment.has_data || has_flags(TcpFlags::FIN) || acks_data {
            updated = updated.with(SessionFlags::BACKEND_ANSWERED).with(SessionFlags::ESTABLISHED);
        }
    }
    if has_flags(TcpFlags::FIN) && !flags.has(SessionFlags::BACKEND_FIN) {
        updated = updated.with(SessionFlags::BACKEND_FIN);
        if !flags.has(SessionFlags::CLIENT_FIN) {
            updated = updated.with(SessionFlags::BACKEND_CLOSED_FIRST);
        }
    }
    updated
}

#[cfg(test)]
mod tests {
    use super::*;

    type F = SessionFlags;
    const ISN: u32 = 0xffff_fff0;
    const SYN: u8 = 2;
    const ACK: u8 = 0x10;
    const FIN: u8 = 1;
    const RST: u8 = 4;

    fn flags(all: &[SessionFlags]) -> SessionFlags {
        all.iter().fold(F::default(), |sum, f| sum.with(*f))
    }

    /// Applies a list of segments and returns the session's flags. Each tuple holds the sender, the TCP flags, whether
    /// the segment has data, and the offset of its acknowledgement number from `ISN`.
    fn run(steps: &[(Side, u8, bool, u32)]) -> SessionFlags {
        steps.iter().fold(F::default(), |state, &(side, bits, has_data, acked)| {
            let segment = Segment {
                flags: TcpFlags(bits),
                seq: 0,
                ack: ISN.wrapping_add(acked),
                len: 0,
                has_data,
            };
            flags_after(state, Protocol::Tcp, side, &segment, ISN, || segment.ack == ISN)
        })
    }

    #[test]
    fn session_flags_follow_tcp_segments() {
        use Side::{Backend as B, Client as C};
        let opened = (C, SYN, false, 0);
        let answered = (B, SYN | ACK, false, 1);
        let acked = (C, ACK, false, 0);
        let open = [F::CLIENT_OPENED, F::BACKEND_ANSWERED, F::ESTABLISHED];
        for (name, steps, expected) in [
            ("SYN", &[opened][..], &[F::CLIENT_OPENED][..]),
            ("ACK without SYN-ACK", &[opened, acked], &[F::CLIENT_OPENED]),
            ("SYN-ACK", &[opened, answered], &open[..2]),
            ("blind ACK of the client", &[opened, answered, (C, ACK, false, 1)], &open[..2]),
            ("client's ACK", &[opened, answered, acked], &open),
            ("backend data", &[opened, answered, (B, ACK, true, 1)], &open),
            ("backend data, SYN-ACK seen elsewhere", &[opened, (B, ACK, true, 1)], &open),
            ("backend ACKs data", &[opened, answered, (B, ACK, false, 30)], &open),
            ("challenge ACK, half-open", &[opened, answered, (B, ACK, false, 1)], &open[..2]),
            ("challenge ACK, TIME_WAIT", &[opened, (B, ACK, false, 9)], &open[..1]),
            ("bare SYN of the backend", &[opened, (B, SYN, false, 0)], &open[..1]),
            ("refused", &[opened, (B, RST | ACK, false, 1)], &[F::CLIENT_OPENED, F::RESET]),
            ("client resets", &[opened, (C, RST, false, 0)], &[F::CLIENT_OPENED, F::RESET]),
        ] {
            assert_eq!(run(steps).0, flags(expected).0, "{name}");
        }
    }

    #[test]
    fn reset_needs_a_valid_sequence_number() {
        use Side::{Backend as B, Client as C};
        let half = F::CLIENT_OPENED;
        let answered = half.with(F::BACKEND_ANSWERED);
        let open = flags(&[F::CLIENT_OPENED, F::BACKEND_ANSWERED, F::ESTABLISHED]);
        // Each pair holds the end sequence number and the acknowledgement number of one side's last packet.
        let (client, backend) =
            (Some((ISN.wrapping_add(51), 900)), Some((1_000, ISN.wrapping_add(31))));
        let syn = Some((ISN.wrapping_add(1), 0));
        for (name, state, side, bits, seq, ack, numbers, plausible) in [
            (
                "the number that the backend expects",
                open,
                C,
                RST,
                ISN.wrapping_add(31),
                0,
                (client, backend),
                true,
            ),
            (
                "after data in flight",
                open,
                C,
                RST,
                ISN.wrapping_add(51),
                0,
                (client, backend),
                true,
            ),
            ("blind", open, C, RST, ISN.wrapping_add(40), 0, (client, backend), false),
            ("blind, zero", open, C, RST, 0, 0, (client, backend), false),
            ("the number that the client expects", open, B, RST, 900, 0, (client, backend), true),
            ("after the backend's data", open, B, RST | ACK, 1_000, 5, (client, backend), true),
            ("blind, from the backend", open, B, RST, 950, 0, (client, backend), false),
            (
                "a late refusal",
                open,
                B,
                RST | ACK,
                0,
                ISN.wrapping_add(1),
                (client, backend),
                false,
            ),
            ("refused", half, B, RST | ACK, 0, ISN.wrapping_add(1), (syn, None), true),
            (
                "SYN with data refused",
                half,
                B,
                RST | ACK,
                0,
                ISN.wrapping_add(51),
                (client, None),
                true,
            ),
            ("a blind refusal", half, B, RST | ACK, 0, 77, (syn, None), false),
            ("SYN-ACK refused", answered, C, RST, ISN.wrapping_add(31), 0, (syn, backend), true),
            ("challenge refused", half, C, RST, ISN.wrapping_add(31), 0, (syn, backend), false),
            ("reset of another connection", half, B, RST, 700, 0, (syn, None), false),
            (
                "unseen backend, number that the client expects",
                half,
                B,
                RST,
                900,
                0,
                (client, None),
                false,
            ),
            ("backend with a known sequence number", half, B, RST, 900, 0, (client, backend), true),
            ("no numbers", open, C, RST, 1, 0, (None, None), true),
        ] {
            let segment = Segment { flags: TcpFlags(bits), seq, ack, len: 0, has_data: false };
            let numbers = |sender| if sender == C { numbers.0 } else { numbers.1 };
            assert_eq!(
                is_plausible_reset(state, side, &segment, ISN, numbers),
                plausible,
                "{name}"
            );
        }
    }

    #[test]
    fn flags_record_which_end_closed_first() {
        use Side::{Backend as B, Client as C};
        let start = [(C, SYN, false, 0), (B, SYN | ACK, false, 1), (C, ACK, false, 0)];
        let open = flags(&[F::CLIENT_OPENED, F::BACKEND_ANSWERED, F::ESTABLISHED]);
        let (client, backend) = ((C, FIN | ACK, false, 0), (B, FIN | ACK, false, 1));
        for (steps, expected) in [
            (&[client][..], &[F::CLIENT_FIN][..]),
            (&[client, backend], &[F::CLIENT_FIN, F::BACKEND_FIN]),
            (&[client, backend, backend], &[F::CLIENT_FIN, F::BACKEND_FIN, F::LATE_DATA]),
            (&[backend], &[F::BACKEND_FIN, F::BACKEND_CLOSED_FIRST]),
            (&[backend, client], &[F::CLIENT_FIN, F::BACKEND_FIN, F::BACKEND_CLOSED_FIRST]),
            (&[backend, backend], &[F::BACKEND_FIN, F::BACKEND_CLOSED_FIRST]),
        ] {
            let all = [&start[..], steps].concat();
            assert_eq!(run(&all).0, open.with(flags(expected)).0, "{steps:?}");
        }
    }

    #[test]
    fn closed_session_outlasts_retransmissions_of_its_fin() {
        let closed = F::ESTABLISHED.with(F::CLIENT_FIN).with(F::BACKEND_FIN);
        let limit_after = |bits| {
            let segment = Segment { flags: TcpFlags(bits), ..Segment::default() };
            flags_after(closed, Protocol::Tcp, Side::Backend, &segment, 0, || true)
                .idle_limit_ms(900_000)
        };
        assert_eq!(limit_after(ACK), holdfast_schema::session::CLOSE_LINGER_MS);
        assert_eq!(limit_after(FIN | ACK), holdfast_schema::session::TIME_WAIT_LINGER_MS);
    }

    #[test]
    fn dsr_state_is_inferred_from_client_packets() {
        let tcp = |flags, bits| {
            let segment = Segment { flags: TcpFlags(bits), ..Segment::default() };
            flags_after_direct(flags, Protocol::Tcp, &segment, 5)
        };
        let opened = tcp(F::default(), SYN);
        assert_eq!(opened.0, F::CLIENT_OPENED.0);
        let open = tcp(opened, ACK);
        assert!(open.established() && !open.closing());
        let closed = tcp(open, FIN | ACK);
        assert!(closed.closing());
        assert_eq!(closed.idle_limit_ms(900_000), holdfast_schema::session::TIME_WAIT_LINGER_MS);
        assert!(tcp(open, RST).closing());
        let udp = |age_ms| flags_after_direct(opened, Protocol::Udp, &Segment::default(), age_ms);
        assert!(!udp(0).established() && udp(1).established());
    }

    #[test]
    fn backend_reply_establishes_udp_session() {
        let none = Segment::default();
        let opened = flags_after(F::default(), Protocol::Udp, Side::Client, &none, 0, || false);
        assert_eq!(opened.0, F::CLIENT_OPENED.0);
        let again = flags_after(opened, Protocol::Udp, Side::Client, &none, 0, || false);
        assert!(!again.established());
        assert!(
            flags_after(opened, Protocol::Udp, Side::Backend, &none, 0, || false).established()
        );
    }
}
