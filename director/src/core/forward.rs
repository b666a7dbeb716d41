//! Packets of known sessions.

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
    /// The sender should hear of it.
    Tell(IcmpError),
    /// It is too large for the way on, and may go there in parts of so many bytes.
    Divide(usize),
    /// The packet begins a new session in place of one that is closing, has expired, or has a dead backend.
    Reopen,
    /// The segment may belong to another session of the same opening.
    Twin,
    /// The backend has accepted another connection over the session's keys.
    Reborn,
    /// The connection's backend is dead, and its listener waits no longer.
    GivenUp,
    /// The connection has expired, and this is the answer of an end at rest whose other end is silent here.
    Silent,
    /// The connection has expired, and this is the answer of an end at rest whose other end is gone.
    Over,
    /// The segment is not safe to forward. A probe for the backend's sequence numbers is sent in its place.
    Probe,
    /// The connection has been reset, and the client's segment is answered with another reset.
    Reset,
}

/// Whether the backend accepts another connection than the one that the session began with.
#[cold]
fn accepts_another(session: &Session<'_>, side: Side, segment: &Segment) -> bool {
    side == Side::Backend
        && segment.flags.has(TcpFlags::ACK)
        && !acknowledges_opening(session, segment.ack)
}

/// Whether a client goes on with another connection than the session's, which it has begun here: where its backend
/// answers it directly, nothing else shows that the backend has accepted it.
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
    // One more than before is the acknowledgement of the backend's FIN.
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
    /// Whether a backend's SYN-ACK of another opening can be an answer, and no stray one (a late copy, or made
    /// up): the session is over, or begins to be; or the backend has got such a SYN, from here, or perhaps by
    /// another director.
    #[cold]
    fn may_be_reborn(&self, now_ms: u64, found: (Slot, Side)) -> bool {
        let session = self.table.session(found.0);
        let (flags, expiring) = session.standing();
        let over = flags.ending() || expiring;
        !session.is_detached()
            && (over || session.had_foreign_syn() || self.is_hearsay(now_ms, found))
    }

    /// Judges a packet whose session is known.
    #[inline]
    pub(super) fn known(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
    ) -> Verdict {
        // The packet that establishes a session needs thought, like the one that closes it.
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

    /// Counts a packet of a session that goes on. Returns by which account.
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

    /// What becomes of a packet that is not forwarded as it is.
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
            // Only a segment can show these.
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
        // The client's number matters for what opens or may establish a connection only.
        let isn = if opens || tcp && !flags.established() { session.incarnation().isn } else { 0 };
        let over = flags.closing() || expiring;
        // Whether the segment is of another opening than the session's.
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
        // Anybody can make up a SYN and what follows it, so a connection that is in use stays.
        if mode.is_direct()
            && speaks
            && !half_open
            && (has_followed(&session, segment) && self.is_hearsay(at.now_ms, (slot, side))
                || flags.closing() && outlives_its_fin(&session, at.now_ms, segment))
        {
            return Err(Obstacle::Reborn);
        }
        // Elsewhere the client's own address and port reach the backend: both openings are one connection to it.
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
                    // Those hear of it who carry the client's side on: the answer came here.
                    session.set_flags(SessionFlags::DENIED);
                    self.note_young(slot);
                }
                return Err(Obstacle::Reason(DropReason::OtherBackend));
            }
            // Nothing is noted of it: its number would pass for the sender's at the next one.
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
            // What comes of it, its backend says. Nothing else is noted of numbers that anybody can make up.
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
            // Made up, or after a takeover: what this director has heard itself counts. An end that does not fit is none
            // in any case, nor is it what the next one has to fit: the network may deliver it twice.
            if segment.flags.has(TcpFlags::FIN) || !self.is_hearsay(at.now_ms, (slot, side)) {
                self.counters.add(Count::SegmentsUnbelieved, 1);
                return Ok(());
            }
            after = flags;
        } else if direct {
            after = track::after_direct(flags, key.protocol, segment, session.age_ms(at.now_ms));
        }
        // (Of a backend that answers directly nothing is known, and after a takeover little of its client.)
        if tcp && flags.established() && !direct && refuted(&session, side, segment) {
            // Somebody has made it up, who knows addresses and ports only. Or this backend's numbers have gone far
            // ahead elsewhere: then its next segments fit, and so do its client's.
            if side == Side::Client || !self.is_hearsay(at.now_ms, (slot, side)) {
                self.counters.add(Count::SegmentsUnbelieved, 1);
                return Ok(());
            }
            after = flags;
        }
        let reset = segment.flags.has(TcpFlags::RST);
        if half_open && side == Side::Backend && !reset && !twin::is_of_opening(after, isn, segment)
        {
            return Ok(()); // Its numbers are an earlier connection's, and would pass for this one's.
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
                // Whoever carries it on can tell its packets from a twin's by the backend's number.
                self.note_young(slot);
            }
            if half_open && side == Side::Backend && newly(SessionFlags::RESET) {
                self.table.accounts().failed(self.table.account(slot), Failure::Refused);
            }
            if newly(SessionFlags::ESTABLISHED) {
                // Its homes should know that it is no half-open one: whoever carries it on sees no
                // handshake.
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

    /// Rewrites the addresses of a segment or datagram for its next hop, or wraps it. `other` is the key of the
    /// session's other direction.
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

    /// The same for a segment that its listener's options may edit.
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

    /// An ICMP error neither refreshes nor ends its session (RFC 5508 REQ-7): anybody can send one.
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

    /// Answers a packet with an ICMP error, if the budget for those allows it.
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
