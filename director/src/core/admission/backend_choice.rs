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
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionRecord};

use super::Admission;
use super::allocation::fixed_reply_key;
use super::choice::{Chooser, Method, hash};
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::Packet;
use crate::core::packet::frame::Verdict;
use crate::core::query::kinds::{MissKind, Priority};
use crate::core::query::miss::{ClaimResult, MissAnswer, MissQuery, Resolution};
use crate::core::query::outcome::Placed;
use crate::core::waiting::Waiting;
use crate::load::Counted;
use crate::persistence::{BindingClaim, Locked};
use crate::session::{Session, Slot, resolve_client};
use crate::tables::{Affinity, Bound, ListenerEntry};

/// Whether an established session of age `age_ms` has reached the listener's `replicate-after`.
fn is_replicated_at(listener: &ListenerEntry, age_ms: u64) -> bool {
    matches!(listener.replicate_after, ReplicateAfter::Millis(ms) if age_ms >= u64::from(ms))
}

impl Admission {
    /// Returns the method for choosing the session's backend, or the packet's verdict if the packet has to wait. `named`
    /// is the method of a packet that names its backend.
    pub(super) fn choose_method(
        &self,
        ctx: &Context,
        waiting: &mut Waiting,
        packet: &Packet,
        listener: &ListenerEntry,
        named: Option<Method>,
        replaces: Option<Slot>,
    ) -> Result<Method, Verdict> {
        let method = match (named, listener.affinity) {
            (Some(method), _) => method,
            (None, None) => {
                self.place(ctx, waiting, packet, listener, replaces).ok_or(Verdict::Parked)?
            }
            (None, Some(affinity)) => {
                match place_persistent(ctx, waiting, packet, listener, affinity, replaces) {
                    Ok(method) => method.ok_or(Verdict::Parked)?,
                    Err(Locked) => return Err(waiting.await_lock(ctx, packet)),
                }
            }
        };
        check_reply_key(ctx, waiting, packet, listener, method).ok_or(Verdict::Parked)
    }

    /// Returns the method for a listener without persistence, or `None` if the packet waits for a query.
    fn place(
        &self,
        ctx: &Context,
        waiting: &mut Waiting,
        packet: &Packet,
        listener: &ListenerEntry,
        replaces: Option<Slot>,
    ) -> Option<Method> {
        let key = packet.key;
        let must_agree = packet.is_tcp() && listener.mode != ForwardingMode::FullNat;
        if let Some(Placed::On(backend)) = ctx.placed() {
            return Some(Method::Bound(backend, hash(ctx.tables, listener, key)));
        }
        // A change of the scheduler or of a weight also changes the result of a hash.
        let may_differ = listener.choice_varies || ctx.now_ms < self.reconfigured_until_ms;
        if !(must_agree && may_differ) {
            return Some(Method::of(ctx.tables, listener, key));
        }
        let kept = replaces
            .and_then(|old| backend_to_keep(ctx, listener, old))
            .map(|backend| Method::Bound(backend, hash(ctx.tables, listener, key)));
        if ctx.placed() == Some(Placed::Answered) {
            return Some(kept.unwrap_or_else(|| Method::of(ctx.tables, listener, key)));
        }
        let known = replaces.map(|old| ctx.session(old).incarnation());
        let kind = MissKind::Syn(packet.meta.opening_segment().seq);
        let query = MissQuery { known, ..MissQuery::new(*key, kind) };
        if ctx.placed().is_none()
            && may_query(ctx, waiting, key)
            && waiting.query(ctx, packet, query).is_ok()
        {
            return None;
        }
        ctx.count(Count::PlacedUnqueried);
        Some(kept.unwrap_or_else(|| Method::hashed(ctx.tables, listener, key)))
    }
}

/// Checks whether a new `dnat` flow needs a query, and returns `None` if the packet waits for one. The query is needed if
/// the flow's reply key might already belong to a replicated session that this director does not store.
fn check_reply_key(
    ctx: &Context,
    waiting: &mut Waiting,
    packet: &Packet,
    listener: &ListenerEntry,
    method: Method,
) -> Option<Method> {
    let key = packet.key;
    if listener.mode != ForwardingMode::Dnat
        || listener.replicate_after == ReplicateAfter::Never
        || matches!(ctx.placed(), Some(Placed::On(_)))
        || ctx.stores_shard_of(key)
    {
        return Some(method);
    }
    let chooser = Chooser::new(ctx, listener, key);
    // Skip the query if a backend's reply can belong to only one VIP and port, because reply keys then cannot collide.
    // This test can use any backend. Pick the backend by hash, because calling the scheduler would advance the
    // round-robin position.
    let sample = chooser.hashed().and_then(|backend| fixed_reply_key(listener, key, backend));
    if sample.is_some_and(|reply| ctx.tables.dnat_request(&reply).is_some())
        || !may_query(ctx, waiting, key)
    {
        return Some(method);
    }
    let Ok(backend) = chooser.choose(method) else { return Some(method) };
    if let Some(reply) = fixed_reply_key(listener, key, backend)
        && let query = MissQuery::new(reply, MissKind::ReplyKey(backend.id))
        && waiting.query(ctx, packet, query).is_ok()
    {
        return None;
    }
    Some(Method::Bound(backend.id, hash(ctx.tables, listener, key)))
}

/// Returns the method for a listener with persistence, or `None` if the packet waits for the answer to a claim.
fn place_persistent(
    ctx: &Context,
    waiting: &mut Waiting,
    packet: &Packet,
    listener: &ListenerEntry,
    affinity: Affinity,
    replaces: Option<Slot>,
) -> Result<Option<Method>, Locked> {
    let key = packet.key;
    let tables = ctx.tables;
    let client = affinity.key(&key.src);
    let hash = hash(tables, listener, key);
    let Some(bindings) = tables.bindings() else { return Ok(Some(Method::Hash(hash))) };
    let resolve = |backend| tables.resolve_binding(listener, backend);
    // A flow that a draining backend has refused takes its client along.
    let is_refused =
        !packet.is_tcp() && replaces.is_some_and(|old| ctx.session(old).flags().closing());
    let resolved = resolve_client(ctx.sessions, tables, listener, &key.src, ctx.now_ms)?;
    match resolved.map(|(binding, bound)| if is_refused { resolve(binding.backend) } else { bound })
    {
        Some(Bound::To(backend)) => {
            ctx.add(Count::PersistenceHits, u64::from(ctx.placed().is_none()));
            return Ok(Some(Method::Bound(backend, hash)));
        }
        Some(Bound::Elsewhere) => return Ok(Some(Method::Hash(hash))),
        Some(Bound::Released) | None => {}
    }
    let chooser = Chooser::new(ctx, listener, key);
    if ctx.placed().is_none()
        && listener.has_backend()
        && may_query(ctx, waiting, key)
        && let Ok(proposal) = chooser.choose(Method::of(tables, listener, key))
        && let query = MissQuery::new(*key, MissKind::Claim(proposal.id))
        && waiting.query(ctx, packet, query).is_ok()
    {
        return Ok(None);
    }
    let Ok(backend) = chooser.choose(Method::Hash(hash)) else {
        return Ok(Some(Method::Hash(hash)));
    };
    ctx.count(Count::PlacedUnqueried);
    let claim = BindingClaim { key: client, backend: backend.id, stamp: ctx.unix_ms };
    let granted =
        bindings.try_claim(&claim, ctx.now_ms, |bound| resolve(bound) != Bound::Released)?;
    Ok(Some(match granted.map(|binding| resolve(binding.backend)) {
        Some(Bound::To(backend)) => Method::Bound(backend, hash),
        _ => Method::Hash(hash),
    }))
}

/// Whether a packet may wait for the choice of its backend.
fn may_query(ctx: &Context, waiting: &Waiting, key: &FlowKey) -> bool {
    match waiting.room().get(key) {
        Some(flow) => flow.query.kind.is_placement(),
        None => waiting.has_room_for(ctx, key, Priority::Optional),
    }
}

/// Reports that a session confirms its client's binding, if the listener has persistence.
#[cold]
pub(crate) fn confirm_binding(ctx: &Context, session: &Session<'_>) {
    if !session.queue_confirmation(ctx.tables, ctx.unix_ms) {
        ctx.count(Count::PersistenceUsesDropped);
    }
}

/// Converts a query's result into an outcome for the packets that are waiting for a backend to be chosen.
pub(crate) fn placement_of(ctx: &Context, kind: MissKind, result: &Resolution) -> Placed {
    let (count, placed) = match result {
        // A session with another initial sequence number belongs to an earlier connection from the same port.
        Resolution::Lookup(MissAnswer::Found { record, .. })
            if kind == MissKind::Syn(record.incarnation.isn) =>
        {
            let is_settled = ctx.sessions.duplicates().learn(record, ctx.now_ms)
                || ctx.tables.is_dead(record.backend);
            (
                Count::AnswersFound,
                if is_settled { Placed::Answered } else { Placed::On(record.backend) },
            )
        }
        Resolution::Lookup(MissAnswer::Found { record, .. }) => {
            learn_if_replicated(ctx, record);
            (Count::AnswersDenied, Placed::Answered)
        }
        Resolution::Lookup(MissAnswer::Denied { .. })
        | Resolution::Claim(_, ClaimResult::Granted) => (Count::AnswersDenied, Placed::Answered),
        _ => (Count::AnswersUnknown, Placed::Unanswered),
    };
    ctx.add(count, 1);
    if let MissKind::ReplyKey(backend) = kind { Placed::On(backend) } else { placed }
}

/// Installs `record` if its session is replicated in a shard that this director does not store. The record is the
/// result of a query, and belongs to a different connection than the waiting packet. This director then handles the
/// packet in the same way as a director that stores the shard.
fn learn_if_replicated(ctx: &Context, record: &SessionRecord) {
    let listener = ctx.tables.listener_by_id(record.listener);
    if !ctx.stores_shard_of(&record.key)
        && record.flags.established()
        && listener.is_some_and(|listener| is_replicated_at(listener, record.created_age_ms.into()))
    {
        ctx.sessions.duplicates().learn(record, ctx.now_ms);
    }
}

/// The backend of the replaced session `old`, if the new session should use that backend too.
///
/// A partitioned director may still consider the old session open. With direct server return, that director cannot
/// probe the backend, so it forwards the new connection's segments to the old backend. The old backend would reset
/// the client, unless it also serves the new connection. With `dnat`, an earlier copy of the SYN may already have
/// been forwarded to the old backend.
#[cold]
fn backend_to_keep(ctx: &Context, listener: &ListenerEntry, old: Slot) -> Option<BackendId> {
    let session = ctx.session(old);
    // If this director does not store the shard, its record came from a peer and does not show whether the session
    // is replicated. Infer that from the session's age.
    let may_be_replicated = session.replicated()
        || !ctx.stores_shard_of(&session.key())
            && is_replicated_at(listener, session.age_ms(ctx.now_ms));
    if session.mode() == ForwardingMode::FullNat
        || !(may_be_replicated || session.had_foreign_syn())
    {
        return None;
    }
    let id = session.backend();
    let eligible = listener.schedule()?.eligible();
    let is_eligible = eligible.binary_search_by_key(&id, |(backend, _)| *backend).is_ok();
    let has_room = |limit: u32| ctx.sessions.load().backend_sessions(id, Counted::Open) < limit;
    (is_eligible && ctx.tables.backend(id)?.max_connections.is_none_or(has_room)).then_some(id)
}
