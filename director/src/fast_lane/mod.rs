//! The fast lane: the XDP program forwards packets of established sessions itself.
//!
//! A session is entered by a worker when its packets need no thought any more, and taken out as soon as they do
//! ([`SessionTable`](crate::session::SessionTable) decides both). For each direction there is a *line*: what its
//! packets look like, what becomes of them, and what was last seen of them. The program (`bpf/lane.h`) looks for a
//! line first; a packet that it finds none for, or that is in any doubt, goes up to the worker as ever.
//!
//! - A line has one owner. Its state word is taken by compare-and-swap, and its count of uses tells a reader that the
//!   line was another one's meanwhile.
//! - Next hops lie in an array of their own. When one changes, the array's *generation* does, and packets go by the
//!   worker until their session was entered anew.
//! - Packets keep their order: what goes up carries a ticket, and later packets of the direction follow it until the
//!   worker says that it has left.
//! - The program forwards only while a *lease* runs, which the workers renew.
#![deny(unsafe_code)]

pub(crate) mod layout;
mod memory;
mod model;
mod quick;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};

use holdfast_schema::flow::{FlowKey, Protocol};

use crate::accounts::traffic::{ACCOUNT, Traffic};
use crate::accounts::{ACCOUNTS, Account};
use crate::tables::{ForwardingTables, NextHop};
use crate::wire::checksum::fold;
pub(crate) use layout::PREFACE;
use layout::TICKETED;
use layout::{CONTROL, DONE, GROUP, HOP, HOPS, LINE, QUEUE, TALLY, control, state, way, word};
pub(crate) use memory::Words;
pub use model::Passage;
pub(crate) use quick::Glance;

/// How long (ms) the program goes on without its workers. As long as a guard may need to let go of the routes.
const LEASE_MS: u64 = 1_000;

/// 256 MiB. Sessions that find no place go by a worker.
const MOST_LINES: usize = 1 << 22;

/// Where a tally counts the packets that the second interface has sent.
const SECOND: usize = 6;

/// Bytes of a ticket.
const TICKET_BYTES: usize = 8;

/// What the kernel keeps free in front of a received frame.
const HEADROOM: u32 = 256;

/// The memory that the program and the workers share.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) lines: Words,
    pub(crate) hops: Words,
    pub(crate) control: Words,
    pub(crate) queues: Words,
    pub(crate) tallies: Words,
    pub(crate) accounts: Arc<Traffic>,
}

/// What the program has forwarded by itself.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Forwarded {
    /// Packets to backends.
    pub to_backend_packets: u64,
    /// Their bytes, Ethernet headers included.
    pub to_backend_bytes: u64,
    /// Packets to clients.
    pub to_client_packets: u64,
    /// Their bytes.
    pub to_client_bytes: u64,
}

/// What was last seen of a direction.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct News {
    /// When (ms, CLOCK_MONOTONIC); 0: never.
    pub(crate) seen_ms: u64,
    /// Sequence end and acknowledgement.
    pub(crate) numbers: (u32, u32),
}

/// One direction of a session as it is entered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Way {
    /// What its packets look like.
    pub(crate) key: FlowKey,
    /// What the other direction's packets look like.
    pub(crate) other: FlowKey,
    /// Whether it comes from the backend.
    pub(crate) from_backend: bool,
    /// Whether the backend has got a PROXY protocol header before the client's data.
    pub(crate) prefaced: bool,
    /// Number and generation of its next hop.
    pub(crate) hop: (u16, u32),
    /// What its packets count for.
    pub(crate) account: Account,
    /// What was last seen of it.
    pub(crate) news: News,
    /// Whether none of its packets can be on its way to a worker. Otherwise the next one goes up, too, unless its
    /// queue is empty.
    pub(crate) clear: bool,
}

/// The lane.
#[derive(Debug)]
pub struct FastLane {
    memory: Memory,
    setup: layout::Setup,
    closed: OnceLock<&'static str>,
    /// For how long (ms) the program goes on without its workers.
    lease_ms: AtomicU64,
    #[cfg(feature = "simulation")]
    blind: std::sync::atomic::AtomicBool,
}

/// Four bytes as the packet has them, in a word as the program reads it.
fn quad(bytes: [u8; 4]) -> u64 {
    u64::from(u32::from_ne_bytes(bytes))
}

/// Where an interface's MAC address is told.
fn station_at(port: usize) -> usize {
    if port == 0 { control::STATION } else { control::SECOND }
}

fn addresses(key: &FlowKey) -> Option<[[u8; 4]; 2]> {
    Some([key.src.v4_octets()?, key.dst.v4_octets()?])
}

fn ports(key: &FlowKey) -> [u8; 4] {
    let ([a, b], [c, d]) = (key.src_port.to_be_bytes(), key.dst_port.to_be_bytes());
    [a, b, c, d]
}

/// What changed bytes do to a checksum over them (RFC 1624), in the byte order of the packet.
fn delta(changes: &[([u8; 4], [u8; 4])]) -> u16 {
    let sum = |(old, new): &([u8; 4], [u8; 4])| {
        u64::from(!u32::from_ne_bytes(*old)) + u64::from(u32::from_ne_bytes(*new))
    };
    fold(changes.iter().map(sum).sum())
}

impl FastLane {
    /// How the program is to be set up for `max_sessions`. The key has to be random in production. Received frames lie
    /// in chunks of so many bytes. `on`: whether the program forwards anything.
    pub(crate) fn setup(
        max_sessions: u32,
        chunk_bytes: u32,
        key: [u32; 4],
        on: bool,
    ) -> layout::Setup {
        // Half full when all sessions are there, which keeps a look at one or two lines.
        let lines = (max_sessions as usize * 4).clamp(GROUP, MOST_LINES);
        let groups = (lines / GROUP).next_power_of_two();
        let room = chunk_bytes.saturating_sub(HEADROOM + TICKET_BYTES as u32);
        [key[0], key[1], key[2], key[3], groups as u32 - 1, room, on.into(), 0]
    }

    /// The lane in memory that was set up like this.
    pub(crate) fn new(memory: Memory, setup: layout::Setup) -> FastLane {
        FastLane {
            memory,
            setup,
            closed: OnceLock::new(),
            lease_ms: AtomicU64::new(LEASE_MS),
            #[cfg(feature = "simulation")]
            blind: std::sync::atomic::AtomicBool::new(false),
        }
    }

    /// Where a direction's line lies; all as in the packet.
    #[inline]
    fn hash(&self, source: u32, destination: u32, ports: u32, protocol: u8) -> u32 {
        let [k0, k1, k2, k3, ..] = self.setup;
        let wide = |a: u32, b: u32| u64::from(a) * u64::from(b);
        let mut hash = wide(source.wrapping_add(k0), destination.wrapping_add(k1));
        hash =
            hash.wrapping_add(wide(ports.wrapping_add(k2), u32::from(protocol).wrapping_add(k3)));
        hash ^= hash >> 32;
        hash = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash ^= hash >> 29;
        hash as u32
    }

    fn line(&self, index: u32) -> Option<&[AtomicU64; LINE]> {
        let first = index as usize * LINE;
        self.memory.lines.get().get(first..first + LINE)?.try_into().ok()
    }

    /// The lines where a key may lie, in the order in which they are looked at.
    fn places(&self, hash: u32) -> impl Iterator<Item = u32> + use<> {
        let group = (hash >> 4 & self.setup[4]) * GROUP as u32;
        (0..GROUP as u32).map(move |i| group + (hash.wrapping_add(i) & (GROUP as u32 - 1)))
    }

    /// Enters a direction. Returns its line, if there was one for it.
    pub(crate) fn enter(&self, way: &Way) -> Option<u32> {
        let (old, new) = (addresses(&way.key)?, addresses(&way.other)?);
        // The packet goes from where the other direction ends to where it begins.
        let (new, old_ports) = ([new[1], new[0]], ports(&way.key));
        let [a, b, c, d] = ports(&way.other);
        let new_ports = [c, d, a, b];
        let protocol = way.key.protocol.number();
        let [source, destination, ports] = [old[0], old[1], old_ports].map(u32::from_ne_bytes);
        let hash = self.hash(source, destination, ports, protocol);
        let (index, taken) = self.places(hash).find_map(|index| {
            let cell = &self.line(index)?[word::STATE];
            let before = cell.load(Ordering::Relaxed);
            let free = matches!(before & state::MASK, state::NEVER_USED | state::LEFT);
            let mine = (before & !state::MASK).wrapping_add(state::USE) | state::WRITING;
            let take =
                || cell.compare_exchange(before, mine, Ordering::AcqRel, Ordering::Relaxed).is_ok();
            (free && take()).then_some((index, mine))
        })?;
        let line = self.line(index)?;
        fence(Ordering::Release);
        let put = |at: usize, value: u64| line[at].store(value, Ordering::Relaxed);
        let both = |low: u64, high: u64| low | high << 32;
        let (hop, generation) = way.hop;
        put(word::ADDRESSES, both(quad(old[0]), quad(old[1])));
        let mut how = u64::from(hop) << way::SHIFT;
        how |= u64::from(way.account.0) << way::ACCOUNT_SHIFT;
        if way.key.protocol == Protocol::Udp {
            how |= way::IS_UDP;
        }
        if way.from_backend {
            how |= way::FROM_BACKEND;
        }
        if way.prefaced {
            how |= way::PREFACED;
        }
        put(word::WAY, quad(old_ports) | how);
        put(word::NEW_ADDRESSES, both(quad(new[0]), quad(new[1])));
        let moved = [(old[0], new[0]), (old[1], new[1])];
        let ip = delta(&[moved[0], moved[1], ([1, protocol, 0, 0], [0, protocol, 0, 0])]);
        let transport = delta(&[moved[0], moved[1], (old_ports, new_ports)]);
        put(word::NEW_PORTS, both(quad(new_ports), u64::from(ip) | u64::from(transport) << 16));
        self.note(index, &way.news);
        put(word::ORDER, if way.clear { layout::CLEAR } else { 0 });
        let uses = taken & !(state::USE - 1);
        let live = uses | u64::from(generation) << state::GENERATION_SHIFT | state::LIVE;
        line[word::STATE].store(live, Ordering::Release);
        Some(index)
    }

    /// Takes a direction out; its owner does, once. Returns what was last seen of it.
    pub(crate) fn leave(&self, index: u32) -> News {
        let Some(line) = self.line(index) else { return News::default() };
        let before = line[word::STATE].load(Ordering::Relaxed);
        // Nobody finds it from now on. A packet that is being forwarded may still leave its news.
        let news = self.news(index);
        line[word::STATE].store(before & !state::MASK | state::LEFT, Ordering::Release);
        self.tidy(index);
        news
    }

    /// Lines that are free, with none behind them that was ever in use, are as new: a look ends there. (Somebody may take
    /// one at this moment, behind which nobody would look for it. Its packets go by the worker then.)
    fn tidy(&self, mut index: u32) {
        let near = |index: u32, by: u32| {
            index & !(GROUP as u32 - 1) | index.wrapping_add(by) & (GROUP as u32 - 1)
        };
        let state_of = |index| self.line(index).map(|line| &line[word::STATE]);
        let is = |cell: &AtomicU64, what| cell.load(Ordering::Relaxed) & state::MASK == what;
        if !state_of(near(index, 1)).is_some_and(|next| is(next, state::NEVER_USED)) {
            return;
        }
        for _ in 0..GROUP {
            let Some(cell) = state_of(index) else { return };
            let before = cell.load(Ordering::Relaxed);
            let new = before & !state::MASK | state::NEVER_USED;
            if before & state::MASK != state::LEFT
                || cell.compare_exchange(before, new, Ordering::AcqRel, Ordering::Relaxed).is_err()
            {
                return;
            }
            index = near(index, GROUP as u32 - 1);
        }
    }

    /// Whether a direction was entered with next hops of this generation.
    pub(crate) fn is_of(&self, index: u32, generation: u32) -> bool {
        self.line(index).is_some_and(|line| {
            (line[word::STATE].load(Ordering::Relaxed) >> state::GENERATION_SHIFT) as u32
                == generation
        })
    }

    /// What was last seen of a direction.
    pub(crate) fn news(&self, index: u32) -> News {
        let Some(line) = self.line(index) else { return News::default() };
        let numbers = line[word::NUMBERS].load(Ordering::Relaxed);
        News {
            seen_ms: line[word::SEEN].load(Ordering::Relaxed),
            numbers: (numbers as u32, (numbers >> 32) as u32),
        }
    }

    /// Notes what a worker has seen of a direction.
    pub(crate) fn note(&self, index: u32, news: &News) {
        let Some(line) = self.line(index) else { return };
        let (end, ack) = news.numbers;
        line[word::NUMBERS].store(u64::from(end) | u64::from(ack) << 32, Ordering::Relaxed);
        line[word::SEEN].store(news.seen_ms, Ordering::Relaxed);
    }

    /// Learns the next hops of tables that workers are about to go by.
    pub fn prepare(&self, tables: &ForwardingTables) {
        let ways = tables.ways();
        self.set_hops(ways.generation(), ways.hops().iter());
    }

    /// The workers go by these tables: sessions that were entered with other next hops go by them, too.
    pub fn follow(&self, tables: &ForwardingTables) {
        self.set_generation(tables.ways().generation());
    }

    /// Writes the next hops of a generation: the first twelve bytes of a frame, and its largest IP packet.
    pub(crate) fn set_hops<'h>(&self, generation: u32, hops: impl Iterator<Item = &'h NextHop>) {
        let first = generation as usize % layout::GENERATIONS * HOPS * HOP;
        let cells = self.memory.hops.get().get(first..first + HOPS * HOP).unwrap_or(&[]);
        for (cell, hop) in cells.as_chunks::<HOP>().0.iter().zip(hops) {
            let ([a, b, c, d, e, f], [g, h, i, j, k, l]) = (hop.dst_mac, hop.src_mac);
            cell[0].store(u64::from_ne_bytes([a, b, c, d, e, f, g, h]), Ordering::Relaxed);
            cell[1].store(quad([i, j, k, l]) | u64::from(hop.mtu) << 32, Ordering::Relaxed);
        }
    }

    fn tell(&self, what: usize, value: u64) {
        if let Some(cell) = self.memory.control.get().get(what) {
            cell.store(value, Ordering::Release);
        }
    }

    /// From now on sessions that were entered with next hops of another generation go by the worker.
    pub(crate) fn set_generation(&self, generation: u32) {
        self.tell(control::GENERATION, generation.into());
    }

    /// From now on frames that come in by an interface for another MAC address are the kernel's.
    pub(crate) fn set_station(&self, port: usize, [a, b, c, d, e, f]: [u8; 6]) {
        self.tell(station_at(port), u64::from_ne_bytes([a, b, c, d, e, f, 0, 0]));
    }

    /// The MAC address of an interface.
    pub(crate) fn station(&self, port: usize) -> [u8; 6] {
        let told = self.memory.control.get().get(station_at(port));
        let [a, b, c, d, e, f, ..] =
            told.map_or(0, |cell| cell.load(Ordering::Relaxed)).to_ne_bytes();
        [a, b, c, d, e, f]
    }

    /// The workers live.
    #[inline]
    pub(crate) fn renew(&self, now_ms: u64) {
        if self.closed.get().is_none() {
            self.tell(control::LEASE, now_ms + self.lease_ms.load(Ordering::Relaxed));
        }
    }

    /// For how long the program goes on when the workers do not: none, as long as a guard may need.
    pub(crate) fn outlive(&self, patience: Option<std::time::Duration>) {
        let lease_ms = patience.map_or(LEASE_MS, |p| p.as_millis() as u64);
        self.lease_ms.store(lease_ms, Ordering::Relaxed);
    }

    /// Ends forwarding by the program for good: the workers carry everything.
    pub(crate) fn close(&self, why: &'static str) {
        let _ = self.closed.set(why);
        self.tell(control::LEASE, 0);
        tracing::warn!("the fast lane is closed, every packet goes by a worker: {why}");
    }

    /// Forwards segments whatever their numbers are.
    #[cfg(feature = "simulation")]
    pub fn set_blind(&self) {
        self.blind.store(true, Ordering::Relaxed);
    }

    /// Why it is closed, if it is.
    pub fn closed(&self) -> Option<&'static str> {
        self.closed.get().copied()
    }

    /// The packets of a queue have left, up to the one with this ticket. `parked`: but for some in the waiting room.
    pub fn done(&self, queue: u32, ticket: u32, parked: bool) {
        if let Some(cell) = self.memory.queues.get().get(queue as usize * QUEUE + DONE) {
            cell.store(u64::from(parked) << 32 | u64::from(ticket), Ordering::Release);
        }
    }

    /// The same by account.
    pub(crate) fn traffic(&self) -> &Arc<Traffic> {
        &self.memory.accounts
    }

    /// How many packets the program has sent out of one of the interfaces.
    pub(crate) fn sent_by(&self, port: usize) -> u64 {
        let tallies = self.memory.tallies.get().as_chunks::<TALLY>().0.iter();
        let second = tallies.map(|of_one| of_one[SECOND].load(Ordering::Relaxed)).sum();
        let Forwarded { to_backend_packets, to_client_packets, .. } = self.forwarded();
        let all = to_backend_packets + to_client_packets;
        if port == 0 { all.saturating_sub(second) } else { second }
    }

    /// What the program has forwarded.
    pub(crate) fn forwarded(&self) -> Forwarded {
        let mut sum = Forwarded::default();
        for of_one in self.memory.tallies.get().as_chunks::<TALLY>().0 {
            let get = |at: usize| of_one[at].load(Ordering::Relaxed);
            sum.to_backend_packets += get(0);
            sum.to_client_packets += get(1);
            sum.to_backend_bytes += get(2);
            sum.to_client_bytes += get(3);
        }
        sum
    }
}

/// The ticket that a frame from the program begins with, in so many bytes.
#[inline]
pub(crate) fn ticket(frame: &[u8]) -> Option<(u32, usize)> {
    let [a, b, c, d, e, f, g, h] = *frame.first_chunk::<TICKET_BYTES>()?;
    let marked = u32::from_ne_bytes([a, b, c, d]) == layout::TICKET;
    marked.then(|| (u32::from_ne_bytes([e, f, g, h]), TICKET_BYTES))
}

impl Memory {
    /// The memory of a lane that is set up like this, each part from `share` by its name in `bpf/lane.h`.
    pub(crate) fn of<E>(
        setup: &layout::Setup,
        processors: usize,
        mut share: impl FnMut(&'static str, usize) -> Result<Words, E>,
    ) -> Result<Memory, E> {
        let groups = setup[4] as usize + 1;
        Ok(Memory {
            lines: share("lines", groups * GROUP * LINE)?,
            hops: share("hops", HOPS * layout::GENERATIONS * HOP)?,
            control: share("control", CONTROL)?,
            queues: share("queues", layout::QUEUES * QUEUE)?,
            tallies: share("tallies", processors * TALLY)?,
            accounts: Arc::new(Traffic::new(share("accounts", processors * ACCOUNTS * ACCOUNT)?)),
        })
    }
}

impl FastLane {
    /// A lane in ordinary memory, without a program.
    pub fn without_program_for(max_sessions: u32, key: [u32; 4]) -> FastLane {
        FastLane::in_process(FastLane::setup(max_sessions, 2_048, key, true))
    }

    /// The smallest one: a single group.
    #[cfg(test)]
    fn simulated_group() -> FastLane {
        FastLane::without_program_for(1, [7; 4])
    }

    /// One that puts the same keys at the same places as another.
    #[cfg(test)]
    fn simulated_as(other: &FastLane) -> FastLane {
        FastLane::in_process(other.setup)
    }

    fn in_process(setup: layout::Setup) -> FastLane {
        let memory = Memory::of(&setup, 1, |_, words| {
            Ok::<_, std::convert::Infallible>(Words::owned(words))
        });
        match memory {
            Ok(memory) => FastLane::new(memory, setup),
            Err(never) => match never {},
        }
    }
}
