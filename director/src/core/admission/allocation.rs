//! Finds a free combination of backend, local address and local port for a new session.
//!
//! The local ports of a LIP are divided into port classes. A hash of the client's address, port and protocol selects a
//! session's class.
//!
//! A director opens sessions only from its own LIPs, because only a LIP's director knows which of its ports young
//! sessions use. Passive FTP needs the same LIP for all of a client's connections, even if they reach different
//! directors. But if a director borrowed a LIP, the LIP's director would receive the backend's replies, so every
//! handshake would be split between two directors.

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::ForwardingMode;

use super::Admission;
use super::choice::Chooser;
use super::open_session::Request;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::drop_reason::DropReason;
use crate::fast_lane::requests::is_request_port;
use crate::session::{OpenError, Slot};
use crate::tables::{BackendEntry, CLASS_PORTS, ListenerEntry, PORT_TRIES, PortGrant};

/// The maximum number of backends tried for one new session.
pub(super) const BACKEND_TRIES: usize = 3;

/// The maximum number of port classes searched exhaustively for one packet. Such searches are rare, because ports are
/// tried in rotation, so the allocator reaches a given run of used ports only once per pass through the class.
const MAX_FULL_SEARCHES: usize = 2;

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
    listener: &ListenerEntry,
    key: &FlowKey,
    backend: &BackendEntry,
) -> Option<FlowKey> {
    match listener.mode {
        ForwardingMode::FullNat => None,
        ForwardingMode::Dnat => Some(FlowKey {
            src: backend.addr,
            dst: key.src,
            src_port: listener.backend_port(backend, key.dst_port),
            dst_port: key.src_port,
            protocol: key.protocol,
        }),
        ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel => Some(key.reversed()),
    }
}

impl Admission {
    /// Opens a session with a free combination of backend, local address and local port.
    pub(super) fn allocate_session(&mut self, ctx: &Context, request: &Request<'_>) -> OpenOutcome {
        let Request { key, listener, .. } = *request;
        let tables = ctx.tables;
        let full_nat = listener.mode == ForwardingMode::FullNat;
        if full_nat && tables.own_lips().is_empty() {
            return OpenOutcome::Refused(DropReason::NoLip, None);
        }
        let grant = tables.ports().grant(key.protocol);
        if full_nat && grant.usable == 0 {
            return OpenOutcome::Refused(DropReason::PortsUnknown, None);
        }
        self.next_lip = self.next_lip.wrapping_add(1);
        // With persistence, all connections of a client prefer the same LIP, because some servers require them to come
        // from one address. Passive FTP is an example.
        let first_lip =
            listener.affinity.map_or(self.next_lip, |_| tables.source_hash(&key.src) as usize);
        let bucket = tables.bucket(key.protocol, &key.src, key.src_port);
        Search { ctx, request, bucket, grant, first_lip, full_searches: 0 }.try_backends()
    }
}

/// The search for one session's backend, LIP and port.
struct Search<'s> {
    ctx: &'s Context<'s>,
    request: &'s Request<'s>,
    bucket: Bucket,
    grant: PortGrant,
    first_lip: usize,
    /// The number of port classes that were searched exhaustively.
    full_searches: usize,
}

impl Search<'_> {
    fn try_backends(&mut self) -> OpenOutcome {
        let Search { ctx, request, .. } = *self;
        let mut refusal = DropReason::NoRoute;
        let mut refused_by = None;
        let mut tried = [None; BACKEND_TRIES];
        for attempt in 0..BACKEND_TRIES {
            let excluded = |id| {
                tried.contains(&Some(id))
                    || request.refusals.backends().contains(&id)
                    || ctx.tables.is_dead(id)
                    || ctx.tables.ends_sessions(request.listener.id, id, ctx.now_ms)
            };
            let chooser =
                Chooser { excluded: &excluded, ..Chooser::new(ctx, request.listener, request.key) };
            let backend = match chooser.choose(request.method) {
                Ok(backend) => backend,
                Err(reason) if attempt == 0 => return OpenOutcome::Refused(reason, None),
                Err(_) => break,
            };
            tried[attempt] = Some(backend.id);
            if ctx.tables.routes().next_hops(&backend.addr).is_empty() {
                refused_by = refused_by.or(Some(backend.id));
                continue;
            }
            refusal = DropReason::NoFreePort;
            refused_by = Some(backend.id);
            match self.try_lips(backend) {
                Ok((slot, lip_attempt)) => {
                    if attempt > 0 {
                        ctx.count(Count::OpenedNextBackend);
                    } else if lip_attempt > 0 {
                        ctx.count(Count::OpenedNextLip);
                    }
                    return OpenOutcome::Opened(slot);
                }
                Err(OpenError::ReplyTaken | OpenError::ClassFull) => {}
                Err(other) => return OpenOutcome::from_error(&other),
            }
        }
        OpenOutcome::Refused(refusal, refused_by)
    }

    /// Opens a session with one backend. Also returns the number of LIPs that were passed over.
    fn try_lips(&mut self, backend: &BackendEntry) -> Result<(Slot, usize), OpenError> {
        let Request { key, listener, .. } = *self.request;
        if let Some(reply) = fixed_reply_key(listener, key, backend) {
            return Ok((self.try_open(backend.id, reply, 0)?, 0));
        }
        let lips = self.ctx.tables.own_lips();
        for attempt in 0..lips.len() {
            let lip = lips.get(self.first_lip.wrapping_add(attempt) % lips.len());
            let Some(lip) = lip.filter(|lip| lip.is_v4() == backend.addr.is_v4()) else { continue };
            let class = FlowKey {
                src: backend.addr,
                dst: *lip,
                src_port: listener.backend_port(backend, key.dst_port),
                dst_port: self.bucket.index() as u16,
                protocol: key.protocol,
            };
            match self.try_ports(backend.id, class) {
                Err(OpenError::ReplyTaken | OpenError::ClassFull) => {}
                outcome => return Ok((outcome?, attempt)),
            }
        }
        Err(OpenError::ReplyTaken)
    }

    /// Opens a session on the next port that is free, or that a finished session yields. `class` is a reply key with
    /// the bucket in place of the local port.
    fn try_ports(&mut self, backend: BackendId, class: FlowKey) -> Result<Slot, OpenError> {
        let ctx = self.ctx;
        let ports = ctx.tables.ports();
        // Request ports are half of each class.
        let shares_class =
            ctx.requests().is_some_and(|requests| requests.reserves_ports_of(&class));
        let share = if shares_class { 2 } else { 1 };
        let half = self.grant.class_ports() / share / 2;
        let is_crowded = ctx.sessions.room().class_used(&class) >= half;
        if is_crowded {
            ports.note_load(class.protocol, ctx.sessions.room().class_live(&class) * share);
        }
        let candidates = ports.candidates(self.grant, &class, ctx.now_ms);
        let candidates = candidates.filter(|c| !(shares_class && is_request_port(c.port())));
        for (tried, candidate) in candidates.enumerate() {
            if tried == PORT_TRIES {
                if ctx.sessions.room().class_live(&class) >= CLASS_PORTS / share
                    || self.full_searches == MAX_FULL_SEARCHES
                {
                    break;
                }
                self.full_searches += 1;
            }
            let reply = FlowKey { dst_port: candidate.port(), ..class };
            let mut min_stamp = 0;
            if is_crowded {
                let upcoming = FlowKey { dst_port: candidate.upcoming_port(), ..class };
                ctx.sessions.room().prepare_port(&upcoming);
                let is_urgent = tried >= (PORT_TRIES / 2).min(half as usize);
                if let Some(stamp) = ctx.sessions.room().yield_port(&reply, is_urgent) {
                    ctx.note_replacement();
                    min_stamp = stamp.saturating_add(1);
                }
            }
            match self.try_open(backend, reply, min_stamp) {
                Err(OpenError::ReplyTaken) => {}
                outcome => return outcome,
            }
        }
        Err(OpenError::ReplyTaken)
    }

    #[inline]
    fn try_open(
        &self,
        backend: BackendId,
        reply: FlowKey,
        min_stamp: u64,
    ) -> Result<Slot, OpenError> {
        let ctx = self.ctx;
        let Request { segment, listener, replaces, .. } = *self.request;
        let stamp = ctx.unix_ms.max(min_stamp);
        if let Some(old) = replaces
            && listener.mode != ForwardingMode::FullNat
            && ctx.session(old).reply() == reply
        {
            return ctx.sessions.opener().reopen(
                old,
                backend,
                listener.mode,
                segment.seq,
                stamp,
                ctx.now_ms,
            );
        }
        ctx.sessions
            .opener()
            .open(self.request.new_session(backend, reply, self.bucket, stamp), ctx.now_ms)
    }
}
