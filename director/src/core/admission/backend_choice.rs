//! Coordinates the choice of a new session's backend with the other directors, in the cases in which they must agree.
//!
//! Three cases need a round trip to other directors, during which the packet waits:
//!
//! - **A SYN without full NAT**, if the listener's choice is not a pure hash. A retransmitted SYN may reach another
//!   director, and the two backends would then both answer from the same address and port. So the director first
//!   queries whether a session for that SYN exists. With full NAT, duplicates are resolved afterwards instead.
//! - **A client without a persistence binding.** Its simultaneous connections may reach several directors. Each sends a
//!   *claim* to the one director that arbitrates for this client, and the first claim wins.
//! - **A `dnat` flow of a shard that this director does not store.** The client may use the same port for another VIP
//!   with the same backend, and the backend could not distinguish the two flows.
//!
//! If no query is possible or no answer arrives, a hash decides, so that the directors still agree.
//!
//! Without full NAT, a session that replaces a replicated session keeps the old session's backend. Other directors may
//! still have the old record, and would forward the new connection's segments to that backend.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionRecord};

use super::choice::{Chooser, Method, hash};
use super::open_session::fixed_reply_key;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::Segment;
use crate::core::recovery::kinds::{MissKind, Priority};
use crate::core::recovery::miss::{ClaimResult, MissAnswer, MissQuery, Resolution};
use crate::core::recovery::waiting_release::Placed;
use crate::core::{BatchContext, Core};
use crate::load::Counted;
use crate::persistence::{BindingClaim, Locked};
use crate::session::Slot;
use crate::tables::{Affinity, BackendEntry, Bound, ListenerEntry};

/// Whether an established session of age `age_ms` has reached the listener's `replicate-after`.
fn is_replicated_at(listener: &ListenerEntry, age_ms: u64) -> bool {
    matches!(listener.replicate_after, ReplicateAfter::Millis(ms) if age_ms >= u64::from(ms))
}

impl Core {
    /// Returns the method for choosing the session's backend, or the packet's verdict if the packet has to wait.
    pub(super) fn place(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        (key, segment): (&FlowKey, &Segment),
        listener: &ListenerEntry,
        replaces: Option<Slot>,
    ) -> Result<Method, Verdict> {
        if let Some(affinity) = listener.affinity {
            return match self.place_persistent(ctx, frame, key, listener, affinity) {
                Ok(method) => method.ok_or(Verdict::Parked),
                Err(Locked) => {
                    self.counters.add(Count::ContendedLookups, 1);
                    Err(self.park(ctx, frame, key))
                }
            };
        }
        let must_agree = key.protocol == Protocol::Tcp && listener.mode != ForwardingMode::FullNat;
        if let Some(Placed::On(backend)) = ctx.placed() {
            return Ok(Method::Bound(backend, hash(ctx.tables, listener, key)));
        }
        // A change of the scheduler or of a weight also changes the result of a hash.
        let may_differ = listener.choice_varies || ctx.now_ms < self.reconfigured_until_ms;
        if !(must_agree && may_differ) {
            return Ok(Method::of(ctx.tables, listener, key));
        }
        let kept = replaces
            .and_then(|old| self.backend_to_keep(ctx, listener, old))
            .map(|backend| Method::Bound(backend, hash(ctx.tables, listener, key)));
        if ctx.placed() == Some(Placed::Answered) {
            return Ok(kept.unwrap_or_else(|| Method::of(ctx.tables, listener, key)));
        }
        let known = replaces.map(|old| self.table.session(old).incarnation());
        let query = MissQuery { known, ..MissQuery::new(*key, MissKind::Syn(segment.seq)) };
        if ctx.placed().is_some()
            || !self.may_query(ctx, key)
            || self.query(ctx, frame, (key, query)).is_err()
        {
            self.counters.add(Count::PlacedUnqueried, 1);
            return Ok(kept.unwrap_or_else(|| Method::hashed(ctx.tables, listener, key)));
        }
        Err(Verdict::Parked)
    }

    /// Checks whether a new `dnat` flow needs a query. If a query starts, holds the flow's first packet. If none is
    /// needed, returns `method` unchanged. The query is needed if the flow's reply key might already belong to a
    /// replicated session that this director does not store.
    pub(super) fn check_reply_key(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        listener: &ListenerEntry,
        method: Method,
    ) -> Result<Method, Verdict> {
        if listener.mode != ForwardingMode::Dnat
            || listener.replicate_after == ReplicateAfter::Never
            || matches!(ctx.placed(), Some(Placed::On(_)))
            || self.stores_shard_of(ctx, key)
        {
            return Ok(method);
        }
        let tables = ctx.tables;
        let reply_key = |backend: &BackendEntry| {
            let port = listener.backend_port(backend, key.dst_port);
            fixed_reply_key(listener.mode, key, (backend.addr, port))
        };
        // Skip the query if a backend's reply can belong to only one VIP and port, because reply keys then cannot
        // collide. This test can use any backend. Pick the backend by hash, because calling the scheduler would advance
        // the round-robin position.
        let sample = self.hashed_backend(ctx, listener, key).and_then(reply_key);
        if sample.is_some_and(|reply| tables.dnat_request(&reply).is_some())
            || !self.may_query(ctx, key)
        {
            return Ok(method);
        }
        let chooser =
            Chooser { tables, load: self.table.load(), listener, key, excluded: &|_| false };
        let Ok(backend) = chooser.choose(method) else { return Ok(method) };
        if let Some(reply) = reply_key(backend)
            && let query = MissQuery::new(reply, MissKind::ReplyKey(backend.id))
            && self.query(ctx, frame, (key, query)).is_ok()
        {
            return Err(Verdict::Parked);
        }
        Ok(Method::Bound(backend.id, hash(tables, listener, key)))
    }

    /// Installs `record` if its session is replicated in a shard that this director does not store. The record is the
    /// result of a query, and belongs to a different connection than the waiting packet. This director then handles the
    /// packet in the same way as a director that stores the shard.
    fn learn_if_replicated(&self, ctx: &BatchContext<'_>, record: &SessionRecord) {
        let listener = ctx.tables.listener_by_id(record.listener);
        if !self.stores_shard_of(ctx, &record.key)
            && record.flags.established()
            && listener
                .is_some_and(|listener| is_replicated_at(listener, record.created_age_ms.into()))
        {
            self.table.learn(record, ctx.now_ms);
        }
    }

    /// The backend of the replaced session `old`, if the new session should use that backend too.
    ///
    /// A partitioned director may still consider the old session open. With direct server return, that director cannot
    /// probe the backend, so it forwards the new connection's segments to the old backend. The old backend would reset
    /// the client, unless it also serves the new connection. With `dnat`, an earlier copy of the SYN may already have
    /// been forwarded to the old backend.
    #[cold]
    fn backend_to_keep(
        &self,
        ctx: &BatchContext<'_>,
        listener: &ListenerEntry,
        old: Slot,
    ) -> Option<BackendId> {
        let session = self.table.session(old);
        // If this director does not store the shard, its record came from a peer and does not show whether the session
        // is replicated. Infer that from the session's age.
        let may_be_replicated = session.replicated()
            || !self.stores_shard_of(ctx, &session.key())
                && is_replicated_at(listener, session.age_ms(ctx.now_ms));
        if session.mode() == ForwardingMode::FullNat
            || !(may_be_replicated || session.had_foreign_syn())
        {
            return None;
        }
        let id = session.backend();
        let eligible = listener.schedule()?.eligible();
        let is_eligible = eligible.binary_search_by_key(&id, |(backend, _)| *backend).is_ok();
        let has_room = |limit: u32| self.table.load().backend_sessions(id, Counted::Open) < limit;
        (is_eligible && ctx.tables.backend(id)?.max_connections.is_none_or(has_room)).then_some(id)
    }

    /// Returns `None` if the packet waits for the answer to a claim.
    fn place_persistent(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        listener: &ListenerEntry,
        affinity: Affinity,
    ) -> Result<Option<Method>, Locked> {
        let (tables, client, hash) =
            (ctx.tables, affinity.key(&key.src), hash(ctx.tables, listener, key));
        let Some(bindings) = tables.bindings() else { return Ok(Some(Method::Hash(hash))) };
        let resolve = |backend| tables.resolve_binding(listener, backend);
        match bindings.try_get(&client, ctx.now_ms)?.map(|binding| resolve(binding.backend)) {
            Some(Bound::To(backend)) => {
                self.counters.add(Count::PersistenceHits, u64::from(ctx.placed().is_none()));
                return Ok(Some(Method::Bound(backend, hash)));
            }
            Some(Bound::Elsewhere) => return Ok(Some(Method::Hash(hash))),
            Some(Bound::Released) | None => {}
        }
        let choose = |core: &Core, method| {
            let chooser =
                Chooser { tables, load: core.table.load(), listener, key, excluded: &|_| false };
            chooser.choose(method).ok().map(|backend| backend.id)
        };
        if ctx.placed().is_none()
            && listener.has_backend()
            && self.may_query(ctx, key)
            && let Some(proposal) = choose(self, Method::of(tables, listener, key))
            && let query = MissQuery::new(*key, MissKind::Claim(proposal))
            && self.query(ctx, frame, (key, query)).is_ok()
        {
            return Ok(None);
        }
        let Some(backend) = choose(self, Method::Hash(hash)) else {
            return Ok(Some(Method::Hash(hash)));
        };
        self.counters.add(Count::PlacedUnqueried, 1);
        let claim = BindingClaim {
            key: client,
            backend,
            stamp: self.config.unix_ms_at_zero.wrapping_add(ctx.now_ms),
        };
        let granted =
            bindings.try_claim(&claim, ctx.now_ms, |bound| resolve(bound) != Bound::Released)?;
        Ok(Some(match granted.map(|binding| resolve(binding.backend)) {
            Some(Bound::To(backend)) => Method::Bound(backend, hash),
            _ => Method::Hash(hash),
        }))
    }

    /// Whether a packet may wait for the choice of its backend.
    fn may_query(&self, ctx: &BatchContext<'_>, key: &FlowKey) -> bool {
        match self.room.get(key) {
            Some(flow) => flow.query.kind.is_placement(),
            None => self.limiter.check(ctx, &self.room, key, Priority::Optional).is_ok(),
        }
    }

    /// Converts a query's result into an outcome for the packets that are waiting for a backend to be chosen.
    pub(in crate::core) fn backend_choice(
        &mut self,
        ctx: &BatchContext<'_>,
        kind: MissKind,
        result: &Resolution,
    ) -> Placed {
        let (count, placed) = match result {
            // A session with another initial sequence number belongs to an earlier connection from the same port.
            Resolution::Lookup(MissAnswer::Found { record, .. })
                if kind == MissKind::Syn(record.incarnation.isn) =>
            {
                let is_settled =
                    self.table.learn(record, ctx.now_ms) || ctx.tables.is_dead(record.backend);
                (
                    Count::AnswersFound,
                    if is_settled { Placed::Answered } else { Placed::On(record.backend) },
                )
            }
            Resolution::Lookup(MissAnswer::Found { record, .. }) => {
                self.learn_if_replicated(ctx, record);
                (Count::AnswersDenied, Placed::Answered)
            }
            Resolution::Lookup(MissAnswer::Denied { .. })
            | Resolution::Claim(_, ClaimResult::Granted) => {
                (Count::AnswersDenied, Placed::Answered)
            }
            _ => (Count::AnswersUnknown, Placed::Unanswered),
        };
        self.counters.add(count, 1);
        if let MissKind::ReplyKey(backend) = kind { Placed::On(backend) } else { placed }
    }

    /// Reports that a session confirms its client's binding, if the listener has persistence.
    #[cold]
    pub(in crate::core) fn confirm_binding(&mut self, ctx: &BatchContext<'_>, slot: Slot) {
        let stamp = self.config.unix_ms_at_zero.wrapping_add(ctx.now_ms);
        if !self.table.session(slot).queue_confirmation(ctx.tables, stamp) {
            self.counters.add(Count::PersistenceUsesDropped, 1);
        }
    }
}
