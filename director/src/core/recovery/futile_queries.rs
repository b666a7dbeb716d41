//! Limits *futile* queries, which find no session, so that forged packets cannot use up the query budget.
//!
//! A query for an unknown session takes a token from an *allowance*, and earns tokens if it finds the session. There is
//! one allowance for each kind of traffic and each hint that the session exists. A flood therefore spends only the
//! allowances whose packets it can imitate.

use ahash::RandomState;
use holdfast_schema::flow::{FlowKey, Protocol};

use crate::core::{BatchContext, Core, CoreConfig};
use crate::rate_limit::{BudgetError, Rate, TokenBucket};

/// The number of tokens that a query earns by finding its session.
const FOUND_CREDIT: u64 = 4;

/// The number of additional tokens that a query costs if it times out.
const TIMEOUT_DEBIT: u64 = 4;

/// Once the allowance without a hint is spent, it permits one query in this time, until a query finds its session. More
/// queries would cost much CPU time, and would still reach few of the real packets in a flood.
const SAMPLE_INTERVAL_NS: u64 = 100_000_000;

/// An allowance with a hint refills this many times as fast as an allowance without a hint.
const HINTED_FACTOR: u32 = 4;

/// The unit of a sighting's time, in milliseconds. The time wraps around after 16 s.
const TICK_MS: u64 = 64;

/// The number of ticks after which a repeated key counts as a retransmission. TCP waits for at least 200 ms.
const RETRANSMISSION_TICKS: u8 = 2;

/// The number of queries that the retransmissions of one key justify. A reset needs two denials.
const QUERIES_PER_KEY: u8 = 2;

/// After this many ticks without a packet, a key justifies further queries. A real sender backs off that far.
const BACKOFF_TICKS: u8 = 48;

/// The evidence that a packet's session exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hint {
    None,
    /// An earlier packet with this key was refused a query.
    Retransmitted,
    /// The key was registered with this director.
    Registered,
}

/// A key that was refused a query: two bytes of its hash, a time in ticks, and the number of queries since then.
type Sighting = [u8; 4];

/// One worker's allowances.
pub(in crate::core) struct FutileQueries {
    /// The rate for each hint.
    rates: [Rate; 3],
    /// The allowances by kind of traffic and by hint.
    allowances: [[TokenBucket; 3]; 5],
    /// For each kind of traffic, the time until which its allowance without a hint is suspended.
    next_sample_ns: [u64; 5],
    sightings: Vec<Sighting>,
    hasher: RandomState,
}

/// The [`traffic_kind`] of the replies of `dnat` backends.
const DNAT_REPLIES: usize = 4;

/// Distinguishes fragments, clients' segments, clients' datagrams, packets to LIPs, and replies of `dnat` backends.
fn traffic_kind(ctx: &BatchContext<'_>, key: &FlowKey) -> usize {
    match key {
        _ if key.is_fragment() => 0,
        _ if ctx.tables.is_vip(&key.dst) => 1 + usize::from(key.protocol == Protocol::Udp),
        _ if ctx.tables.is_lip(&key.dst) => 3,
        _ => DNAT_REPLIES,
    }
}

/// Whether the key of a waiting flow is that of a `dnat` backend's reply.
pub(super) fn is_dnat_reply(ctx: &BatchContext<'_>, key: &FlowKey) -> bool {
    traffic_kind(ctx, key) == DNAT_REPLIES
}

/// The key to which hints apply. It omits a fragment's identification, which differs in every packet.
fn hint_key(key: &FlowKey) -> FlowKey {
    if key.is_fragment() { FlowKey { src_port: 0, dst_port: 0, ..*key } } else { *key }
}

impl FutileQueries {
    pub(in crate::core) fn new(config: &CoreConfig, hasher: RandomState) -> FutileQueries {
        let rate = |factor| {
            let per_second = config.futile_queries_per_second.saturating_mul(factor);
            Rate::new(per_second, config.futile_query_burst)
        };
        FutileQueries {
            rates: [1, HINTED_FACTOR, HINTED_FACTOR].map(rate),
            allowances: Default::default(),
            next_sample_ns: [0; 5],
            sightings: vec![[0; 4]; config.flow_cache_sessions.clamp(1 << 14, 1 << 20) as usize],
            hasher,
        }
    }

    /// Returns the entry for a key, and the two bytes that identify the key in that entry.
    fn sighting(&mut self, key: &FlowKey) -> (&mut Sighting, [u8; 2]) {
        let hash = self.hasher.hash_one(key);
        let index = hash as u32 as usize % self.sightings.len();
        (&mut self.sightings[index], ((hash >> 48) as u16).max(1).to_be_bytes())
    }

    /// Suspends the spent allowance without a hint until its next sample.
    fn suspend(&mut self, kind: usize, now_ns: u64) {
        if now_ns >= self.next_sample_ns[kind] {
            let (hint, until_ns) = (Hint::None as usize, now_ns + SAMPLE_INTERVAL_NS);
            self.next_sample_ns[kind] = until_ns;
            self.allowances[kind][hint].suspend(&self.rates[hint], until_ns);
        }
    }

    /// Records a packet, and returns whether it is a retransmission that justifies a query.
    fn note_packet(&mut self, key: &FlowKey, now: u8) -> bool {
        let ([first, second, time, queries], tag) = self.sighting(key);
        if [*first, *second] != tag {
            ([*first, *second], *time, *queries) = (tag, now, 0);
        }
        let age = now.wrapping_sub(*time);
        if age >= BACKOFF_TICKS {
            *queries = 0;
        } else if *queries >= QUERIES_PER_KEY {
            *time = now;
            return false;
        }
        age >= RETRANSMISSION_TICKS
    }
}

impl Core {
    /// Charges a query for an unknown session to an allowance and to the query budget.
    pub(in crate::core) fn charge_unknown(
        &mut self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
    ) -> Result<(), BudgetError> {
        self.with_allowance(ctx, key, |core| core.charge_query(ctx, key))
    }

    /// Calls `charge_budget` if an allowance has a token for this key, and takes that token if the call succeeds.
    pub(in crate::core) fn with_allowance(
        &mut self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        charge_budget: impl FnOnce(&mut Core) -> Result<(), BudgetError>,
    ) -> Result<(), BudgetError> {
        if self.was_queried || self.room.contains(key) {
            return charge_budget(self);
        }
        let (kind, key, now) =
            (traffic_kind(ctx, key), hint_key(key), (ctx.now_ms / TICK_MS) as u8);
        let (allowances, rates) = (self.futile.allowances[kind], self.futile.rates);
        let allows =
            |hint: Hint| allowances[hint as usize].has_token(&rates[hint as usize], ctx.now_ns);
        let hint = if self.table.was_registered(&key) && allows(Hint::Registered) {
            Hint::Registered
        } else if allows(Hint::None) {
            Hint::None
        } else if self.futile.note_packet(&key, now) && allows(Hint::Retransmitted) {
            Hint::Retransmitted
        } else {
            self.futile.suspend(kind, ctx.now_ns);
            return Err(BudgetError::Overall);
        };
        charge_budget(self)?;
        self.futile.allowances[kind][hint as usize].take(&rates[hint as usize], ctx.now_ns);
        if hint == Hint::Retransmitted {
            let ([.., time, queries], _) = self.futile.sighting(&key);
            (*time, *queries) = (now, *queries + 1);
        }
        Ok(())
    }

    /// Slows down the queries without a hint after a timeout, which may show that they overload the directors. A timeout is
    /// no denial, so the key's next retransmission justifies another query.
    pub(super) fn debit_timeout(&mut self, ctx: &BatchContext<'_>, key: &FlowKey) {
        let ([first, second, _, queries], tag) = self.futile.sighting(&hint_key(key));
        if [*first, *second] == tag {
            *queries = queries.saturating_sub(1);
        }
        let (kind, hint) = (traffic_kind(ctx, key), Hint::None as usize);
        self.futile.allowances[kind][hint].overdraw(
            &self.futile.rates[hint],
            TIMEOUT_DEBIT,
            ctx.now_ns,
        );
    }

    /// Credits the allowance of a waiting flow whose session was found.
    pub(super) fn credit_found(&mut self, ctx: &BatchContext<'_>, key: &FlowKey) {
        self.refund_fetch(ctx, key);
        let (kind, is_fragment, key) = (traffic_kind(ctx, key), key.is_fragment(), hint_key(key));
        let (sighting, tag) = self.futile.sighting(&key);
        let hint = if self.table.was_registered(&key) {
            Hint::Registered
        } else if sighting.starts_with(&tag) {
            *sighting = [0; 4];
            Hint::Retransmitted
        } else {
            Hint::None
        } as usize;
        if hint == Hint::None as usize {
            self.futile.next_sample_ns[kind] = 0;
            self.futile.allowances[kind][hint].resume(&self.futile.rates[hint], ctx.now_ns);
        }
        self.futile.allowances[kind][hint].refund(&self.futile.rates[hint], FOUND_CREDIT);
        // Each further packet of this sender needs a query of its own.
        if is_fragment {
            self.table.note_registration(&key);
        }
    }
}
