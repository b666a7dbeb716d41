//! Checks two directly connected TCP endpoints, segment by segment, against RFC 9293 and RFC 5961.

use std::net::SocketAddr;

use super::*;
use crate::endpoint::segment::{Flags, Segment};
use crate::endpoint::tcp::{Signal, State, Tcp};

type Packets = Vec<Vec<u8>>;

fn sockets() -> (SocketAddr, SocketAddr) {
    ("192.0.2.1:1000".parse().unwrap(), "192.0.2.2:80".parse().unwrap())
}

fn parse(packet: &[u8]) -> Segment<'_> {
    Segment::parse(&Packet::parse(packet).unwrap()).unwrap()
}

/// Delivers packets and returns the replies.
fn deliver(to: &mut Tcp, packets: &[Vec<u8>]) -> Packets {
    let mut out = Vec::new();
    for packet in packets {
        to.receive(1_000_000, &parse(packet), &mut out);
        to.flush(1_000_000, &mut out);
    }
    out
}

/// Exchanges packets until neither end replies. `b` receives `packets` first.
fn exchange(a: &mut Tcp, b: &mut Tcp, mut packets: Packets) {
    while !packets.is_empty() {
        packets = deliver(b, &packets);
        packets = deliver(a, &packets);
    }
}

fn flush(tcp: &mut Tcp) -> Packets {
    let mut out = Vec::new();
    tcp.flush(1_000_000, &mut out);
    out
}

fn signals(tcp: &mut Tcp) -> Vec<Signal> {
    std::iter::from_fn(|| tcp.signal()).collect()
}

/// An established connection whose sequence numbers wrap after a few bytes.
fn pair() -> (Tcp, Tcp) {
    let config = TcpConfig::default();
    let mut out = Vec::new();
    let mut a = Tcp::connect(&config, sockets(), 0xffff_fffe, 0, &mut out);
    let syn = out.remove(0);
    let mut b = Tcp::accept(&config, &parse(&syn), 0xffff_ffff, 0, &mut out);
    let out = deliver(&mut a, &out);
    exchange(&mut b, &mut a, Vec::new());
    assert_eq!(deliver(&mut b, &out), Packets::new());
    for tcp in [&mut a, &mut b] {
        assert_eq!((signals(tcp), tcp.state()), (vec![Signal::Connected], State::Established));
    }
    (a, b)
}

/// Builds a segment with these flags that is addressed to `to`. The segment's sequence and acknowledgement numbers
/// differ from the expected values by the given offsets.
fn forged(to: &Tcp, flags: Flags, seq_off: i32, ack_off: i32) -> Vec<u8> {
    let (local, remote) = to.sockets();
    let mut segment = Segment::bare(remote, local, flags);
    segment.seq = to.sequence_expected().wrapping_add_signed(seq_off);
    segment.ack = to.sequence_end().wrapping_add_signed(ack_off);
    segment.window = 65_535;
    segment.encode(&[])
}

/// Delivers a segment built by `forged` and returns the replies.
fn inject(to: &mut Tcp, flags: Flags, seq_off: i32, ack_off: i32) -> Packets {
    let packet = forged(to, flags, seq_off, ack_off);
    deliver(to, &[packet])
}

/// Asserts that the only reply is a bare ACK with the current sequence and acknowledgement numbers.
fn assert_bare_ack(tcp: &Tcp, answers: &Packets) {
    let [answer] = answers.as_slice() else { panic!("{} answers", answers.len()) };
    let answer = parse(answer);
    assert_eq!((answer.flags, answer.payload.len()), (Flags::ACK, 0));
    assert_eq!((answer.seq, answer.ack), (tcp.sequence_end(), tcp.sequence_expected()));
}

#[test]
fn reset_needs_exact_sequence_number() {
    let (mut a, _) = pair();
    for (offset, challenged) in [(-1, false), (70_000, false), (-70_000, false), (1, true)] {
        let answers = inject(&mut a, Flags::RST, offset, 0);
        assert_eq!(signals(&mut a), [Signal::ResetIgnored], "{offset}");
        if challenged {
            assert_bare_ack(&a, &answers);
        } else {
            assert_eq!(answers, Packets::new(), "{offset}");
        }
    }
    let (mut a, _) = pair();
    assert_eq!(inject(&mut a, Flags::RST, 0, 0), Packets::new());
    assert_eq!((signals(&mut a), a.state()), (vec![Signal::Reset], State::Closed));
}

#[test]
fn challenge_acks_are_rate_limited() {
    let (mut a, _) = pair();
    let mut answered = Vec::new();
    for at_ms in (0..1_600).step_by(100) {
        let mut out = Vec::new();
        let reset = forged(&a, Flags::RST, 100, 0);
        a.receive(at_ms * 1_000, &parse(&reset), &mut out);
        if !out.is_empty() {
            answered.push(at_ms);
        }
    }
    assert_eq!(answered, [0, 500, 1_000, 1_500]);
}

#[test]
fn unexpected_syn_and_old_ack_get_a_challenge_ack() {
    let (mut a, mut b) = pair();
    a.write(&[7; 5_000]);
    let packets = flush(&mut a);
    exchange(&mut a, &mut b, packets);
    let answers = inject(&mut b, Flags::SYN, 500, 0);
    assert_bare_ack(&b, &answers);
    assert_eq!(signals(&mut b).len(), 1);
    assert_eq!(b.state(), State::Established);
    let (mut a, _) = pair();
    let answers = inject(&mut a, Flags::ACK, -1, 0);
    assert_bare_ack(&a, &answers);
    assert_eq!(signals(&mut a), []);
}

#[test]
fn ack_of_unsent_data_gets_a_challenge_ack() {
    for ack_off in [1, 5_000, -70_000] {
        let (mut a, _) = pair();
        let answers = inject(&mut a, Flags::ACK, 0, ack_off);
        assert_bare_ack(&a, &answers);
    }
}

#[test]
fn segment_without_connection_gets_standard_reset() {
    let (from, to) = sockets();
    let mut segment = Segment::bare(from, to, Flags::ACK);
    (segment.seq, segment.ack, segment.payload) = (10, 20, b"data");
    let reset = segment.reset_reply().unwrap();
    assert_eq!((reset.flags, reset.seq, reset.src), (Flags::RST, 20, to));
    segment.flags = Flags::SYN;
    let reset = segment.reset_reply().unwrap();
    assert_eq!((reset.flags, reset.seq, reset.ack), (Flags::RST.with(Flags::ACK), 0, 15));
    segment.flags = Flags::RST;
    assert_eq!(segment.reset_reply(), None);
}

#[test]
fn half_closed_connection_still_carries_data() {
    let (mut a, mut b) = pair();
    a.close();
    let packets = flush(&mut a);
    exchange(&mut a, &mut b, packets);
    assert_eq!((a.state(), b.state()), (State::FinWait2, State::CloseWait));
    assert_eq!(signals(&mut b), [Signal::PeerClosed]);
    b.write(&[1; 9_000]);
    let packets = flush(&mut b);
    exchange(&mut b, &mut a, packets);
    assert_eq!(a.read(), [1; 9_000]);
    b.close();
    let packets = flush(&mut b);
    exchange(&mut b, &mut a, packets);
    assert_eq!((a.state(), b.state()), (State::TimeWait, State::Closed));
    assert_eq!(signals(&mut a), [Signal::PeerClosed, Signal::Closed]);
    assert_eq!(signals(&mut b), [Signal::Closed]);
}

#[test]
fn simultaneous_close_puts_both_ends_in_time_wait() {
    let (mut a, mut b) = pair();
    a.close();
    b.close();
    let (from_a, from_b) = (flush(&mut a), flush(&mut b));
    let (from_a, from_b) = (deliver(&mut a, &from_b), deliver(&mut b, &from_a));
    assert_eq!((a.state(), b.state()), (State::Closing, State::Closing));
    deliver(&mut a, &from_b);
    deliver(&mut b, &from_a);
    for tcp in [&mut a, &mut b] {
        assert_eq!(tcp.state(), State::TimeWait);
        assert_eq!(signals(tcp), [Signal::PeerClosed, Signal::Closed]);
        let mut out = Vec::new();
        tcp.tick(61_000_000, &mut out);
        assert_eq!((tcp.state(), out), (State::Closed, Packets::new()));
    }
}

#[test]
fn only_syn_with_higher_sequence_number_reopens_time_wait_connection() {
    let (mut a, mut b) = pair();
    b.close();
    let packets = flush(&mut b);
    exchange(&mut b, &mut a, packets);
    a.close();
    let packets = flush(&mut a);
    exchange(&mut a, &mut b, packets);
    assert_eq!(b.state(), State::TimeWait);
    assert!(b.reopens(&parse(&forged(&b, Flags::SYN, 0, 0))));
    assert!(!b.reopens(&parse(&forged(&b, Flags::SYN, -1, 0))));
    assert!(!b.reopens(&parse(&forged(&b, Flags::SYN.with(Flags::ACK), 5, 0))));
    signals(&mut b);
    let answers = inject(&mut b, Flags::SYN, -1, 0);
    assert_bare_ack(&b, &answers);
    assert_eq!(signals(&mut b), []);
    // The client retransmits its FIN because the ACK was lost.
    let answers = inject(&mut b, Flags::FIN.with(Flags::ACK), -1, 0);
    assert_bare_ack(&b, &answers);
}

#[test]
fn three_duplicate_acks_trigger_fast_retransmit() {
    let (mut a, mut b) = pair();
    a.write(&vec![3; 1_460 * 6]);
    let mut packets = flush(&mut a);
    assert_eq!(packets.len(), 6);
    packets.remove(1);
    let acks = deliver(&mut b, &packets);
    let again = deliver(&mut a, &acks);
    assert_eq!(again.len(), 1);
    exchange(&mut a, &mut b, again);
    assert_eq!(b.read(), vec![3; 1_460 * 6]);
    assert!(a.all_acknowledged());
}

#[test]
fn new_syn_clears_stale_backend_connection() {
    // The backend still has a connection that the client has lost.
    let (_, mut b) = pair();
    let mut syn = Vec::new();
    let mut a = Tcp::connect(&TcpConfig::default(), sockets(), 77_777, 0, &mut syn);
    let challenge = deliver(&mut b, &syn);
    assert_bare_ack(&b, &challenge);
    let reset = deliver(&mut a, &challenge);
    assert!(parse(&reset[0]).flags.has(Flags::RST));
    assert_eq!(a.state(), State::SynSent);
    deliver(&mut b, &reset);
    assert_eq!(b.state(), State::Closed);
}
