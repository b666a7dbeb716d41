//! The packet core, which decides what happens to each packet. It does no I/O, reads no clock and never blocks.
//!
//! Each worker has one [`Core`]. It takes frames and the current time, and returns rewritten frames and verdicts.
//! Queries for other directors come out of [`Core::take_questions`], and their answers go into [`Core::answer`]. After
//! startup, the packet path neither allocates nor panics. A batch is processed in four steps:
//!
//! 1. Eligible packets of sessions in the fast lane are forwarded by their flow entries (`fast_lane_forwarding`).
//! 2. Every other frame is parsed (`packet_meta`). Malformed frames are dropped, echo requests are answered
//!    (`local_reply`), and the rest yield a flow key.
//! 3. All keys are looked up together in L1, and the misses in L2.
//! 4. Packets of known sessions are rewritten (`forward`) and update the session's state (`tcp_state`). The first
//!    packet of a flow opens a session (`open_session`). Any other packet waits while the other directors are queried
//!    for its session (`unknown_session`, `waiting_room`, `miss`, `waiting_release`).
//!
//! Later fragments use the session of their first fragment (`fragment_translation`). Packets that exceed the
//! next hop's MTU are fragmented if they allow it (`fragmenter`).
//!
//! Every packet is counted once ([`counters`]): as forwarded, answered, dropped for one
//! [`DropReason`], or waiting.
#![forbid(unsafe_code)]

mod across;
mod answer;
mod budget;
mod config;
pub mod counters;
mod dead;
mod deliver;
pub mod delivery;
mod divide;
mod doubt;
mod errors;
mod forward;
mod fragment;
mod frame;
mod hops;
mod lane;
mod meta;
pub mod miss;
mod nat;
mod open;
mod probe;
mod proxy;
mod proxy_guard;
mod quick;
mod reach;
mod reason;
mod released;
mod rewrite;
mod shape;
mod tcp_edit;
mod toa;
mod track;
mod tunnel;
mod twin;
mod unknown;
mod waiting;

use std::sync::Arc;

use ahash::RandomState;
use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::session::SessionFlags;

pub use config::{AskLimits, CoreConfig};
pub use counters::{Count, Counters, SharedCounters};
pub use frame::{Frame, HEADROOM, Verdict};
pub use miss::{MissAnswer, MissKind, MissQuestion};
pub use reason::DropReason;
pub use tunnel::overhead as tunnel_bytes;

use crate::accounts::traffic::Traffic;
use crate::session::{FlowCache, Lookup, SessionTable, Side, Slot, WorkerHandle};
use crate::tables::ForwardingTables;
use budget::{AskBudget, Rate, TokenBucket, UdpQueryBudget};
use hops::HopCache;
use meta::{Class, Meta};
use miss::Denials;
use waiting::{RoomSize, WaitFor, WaitingRoom};

/// The maximum number of frames that are looked up together.
pub const BATCH: usize = 64;

/// The maximum number of young sessions that wait for [`Core::take_young`].
const YOUNG: usize = 4_096;

/// A callback for packets that leave the waiting room. It borrows the frame and receives its verdict
/// ([`Verdict::Transmit`] or [`Verdict::Drop`]).
pub type Release<'r> = dyn FnMut(&mut Frame<'_>, Verdict) + 'r;

/// The forwarding tables and the time of the current batch.
#[derive(Clone, Copy)]
struct Moment<'t> {
    tables: &'t ForwardingTables,
    now_ns: u64,
    now_ms: u64,
}

/// A packet's history before its session is looked up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Standing {
    /// The packet was just received.
    Fresh,
    /// The packet was parked, and its session was not denied.
    Waited,
    /// The packet was parked, and its session was authoritatively denied.
    Denied,
}

/// The state of a batch between passes. It is reused to avoid allocation.
#[derive(Default)]
struct Batch {
    keys: Vec<FlowKey>,
    metas: Vec<(usize, Meta)>,
    found: Vec<Option<(Slot, Side)>>,
}

/// The packet core of one worker.
pub struct Core {
    table: Arc<SessionTable>,
    worker: WorkerHandle,
    cache: FlowCache,
    config: CoreConfig,
    udp_ask: bool,
    batch: Batch,
    room: WaitingRoom,
    waiting_keys: Vec<waiting::Waiting>,
    next_look_ns: u64,
    young: Vec<Slot>,
    denials: Denials,
    budget: AskBudget,
    /// Limits the queries for the first fragment of a packet.
    fragment_budget: AskBudget,
    udp_budget: UdpQueryBudget,
    /// Path MTU discovery depends on these errors, so neither other errors nor one prefix can use them up.
    too_big_budget: AskBudget,
    icmp_rate: Rate,
    icmp_bucket: TokenBucket,
    /// While packets are being released from the waiting room, the time at which they began to wait.
    waited_since_ns: Option<u64>,
    /// Whether a query was sent for the packets that are being released.
    was_asked: bool,
    /// Counts session replacements. A change invalidates the lookups already made for the current batch.
    replaced: u64,
    next_lip: usize,
    hops: HopCache,
    counters: Counters,
    /// Packets by listener and backend.
    traffic: Arc<Traffic>,
    shared: Arc<SharedCounters>,
}

impl Core {
    /// Creates a core for `table`, and allocates all the memory that it will need. `worker` is the thread's handle in
    /// the table's quiescence protocol. `seed` must be random in production, because clients choose the hashed keys.
    /// The counters are published to `shared`.
    pub fn new(
        table: Arc<SessionTable>,
        worker: WorkerHandle,
        config: CoreConfig,
        seed: u64,
        shared: Arc<SharedCounters>,
    ) -> Core {
        let hasher = |n: u64| RandomState::with_seeds(seed, seed.rotate_left(17), !seed, n);
        let size = RoomSize {
            packets: config.waiting_packets,
            flows: config.waiting_flows,
            packets_a_flow: config.waiting_packets_a_flow,
            bytes_a_packet: config.waiting_bytes,
        };
        let asks = Rate::new(config.asks_per_second, config.ask_burst);
        let prefix_asks = Rate::new(config.prefix_asks_per_second, config.prefix_ask_burst);
        // Fragments are easy to forge, so they have their own budget and cannot starve queries for sessions.
        let fragment_budget = AskBudget::new(asks, prefix_asks, hasher(4));
        let icmp_rate = Rate::new(config.icmp_errors_per_second, config.icmp_error_burst);
        let too_big_rate = Rate::new(config.too_big_per_second, config.too_big_burst);
        let udp_rate =
            Rate::new(config.futile_udp_queries_per_second, config.futile_udp_query_burst);
        Core {
            cache: FlowCache::new(config.flow_cache_sessions, seed),
            udp_ask: false,
            batch: Batch {
                keys: Vec::with_capacity(BATCH),
                metas: Vec::with_capacity(BATCH),
                found: vec![None; BATCH],
            },
            room: WaitingRoom::new(size, hasher(1)),
            waiting_keys: Vec::with_capacity(config.waiting_flows as usize),
            next_look_ns: 0,
            young: Vec::with_capacity(YOUNG),
            denials: Denials::new(hasher(2)),
            budget: AskBudget::new(asks, prefix_asks, hasher(3)),
            fragment_budget,
            udp_budget: UdpQueryBudget::new(udp_rate),
            too_big_budget: AskBudget::new(too_big_rate, icmp_rate, hasher(5)),
            icmp_rate,
            icmp_bucket: TokenBucket::default(),
            waited_since_ns: None,
            was_asked: false,
            replaced: 0,
            next_lip: 0,
            hops: HopCache::new(),
            counters: Counters::default(),
            traffic: table.accounts().worker(),
            table,
            worker,
            config,
            shared,
        }
    }

    /// Processes and rewrites a batch of frames. `verdicts` must be as long as `frames`. `now_ns` is
    /// CLOCK_MONOTONIC. Call [`Core::poll`] afterwards while packets wait.
    pub fn process(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        frames: &mut [Frame<'_>],
        verdicts: &mut [Verdict],
    ) {
        debug_assert_eq!(frames.len(), verdicts.len());
        let at = self.begin(tables, now_ns);
        for (frames, verdicts) in frames.chunks_mut(BATCH).zip(verdicts.chunks_mut(BATCH)) {
            self.batch(&at, frames, verdicts);
        }
        self.end_batch();
    }

    fn begin<'t>(&mut self, tables: &'t ForwardingTables, now_ns: u64) -> Moment<'t> {
        self.hops.forget();
        let now_ms = now_ns / 1_000_000;
        self.table.tick(now_ms);
        Moment { tables, now_ns, now_ms }
    }

    fn batch(&mut self, at: &Moment<'_>, frames: &mut [Frame<'_>], verdicts: &mut [Verdict]) {
        // Temporarily moved out of `self`. The empty placeholder does not allocate.
        let mut batch = std::mem::take(&mut self.batch);
        batch.keys.clear();
        batch.metas.clear();
        let (mut bytes, mut fragments) = (0, 0u64);
        let quick = self.quick(at, frames);
        for (index, (frame, verdict)) in frames.iter_mut().zip(verdicts.iter_mut()).enumerate() {
            bytes += frame.len() as u64;
            if quick >> index & 1 != 0 {
                *verdict = Verdict::Transmit;
                continue;
            }
            *verdict = match meta::classify(frame.packet()) {
                Ok(Class::Flow(key, meta)) => {
                    batch.keys.push(key);
                    batch.metas.push((index, meta));
                    continue;
                }
                Ok(Class::Echo(src, dst)) if delivery::is_probe(frame.packet()) => {
                    self.answer_delivery_probe(at, frame, &src, &dst)
                }
                Ok(Class::Echo(src, dst)) => self.echo(at, frame, &src, &dst),
                Ok(Class::InTunnel) => self.tell_of_tunnel(at, frame),
                Ok(Class::Fragment) => {
                    fragments |= 1 << index;
                    continue;
                }
                Err(reason) => self.drop(reason),
            };
        }
        self.counters.add(Count::ReceivedPackets, frames.len().min(verdicts.len()) as u64);
        self.counters.add(Count::ReceivedBytes, bytes);
        if let Some(found) = batch.found.get_mut(..batch.keys.len()) {
            self.cache.lookup_batch(&self.table, &batch.keys, found);
        }
        let flows = batch.keys.iter().zip(&batch.metas).zip(&batch.found);
        let replaced = self.replaced;
        for ((key, (index, meta)), found) in flows {
            // An earlier packet of this batch may have replaced the session that was found.
            let stale = self.replaced != replaced;
            let found = if stale { &None } else { found };
            if let (Some(frame), Some(verdict)) = (frames.get_mut(*index), verdicts.get_mut(*index))
            {
                *verdict = self.flow(at, frame, key, meta, *found, Standing::Fresh);
            }
        }
        // Fragments come last, so that none escapes the effect of a reset that precedes it in the batch.
        while fragments != 0 {
            let index = fragments.trailing_zeros() as usize;
            fragments &= fragments - 1;
            if let (Some(frame), Some(verdict)) = (frames.get_mut(index), verdicts.get_mut(index)) {
                *verdict = self.fragment(at, frame, Standing::Fresh);
            }
        }
        self.batch = batch;
    }

    fn end_batch(&mut self) {
        self.worker.quiescent();
        self.counters.set_parked(u64::from(self.room.len()));
        self.shared.publish(&self.counters);
    }

    /// Processes a packet of a flow, or an ICMP error about it.
    #[inline]
    fn flow(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        cached: Option<(Slot, Side)>,
        standing: Standing,
    ) -> Verdict {
        // Queue behind the flow's waiting packets to preserve order. A SYN starts a new connection and need not wait.
        if self.room.len() > 0
            && standing == Standing::Fresh
            && !meta.opens()
            && self.room.holds(key)
        {
            match self.try_park(at, frame, key, meta, WaitFor::Lock) {
                Ok(()) => return Verdict::Parked,
                // The waiting packets are about to be released. Reordering this one is better than dropping it.
                Err(_) if self.has_come(key) => {}
                Err(reason) => return self.drop(reason),
            }
        }
        let found = match cached {
            Some(found) => found,
            None => {
                self.counters.add(Count::SharedLookups, 1);
                match self.table.lookup(key) {
                    Lookup::Found(slot, side) => {
                        self.cache.insert(key, slot, side);
                        (slot, side)
                    }
                    Lookup::Absent => return self.unknown(at, frame, key, meta, standing),
                    Lookup::Contended => {
                        self.counters.add(Count::ContendedLookups, 1);
                        return self.park(at, frame, key, meta, WaitFor::Lock);
                    }
                }
            }
        };
        if self.table.lane_standing(found.0).1 {
            self.table.collect_slot(found.0);
        }
        let anew;
        let prefaced = found.1 == Side::Backend
            && self.table.session(found.0).flags().has(SessionFlags::PREFACED);
        let meta = if prefaced {
            anew = self.in_client_numbering(meta, found.0);
            &anew
        } else {
            meta
        };
        if self.may_be_earlier(at.now_ms, found) && self.is_in_doubt(at.now_ms, key, meta, found) {
            if standing == Standing::Fresh {
                return self.ask_in_doubt(at, frame, key, meta, found);
            }
            return self.doubted(at, frame, key, meta, found, DropReason::MissUnknown);
        }
        self.known(at, frame, key, meta, found)
    }

    #[inline]
    fn drop(&mut self, reason: DropReason) -> Verdict {
        self.counters.drop(reason);
        Verdict::Drop(reason)
    }

    fn echo(&mut self, at: &Moment<'_>, frame: &mut Frame<'_>, src: &Addr, dst: &Addr) -> Verdict {
        let tables = at.tables;
        if !tables.is_vip(dst) && !tables.is_lip(dst) {
            return self.drop(DropReason::NotOurs);
        }
        if !tables.vip_pingable(dst) {
            return self.drop(DropReason::EchoUnserved);
        }
        if !unknown::may_be_client(tables, src) {
            return self.drop(DropReason::BadSource);
        }
        let Some(hop) = tables.next_hop(src) else { return self.drop(DropReason::NoRoute) };
        match answer::echo(frame, &hop) {
            Some(()) => {
                self.counters.add(Count::AnsweredEcho, 1);
                Verdict::Transmit
            }
            None => self.drop(DropReason::Internal),
        }
    }

    /// Queues a session for registration with its witnesses, because it is new or its handshake has advanced.
    fn note_young(&mut self, slot: Slot) {
        if self.young.len() < YOUNG {
            self.young.push(slot);
        } else {
            self.counters.add(Count::RegistrationsDropped, 1);
        }
    }

    /// Passes each session that awaits registration to `take`, which returns false if it has no room. Must be called
    /// at least once per batch.
    pub fn take_young(&mut self, mut take: impl FnMut(Slot) -> bool) {
        let dropped = self.young.drain(..).filter(|slot| !take(*slot)).count();
        self.counters.add(Count::RegistrationsDropped, dropped as u64);
    }

    /// Counts a query that could not be sent because its queue was full.
    pub fn count_refused_question(&mut self) {
        self.counters.add(Count::QuestionsRefused, 1);
    }

    /// The number of packets in the waiting room.
    pub fn parked(&self) -> u32 {
        self.room.len()
    }

    /// This worker's counters.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// The table this core works on.
    pub fn table(&self) -> &Arc<SessionTable> {
        &self.table
    }

    /// The worker's handle in the quiescence protocol. Use it to go offline before a long sleep.
    pub fn worker(&self) -> &WorkerHandle {
        &self.worker
    }

    /// Sets whether datagrams of unknown flows cause a query even without `new-udp = "ask"`. This is enabled for a
    /// while after a change of membership or announcements.
    pub fn set_udp_ask(&mut self, ask: bool) {
        self.udp_ask = ask;
    }

    /// Corrects the Unix time (ms) at which the monotonic clock was 0.
    pub fn set_unix_ms_at_zero(&mut self, unix_ms: u64) {
        self.config.unix_ms_at_zero = unix_ms;
    }

    /// Counts `frames` frames, of `bytes` bytes in total, that were discarded without being parsed.
    pub fn count_discarded(&mut self, reason: DropReason, frames: u64, bytes: u64) {
        self.counters.add(Count::ReceivedPackets, frames);
        self.counters.add(Count::ReceivedBytes, bytes);
        self.counters.drop_many(reason, frames);
        self.shared.publish(&self.counters);
    }

    /// Counts a frame that was to be transmitted and could not be.
    pub fn count_unsent(&mut self, reason: DropReason) {
        self.counters.add(Count::Unsent, 1);
        self.counters.drop_many(reason, 1);
    }
}
