//! Forwards packets of known sessions.

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::answer::{self, IcmpError};
use super::counters::Count;
use super::doubt::{acknowledges_opening, goes_on, refuted};
use super::frame::{Frame, Verdict};
use super::meta::{Content, Meta, Segment};
use super::nat;
use super::probe::End;
use super::reason::DropReason;
use super::{Core, Moment};
use super::{proxy_guard, toa, track, twin};
use crate::accounts::{Account, Failure, Sender};
use crate::session::{Session, Side, Slot};
use crate::wire::TcpFlags;

/// Why a packet is not forwarded.
pub(super) enum Obstacle {
    Reason(DropReason),
    /// The sender is to receive this ICMP error.
    Tell(IcmpError),
    /// The packet exceeds the next hop's MTU and may be split into fragments of this many bytes.
    Divide(usize),
    /// The packet begins a new session in place of one that is closing, has expired, or has a dead backend.
    Reopen,
    /// The segment may belong to a duplicate session from the same SYN.
    Twin,
    /// Port reuse: the backend has accepted a new connection with the session's keys.
    Reborn,
    /// The connection's backend is dead, and the listener's `reset-dead-after` has passed.
    GivenUp,
    /// The session has expired. This is an idle end's reply to a probe, and the other end has not replied here.
    Silent,
    /// The session has expired. This is an idle end's reply to a probe, and the other end is gone.
    Over,
    /// The segment is not safe to forward. A probe for the backend's sequence numbers is sent in its place.
    Probe,
    /// The connection has been reset, and the client's segment is answered with another reset.
    Reset,
}

/// Whether a backend's SYN-ACK accepts a different connection from the one that opened the session.
#[cold]
fn accepts_another(session: &Session<'_>, side: Side, segment: &Segment) -> bool {
    side == Side::Backend
        && segment.flags.has(TcpFlags::ACK)
        && !acknowledges_opening(session, segment.ack)
}

/// Whether a client's segment continues a new connection whose SYN passed through this session. With direct server
/// return, this is the only evidence that the backend has accepted that connection.
#[inline]
fn has_followed(session: &Session<'_>, segment: &Segment) -> bool {
    let ends = segment.flags.has(TcpFlags::RST) || segment.flags.has(TcpFlags::FIN);
    session.had_foreign_syn()
        && segment.flags.has(TcpFlags::ACK)
        && !ends
        && !goes_on(session, segment)
}

/// A client that still acknowledges data this long (ms) after its FIN has closed only its own direction.
const HALF_CLOSED_MS: u64 = 3_000;

/// Whether a client proves that its connection with direct server return is only half-closed. Directors never see the
/// backend's FIN, so the session counts as closed from the client's FIN on, and is no longer replicated. A new session
/// with the same backend then replaces it, and is replicated and expires like any other.
#[cold]
fn outlives_its_fin(session: &Session<'_>, now_ms: u64, segment: &Segment) -> bool {
    // An advance of exactly 1 only acknowledges the backend's FIN.
    let advances = |(_, ack): (u32, u32)| segment.ack.wrapping_sub(ack).cast_signed() > 1;
    segment.flags.has(TcpFlags::ACK)
        && !segment.flags.has(TcpFlags::RST)
        && !session.flags().has(SessionFlags::RESET)
        && !session.is_detached()
        && session.unheard_ms(Side::Client, now_ms) >= HALF_CLOSED_MS
        && session.numbers(Side::Client).is_some_and(advances)
        && goes_on(session, segment)
}

impl Core {
    /// Whether a SYN-ACK for a different SYN can be genuine, and not a late duplicate or a forgery. It can if the
    /// session is closing or expiring, if this director forwarded such a SYN, or if another director may have.
    #[cold]
    fn may_be_reborn(&self, now_ms: u64, found: (Slot, Side)) -> bool {
        let session = self.table.session(found.0);
        let (flags, expiring) = session.standing();
        let over = flags.ending() || expiring;
        !session.is_detached()
            && (over || session.had_foreign_syn() || self.is_hearsay(now_ms, found))
    }

    /// Processes a packet whose session is known.
    #[inline]
    pub(super) fn known(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
    ) -> Verdict {
        // The packets that establish or close a session do not count as eligible for the fast lane.
        let was_quiet = self.table.lane_standing(slot) != (false, false);
        let outcome = match &meta.content {
            Content::Transport(segment) => {
                self.forward(at, frame, key, meta, segment, (slot, side))
            }
            Content::Error => self.forward_error(at, frame, key, meta, (slot, side)),
        };
        match outcome {
            Ok(()) => {
                let account = self.count_forwarded((slot, side), frame.len() as u64);
                if meta.resets() {
                    let by = if side == Side::Client { Sender::Client } else { Sender::Backend };
                    self.table.accounts().reset(account, by);
                }
                let (may_enter, inside) = self.table.lane_standing(slot);
                let plain = was_quiet && (may_enter || inside);
                self.counters.add(Count::EstablishedByWorker, u64::from(plain));
                if inside || may_enter && self.table.is_worth_a_lane(slot, key.protocol) {
                    self.keep_lane(at, (slot, side), inside);
                }
                Verdict::Transmit
            }
            Err(obstacle) => self.hindered(at, frame, key, meta, (slot, side), obstacle),
        }
    }

    /// Counts a forwarded packet of a session, and returns the counter slot used.
    #[inline]
    pub(super) fn count_forwarded(&mut self, (slot, side): (Slot, Side), len: u64) -> Account {
        let (packets, bytes) = match side {
            Side::Client => (Count::ToBackendPackets, Count::ToBackendBytes),
            Side::Backend => (Count::ToClientPackets, Count::ToClientBytes),
        };
        self.counters.add(packets, 1);
        self.counters.add(bytes, len);
        let account = self.table.account(slot);
        self.traffic.count(account, side == Side::Backend, len);
        account
    }

    /// Handles a packet that cannot simply be forwarded.
    #[cold]
    #[inline(never)]
    fn hindered(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
        obstacle: Obstacle,
    ) -> Verdict {
        let segment = match &meta.content {
            Content::Transport(segment) => Some(segment),
            Content::Error => None,
        };
        match (obstacle, segment) {
            (Obstacle::Reason(reason), _) => self.drop(reason),
            (Obstacle::Tell(error), _) => self.tell(at, frame, key, error),
            (Obstacle::Divide(most), Some(_)) => {
                self.forward_in_parts(at, frame, key, meta, (slot, side), most)
            }
            (Obstacle::Divide(_), None) => self.drop(DropReason::TooBig),
            (Obstacle::Twin, _) => self.whose(at, frame, key, meta, slot),
            (Obstacle::Reopen, Some(segment)) => self.reopen(at, frame, key, meta, segment, slot),
            (Obstacle::Reborn, Some(segment)) => {
                self.begin_again(at, frame, key, meta, segment, (slot, side))
            }
            (Obstacle::Silent, Some(_)) => self.ask_of_other_end(at, frame, key, meta, slot),
            (Obstacle::Over, Some(_)) => self.reset_end(at, frame, key, (slot, side)),
            (Obstacle::Reset, _) => self.repeat_reset(at, frame, key),
            (Obstacle::Probe, _) => self.probe_backend(at, frame, slot, DropReason::ProxyHeader),
            (Obstacle::GivenUp, Some(_)) => self.give_up(at, frame, key, slot),
            // ICMP errors never cause these obstacles.
            (
                Obstacle::Reopen
                | Obstacle::Reborn
                | Obstacle::Silent
                | Obstacle::Over
                | Obstacle::GivenUp,
                None,
            ) => self.drop(DropReason::Internal),
        }
    }

    #[inline]
    fn forward(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        (slot, side): (Slot, Side),
    ) -> Result<(), Obstacle> {
        let (flags, expiring) = self.table.session(slot).standing();
        let tcp = key.protocol == Protocol::Tcp;
        let opens = tcp && segment.flags.opens();
        if expiring && !opens {
            match self.ends(at, (slot, side), segment) {
                End::Forward => {}
                End::Wait => return Err(Obstacle::Reason(DropReason::EndAtRest)),
                End::Ask => return Err(Obstacle::Silent),
                End::Reset => return Err(Obstacle::Over),
            }
        }
        let session = self.table.session(slot);
        // The client's ISN is needed only for SYNs and during the handshake.
        let isn = if opens || tcp && !flags.established() { session.incarnation().isn } else { 0 };
        let over = flags.closing() || expiring;
        // Whether the segment belongs to a different handshake than the session's.
        let mut foreign = opens && side == Side::Client && segment.seq != isn;
        if foreign && over {
            return Err(Obstacle::Reopen);
        }
        let begins = opens || !tcp;
        if begins
            && side == Side::Client
            && at.tables.has_dead()
            && self.leaves_the_dead(at, key, segment, slot)
        {
            return Err(Obstacle::Reopen);
        }
        if !begins
            && side == Side::Client
            && at.tables.has_dead()
            && at.tables.gives_up(session.listener(), session.backend(), at.now_ms)
        {
            return Err(Obstacle::GivenUp);
        }
        let syn = tcp && segment.flags.has(TcpFlags::SYN);
        let proxied = flags.has(SessionFlags::PREFACED);
        if proxied && syn {
            proxy_guard::check_syn(at, (&session, side), segment)?;
        }
        if syn && accepts_another(&session, side, segment) {
            if self.may_be_reborn(at.now_ms, (slot, side)) {
                return Err(Obstacle::Reborn);
            }
            foreign = true;
        }
        let half_open = tcp && !flags.established();
        let mode = session.mode();
        let speaks = tcp && side == Side::Client && !begins;
        // A SYN and the segments after it can be forged, so they never replace a connection that is in use.
        if mode.is_direct()
            && speaks
            && !half_open
            && (has_followed(&session, segment) && self.is_hearsay(at.now_ms, (slot, side))
                || flags.closing() && outlives_its_fin(&session, at.now_ms, segment))
        {
            return Err(Obstacle::Reborn);
        }
        // Only full NAT has duplicates. In other modes the backend sees the client's address and port, so both copies
        // of a SYN open the same connection.
        if half_open
            && side == Side::Client
            && mode == ForwardingMode::FullNat
            && self.table.expects_twins()
            && twin::is_in_question(&session, at.now_ms, segment)
        {
            return Err(Obstacle::Twin);
        }
        let undecided = half_open && session.has_twin();
        let other = match side {
            Side::Client => session.reply(),
            Side::Backend => session.key(),
        };
        if meta.ttl <= 1 {
            return Err(Obstacle::Tell(IcmpError::TtlExceeded));
        }
        if speaks && proxied {
            proxy_guard::check_segment(at, frame, &session, segment)?;
        }
        if tcp && side == Side::Client && mode == ForwardingMode::FullNat {
            toa::remove(frame, meta).ok_or(Obstacle::Reason(DropReason::TcpMalformed))?;
        }
        let shapes = tcp && (at.tables.shapes() || proxied);
        if shapes {
            self.shape_and_send(at, frame, key, (meta, segment), (slot, side), &other)?;
        } else {
            self.send(at, frame, key, meta, (slot, side), (mode, &other))?;
        }
        let session = self.table.session(slot);
        if tcp
            && segment.flags.has(TcpFlags::RST)
            && !track::reset_is_believed(flags, side, segment, isn, |of| session.numbers(of))
        {
            if track::denies_agreement(flags, side, segment) {
                if !flags.has(SessionFlags::DENIED) {
                    // The reset came here, so register it for the directors that forward the client's side.
                    session.set_flags(SessionFlags::DENIED);
                    self.note_young(slot);
                }
                return Err(Obstacle::Reason(DropReason::OtherBackend));
            }
            // Do not record an implausible reset, or its sequence number would make the next one look valid.
            if side == Side::Client
                && flags.has(SessionFlags::PREFACE_HEARD)
                && !flags.has(SessionFlags::RESET)
                && proxy_guard::sees_backend(at, &session)
            {
                // The backend might accept it, and the session would outlive its connection. A client that has really
                // gone answers the backend's reply to the probe with the expected number.
                return Err(Obstacle::Probe);
            }
            self.counters.add(Count::ResetsUnbelieved, 1);
            return Ok(());
        }
        let completes = || twin::completes(&session, segment.ack);
        if foreign {
            // The backend's reply decides the outcome. The segment may be forged, so its numbers are not recorded.
            if side == Side::Client {
                session.note_foreign_syn(at.now_ms);
                if shapes {
                    self.table.pause_lane(slot);
                }
            }
            return Ok(());
        }
        let mut after = track::after(flags, key.protocol, side, segment, isn, completes);
        let direct = mode.is_direct();
        if direct && tcp && flags.established() && !goes_on(&session, segment) {
            // The segment is forged or follows a takeover. Numbers that this director saw recently take precedence. A
            // mismatching FIN never closes the session and is never recorded, because the network may duplicate it.
            if segment.flags.has(TcpFlags::FIN) || !self.is_hearsay(at.now_ms, (slot, side)) {
                self.counters.add(Count::SegmentsUnbelieved, 1);
                return Ok(());
            }
            after = flags;
        } else if direct {
            after = track::after_direct(flags, key.protocol, segment, session.age_ms(at.now_ms));
        }
        // Skipped for direct server return: the backend's numbers are unknown, and after a takeover so are most of the
        // client's.
        if tcp && flags.established() && !direct && refuted(&session, side, segment) {
            // Either an attacker who has only the addresses and ports forged the segment, or the backend's numbers have
            // advanced far through another director. In that case, recording them lets both sides' next segments match.
            if side == Side::Client || !self.is_hearsay(at.now_ms, (slot, side)) {
                self.counters.add(Count::SegmentsUnbelieved, 1);
                return Ok(());
            }
            after = flags;
        }
        let reset = segment.flags.has(TcpFlags::RST);
        if half_open && side == Side::Backend && !reset && !twin::is_of_opening(after, isn, segment)
        {
            return Ok(()); // The numbers belong to an earlier connection and must not be recorded.
        }
        let (mut end, mut seen_ms) = (segment.seq.wrapping_add(segment.len), at.now_ms);
        if flags.has(SessionFlags::CLIENT_FIN) {
            if proxied {
                (end, after) =
                    proxy_guard::after_client_fin((&session, side), segment, (end, after));
            } else if direct && !reset {
                // The recorded time stays that of the FIN, see `outlives_its_fin`.
                let since_ms = session.unheard_ms(side, at.now_ms).min(HALF_CLOSED_MS);
                seen_ms = seen_ms.saturating_sub(since_ms);
            }
        }
        session.touch(side, seen_ms, end, segment.ack);
        if after != flags {
            session.set_flags(after);
            if after.ending() {
                // Leaving the fast lane has restored the numbers of an earlier segment of this millisecond.
                session.touch(side, seen_ms, end, segment.ack);
            }
            let newly = |flag| after.has(flag) && !flags.has(flag);
            if tcp && newly(SessionFlags::BACKEND_ANSWERED) && !after.established() {
                // The backend's sequence number lets other directors distinguish this session from a duplicate.
                self.note_young(slot);
            }
            if half_open && side == Side::Backend && newly(SessionFlags::RESET) {
                self.table.accounts().failed(self.table.account(slot), Failure::Refused);
            }
            if newly(SessionFlags::ESTABLISHED) {
                // Update the witnesses, because a director that takes the session over will not see the handshake.
                self.note_young(slot);
                if undecided {
                    self.table.twin_won(slot);
                } else if tcp && side == Side::Client {
                    self.enter_after_handshake(at, slot);
                }
            }
        }
        Ok(())
    }

    /// Rewrites or encapsulates a segment or datagram for its next hop. `other` is the key of the session's other
    /// direction.
    #[inline(always)]
    fn send(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        found: (Slot, Side),
        (mode, other): (ForwardingMode, &FlowKey),
    ) -> Result<(), Obstacle> {
        let Some(ends) = nat::endpoints(other).filter(|_| Core::is_plain(meta, mode)) else {
            return self.deliver(at, frame, key, meta, found, other);
        };
        let hop = self.hops.get(at, &other.src, ends.dst);
        let hop = hop.ok_or(Obstacle::Reason(DropReason::NoRoute))?;
        if meta.total_len > hop.mtu {
            return Err(match meta.dont_fragment {
                true => Obstacle::Tell(IcmpError::TooBig(hop.mtu)),
                false => Obstacle::Divide(hop.mtu.into()),
            });
        }
        match nat::translate(frame.packet_mut(), meta, key.protocol, &ends, &hop) {
            true => Ok(()),
            false => Err(Obstacle::Reason(DropReason::Internal)),
        }
    }

    /// Like `send`, but first applies the edits that the listener's options require.
    #[inline(never)]
    fn shape_and_send(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        (meta, segment): (&Meta, &Segment),
        found: (Slot, Side),
        other: &FlowKey,
    ) -> Result<(), Obstacle> {
        let to = (self.table.session(found.0).mode(), other);
        let edited = self.shape(at, frame, meta, segment, found)?;
        let Err(obstacle) = self.send(at, frame, key, &edited, found, to) else { return Ok(()) };
        let shortened = self.refit(frame, (meta, &edited), segment, found, obstacle)?;
        let sent = self.send(at, frame, key, &shortened, found, to);
        sent.map_err(|_| Obstacle::Reason(DropReason::TooBig))
    }

    /// Forwards an ICMP error. It neither refreshes nor ends its session (RFC 5508 REQ-7), because it is easy to forge.
    fn forward_error(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
    ) -> Result<(), Obstacle> {
        let session = self.table.session(slot);
        let other = match side {
            Side::Client => session.reply(),
            Side::Backend => session.key(),
        };
        // No ICMP error is ever sent about an ICMP error (RFC 1122 section 3.2.2).
        if meta.ttl <= 1 {
            return Err(Obstacle::Reason(DropReason::TtlExpired));
        }
        if side == Side::Backend && key.protocol == Protocol::Tcp {
            let shaped = self.shape_error(at, frame, meta, slot);
            shaped.ok_or(Obstacle::Reason(DropReason::QuoteMalformed))?;
        }
        let plain = Core::is_plain(meta, session.mode());
        let Some(ends) = nat::endpoints(&other).filter(|_| plain) else {
            self.deliver(at, frame, key, meta, (slot, side), &other)?;
            self.counters.add(Count::IcmpTranslated, 1);
            return Ok(());
        };
        let hop = self.hops.get(at, &other.src, ends.dst);
        let hop = hop.ok_or(Obstacle::Reason(DropReason::NoRoute))?;
        if meta.total_len > hop.mtu {
            return Err(Obstacle::Reason(DropReason::TooBig));
        }
        if !nat::translate_error(frame.packet_mut(), meta, &ends, &hop) {
            return Err(Obstacle::Reason(DropReason::Internal));
        }
        self.counters.add(Count::IcmpTranslated, 1);
        Ok(())
    }

    /// Answers a packet with an ICMP error, subject to the rate limits.
    #[cold]
    pub(super) fn tell(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        error: IcmpError,
    ) -> Verdict {
        let (count, reason) = match error {
            IcmpError::TooBig(_) => (Count::AnsweredTooBig, DropReason::TooBig),
            IcmpError::TtlExceeded => (Count::AnsweredTtl, DropReason::TtlExpired),
        };
        let Some(hop) = at.tables.next_hop(&key.src) else { return self.drop(reason) };
        let allowed = match error {
            IcmpError::TooBig(_) => self.too_big_budget.take(Some(&key.src), at.now_ns).is_ok(),
            IcmpError::TtlExceeded => self.icmp_bucket.take(&self.icmp_rate, at.now_ns),
        };
        if !allowed || answer::icmp_error(frame, error, &hop).is_none() {
            return self.drop(reason);
        }
        self.counters.add(count, 1);
        Verdict::Transmit
    }
}
