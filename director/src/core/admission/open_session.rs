//! Opens sessions: chooses the backend, the local address and the local port.
//!
//! The local ports of a LIP are divided into port classes. A hash of the client's address, port and protocol selects a
//! session's class.

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::{ClientAddress, NoBackend};
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::choice::{Chooser, Method};
use crate::core::cookies::CookieOutcome;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply::{self, IcmpError};
use crate::core::packet::packet_meta::{Meta, Segment};
use crate::core::recovery::unknown_session::may_be_client;
use crate::core::{BatchContext, Core};
use crate::counter_slots::{Failure, Sender};
use crate::drop_reason::DropReason;
use crate::session::{NewSession, OpenError, Side, Slot};
use crate::syn_cookie::Cookie;
use crate::tables::{CLASS_PORTS, ListenerEntry, PORT_TRIES, PortGrant, Refusals};
use crate::wire::checksum::frame_ok;

/// The maximum number of backends tried for one new session.
pub(super) const BACKEND_TRIES: usize = 3;

/// The maximum number of port classes searched exhaustively for one packet. Such searches are rare, because ports are
/// tried in rotation, so the allocator reaches a given run of used ports only once per pass through the class.
const MAX_FULL_SEARCHES: usize = 2;

/// The initial flags of a new session.
fn opening_flags(listener: &ListenerEntry) -> SessionFlags {
    let opened = SessionFlags::CLIENT_OPENED;
    match (listener.options.client_address, listener.protocol) {
        (ClientAddress::ProxyV1, Protocol::Tcp) => {
            opened.with(SessionFlags::PROXY_HEADER).with(SessionFlags::PROXY_V1)
        }
        (ClientAddress::ProxyV2, Protocol::Tcp) if listener.adds_header_mac => {
            opened.with(SessionFlags::PROXY_HEADER).with(SessionFlags::PROXY_MAC)
        }
        (ClientAddress::ProxyV2, Protocol::Tcp) => opened.with(SessionFlags::PROXY_HEADER),
        _ => opened,
    }
}

/// A session that is to be opened.
#[derive(Clone, Copy)]
pub(super) struct Request<'r> {
    pub(super) key: &'r FlowKey,
    pub(super) segment: &'r Segment,
    pub(super) listener: &'r ListenerEntry,
    /// The session that has the same client key and is replaced.
    pub(super) replaces: Option<Slot>,
    pub(super) method: Method,
    pub(super) refusals: Refusals,
    pub(super) cookie: Option<Cookie>,
}

/// The result of trying to open a session.
pub(super) enum OpenOutcome {
    Opened(Slot),
    /// Another worker opened the session first.
    Exists(Slot),
    /// A lock was held, or this worker is about to receive newer forwarding tables. The caller should retry later.
    Contended,
    /// No session was opened. The value includes the backend that caused the failure, if any.
    Refused(DropReason, Option<BackendId>),
}

impl OpenOutcome {
    /// Converts an error into the final outcome. Call this only when trying another port, address or backend cannot
    /// help.
    fn from_error(error: &OpenError) -> OpenOutcome {
        match error {
            OpenError::Exists(slot) => OpenOutcome::Exists(*slot),
            OpenError::Full => OpenOutcome::Refused(DropReason::SessionTableFull, None),
            OpenError::HalfOpenFull => OpenOutcome::Refused(DropReason::HalfOpenFull, None),
            OpenError::ReplyTaken | OpenError::ClassFull => {
                OpenOutcome::Refused(DropReason::NoFreePort, None)
            }
            OpenError::Contended | OpenError::Removed => OpenOutcome::Contended,
        }
    }
}

/// The flow key of the backend's replies in a new session. Returns `None` for full NAT, where the key also depends on
/// the choice of a local port.
pub(super) fn fixed_reply_key(
    mode: ForwardingMode,
    key: &FlowKey,
    (backend, port): (Addr, u16),
) -> Option<FlowKey> {
    match mode {
        ForwardingMode::FullNat => None,
        ForwardingMode::Dnat => Some(FlowKey {
            src: backend,
            dst: key.src,
            src_port: port,
            dst_port: key.src_port,
            protocol: key.protocol,
        }),
        ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel => Some(key.reversed()),
    }
}

impl Core {
    /// Replaces a session after the backend has accepted a new connection with the same addresses and ports. The
    /// director learns of the new connection from the backend's SYN-ACK. With direct server return, replies bypass the
    /// director, so it learns from the client's next segment.
    #[cold]
    pub(in crate::core) fn reopen_for_port_reuse(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        (slot, side): (Slot, Side),
    ) -> Verdict {
        let stamp = self.config.unix_ms_at_zero.wrapping_add(ctx.now_ms);
        let next = if side == Side::Client { segment.seq } else { segment.ack };
        let isn = next.wrapping_sub(1);
        let session = self.table.session(slot);
        let to = (session.backend(), session.mode());
        match self.table.reopen(slot, to, isn, stamp, ctx.now_ms) {
            Ok(slot) => {
                self.counters.add(Count::SessionsOpenedTcp, 1);
                self.counters.add(Count::SessionsReplaced, 1);
                self.replaced = self.replaced.wrapping_add(1);
                self.note_if_overbooked(ctx, slot);
                self.cache.insert(key, slot, side);
                self.commit_session(ctx, frame, key, slot, true)
                    .unwrap_or_else(|| self.process_known(ctx, frame, key, meta, (slot, side)))
            }
            Err(OpenError::Full) => self.drop(DropReason::SessionTableFull),
            Err(OpenError::HalfOpenFull | OpenError::ClassFull) => {
                self.drop(DropReason::HalfOpenFull)
            }
            Err(_) => {
                self.counters.add(Count::ContendedLookups, 1);
                self.park(ctx, frame, key)
            }
        }
    }

    /// Opens a UDP session for a datagram and forwards the datagram.
    pub(in crate::core) fn open_udp(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        listener: &ListenerEntry,
    ) -> Verdict {
        self.open(ctx, frame, key, meta, &Segment::default(), listener, None)
    }

    /// Checks that a packet may open a session. Returns `None` if it may, and otherwise the packet's verdict.
    pub(in crate::core) fn check_first_packet(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
    ) -> Option<Verdict> {
        if !may_be_client(ctx.tables, &key.src) {
            return Some(self.drop(DropReason::BadSource));
        }
        // Forwarding adjusts the checksum incrementally, so a wrong checksum stays wrong and the backend would discard
        // the packet anyway.
        if !frame_ok(frame.packet()) {
            return Some(self.drop(DropReason::TransportChecksum));
        }
        // A packet whose TTL has run out cannot be forwarded. Open no session for it, because the session would hold a
        // table slot and a port until the handshake timed out.
        if meta.ttl <= 1 {
            return Some(self.send_icmp_error(ctx, frame, key, IcmpError::TtlExceeded));
        }
        None
    }

    #[allow(clippy::too_many_arguments)] // all arguments describe one packet
    pub(in crate::core) fn open(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        listener: &ListenerEntry,
        replaces: Option<Slot>,
    ) -> Verdict {
        if let Some(verdict) = self.check_first_packet(ctx, frame, key, meta) {
            return verdict;
        }
        if let Some(verdict) = self.forward_hashed_syn(ctx, frame, (key, meta, segment), listener) {
            return verdict;
        }
        let cookie = self.cookie_to_open(ctx, (meta, segment), replaces);
        if meta.opens()
            && cookie.is_none()
            && let Some(verdict) =
                self.defend_against_syn(ctx, frame, (key, meta, segment), listener)
        {
            return verdict;
        }
        if self.hold_syn(ctx, frame, key, listener, replaces) {
            return Verdict::Parked;
        }
        if listener.has_limits
            && let Some(reason) = self.limit_reached(ctx, listener, &key.src, replaces)
        {
            return self.refuse(ctx, frame, key, listener, (reason, None));
        }
        let named = Method::by_server_id(ctx.tables, listener, key, frame.packet());
        // A backend with weight 0 still serves the clients that are bound to it.
        if !listener.has_backend() && listener.affinity.is_none() && named.is_none() {
            return self.refuse(ctx, frame, key, listener, (DropReason::NoBackend, None));
        }
        match named
            .map_or_else(|| self.place(ctx, frame, (key, segment), listener, replaces), Ok)
            .and_then(|method| self.check_reply_key(ctx, frame, key, listener, method))
        {
            Ok(method) => {
                let request = Request {
                    key,
                    segment,
                    listener,
                    replaces,
                    method,
                    refusals: Refusals::default(),
                    cookie,
                };
                self.open_placed(ctx, frame, meta, &request)
            }
            Err(verdict) => verdict,
        }
    }

    /// Opens the session and forwards its first packet.
    pub(super) fn open_placed(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        meta: &Meta,
        request: &Request<'_>,
    ) -> Verdict {
        let key = request.key;
        let replaces = request
            .replaces
            .is_some_and(|old| self.table.session(old).incarnation().isn == request.segment.seq);
        let (slot, held) = match self.allocate_session(ctx, request) {
            OpenOutcome::Opened(slot) => {
                self.note_opened(ctx, frame, request, slot);
                (slot, self.commit_session(ctx, frame, key, slot, replaces))
            }
            OpenOutcome::Exists(slot) => (slot, None),
            OpenOutcome::Contended => {
                self.counters.add(Count::ContendedLookups, 1);
                return self.park(ctx, frame, key);
            }
            OpenOutcome::Refused(reason, backend) => {
                return self.refuse(ctx, frame, key, request.listener, (reason, backend));
            }
        };
        if meta.opens() && request.listener.mode != ForwardingMode::FullNat {
            self.count_begun(request.listener);
        }
        if let Some(cookie) = request.cookie.filter(|_| meta.is_midstream()) {
            self.pending.remove(&(*key, cookie.delta));
            return self.await_backend(ctx, frame, key, slot, true);
        }
        held.unwrap_or_else(|| self.process_known(ctx, frame, key, meta, (slot, Side::Client)))
    }

    pub(super) fn note_opened(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        request: &Request<'_>,
        slot: Slot,
    ) {
        let Request { key, listener, .. } = *request;
        if listener.limits_backends {
            self.note_if_overbooked(ctx, slot);
        }
        let count = match key.protocol {
            Protocol::Tcp => Count::SessionsOpenedTcp,
            Protocol::Udp => Count::SessionsOpenedUdp,
        };
        self.counters.add(count, 1);
        if request.replaces.is_some() {
            self.counters.add(Count::SessionsReplaced, 1);
            self.replaced = self.replaced.wrapping_add(1);
        }
        self.record_choice(ctx, request, slot);
        if listener.has_limits && request.refusals.backends().is_empty() {
            let rates = (
                listener.options.max_new_connections,
                listener.options.max_new_connections_per_client,
            );
            self.table.load().charge(listener.id, &key.src, rates, ctx.now_ns);
        }
        if let Some(copies) = ctx.tables.syn_copies().filter(|_| listener.copies_syns()) {
            // Without a copy, the backend's reset is forwarded to the client.
            let _ = copies.keep(
                self.table.session(slot).incarnation().counter,
                request.refusals,
                if request.cookie.is_some() { &[] } else { frame.packet() },
            );
        }
        // UDP has no handshake, and many flows never get a reply.
        if key.protocol == Protocol::Udp && listener.affinity.is_some() {
            self.confirm_binding(ctx, slot);
        }
    }

    /// Counts a connection that cannot be opened, and drops or rejects its first packet.
    fn refuse(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        listener: &ListenerEntry,
        (reason, backend): (DropReason, Option<BackendId>),
    ) -> Verdict {
        if let Some(failure) = Failure::from_drop_reason(reason) {
            let counter_slots = self.table.counter_slots();
            counter_slots.count_failure(counter_slots.slot_for(listener.id, backend), failure);
        }
        let rejects =
            reason == DropReason::NoBackend && listener.options.no_backend == NoBackend::Reject;
        // A client that has acknowledged a cookie considers itself connected, and does not retransmit its SYN. If the
        // cookie is still in `pending`, drop the segment, because the director will prompt the client to try again.
        // Otherwise reset the client.
        if let Some(CookieOutcome::Granted(cookie)) = ctx.claim {
            let id = (*key, cookie.delta);
            if !rejects && self.pending.granted(&id).is_some() {
                return self.drop(reason);
            }
            self.pending.remove(&id);
            self.record_refusal(ctx, key, reason);
        } else if !rejects {
            if reason == DropReason::RateLimit && key.protocol == Protocol::Tcp {
                listener.flood.count_limited();
            }
            return self.drop(reason);
        }
        if key.protocol == Protocol::Udp {
            return self.send_icmp_error(ctx, frame, key, IcmpError::PortUnreachable);
        }
        if ctx.tables.reply_hop(key).and_then(|hop| local_reply::reset(frame, &hop)).is_none() {
            return self.drop(reason);
        }
        self.counters.add(Count::AnsweredRejected, 1);
        let counter_slots = self.table.counter_slots();
        counter_slots.count_reset(counter_slots.slot_for(listener.id, None), Sender::Director);
        Verdict::Transmit
    }

    /// Opens a session with a free combination of backend, local address and local port.
    pub(super) fn allocate_session(
        &mut self,
        ctx: &BatchContext<'_>,
        request: &Request<'_>,
    ) -> OpenOutcome {
        let Request { key, listener, .. } = *request;
        let tables = ctx.tables;
        let lips = tables.own_lips();
        let full_nat = listener.mode == ForwardingMode::FullNat;
        if full_nat && lips.is_empty() {
            return OpenOutcome::Refused(DropReason::NoLip, None);
        }
        let grant = tables.ports().grant(key.protocol);
        if full_nat && grant.usable == 0 {
            return OpenOutcome::Refused(DropReason::PortsUnknown, None);
        }
        let bucket = tables.bucket(key.protocol, &key.src, key.src_port);
        self.next_lip = self.next_lip.wrapping_add(1);
        // With persistence, all connections of a client prefer the same LIP, because some servers require them to come
        // from one address. Passive FTP is an example.
        let first_lip =
            listener.affinity.map_or(self.next_lip, |_| tables.source_hash(&key.src) as usize);
        let (mut refusal, mut refused_by) = (DropReason::NoRoute, None);
        let mut full_searches = 0;
        let mut tried = [None; BACKEND_TRIES];
        for attempt in 0..BACKEND_TRIES {
            let excluded = |id| {
                tried.contains(&Some(id))
                    || request.refusals.backends().contains(&id)
                    || tables.ends_sessions(listener.id, id, ctx.now_ms)
            };
            let chooser =
                Chooser { tables, load: self.table.load(), listener, key, excluded: &excluded };
            let backend = match chooser.choose(request.method) {
                Ok(backend) => backend,
                Err(reason) if attempt == 0 => return OpenOutcome::Refused(reason, None),
                Err(_) => break,
            };
            tried[attempt] = Some(backend.id);
            let backend_port = listener.backend_port(backend, key.dst_port);
            if ctx.tables.next_hops(&backend.addr).is_empty() {
                refused_by = refused_by.or(Some(backend.id));
                continue;
            }
            (refusal, refused_by) = (DropReason::NoFreePort, Some(backend.id));
            if let Some(reply) = fixed_reply_key(listener.mode, key, (backend.addr, backend_port)) {
                match self.try_open(ctx, request, backend.id, (reply, bucket), 0) {
                    Ok(slot) => return self.count_fallback(slot, attempt, 0),
                    Err(OpenError::ReplyTaken | OpenError::ClassFull) => continue,
                    Err(other) => return OpenOutcome::from_error(&other),
                }
            }
            for lip_attempt in 0..lips.len() {
                let index = first_lip.wrapping_add(lip_attempt) % lips.len();
                let Some(lip) = lips.get(index) else { continue };
                if lip.is_v4() != backend.addr.is_v4() {
                    continue;
                }
                let class = FlowKey {
                    src: backend.addr,
                    dst: *lip,
                    src_port: backend_port,
                    dst_port: bucket.index() as u16,
                    protocol: key.protocol,
                };
                match self.open_in_class(
                    ctx,
                    request,
                    (backend.id, class),
                    grant,
                    &mut full_searches,
                ) {
                    Ok(slot) => return self.count_fallback(slot, attempt, lip_attempt),
                    Err(OpenError::ReplyTaken | OpenError::ClassFull) => {}
                    Err(other) => return OpenOutcome::from_error(&other),
                }
            }
        }
        OpenOutcome::Refused(refusal, refused_by)
    }

    /// Opens a session on the next port that is free, or that a finished session yields. `class` is a reply key with
    /// the bucket in place of the local port.
    fn open_in_class(
        &mut self,
        ctx: &BatchContext<'_>,
        request: &Request<'_>,
        (backend, class): (BackendId, FlowKey),
        grant: PortGrant,
        full_searches: &mut usize,
    ) -> Result<Slot, OpenError> {
        let (ports, bucket) = (ctx.tables.ports(), Bucket::of_local_port(class.dst_port));
        let half = grant.class_ports() / 2;
        let is_crowded = self.table.class_used(&class) >= half;
        if is_crowded {
            ports.note_load(class.protocol, self.table.class_live(&class));
        }
        for (tried, candidate) in ports.candidates(grant, &class, ctx.now_ms).enumerate() {
            if tried == PORT_TRIES {
                if self.table.class_live(&class) >= CLASS_PORTS
                    || *full_searches == MAX_FULL_SEARCHES
                {
                    break;
                }
                *full_searches += 1;
            }
            let reply = FlowKey { dst_port: candidate.port(), ..class };
            let mut min_stamp = 0;
            if is_crowded {
                let upcoming = FlowKey { dst_port: candidate.upcoming_port(), ..class };
                self.table.prepare_port(&upcoming);
                let is_urgent = tried >= (PORT_TRIES / 2).min(half as usize);
                if let Some(stamp) = self.table.yield_port(&reply, is_urgent) {
                    self.replaced = self.replaced.wrapping_add(1);
                    min_stamp = stamp.saturating_add(1);
                }
            }
            match self.try_open(ctx, request, backend, (reply, bucket), min_stamp) {
                Err(OpenError::ReplyTaken) => {}
                outcome => return outcome,
            }
        }
        Err(OpenError::ReplyTaken)
    }

    fn count_fallback(&mut self, slot: Slot, attempt: usize, lip_attempt: usize) -> OpenOutcome {
        if attempt > 0 {
            self.counters.add(Count::OpenedNextBackend, 1);
        } else if lip_attempt > 0 {
            self.counters.add(Count::OpenedNextLip, 1);
        }
        OpenOutcome::Opened(slot)
    }

    #[inline]
    fn try_open(
        &self,
        ctx: &BatchContext<'_>,
        request: &Request<'_>,
        backend: BackendId,
        (reply, bucket): (FlowKey, Bucket),
        min_stamp: u64,
    ) -> Result<Slot, OpenError> {
        let Request { key, segment, listener, replaces, .. } = *request;
        let stamp = self.config.unix_ms_at_zero.wrapping_add(ctx.now_ms).max(min_stamp);
        if let Some(old) = replaces
            && listener.mode != ForwardingMode::FullNat
            && self.table.session(old).reply() == reply
        {
            let to = (backend, listener.mode);
            return self.table.reopen(old, to, segment.seq, stamp, ctx.now_ms);
        }
        let new = NewSession {
            key: *key,
            reply,
            listener: listener.id,
            backend,
            mode: listener.mode,
            bucket,
            idle_timeout_ms: listener.idle_timeout_ms,
            replicate_after: listener.replicate_after,
            stamp,
            isn: segment.seq,
            flags: opening_flags(listener),
            seq_end: segment.seq.wrapping_add(segment.len),
            ack: segment.ack,
            replaces,
            cookie: request.cookie,
        };
        self.table.open(new, ctx.now_ms)
    }
}
