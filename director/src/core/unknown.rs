//! Handles packets whose session is unknown: opens a session, queries the other directors, or rejects the packet.

use holdfast_schema::config::{NewUdp, ReplicateAfter, UnknownSession};
use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::answer;
use super::budget::Refused;
use super::counters::Count;
use super::frame::{Frame, Verdict};
use super::meta::{Content, Meta, Segment};
use super::miss::MissKind;
use super::reason::DropReason;
use super::waiting::WaitFor;
use super::{Core, Moment, Standing};
use crate::accounts::Sender;
use crate::tables::{ForwardingTables, ListenerEntry};
use crate::wire::TcpFlags;

/// Whether this address is a valid client address: unicast, and neither a VIP nor a LIP.
pub(super) fn may_be_client(tables: &ForwardingTables, src: &Addr) -> bool {
    let unicast = match src.v4_octets() {
        // Excludes 0.0.0.0/8, loopback, multicast and the reserved range (RFC 6890).
        Some([first, ..]) => first != 0 && first != 127 && first < 224,
        // Excludes ::/96 (which contains unspecified and loopback), link-local and multicast (RFC 4291).
        None => {
            let [first, second, ..] = src.0;
            src.0[..12] != [0; 12] && first != 0xff && !(first == 0xfe && second & 0xc0 == 0x80)
        }
    };
    unicast && !tables.is_vip(src) && !tables.is_lip(src)
}

/// Whether a packet's source is a TCP listener with direct server return. Sent to a LIP, it is a health check's reply.
fn answers_directly(at: &Moment<'_>, key: &FlowKey) -> bool {
    let listener = at.tables.listener(&key.src, key.src_port, Protocol::Tcp);
    key.protocol == Protocol::Tcp && listener.is_some_and(|listener| listener.mode.is_direct())
}

impl Core {
    /// Whether the session was denied recently and has not been registered here since.
    fn remembers_denial(&self, at: &Moment<'_>, key: &FlowKey) -> bool {
        self.denials.last_ns(key).is_some_and(|denied_ns| {
            at.now_ns.saturating_sub(denied_ns) < self.config.remember_denial_ns
                && !self.table.heard_since(key, denied_ns / 1_000_000)
        })
    }

    /// Processes a packet whose session is neither in L1 nor in L2.
    pub(super) fn unknown(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        standing: Standing,
    ) -> Verdict {
        let denied = standing == Standing::Denied || self.remembers_denial(at, key);
        if at.tables.is_vip(&key.dst) {
            let Some(listener) = at.tables.listener(&key.dst, key.dst_port, key.protocol) else {
                return self.drop(DropReason::NoListener);
            };
            match (&meta.content, key.protocol) {
                (Content::Error, _) if denied => self.drop(DropReason::IcmpDenied),
                (Content::Error, _) => self.ask(at, frame, key, meta),
                (Content::Transport(segment), Protocol::Tcp) => {
                    self.unknown_tcp(at, frame, key, meta, segment, denied, listener)
                }
                (Content::Transport(_), Protocol::Udp) => {
                    // Sessions that are never replicated are not reported to other directors either.
                    let cautious =
                        self.udp_ask && listener.replicate_after != ReplicateAfter::Never;
                    let asks = cautious || listener.new_udp == NewUdp::Ask;
                    if denied || !asks {
                        self.open_udp(at, frame, key, meta, listener)
                    } else {
                        self.ask_udp(at, frame, key, meta, listener)
                    }
                }
            }
        } else if at.tables.is_lip(&key.dst)
            || at.tables.serves_by_dnat(&key.src, key.src_port, key.protocol)
        {
            match &meta.content {
                Content::Transport(segment) if answers_directly(at, key) => {
                    self.reached(at, frame, key, segment)
                }
                Content::Transport(segment) if segment.flags.opens() => {
                    self.drop(DropReason::SynToLip)
                }
                Content::Transport(_) if denied => self.drop(DropReason::ReplyDenied),
                Content::Error if denied => self.drop(DropReason::IcmpDenied),
                _ => self.ask(at, frame, key, meta),
            }
        } else {
            self.drop(DropReason::NotOurs)
        }
    }

    #[allow(clippy::too_many_arguments)] // all arguments describe one packet
    fn unknown_tcp(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        denied: bool,
        listener: &ListenerEntry,
    ) -> Verdict {
        if segment.flags.opens() {
            return self.open(at, frame, key, meta, segment, listener, None);
        }
        if segment.flags.has(TcpFlags::SYN) && !segment.flags.has(TcpFlags::ACK) {
            return self.drop(DropReason::TcpFlags); // SYN with RST or FIN
        }
        if !denied {
            return self.ask(at, frame, key, meta);
        }
        if listener.unknown_session == UnknownSession::Drop || segment.flags.has(TcpFlags::RST) {
            return self.drop(DropReason::SessionDenied);
        }
        // The session's registration may not have reached its witnesses yet, and the client will retransmit.
        let numbers = (segment.seq, segment.ack);
        if !self.denials.confirm(key, numbers, at.now_ns, self.config.confirm_denial_ns) {
            return self.drop(DropReason::DeniedOnce);
        }
        let Some(hop) = at.tables.next_hop(&key.src) else {
            return self.drop(DropReason::NoRoute);
        };
        match answer::reset(frame, &hop) {
            Some(()) => {
                self.counters.add(Count::AnsweredReset, 1);
                let accounts = self.table.accounts();
                accounts.reset(accounts.of(listener.id, None), Sender::Director);
                Verdict::Transmit
            }
            None => self.drop(DropReason::SessionDenied),
        }
    }

    /// Parks the packet and queries the other directors. Drops the packet if the budget is used up.
    pub(super) fn ask(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
    ) -> Verdict {
        match self.charge(at, key) {
            Ok(()) => self.park(at, frame, key, meta, WaitFor::Answer),
            Err(Refused::Overall) => self.drop(DropReason::AskBudget),
            Err(Refused::Prefix) => self.drop(DropReason::AskBudgetPrefix),
        }
    }

    /// Like `ask`, but returns an error instead of dropping the packet.
    pub(super) fn try_ask(
        &mut self,
        at: &Moment<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
    ) -> Result<(), ()> {
        self.charge(at, key).map_err(|_| ())?;
        self.try_park(at, frame, key, meta, WaitFor::Answer).map_err(|_| ())
    }

    /// Queries the other directors about a UDP flow. The flow is scheduled at once if a budget is used up, or if its
    /// datagram cannot wait.
    fn ask_udp(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        listener: &ListenerEntry,
    ) -> Verdict {
        let worthwhile = listener.new_udp == NewUdp::Ask
            || self.room.holds(key)
            || self.udp_budget.allows(listener.id, at.now_ns);
        if worthwhile && self.charge(at, key).is_ok() {
            match self.try_park(at, frame, key, meta, WaitFor::Answer) {
                Ok(()) => return Verdict::Parked,
                // A query for this flow is pending, so opening a session now might create a second one.
                Err(reason) if self.room.holds(key) => return self.drop(reason),
                Err(_) => {}
            }
        }
        self.counters.add(Count::UdpScheduledUnasked, 1);
        self.open_udp(at, frame, key, meta, listener)
    }

    pub(super) fn charge(&mut self, at: &Moment<'_>, key: &FlowKey) -> Result<(), Refused> {
        if self.room.holds(key) {
            return Ok(()); // a query is already pending
        }
        let client = at.tables.is_vip(&key.dst).then_some(&key.src);
        self.budget.take(client, at.now_ns)
    }

    /// Puts a packet into the waiting room.
    pub(super) fn park(
        &mut self,
        at: &Moment<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        wait_for: WaitFor,
    ) -> Verdict {
        match self.try_park(at, frame, key, meta, wait_for) {
            Ok(()) => Verdict::Parked,
            Err(reason) => self.drop(reason),
        }
    }

    /// Puts a packet into the waiting room if there is room for it.
    pub(super) fn try_park(
        &mut self,
        at: &Moment<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        wait_for: WaitFor,
    ) -> Result<(), DropReason> {
        let kind = match meta.content {
            Content::Error => MissKind::IcmpError,
            Content::Transport(_) if !at.tables.is_vip(&key.dst) => MissKind::LipReply,
            Content::Transport(_) => match key.protocol {
                Protocol::Tcp => MissKind::Tcp,
                Protocol::Udp => MissKind::Udp,
            },
        };
        let since_ns = self.waited_since_ns.unwrap_or(at.now_ns);
        self.room.park(key, kind, wait_for, since_ns, frame.packet())?;
        self.counters.add(Count::Parked, 1);
        Ok(())
    }
}
