//! Processes the segments that arrive on a simulated TCP connection (RFC 9293 section 3.10.7, RFC 5961).

use super::{Signal, State, Tcp};
use crate::endpoint::reassembly::Reassembly;
use crate::endpoint::segment::{Flags, Segment};

impl Tcp {
    /// Handles a segment of this connection. Call [`Tcp::flush`] afterwards to send any pending reply.
    pub fn receive(&mut self, now_us: u64, segment: &Segment<'_>, out: &mut Vec<Vec<u8>>) {
        match self.state {
            State::SynSent => self.receive_syn_ack(now_us, segment, out),
            State::Closed => {}
            _ => self.receive_synchronised(now_us, segment, out),
        }
    }

    /// Whether this connection is in TIME_WAIT and `syn` may replace it. The SYN's sequence number must be beyond
    /// everything that the peer sent (RFC 1122 section 4.2.2.13).
    #[must_use]
    pub fn reopens(&self, syn: &Segment<'_>) -> bool {
        let opens = Flags(syn.flags.0 & 0x17) == Flags::SYN;
        let distance = self.peer_position(syn.seq) - self.received.next();
        self.state == State::TimeWait && opens && distance >= 0
    }

    pub(super) fn learn_syn(&mut self, syn: &Segment<'_>) {
        self.peer_isn = syn.seq;
        self.received = Reassembly::new();
        self.peer_window = i64::from(syn.window);
        let local_mss = self.config.mtu - self.header_len();
        self.mss = usize::from(syn.mss.unwrap_or(536).min(local_mss).max(64));
    }

    fn receive_syn_ack(&mut self, now_us: u64, segment: &Segment<'_>, out: &mut Vec<Vec<u8>>) {
        let flags = segment.flags;
        let acks_syn = flags.has(Flags::ACK) && segment.ack == self.seq(1);
        if flags.has(Flags::ACK) && !acks_syn {
            out.extend(segment.reset_reply().map(|reset| reset.encode(&[])));
        } else if flags.has(Flags::RST) {
            // A reset that does not acknowledge the SYN could be forged.
            if acks_syn {
                self.end(Signal::Refused);
            } else {
                self.signals.push_back(Signal::ResetIgnored);
            }
        } else if flags.has(Flags::SYN) && acks_syn {
            self.learn_syn(segment);
            self.unacked = 1;
            self.establish(now_us);
            self.ack_due = true;
        }
    }

    fn establish(&mut self, now_us: u64) {
        self.state = if self.fin.is_some() { State::FinWait1 } else { State::Established };
        self.timer = crate::endpoint::timers::Retransmission::new(
            self.config.retransmit_us,
            self.config.retransmit_max_us,
            self.config.give_up_us,
        );
        self.timer.progress(now_us, self.unsent > self.unacked);
        self.signals.push_back(Signal::Connected);
    }

    fn receive_synchronised(&mut self, now_us: u64, segment: &Segment<'_>, out: &mut Vec<Vec<u8>>) {
        let flags = segment.flags;
        let at = self.peer_position(segment.seq);
        // To simulate a transfer of several GiB, the peer may skip a fixed number of bytes before each message. Only
        // that exact gap is accepted, so a director that shifts the sequence number by one byte stalls the connection.
        if !segment.payload.is_empty() && at == self.received.next() + self.strides.1 {
            self.received.skip(self.strides.1);
        }
        let next = self.received.next();
        let window = i64::from(self.config.window);
        // This is a duplicate SYN. Either the SYN-ACK was lost or the network duplicated the SYN.
        if self.state == State::SynReceived && flags.has(Flags::SYN) && at == 0 {
            self.send_syn(out);
            return;
        }
        // Like Linux, check for a wrong acknowledgement first. Such a segment gets a reset, but the half-open
        // connection keeps waiting for the correct acknowledgement.
        if self.state == State::SynReceived
            && flags.has(Flags::ACK)
            && !flags.has(Flags::RST)
            && self.position(segment.ack) != 1
        {
            let mut reset = Segment::bare(self.local, self.remote, Flags::RST);
            reset.seq = segment.ack;
            out.push(reset.encode(&[]));
            self.signals.push_back(Signal::WrongAck(segment.seq, segment.ack));
            return;
        }
        let end = at + i64::from(segment.len());
        let acceptable = if end == at { at >= next } else { end > next } && at < next + window;
        if flags.has(Flags::RST) {
            if at == next {
                self.end(Signal::Reset);
            } else {
                self.signals.push_back(Signal::ResetIgnored);
                if acceptable {
                    self.challenge(now_us, out);
                }
            }
            return;
        }
        if flags.has(Flags::SYN) {
            // Two kinds of SYN are not reported: a duplicate of the peer's own SYN, and a new connection's SYN that
            // arrives while this connection is ending.
            if at != 0 && !matches!(self.state, State::TimeWait | State::LastAck) {
                self.signals.push_back(Signal::SynOnLiving(segment.seq));
            }
            self.challenge(now_us, out);
            return;
        }
        if !acceptable {
            // A segment with data or a FIN is a retransmission and is always answered. Other replies are rate limited.
            if segment.payload.is_empty() && !flags.has(Flags::FIN) {
                self.challenge(now_us, out);
            } else {
                self.ack_due = true;
                self.restart_time_wait(now_us, flags);
                self.flush_ack(out);
            }
            return;
        }
        if !flags.has(Flags::ACK) || !self.process_ack(now_us, segment, out) {
            return;
        }
        if matches!(self.state, State::TimeWait | State::Closed) {
            return;
        }
        self.process_data(now_us, at, segment);
    }

    /// Processes the acknowledgement number. Returns false if the segment must be dropped.
    fn process_ack(&mut self, now_us: u64, segment: &Segment<'_>, out: &mut Vec<Vec<u8>>) -> bool {
        let acked = self.position(segment.ack);
        if self.state == State::SynReceived {
            self.unacked = 1;
            self.establish(now_us);
        }
        // RFC 5961 section 5.2.
        if acked > self.unsent || acked < self.unacked - i64::from(self.config.window) {
            self.challenge(now_us, out);
            return false;
        }
        self.peer_window = i64::from(segment.window);
        if acked > self.unacked {
            let data = (acked - self.unacked.max(1)).min(self.buffer.len() as i64);
            self.buffer.drain(..data as usize);
            self.unacked = acked;
            self.duplicate_acks = 0;
            self.timer.progress(now_us, self.unsent > self.unacked);
            if self.unacked < self.recover {
                self.retransmit(out);
            }
            if self.fin.is_some_and(|fin| acked > fin) {
                self.on_fin_acknowledged(now_us);
            }
        } else if acked == self.unacked && self.unsent > self.unacked && segment.is_empty() {
            self.duplicate_acks += 1;
            if self.duplicate_acks == 3 && self.unacked >= self.recover {
                self.recover = self.unsent;
                self.retransmit(out);
            }
        }
        true
    }

    fn process_data(&mut self, now_us: u64, at: i64, segment: &Segment<'_>) {
        let fin = segment.flags.has(Flags::FIN);
        if segment.payload.is_empty() && !fin {
            return;
        }
        let finished = self.received.finished();
        let limit = self.received.next() + i64::from(self.config.window);
        self.received.insert(at, segment.payload, fin, limit);
        self.ack_due = true;
        if self.received.finished() && !finished {
            self.signals.push_back(Signal::PeerClosed);
            match self.state {
                State::Established => self.state = State::CloseWait,
                State::FinWait1 => self.state = State::Closing,
                State::FinWait2 => self.begin_time_wait(now_us),
                _ => {}
            }
        }
    }

    fn on_fin_acknowledged(&mut self, now_us: u64) {
        match self.state {
            State::FinWait1 => self.state = State::FinWait2,
            State::Closing => self.begin_time_wait(now_us),
            State::LastAck => self.end(Signal::Closed),
            _ => {}
        }
    }

    fn begin_time_wait(&mut self, now_us: u64) {
        self.state = State::TimeWait;
        self.time_wait_until_us = Some(now_us + self.config.time_wait_us);
        self.signals.push_back(Signal::Closed);
    }

    fn restart_time_wait(&mut self, now_us: u64, flags: Flags) {
        if self.state == State::TimeWait && flags.has(Flags::FIN) {
            self.time_wait_until_us = Some(now_us + self.config.time_wait_us);
        }
    }

    /// Ends the connection for good.
    fn end(&mut self, reason: Signal) {
        self.state = State::Closed;
        self.timer.progress(0, false);
        self.time_wait_until_us = None;
        self.signals.push_back(reason);
    }

    /// Sends a challenge ACK with the current sequence and acknowledgement numbers, unless the rate limit prevents it.
    fn challenge(&mut self, now_us: u64, out: &mut Vec<Vec<u8>>) {
        let allowed = self
            .last_challenge_us
            .is_none_or(|at| now_us.saturating_sub(at) >= self.config.challenge_us);
        if allowed {
            self.last_challenge_us = Some(now_us);
            self.send_ack(out);
        }
    }

    /// Converts a sequence number to the position in the send stream that is nearest to the data sent so far.
    fn position(&self, seq: u32) -> i64 {
        nearest(self.unsent, self.seq(self.unsent), seq)
    }

    /// Converts a sequence number to the position in the peer's stream that is nearest to the next expected byte.
    fn peer_position(&self, seq: u32) -> i64 {
        let next = self.received.next();
        nearest(next, self.peer_seq(next), seq)
    }
}

fn nearest(position: i64, position_seq: u32, seq: u32) -> i64 {
    position + i64::from(seq.wrapping_sub(position_seq) as i32)
}
