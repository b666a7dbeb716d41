//! Decides which blocks of local ports new sessions may use. This module does no I/O.
//!
//! A block is recorded on disk before its first port is allocated, and stays recorded until it has no session. A
//! director that has started therefore knows that the other blocks are free, even without the store. It keeps a reserve
//! of such blocks by using only the *common* blocks, unless it runs short of ports.

use holdfast_director::session::SessionTable;
use holdfast_director::tables::{
    ALL_BLOCKS, PortBlocks, PortCursors, PortGrant, block_of, protocol_index,
};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::Protocol;

use super::confinement::{confinement_ms, is_confined};

/// The ports below 53,248. The other twelve blocks are the reserve.
const COMMON: PortBlocks = ALL_BLOCKS & (PortBlocks::MAX >> 12);

/// A start takes one in this many of the reserve's free blocks, which suffices for six starts in a row.
const RESERVE_SHARE: u32 = 3;

const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

/// A set of blocks for TCP, and one for UDP.
pub type Blocks = [PortBlocks; 2];

/// The blocks of one protocol.
#[derive(Clone, Copy)]
struct Pool {
    /// The blocks that may have sessions which are not in the table.
    unknown: PortBlocks,
    /// The blocks that this start has taken from the reserve.
    taken: PortBlocks,
    /// Whether the load needs the whole reserve.
    is_short: bool,
}

impl Pool {
    fn new(recorded: PortBlocks, known: PortBlocks) -> Pool {
        let (unknown, reserve) = (recorded & !known, ALL_BLOCKS & !COMMON);
        let free = reserve & !recorded;
        let blocks = (0..PortBlocks::BITS).map(|n| 1 << n).filter(|block| free & block != 0);
        let taken = match reserve & recorded & known {
            _ if unknown & COMMON == 0 => 0,
            0 => blocks.take(free.count_ones().div_ceil(RESERVE_SHARE) as usize).sum(),
            inherited => inherited,
        };
        Pool { unknown, taken, is_short: false }
    }

    fn wanted(self) -> PortBlocks {
        (if self.is_short { ALL_BLOCKS } else { COMMON | self.taken }) & !self.unknown
    }
}

/// The inputs of [`Ledger::step`].
pub struct Inputs<'i> {
    /// The monotonic time.
    pub now_ms: u64,
    /// The cluster's state.
    pub cluster: &'i ClusterState,
    /// Whether the table has received all stored sessions since the start.
    pub caught_up: bool,
    /// The director's sessions.
    pub table: &'i SessionTable,
    /// Receives the grants.
    pub ports: &'i PortCursors,
}

/// One process's account of its director's local ports.
pub struct Ledger {
    me: DirectorId,
    incarnation: u64,
    started_ms: u64,
    recorded: Blocks,
    pools: [Pool; 2],
    /// The time at which unused blocks return to the reserve. `None` until the table has caught up.
    review_ms: Option<u64>,
}

impl Ledger {
    /// `recorded` is the record on disk. In the blocks of `known`, the table already has all sessions.
    pub fn new(
        (me, incarnation): (DirectorId, u64),
        recorded: Blocks,
        known: Blocks,
        now_ms: u64,
    ) -> Ledger {
        let pools = [0, 1].map(|index| Pool::new(recorded[index], known[index]));
        Ledger { me, incarnation, started_ms: now_ms, recorded, pools, review_ms: None }
    }

    /// Whether a step has seen that the table has caught up.
    pub fn has_caught_up(&self) -> bool {
        self.review_ms.is_some()
    }

    /// Updates the grants, and returns the milliseconds until the next step is due. `record` must make its argument
    /// durable, or return false.
    pub fn step(&mut self, inputs: &Inputs<'_>, record: impl FnOnce(Blocks) -> bool) -> u64 {
        let Inputs { now_ms, cluster, table, ports, .. } = *inputs;
        let (period_ms, up_ms) = (confinement_ms(cluster), now_ms - self.started_ms);
        if inputs.caught_up && !self.has_caught_up() {
            self.review_ms = Some(now_ms + period_ms.max(longest_udp_timeout_ms(cluster)));
            self.pools.iter_mut().for_each(|pool| pool.unknown = 0);
            // UDP keeps its blocks until the review. Backends may still send to flows that never reached the store, and
            // no sequence number would keep a new client from accepting those datagrams.
            self.pools[protocol_index(Protocol::Tcp)].taken = 0;
        }
        let mut used = self.recorded;
        if self.review_ms.is_some_and(|at_ms| now_ms >= at_ms) {
            self.review_ms = Some(now_ms + period_ms);
            used = self.review(inputs);
        }
        let confined = is_confined(cluster, self.me, self.incarnation, up_ms);
        let grant = |pool: Pool, usable: PortBlocks| {
            let is_shared = usable & COMMON != 0;
            let preferred = if is_shared { pool.taken } else { 0 };
            PortGrant { usable, preferred, confined: confined && is_shared }
        };
        for ((pool, used), protocol) in self.pools.iter_mut().zip(&mut used).zip(PROTOCOLS) {
            pool.is_short |= grant(*pool, pool.wanted()).is_short(ports.peak_load(protocol, false));
            *used |= pool.wanted();
        }
        if used != self.recorded && record(used) {
            self.recorded = used;
        }
        for ((pool, recorded), protocol) in self.pools.iter().zip(self.recorded).zip(PROTOCOLS) {
            ports.set_grant(protocol, grant(*pool, pool.wanted() & recorded));
        }
        table.set_class_ports(ports.grant(Protocol::Tcp).class_ports());
        table.set_known_ports(self.pools.map(|pool| !pool.unknown));
        let until_review_ms = self.review_ms.map_or(period_ms, |at_ms| at_ms - now_ms);
        if confined { until_review_ms.min(period_ms - up_ms) } else { until_review_ms }
    }

    /// Gives up the blocks of the reserve that the load does not need. Returns the blocks that must stay recorded. These
    /// include the blocks that were usable until now, because a worker may be about to allocate from them.
    fn review(&mut self, inputs: &Inputs<'_>) -> Blocks {
        let mut used = self.pools.map(Pool::wanted);
        if used != self.recorded {
            inputs.table.for_each(inputs.now_ms, |session, _| {
                let reply = &session.reply;
                let lip = inputs.cluster.lips.get(&reply.dst.to_ip());
                if lip.is_some_and(|lip| lip.owner.is_none_or(|owner| owner == self.me)) {
                    used[protocol_index(reply.protocol)] |= block_of(reply.dst_port);
                }
            });
        }
        let common = PortGrant { usable: COMMON, ..PortGrant::default() };
        for (pool, protocol) in self.pools.iter_mut().zip(PROTOCOLS) {
            pool.taken = 0;
            pool.is_short = common.is_short(inputs.ports.peak_load(protocol, true));
        }
        used
    }
}

fn longest_udp_timeout_ms(cluster: &ClusterState) -> u64 {
    let udp = cluster.listeners.values().filter(|l| l.spec.transport() == Protocol::Udp);
    udp.map(|listener| listener.spec.idle_timeout_ms.into()).max().unwrap_or(0)
}
