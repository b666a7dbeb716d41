//! Implements the schedulers, which choose the backend for a new session among the eligible backends of a group.
//!
//! - `maglev` needs no shared state.
//! - With `round-robin`, each director keeps its own position in the rotation. With equal weights, the numbers of
//!   sessions given to two backends therefore differ by at most one per director. With unequal weights, the turns are
//!   interleaved, so a heavy backend does not receive its share in one burst.
//! - `least-connections` counts a backend's open sessions and handshakes in the whole cluster, from all listeners. The
//!   counts have the delay and accuracy of connection limits, so several directors may choose the same backend at once.
//!   One choice compares at most 256 backends.
//! - `first` uses the backends of the serving tier in the order of the cluster file, and then the discovered backends
//!   by name. A backend without `max-connections` takes all remaining sessions. If the first 256 backends are full, the
//!   others are used in no particular order.
//!
//! A router may send a SYN and its retransmission to different directors. Unless a hash decides, they could choose
//! different backends. With full NAT, a witness normally reports the first session before the second SYN is forwarded.
//! In the other modes, a director queries the others before it chooses. It also does so for a new UDP flow, unless the
//! listener has `replicate-after = "never"` or `udp-replies`. These queries may use half of `asks-per-second`.
//!
//! TCP without full NAT falls back to the hash beyond that rate, if a query is not answered in time, and while a
//! director is down. That director might still be forwarding behind a partition, and both sides must choose the same
//! backend. A connection can fail if its SYN reaches two directors and only one of them falls back. `first` never falls
//! back.
//!
//! With direct server return, a client may reuse the port of a replicated session that has just closed. The new
//! connection then usually keeps that session's backend, and `holdfast explain` shows this choice as a repeated SYN.

use std::cmp::Ordering;

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::Scheduler;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::ForwardingMode;

use crate::core::context::Context;
use crate::drop_reason::DropReason;
use crate::load::{Counted, Load};
use crate::tables::{BackendEntry, ForwardingTables, ListenerEntry};
use crate::wire::{Ip, udp};

/// The number of backends that are tried in the scheduler's own order before the list of backends is scanned.
const PREFERRED_TRIES: usize = 8;
/// The maximum number of backends that one scan examines. It bounds the work for a packet in a very large group.
const MAX_SCAN: usize = 256;

/// How the backend for one session is chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Method {
    /// The backend to which the client is bound, or else by the hash of the client's prefix.
    Bound(BackendId, u64),
    /// By this hash value. All directors make the same choice.
    Hash(u64),
    /// In turn.
    RoundRobin,
    /// The backend with the fewest sessions for its weight.
    LeastConnections,
    /// The first backend in the group's order that has room.
    First,
    /// The backend that the QUIC connection ID names. If that backend cannot be used, the hash value selects another.
    ServerId(BackendId, u64),
}

impl Method {
    /// The method of the listener's scheduler.
    pub(super) fn of(tables: &ForwardingTables, listener: &ListenerEntry, key: &FlowKey) -> Method {
        match listener.options.scheduler {
            Scheduler::First => Method::First,
            Scheduler::RoundRobin => Method::RoundRobin,
            Scheduler::LeastConnections => Method::LeastConnections,
            Scheduler::Maglev | Scheduler::SourceHash | Scheduler::QuicLb => {
                Method::hashed(tables, listener, key)
            }
        }
    }

    /// The method by which all directors choose alike without communicating. With persistence, it also chooses alike
    /// for all connections of a client.
    pub(super) fn hashed(
        tables: &ForwardingTables,
        listener: &ListenerEntry,
        key: &FlowKey,
    ) -> Method {
        match (listener.options.scheduler, listener.affinity) {
            // The scheduler `first` needs no hash. All directors choose the same backend anyway, unless it is close to
            // its limit.
            (Scheduler::First, None) => Method::First,
            _ => Method::Hash(hash(tables, listener, key)),
        }
    }

    /// Returns the scheduling method for a datagram whose QUIC connection ID names a backend. Only that backend has the
    /// connection, so it is chosen even if it is draining or full. A dead backend is not chosen.
    pub(super) fn by_server_id(
        tables: &ForwardingTables,
        listener: &ListenerEntry,
        key: &FlowKey,
        frame: &[u8],
    ) -> Option<Method> {
        let quic_lb = listener.quic_lb.as_ref()?;
        let datagram = Ip::in_frame(frame).ok()?.payload().get(udp::HEADER_LEN..)?;
        let backend = quic_lb.backend_of(datagram).filter(|id| !tables.is_dead(*id))?;
        Some(Method::ServerId(backend, tables.flow_hash(key)))
    }
}

/// The hash value of [`Method::hashed`].
pub(super) fn hash(tables: &ForwardingTables, listener: &ListenerEntry, key: &FlowKey) -> u64 {
    match (listener.affinity, listener.options.scheduler) {
        (Some(affinity), _) => tables.source_hash(&affinity.key(&key.src).client.address().into()),
        (None, Scheduler::SourceHash) => tables.source_hash(&key.src),
        (None, _) => tables.flow_hash(key),
    }
}

/// The backend that the listener's scheduler chooses for a client's packet that opens no session.
pub(crate) fn choose_backend<'t>(
    ctx: &Context<'t>,
    listener: &ListenerEntry,
    key: &FlowKey,
) -> Result<&'t BackendEntry, DropReason> {
    Chooser::new(ctx, listener, key).choose(Method::of(ctx.tables, listener, key))
}

/// Chooses the backend for one flow.
pub(super) struct Chooser<'t, 'c> {
    pub(super) tables: &'t ForwardingTables,
    pub(super) load: &'c Load,
    pub(super) listener: &'c ListenerEntry,
    pub(super) key: &'c FlowKey,
    /// Returns whether a backend has already been tried.
    pub(super) excluded: &'c dyn Fn(BackendId) -> bool,
}

impl<'t, 'c> Chooser<'t, 'c> {
    /// A chooser that excludes no backend.
    pub(super) fn new(
        ctx: &'c Context<'t>,
        listener: &'c ListenerEntry,
        key: &'c FlowKey,
    ) -> Chooser<'t, 'c> {
        Chooser {
            tables: ctx.tables,
            load: ctx.sessions.load(),
            listener,
            key,
            excluded: &|_| false,
        }
    }

    /// The backend that the hash selects as the first choice.
    pub(super) fn hashed(&self) -> Option<&'t BackendEntry> {
        self.choose(Method::hashed(self.tables, self.listener, self.key)).ok()
    }

    /// Returns the backend, or the reason why there is none.
    pub(super) fn choose(&self, method: Method) -> Result<&'t BackendEntry, DropReason> {
        // A bound client keeps its backend even at the backend's connection limit.
        if let Method::Bound(id, _) | Method::ServerId(id, _) = method
            && let Some(backend) =
                self.tables.backend(id).filter(|backend| self.is_candidate(backend))
        {
            return Ok(backend);
        }
        // Handshakes in progress count towards a backend's limit, so that a burst is spread over the backends. They may
        // be forged, so they never cause a refusal.
        if let Some(backend) = self.with_room(method, Counted::Open) {
            return Ok(backend);
        }
        if !self.listener.limits_backends {
            return Err(DropReason::NoBackend);
        }
        self.with_room(method, Counted::Connected).ok_or(DropReason::BackendLimit)
    }

    /// Whether there are eligible backends, and all of them have reached their connection limit.
    pub(super) fn all_are_full(&self, counted: Counted) -> bool {
        let method = || Method::hashed(self.tables, self.listener, self.key);
        self.listener.limits_backends
            && self.listener.has_backend()
            && self.with_room(method(), counted).is_none()
    }

    /// With `dnat`, a backend at the client's own address is skipped: the packet would arrive with equal source and
    /// destination, and the reply would never leave that host.
    fn is_candidate(&self, backend: &BackendEntry) -> bool {
        let is_client = self.listener.mode == ForwardingMode::Dnat && backend.addr == self.key.src;
        !is_client && !(self.excluded)(backend.id)
    }

    fn with_room(&self, method: Method, counted: Counted) -> Option<&'t BackendEntry> {
        let (tables, listener) = (self.tables, self.listener);
        let eligible = listener.schedule()?.eligible();
        let accepts = |backend: &&BackendEntry| {
            let has_room = |limit| self.load.backend_sessions(backend.id, counted) < limit;
            self.is_candidate(backend) && backend.max_connections.is_none_or(has_room)
        };
        let scan = |first: usize| {
            eligible.iter().skip(first).chain(eligible.iter().take(first)).take(MAX_SCAN)
        };
        let drawn = |hash: u64| {
            let (mut draw, first) = (Draw::new(hash), (hash as usize).checked_rem(eligible.len())?);
            let accepted = scan(first)
                .filter_map(|(id, weight)| Some((tables.backend(*id).filter(accepts)?, *weight)));
            accepted.fold(None, |kept, (backend, weight)| {
                draw.takes(weight).then_some(backend).or(kept)
            })
        };
        match method {
            // Each attempt uses a new hash value, so that a full backend's clients are spread over the other backends
            // in proportion to their weights.
            Method::Hash(hash) | Method::Bound(_, hash) | Method::ServerId(_, hash)
                if listener.limits_backends =>
            {
                std::iter::successors(Some(hash), |hash| Some(mix(*hash)))
                    .take(PREFERRED_TRIES)
                    .map_while(|hash| tables.hashed_nth(listener, hash, 0))
                    .find(accepts)
                    .or_else(|| drawn(hash.rotate_left(32)))
            }
            // Do not change this algorithm. Directors make this choice without a query, so directors that run different
            // releases must reach the same result.
            Method::Hash(hash) | Method::Bound(_, hash) | Method::ServerId(_, hash) => {
                let mut preferred =
                    (0..PREFERRED_TRIES).map_while(|nth| tables.hashed_nth(listener, hash, nth));
                preferred.find(accepts).or_else(|| {
                    let first = (hash as usize).checked_rem(eligible.len())?;
                    scan(first).filter_map(|(id, _)| tables.backend(*id)).find(accepts)
                })
            }
            Method::RoundRobin => {
                let turn = |_| tables.backend(eligible.get(listener.take_turn()?)?.0);
                (0..PREFERRED_TRIES)
                    .map_while(turn)
                    .find(accepts)
                    .or_else(|| drawn(tables.flow_hash(self.key)))
            }
            Method::First => {
                let mut in_order =
                    listener.fill_order.iter().take(MAX_SCAN).filter_map(|id| tables.backend(*id));
                in_order.find(accepts).or_else(|| drawn(tables.flow_hash(self.key)))
            }
            Method::LeastConnections => self.least_loaded(scan(listener.take_turn()?), accepts),
        }
    }

    /// The backend with the fewest sessions relative to its weight. The first of `backends` is next in round-robin
    /// order, and wins any tie. A weighted draw decides a tie between other backends.
    fn least_loaded<'e>(
        &self,
        backends: impl Iterator<Item = &'e (BackendId, u16)>,
        accepts: impl Fn(&&BackendEntry) -> bool,
    ) -> Option<&'t BackendEntry> {
        let mut best: Option<(&BackendEntry, u64, u64)> = None;
        let (mut draw, mut has_turn) = (Draw::new(self.tables.flow_hash(self.key)), false);
        for (position, &(id, weight)) in backends.enumerate() {
            let sessions = u64::from(self.load.backend_sessions(id, Counted::Open));
            let order = best.map_or(Ordering::Less, |(_, fewest, its_weight)| {
                (sessions * its_weight).cmp(&(fewest * u64::from(weight)))
            });
            if (order.is_lt() || order.is_eq() && !has_turn)
                && let Some(backend) = self.tables.backend(id).filter(&accepts)
            {
                if order.is_lt() {
                    (draw.total, has_turn) = (0, position == 0);
                }
                if draw.takes(weight) {
                    best = Some((backend, sessions, weight.into()));
                }
            }
        }
        best.map(|(backend, ..)| backend)
    }
}

/// Picks a random backend in a single pass. Each backend's probability is proportional to its weight.
struct Draw {
    random: u64,
    /// The sum of the weights so far.
    total: u64,
}

impl Draw {
    fn new(seed: u64) -> Draw {
        Draw { random: seed, total: 0 }
    }

    /// Adds a backend with this weight to the draw, and returns whether it replaces the current winner. The first call
    /// always returns true.
    fn takes(&mut self, weight: u16) -> bool {
        self.random = mix(self.random);
        self.total += u64::from(weight);
        self.random.checked_rem(self.total).is_none_or(|position| position < weight.into())
    }
}

/// Derives a pseudorandom number from another one, by one step of SplitMix64.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
