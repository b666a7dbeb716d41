//! Applies `udp-replies`: ends a flow when no reply is outstanding, and schedules the socket's next datagram again.
//!
//! An ended flow is a closed session, which still forwards late replies and their fragments. A socket's successive flows
//! use the same local port. Otherwise a busy socket would fill its port class with closed sessions.

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::SessionFlags;

use super::choice::{Chooser, Method, hash};
use super::open_session::{Request, fixed_reply_key};
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Meta, Segment};
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::session::{NewSession, Side, Slot};
use crate::tables::{BackendEntry, Refusals, block_of};

/// After this many milliseconds, a flow without replies no longer waits for a datagram's last fragment.
const LAST_FRAGMENT_MS: u64 = 1_000;

impl Core {
    /// The `udp-replies` of a session's listener.
    #[inline]
    pub(in crate::core) fn udp_replies(
        &self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        slot: Slot,
    ) -> Option<u8> {
        if key.protocol != Protocol::Udp {
            return None;
        }
        let session = self.table.session(slot);
        ctx.tables.listener_by_id(session.listener())?.udp_replies(session.key().dst_port)
    }

    /// Counts a forwarded datagram or first fragment.
    pub(in crate::core) fn count_datagram(
        &mut self,
        ctx: &BatchContext<'_>,
        (slot, side): (Slot, Side),
        replies: u8,
        is_fragment: bool,
    ) {
        let session = self.table.session(slot);
        let ends = match (side, replies) {
            // The flow must last until the last fragment, so that all fragments reach one backend.
            (Side::Client, 0) => {
                session.add_awaited(is_fragment.into()) == Some(0)
                    || !is_fragment && session.age_ms(ctx.now_ms) >= LAST_FRAGMENT_MS
            }
            (Side::Backend, 0) => false,
            (Side::Client, _) => session.add_awaited(replies.into()) == Some(0),
            (Side::Backend, _) => session.add_awaited(-1) == Some(0),
        };
        if ends {
            self.end_flow(slot);
        }
    }

    /// Counts the forwarded last fragment of a client's datagram.
    pub(in crate::core) fn count_last_fragment(
        &mut self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        slot: Slot,
    ) {
        let session = self.table.session(slot);
        if self.udp_replies(ctx, key, slot) == Some(0)
            && (session.add_awaited(-1) == Some(0)
                || session.age_ms(ctx.now_ms) >= LAST_FRAGMENT_MS)
        {
            self.end_flow(slot);
        }
    }

    fn end_flow(&mut self, slot: Slot) {
        self.table.session(slot).end_flow();
        // The same packet may have opened or established the flow, which queues a registration too.
        if self.young.last() != Some(&slot) {
            self.queue_registration(slot);
        }
    }

    /// Opens a session for a datagram whose socket's previous flow has ended.
    pub(in crate::core) fn open_next_flow(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta, segment): (&FlowKey, &Meta, &Segment),
        ended: Slot,
    ) -> Verdict {
        let tables = ctx.tables;
        let Some(listener) = tables.listener(&key.dst, key.dst_port, key.protocol) else {
            return self.drop(DropReason::NoListener);
        };
        if listener.has_limits && self.limit_reached(ctx, listener, &key.src, None).is_some() {
            // Refuse the datagram in the usual way.
            return self.open(ctx, frame, key, meta, segment, listener, Some(ended));
        }
        if let Some(verdict) = self.check_first_packet(ctx, frame, key, meta) {
            return verdict;
        }
        let method = match Method::by_server_id(tables, listener, key, frame.packet())
            .map_or_else(|| self.place(ctx, frame, (key, segment), listener, None), Ok)
            .and_then(|method| self.check_reply_key(ctx, frame, key, listener, method))
        {
            Ok(method) => method,
            Err(verdict) => return verdict,
        };
        let excluded = |id| {
            tables.ends_sessions(listener.id, id, ctx.now_ms)
                || tables
                    .backend(id)
                    .is_none_or(|backend| tables.next_hops(&backend.addr).is_empty())
        };
        let chooser =
            Chooser { tables, load: self.table.load(), listener, key, excluded: &excluded };
        let Ok(backend) = chooser.choose(method) else {
            return self.open(ctx, frame, key, meta, segment, listener, Some(ended));
        };
        if !self.table.session(ended).detach_flow() {
            self.counters.add(Count::ContendedLookups, 1);
            return self.park(ctx, frame, key);
        }
        self.replaced = self.replaced.wrapping_add(1);
        let request = Request {
            key,
            segment,
            listener,
            replaces: None,
            method,
            refusals: Refusals::default(),
            cookie: None,
        };
        if let Some(slot) = self.open_on_same_port(ctx, &request, backend, ended) {
            self.note_opened(ctx, frame, &request, slot);
            self.queue_registration(slot);
            return self.process_known(ctx, frame, key, meta, (slot, Side::Client));
        }
        let method = Method::Bound(backend.id, hash(tables, listener, key));
        self.open_placed(ctx, frame, meta, &Request { method, ..request })
    }

    /// Opens a session whose backend sees the same source address and port as the ended flow's backend did.
    fn open_on_same_port(
        &self,
        ctx: &BatchContext<'_>,
        &Request { key, listener, .. }: &Request<'_>,
        backend: &BackendEntry,
        ended: Slot,
    ) -> Option<Slot> {
        let (ended, port) =
            (self.table.session(ended), listener.backend_port(backend, key.dst_port));
        let reply = fixed_reply_key(listener.mode, key, (backend.addr, port)).or_else(|| {
            let old = ended.reply();
            let may_allocate = ended.is_from_this_process()
                && ctx.tables.own_lips().contains(&old.dst)
                && old.dst.is_v4() == backend.addr.is_v4()
                && ctx.tables.ports().grant(key.protocol).usable & block_of(old.dst_port) != 0;
            may_allocate.then_some(FlowKey { src: backend.addr, src_port: port, ..old })
        })?;
        self.table.free_earlier_flow(key, &reply);
        let new = NewSession {
            key: *key,
            reply,
            listener: listener.id,
            backend: backend.id,
            mode: listener.mode,
            bucket: ended.bucket(),
            idle_timeout_ms: listener.idle_timeout_ms,
            replicate_after: listener.replicate_after,
            stamp: self
                .config
                .unix_ms_at_zero
                .wrapping_add(ctx.now_ms)
                .max(ended.incarnation().stamp),
            isn: 0,
            flags: SessionFlags::CLIENT_OPENED,
            seq_end: 0,
            ack: 0,
            replaces: None,
            cookie: None,
        };
        self.table.open(new, ctx.now_ms).ok()
    }
}
