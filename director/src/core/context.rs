//! Defines what every part of the core may use: the session table, the forwarding tables, the time and the counters.

use std::cell::Cell;

use holdfast_schema::bucket::{Bucket, ShardId, ShardSet};
use holdfast_schema::cluster::ListenerId;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::counters::{Count, Tally};
use super::packet::frame::Verdict;
use super::query::miss::MissQuery;
use super::query::outcome::{CookieOutcome, Outcome, Placed};
use super::query::tuning::BULK_NS;
use super::waiting_room::{Flow, WaitFor};
use crate::counter_slots::{Event, Failure, Sender};
use crate::drop_reason::DropReason;
use crate::fast_lane::requests::{Requests, is_request_port};
use crate::session::{Session, SessionTable, Side, Slot};
use crate::tables::{ForwardingTables, ListenerEntry};

/// A record counts as remotely learned once this director has seen no packet in a direction for this many milliseconds.
/// The segments that close a connection either arrive sooner than this or can afford to wait for a query.
pub(crate) const REMOTELY_LEARNED_AFTER_MS: u64 = 200;

/// The surroundings of a packet. The core creates one context for each batch, and a copy for packets that have waited.
#[derive(Clone, Copy)]
pub(crate) struct Context<'c> {
    pub(crate) sessions: &'c SessionTable,
    pub(crate) tables: &'c ForwardingTables,
    pub(super) tally: Tally<'c>,
    /// Whether a packet has replaced a session. The lookups that were made for the rest of its batch are then invalid.
    pub(super) has_replaced: &'c Cell<bool>,
    pub(crate) now_ns: u64,
    pub(crate) now_ms: u64,
    /// The Unix time in milliseconds, with which new sessions are stamped.
    pub(crate) unix_ms: u64,
    /// The time at which the current backlog in the receive rings began, or `None` if there is no backlog.
    pub(crate) backlog_since_ns: Option<u64>,
    /// If the packet was held in the waiting room, the entry of its flow there.
    pub(crate) waited: Option<&'c Flow>,
    pub(crate) outcome: Option<Outcome>,
    /// The result of claiming the packet's SYN cookie.
    pub(crate) claim: Option<CookieOutcome>,
    /// Whether the packet waited for the commit of a session that has since given way to another one.
    pub(crate) has_given_way: bool,
}

/// A packet's session, and the side that has sent the packet.
#[derive(Clone, Copy)]
pub(crate) struct Found<'c> {
    pub(crate) session: Session<'c>,
    pub(crate) side: Side,
}

impl Found<'_> {
    #[inline]
    pub(crate) fn slot(&self) -> Slot {
        self.session.slot()
    }

    #[inline]
    pub(crate) fn is_from_client(&self) -> bool {
        self.side == Side::Client
    }

    /// Whether the record counts as remotely learned: this director has seen no recent packet in this direction.
    #[inline]
    pub(crate) fn is_remotely_learned(&self, now_ms: u64) -> bool {
        self.session.local_idle_ms(self.side, now_ms) >= REMOTELY_LEARNED_AFTER_MS
    }

    /// Whether the record may describe an earlier connection with the same key. This is possible if the record is
    /// remotely learned. It is also possible if an endpoint has closed, because the next connection may just have begun
    /// at another director.
    #[inline]
    pub(crate) fn may_be_stale(&self, now_ms: u64) -> bool {
        self.is_remotely_learned(now_ms) || self.session.flags().ending()
    }
}

/// Sessions and listeners.
impl<'c> Context<'c> {
    #[inline]
    pub(crate) fn session(&self, slot: Slot) -> Session<'c> {
        self.sessions.session(slot)
    }

    #[inline]
    pub(crate) fn found(&self, slot: Slot, side: Side) -> Found<'c> {
        Found { session: self.session(slot), side }
    }

    /// The listener to which a client's packet is addressed.
    #[inline]
    pub(crate) fn listener_at(&self, key: &FlowKey) -> Option<&'c ListenerEntry> {
        self.tables.listener(&key.dst, key.dst_port, key.protocol)
    }

    #[inline]
    pub(crate) fn listener_of(&self, session: &Session<'_>) -> Option<&'c ListenerEntry> {
        self.tables.listener_by_id(session.listener())
    }

    /// The `udp-replies` of a session's listener. `key` is the session's key in either direction.
    #[inline]
    pub(crate) fn udp_replies(&self, key: &FlowKey, session: &Session<'_>) -> Option<u8> {
        if key.protocol != Protocol::Udp {
            return None;
        }
        self.listener_of(session)?.udp_replies(session.key().dst_port)
    }

    /// The UDP requests that the BPF program has forwarded without a session.
    #[inline]
    pub(crate) fn requests(&self) -> Option<Requests<'c>> {
        self.sessions.fast_lane().map(|lane| lane.requests())
    }

    /// Whether a backend's packet is addressed to a local port that is reserved for requests.
    pub(crate) fn is_for_request_port(&self, reply: &FlowKey) -> bool {
        is_request_port(reply.dst_port)
            && self.requests().is_some_and(|requests| requests.reserves_ports_of(reply))
            && self.tables.own_lips().contains(&reply.dst)
    }

    /// Whether this director has created a session.
    #[inline]
    pub(crate) fn has_created(&self, session: &Session<'_>) -> bool {
        session.incarnation().creator == self.sessions.me()
    }

    /// The shard of a flow key, which may be the key of either direction.
    pub(crate) fn shard_of(&self, key: &FlowKey) -> ShardId {
        let tables = self.tables;
        let bucket = if tables.is_vip(&key.dst) {
            tables.bucket(key.protocol, &key.src, key.src_port)
        } else if tables.is_lip(&key.dst) {
            Bucket::of_local_port(key.dst_port)
        } else {
            tables.bucket(key.protocol, &key.dst, key.dst_port)
        };
        tables.shard(bucket)
    }

    /// Whether the local table has all replicated sessions of this key's shard.
    pub(crate) fn stores_shard_of(&self, key: &FlowKey) -> bool {
        let stored = self.sessions.shards().stored();
        stored == ShardSet::ALL || stored.contains(self.shard_of(key))
    }

    /// Records that a key now leads to another session, or to none.
    pub(crate) fn note_replacement(&self) {
        self.has_replaced.set(true);
    }

    /// Whether the receive rings have had a backlog for at least `BULK_NS`. A shorter backlog counts as a burst.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.backlog_since_ns.is_some_and(|since_ns| self.now_ns >= since_ns + BULK_NS)
    }
}

/// Counters.
impl Context<'_> {
    #[inline]
    pub(crate) fn count(&self, count: Count) {
        self.tally.add(count, 1);
    }

    #[inline]
    pub(crate) fn add(&self, count: Count, n: u64) {
        self.tally.add(count, n);
    }

    /// Counts a packet as dropped.
    #[inline]
    pub(crate) fn drop(&self, reason: DropReason) -> Verdict {
        self.tally.count_drop(reason);
        Verdict::Drop(reason)
    }

    /// Counts a packet whose frame now holds the director's reply.
    pub(crate) fn answer(&self, count: Count) -> Verdict {
        self.count(count);
        Verdict::Transmit
    }

    /// The verdict of a packet that was offered to the waiting room.
    pub(crate) fn park_or_drop<T>(&self, entered: Result<T, DropReason>) -> Verdict {
        entered.map_or_else(|reason| self.drop(reason), |_| Verdict::Parked)
    }

    /// Counts a failed connection for a session's listener and backend.
    pub(crate) fn count_failure(&self, slot: Slot, failure: Failure) {
        self.sessions
            .counters()
            .slots()
            .count_failure(self.sessions.counters().slot_of(slot), failure);
    }

    /// Counts the time from a session's SYN to the backend's SYN-ACK, which the session must have recorded.
    ///
    /// The time of the backend's last packet is used, because a worker reads the fast lane's notices late. Another
    /// director's session is skipped, because its stamp comes from another clock.
    pub(crate) fn count_connect_time(&self, session: &Session<'_>) {
        let counters = self.sessions.counters();
        let slot = counters.slot_of(session.slot());
        let idle_ms = session.local_idle_ms(Side::Backend, self.now_ms);
        if self.has_created(session)
            && let Some(answered_ms) = self.unix_ms.checked_sub(idle_ms)
        {
            let time_ms = answered_ms.saturating_sub(session.incarnation().stamp);
            counters.slots().count_connect_time(slot, time_ms);
        } else {
            counters.slots().count_event(slot, Event::Answered);
        }
    }

    /// Counts a reset that the director sends for a session.
    pub(crate) fn count_own_reset(&self, slot: Slot) {
        let slot = self.sessions.counters().slot_of(slot);
        self.sessions.counters().slots().count_reset(slot, Sender::Director);
    }

    /// Counts a reset that the director sends to a listener's client that has no session.
    pub(crate) fn count_rejection(&self, listener: ListenerId) {
        let slots = self.sessions.counters().slots();
        slots.count_reset(slots.slot_for(listener, None), Sender::Director);
    }
}

/// The packet's wait.
impl Context<'_> {
    /// The reason to drop the packet if its lookup was inconclusive.
    pub(crate) fn failure(&self) -> Option<DropReason> {
        match self.outcome? {
            Outcome::Unknown | Outcome::Unreachable => Some(DropReason::MissUnknown),
            Outcome::Unanswered => Some(DropReason::MissTimeout),
            _ => None,
        }
    }

    /// Whether the lookup ruled out a replicated session, but could not rule out a young session.
    pub(crate) fn is_unfound(&self) -> bool {
        let is_fetch = self.waited.is_some_and(|flow| flow.query.is_fetch);
        self.failure().is_some() && !(is_fetch && self.outcome == Some(Outcome::Unanswered))
    }

    pub(crate) fn placed(&self) -> Option<Placed> {
        if let Some(Outcome::Placed(placed)) = self.outcome { Some(placed) } else { None }
    }

    /// Creates a waiting flow. If the packet was just released from the waiting room, the flow inherits the start time
    /// and the query count of that earlier wait.
    pub(crate) fn flow(&self, query: MissQuery, wait_for: WaitFor) -> Flow {
        let mut flow = Flow::new(query, wait_for, self.now_ns);
        flow.claim = self.claim;
        if let Some(waited) = self.waited {
            flow.since_ns = waited.since_ns;
            flow.queries = waited.queries;
            flow.was_kept |= waited.was_kept;
        }
        flow
    }
}

/// Whether this address is a valid client address: unicast, and neither a VIP nor a LIP.
pub(crate) fn may_be_client(tables: &ForwardingTables, src: &Addr) -> bool {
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
