//! Implements a small TCP (RFC 9293) without I/O. Each connection takes incoming segments and returns outgoing
//! segments.
//!
//! Positions in a stream are 64-bit numbers that count from the SYN, which has position 0. Only segments carry 32-bit
//! sequence numbers, which wrap. There is no congestion control: a constant window bounds the data in flight. SACK,
//! timestamps and delayed acknowledgements are not implemented.

mod receive;

use std::collections::VecDeque;
use std::net::SocketAddr;

use super::reassembly::Reassembly;
use super::segment::{Flags, Segment};
use super::timers::{Expiry, Retransmission};

/// TCP timeouts and sizes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TcpConfig {
    /// The path MTU in bytes.
    pub mtu: u16,
    /// The constant receive window.
    pub window: u16,
    /// The delay before the first retransmission of data.
    pub retransmit_us: u64,
    /// The delay before the first retransmission of a SYN or SYN-ACK.
    pub retransmit_syn_us: u64,
    /// Longest interval between retransmissions.
    pub retransmit_max_us: u64,
    /// The time after which an unanswered connection attempt is abandoned.
    pub give_up_syn_us: u64,
    /// The time after which the retransmission of unacknowledged data is abandoned.
    pub give_up_us: u64,
    /// The duration of TIME_WAIT.
    pub time_wait_us: u64,
    /// The minimum interval between a connection's rate-limited ACKs (`tcp_invalid_ratelimit` in Linux). The limit
    /// covers challenge ACKs and ACKs of empty out-of-window segments.
    pub challenge_us: u64,
}

impl Default for TcpConfig {
    /// Like Linux, except that retransmission stops after 120 s instead of 15 minutes.
    fn default() -> TcpConfig {
        TcpConfig {
            mtu: 1_500,
            window: 65_535,
            retransmit_us: 200_000,
            retransmit_syn_us: 1_000_000,
            retransmit_max_us: 60_000_000,
            give_up_syn_us: 60_000_000,
            give_up_us: 120_000_000,
            time_wait_us: 60_000_000,
            challenge_us: 500_000,
        }
    }
}

/// Connection states (RFC 9293 section 3.3.2). There is no LISTEN state, because the host handles listening.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // the standard's names
pub enum State {
    SynSent,
    SynReceived,
    Established,
    FinWait1,
    FinWait2,
    CloseWait,
    Closing,
    LastAck,
    TimeWait,
    Closed,
}

impl State {
    /// The state's name in RFC 9293.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            State::SynSent => "SYN-SENT",
            State::SynReceived => "SYN-RECEIVED",
            State::Established => "ESTABLISHED",
            State::FinWait1 => "FIN-WAIT-1",
            State::FinWait2 => "FIN-WAIT-2",
            State::CloseWait => "CLOSE-WAIT",
            State::Closing => "CLOSING",
            State::LastAck => "LAST-ACK",
            State::TimeWait => "TIME-WAIT",
            State::Closed => "CLOSED",
        }
    }
}

/// An event that a connection reports to its host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signal {
    /// The handshake is done.
    Connected,
    /// The peer will send no more; everything it sent can be read.
    PeerClosed,
    /// Both directions are closed and acknowledged.
    Closed,
    /// The peer answered the SYN with a reset.
    Refused,
    /// The peer reset the connection.
    Reset,
    /// A segment that was sent in this state stayed unacknowledged for too long.
    TimedOut(State),
    /// A reset or SYN that was challenged or ignored.
    ResetIgnored,
    /// A SYN that belongs to another connection arrived on this socket pair. The field is the SYN's sequence number.
    SynOnLiving(u32),
    /// A segment acknowledged a SYN-ACK that was never sent, and was answered with a reset. The fields are the
    /// segment's sequence and acknowledgement numbers.
    WrongAck(u32, u32),
}

/// The maximum number of segments in flight.
const MAX_SEGMENTS_IN_FLIGHT: i64 = 16;

/// One connection.
#[derive(Clone, Debug)]
pub struct Tcp {
    config: TcpConfig,
    local: SocketAddr,
    remote: SocketAddr,
    state: State,
    /// The forged client address that outgoing segments carry.
    forged: Option<SocketAddr>,
    isn: u32,
    /// The first position that is not acknowledged.
    unacked: i64,
    /// The first position that was never sent.
    unsent: i64,
    /// The written data from position `unacked` onwards.
    buffer: VecDeque<u8>,
    /// The position of the FIN, once this end has closed.
    fin: Option<i64>,
    /// The bytes of sequence space that are skipped before each message: first by this end, then by the peer.
    strides: (i64, i64),
    peer_window: i64,
    mss: usize,
    duplicate_acks: u32,
    /// Until this position is acknowledged, every partial acknowledgement causes the next segment to be retransmitted.
    recover: i64,
    timer: Retransmission,
    peer_isn: u32,
    received: Reassembly,
    ack_due: bool,
    last_challenge_us: Option<u64>,
    time_wait_until_us: Option<u64>,
    signals: VecDeque<Signal>,
}

impl Tcp {
    fn new(config: &TcpConfig, local: SocketAddr, remote: SocketAddr, isn: u32) -> Tcp {
        Tcp {
            config: *config,
            local,
            remote,
            state: State::SynSent,
            forged: None,
            isn,
            unacked: 0,
            unsent: 1,
            buffer: VecDeque::new(),
            fin: None,
            strides: (0, 0),
            peer_window: 0,
            mss: 536,
            duplicate_acks: 0,
            recover: 0,
            timer: Retransmission::new(
                config.retransmit_syn_us,
                config.retransmit_max_us,
                config.give_up_syn_us,
            ),
            peer_isn: 0,
            received: Reassembly::default(),
            ack_due: false,
            last_challenge_us: None,
            time_wait_until_us: None,
            signals: VecDeque::new(),
        }
    }

    /// Opens a connection: sends a SYN.
    pub fn connect(
        config: &TcpConfig,
        sockets: (SocketAddr, SocketAddr),
        isn: u32,
        now_us: u64,
        out: &mut Vec<Vec<u8>>,
    ) -> Tcp {
        let mut tcp = Tcp::new(config, sockets.0, sockets.1, isn);
        tcp.send_syn(out);
        tcp.timer.start(now_us);
        tcp
    }

    /// Accepts a connection: answers the SYN `syn`.
    pub fn accept(
        config: &TcpConfig,
        syn: &Segment<'_>,
        isn: u32,
        now_us: u64,
        out: &mut Vec<Vec<u8>>,
    ) -> Tcp {
        let mut tcp = Tcp::new(config, syn.dst, syn.src, isn);
        tcp.state = State::SynReceived;
        tcp.learn_syn(syn);
        tcp.send_syn(out);
        tcp.timer.start(now_us);
        tcp
    }

    /// Adds this forged client address to outgoing segments from now on.
    pub fn forge(&mut self, address: SocketAddr) {
        self.forged = Some(address);
    }

    /// Makes both ends skip bytes of sequence space before their messages ([`STRIDE`](super::dialogue::STRIDE)). The
    /// number of skipped bytes is called the stride. The peer must be given the same two values in reverse order. Each
    /// message has to fit into one segment.
    pub fn set_strides(&mut self, local_stride: u32, peer_stride: u32) {
        self.strides = (local_stride.into(), peer_stride.into());
    }

    /// The number of bytes sent and the number received so far, including skipped sequence space.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        (self.unacked as u64, self.received.next() as u64)
    }

    /// Sends the SYN again, as if the network had duplicated it.
    pub fn repeat_syn(&self, out: &mut Vec<Vec<u8>>) {
        if self.state == State::SynSent {
            self.send_syn(out);
        }
    }

    /// The connection's state.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// The local and the remote socket address.
    #[must_use]
    pub fn sockets(&self) -> (SocketAddr, SocketAddr) {
        (self.local, self.remote)
    }

    /// The sequence number that follows everything sent so far.
    #[must_use]
    pub fn sequence_end(&self) -> u32 {
        self.seq(self.unsent)
    }

    /// The sequence number that is expected next.
    #[must_use]
    pub fn sequence_expected(&self) -> u32 {
        self.peer_seq(self.received.next())
    }

    /// The peer's initial sequence number.
    #[must_use]
    pub fn peer_isn(&self) -> u32 {
        self.peer_isn
    }

    /// Whether the peer has closed its sending direction.
    #[must_use]
    pub fn peer_closed(&self) -> bool {
        self.received.finished()
    }

    /// Whether all written data has been acknowledged.
    #[must_use]
    pub fn all_acknowledged(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Removes and returns the oldest pending signal.
    pub fn signal(&mut self) -> Option<Signal> {
        self.signals.pop_front()
    }

    /// Data that arrived in order.
    pub fn read(&mut self) -> Vec<u8> {
        self.received.read()
    }

    /// Writes data. Nothing is sent before [`Tcp::flush`].
    pub fn write(&mut self, data: &[u8]) {
        debug_assert!(self.fin.is_none(), "write after close");
        // Skip nothing before the first message, because that message announces the strides to the peer.
        if self.unacked > 1 && self.buffer.is_empty() {
            self.unacked += self.strides.0;
            self.unsent += self.strides.0;
        }
        self.buffer.extend(data);
    }

    /// Closes the sending direction after the written data. The other direction stays open.
    pub fn close(&mut self) {
        if self.fin.is_some() {
            return;
        }
        self.fin = Some(self.unacked.max(1) + self.buffer.len() as i64);
        self.state = match self.state {
            State::Established => State::FinWait1,
            State::CloseWait => State::LastAck,
            other => other, // In SYN-RECEIVED, the state changes once the connection is established.
        };
    }

    /// Resets the connection.
    pub fn abort(&mut self, out: &mut Vec<Vec<u8>>) {
        if !matches!(self.state, State::SynSent | State::TimeWait | State::Closed) {
            let flags = Flags::RST.with(Flags::ACK);
            out.push(self.segment(flags, self.unsent, &[]).encode(&[]));
        }
        self.state = State::Closed;
        self.timer.progress(0, false);
    }

    /// Sends what the window allows, and an acknowledgement if one is due.
    pub fn flush(&mut self, now_us: u64, out: &mut Vec<Vec<u8>>) {
        if matches!(
            self.state,
            State::SynSent | State::SynReceived | State::TimeWait | State::Closed
        ) {
            self.flush_ack(out);
            return;
        }
        let window = self.peer_window.min(MAX_SEGMENTS_IN_FLIGHT * self.mss as i64);
        let data_end = self.unacked.max(1) + self.buffer.len() as i64;
        loop {
            let room = self.unacked + window - self.unsent;
            let left = data_end - self.unsent;
            if left > 0 && room > 0 {
                let len = left.min(room).min(self.mss as i64);
                self.send_at(self.unsent, len as usize, out);
                self.unsent += len;
                if self.fin == Some(self.unsent) {
                    self.unsent += 1;
                }
            } else if self.fin == Some(self.unsent) {
                self.send_at(self.unsent, 0, out);
                self.unsent += 1;
            } else {
                break;
            }
            self.timer.start(now_us);
        }
        self.flush_ack(out);
    }

    fn flush_ack(&mut self, out: &mut Vec<Vec<u8>>) {
        if self.ack_due {
            self.send_ack(out);
        }
    }

    /// Runs the timers that are due. Call [`Tcp::next_us`] afterwards.
    pub fn tick(&mut self, now_us: u64, out: &mut Vec<Vec<u8>>) {
        if self.time_wait_until_us.is_some_and(|until_us| until_us <= now_us) {
            self.time_wait_until_us = None;
            self.state = State::Closed;
        }
        match self.timer.expire(now_us) {
            Expiry::NotDue => {}
            Expiry::Retransmit => {
                self.recover = self.unsent;
                self.duplicate_acks = 0;
                self.retransmit(out);
            }
            Expiry::GiveUp => {
                self.signals.push_back(Signal::TimedOut(self.state));
                self.state = State::Closed;
            }
        }
    }

    /// The time at which [`Tcp::tick`] must be called next.
    #[must_use]
    pub fn next_us(&self) -> Option<u64> {
        [self.timer.deadline_us(), self.time_wait_until_us].into_iter().flatten().min()
    }

    /// Retransmits the first unacknowledged segment.
    fn retransmit(&mut self, out: &mut Vec<Vec<u8>>) {
        if matches!(self.state, State::SynSent | State::SynReceived) {
            self.send_syn(out);
            return;
        }
        let sent = (self.unsent - self.unacked).min(self.buffer.len() as i64).max(0);
        self.send_at(self.unacked, (sent as usize).min(self.mss), out);
    }

    fn send_syn(&self, out: &mut Vec<Vec<u8>>) {
        let answers = self.state == State::SynReceived;
        let flags = if answers { Flags::SYN.with(Flags::ACK) } else { Flags::SYN };
        let mut syn = self.segment(flags, 0, &[]);
        syn.mss = Some(self.config.mtu - self.header_len());
        // SACK-permitted and padding, so that the SYN carries an option that this TCP does not implement.
        out.push(syn.encode(&[4, 2, 1, 1]));
    }

    fn header_len(&self) -> u16 {
        if self.local.is_ipv4() { 40 } else { 60 }
    }

    /// Sends `len` bytes from position `at`. Sets the FIN flag if the FIN directly follows those bytes.
    fn send_at(&mut self, at: i64, len: usize, out: &mut Vec<Vec<u8>>) {
        let skip = (at - self.unacked.max(1)) as usize;
        let data: Vec<u8> = self.buffer.range(skip..skip + len).copied().collect();
        let mut flags = Flags::ACK;
        if len > 0 {
            flags = flags.with(Flags::PSH);
        }
        if self.fin == Some(at + len as i64) {
            flags = flags.with(Flags::FIN);
        }
        self.ack_due = false;
        out.push(self.segment(flags, at, &data).encode(&[]));
    }

    fn send_ack(&mut self, out: &mut Vec<Vec<u8>>) {
        self.ack_due = false;
        out.push(self.segment(Flags::ACK, self.unsent, &[]).encode(&[]));
    }

    fn segment<'a>(&self, flags: Flags, at: i64, payload: &'a [u8]) -> Segment<'a> {
        let mut segment = Segment::bare(self.local, self.remote, flags);
        segment.seq = self.seq(at);
        if flags.has(Flags::ACK) {
            segment.ack = self.peer_seq(self.received.next());
        }
        segment.window = self.config.window;
        // Omit the forged address option from full segments, because it would make them too long.
        if payload.len() + 20 <= self.mss && !flags.has(Flags::SYN) {
            segment.toa = self.forged;
        }
        segment.payload = payload;
        segment
    }

    fn seq(&self, position: i64) -> u32 {
        self.isn.wrapping_add(position as u32)
    }

    fn peer_seq(&self, position: i64) -> u32 {
        self.peer_isn.wrapping_add(position as u32)
    }
}
