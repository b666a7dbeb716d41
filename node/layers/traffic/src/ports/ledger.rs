//! Decides which blocks of local ports new sessions may use. This module does no I/O.
//!
//! A block is recorded on disk before its first port is allocated, and stays recorded until it has no session. After a
//! restart, a director therefore knows that all unrecorded blocks are free, even without the store. To leave free
//! blocks for the next start, a director normally uses only the *common* blocks. The other blocks form the *reserve*,
//! which is also used if ports run short.

use holdfast_director::session::SessionTable;
use holdfast_director::tables::{ALL_BLOCKS, PortBlocks, PortCursors, PortGrant, block_of};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::Protocol;

use super::confinement::{confinement_ms, is_confined};

/// The blocks of local ports below 53,248. The twelve blocks above them are reserved for a director that is starting or
/// is short of ports.
const COMMON: PortBlocks = ALL_BLOCKS & (PortBlocks::MAX >> 12);

/// A starting director takes `1 / RESERVE_SHARE` of the reserved port blocks that are still free. The reserve therefore
/// lasts for six consecutive starts.
const RESERVE_SHARE: u32 = 3;

const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

/// Two sets of blocks of local ports: one for TCP and one for UDP.
pub type Blocks = [PortBlocks; 2];

/// The state of the blocks of local ports for either TCP or UDP.
#[derive(Clone, Copy)]
struct Pool {
    /// The blocks whose ports may be in use by sessions that are missing from the session table.
    unknown: PortBlocks,
    /// The reserved port blocks that this process took at start-up, to use instead of `COMMON`.
    taken: PortBlocks,
    /// The extra port blocks that were made usable because free ports ran short.
    added: PortBlocks,
    /// The time at which to return unused port blocks to the reserve. `None` until the session table has caught up with
    /// the store.
    review_ms: Option<u64>,
}

impl Pool {
    fn wanted(self) -> PortBlocks {
        let base = if self.taken == 0 { COMMON } else { self.taken };
        (base | self.added) & !self.unknown
    }
}

/// The on-disk record of the port blocks that earlier runs may have used.
#[derive(Clone, Copy)]
pub struct Record {
    /// The blocks of local ports that may be in use.
    pub blocks: Blocks,
    /// Whether blocks that are added to this record will still be recorded after a reboot.
    pub is_durable: bool,
}

impl Record {
    /// Yields each block of local ports in `blocks`, in allocation order. The order is reversed if the record is not
    /// durable, because a later run of the daemon may then not know which blocks this run used. Allocating from
    /// opposite ends makes a collision between the two runs unlikely.
    fn in_order(self, blocks: PortBlocks) -> impl Iterator<Item = PortBlocks> {
        let nth = move |n: u32| 1_u64 << if self.is_durable { n } else { PortBlocks::BITS - 1 - n };
        (0..PortBlocks::BITS).map(nth).filter(move |block| blocks & block != 0)
    }

    fn pool(self, index: usize, known: PortBlocks) -> Pool {
        let (recorded, reserve) = (self.blocks[index], ALL_BLOCKS & !COMMON);
        let (unknown, free) = (recorded & !known, reserve & !recorded);
        let taken = match reserve & recorded & known {
            _ if unknown & COMMON == 0 => 0,
            0 => self.in_order(free).take(free.count_ones().div_ceil(RESERVE_SHARE) as usize).sum(),
            inherited => inherited,
        };
        Pool { unknown, taken, added: 0, review_ms: None }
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
    /// The forwarder's port cursors. `Ledger::step` sets the port blocks that they may use.
    pub ports: &'i PortCursors,
}

/// Tracks which blocks of local ports this run of the daemon may use.
pub struct Ledger {
    me: DirectorId,
    incarnation: u64,
    started_ms: u64,
    record: Record,
    pools: [Pool; 2],
}

impl Ledger {
    /// Creates the ledger. `known` lists the port blocks for which the session table already contains every session.
    pub fn new(
        (me, incarnation): (DirectorId, u64),
        record: Record,
        known: Blocks,
        now_ms: u64,
    ) -> Ledger {
        let pools = [0, 1].map(|index| record.pool(index, known[index]));
        Ledger { me, incarnation, started_ms: now_ms, record, pools }
    }

    /// Whether `step` has been called with `caught_up` set.
    pub fn has_caught_up(&self) -> bool {
        self.pools[0].review_ms.is_some()
    }

    /// Updates the blocks that the forwarder may use, and returns the milliseconds until the next step is due. `write`
    /// must store the given blocks on disk, and return false if it cannot.
    pub fn step(&mut self, inputs: &Inputs<'_>, write: impl FnOnce(Blocks) -> bool) -> u64 {
        let Inputs { now_ms, cluster, table, ports, .. } = *inputs;
        let (period_ms, up_ms) = (confinement_ms(cluster), now_ms - self.started_ms);
        if inputs.caught_up && !self.has_caught_up() {
            let [tcp, udp] = &mut self.pools;
            (tcp.unknown, tcp.taken, tcp.review_ms) = (0, 0, Some(now_ms + period_ms));
            // Unlike TCP, UDP keeps allocating from its reserved port blocks until `review_ms`. Backends may still send
            // to old flows that never reached the store. UDP has no sequence numbers, so a new client on the same port
            // would accept those datagrams.
            udp.unknown = 0;
            udp.review_ms = Some(now_ms + period_ms.max(longest_udp_timeout_ms(cluster)));
        }
        let confined = is_confined(cluster, self.me, self.incarnation, up_ms);
        let grant = |usable| PortGrant { usable, confined: confined && usable & COMMON != 0 };
        let mut used = self.record.blocks;
        for ((pool, used), protocol) in self.pools.iter_mut().zip(&mut used).zip(PROTOCOLS) {
            let is_due = pool.review_ms.is_some_and(|at_ms| now_ms >= at_ms);
            if is_due {
                // Stop recording a reserve block as used once it has no sessions. Keep any block that was usable until
                // now, because a worker may still be allocating a port from it.
                if *used & !COMMON & !pool.wanted() != 0 {
                    *used = COMMON | pool.wanted() | occupied(inputs, self.me, protocol);
                }
                (pool.taken, pool.added, pool.review_ms) = (0, 0, Some(now_ms + period_ms));
            }
            let load = ports.peak_load(protocol, is_due);
            for blocks in self.record.in_order(ALL_BLOCKS & !COMMON).chain([COMMON]) {
                if grant(pool.wanted()).is_short(load) {
                    pool.added |= blocks & !pool.unknown;
                }
            }
            *used |= pool.wanted();
        }
        if used != self.record.blocks && write(used) {
            self.record.blocks = used;
        }
        for ((pool, recorded), protocol) in self.pools.iter().zip(self.record.blocks).zip(PROTOCOLS)
        {
            ports.set_grant(protocol, grant(pool.wanted() & recorded));
        }
        table.room().set_class_ports(ports.grant(Protocol::Tcp).class_ports());
        table.restart().set_known_ports(self.pools.map(|pool| !pool.unknown));
        let reviews_ms = self.pools.iter().filter_map(|pool| Some(pool.review_ms? - now_ms));
        reviews_ms.fold(if confined { period_ms - up_ms } else { period_ms }, u64::min)
    }
}

/// Returns the port blocks that sessions use on this director's LIPs, or on LIPs without an owner.
fn occupied(inputs: &Inputs<'_>, me: DirectorId, protocol: Protocol) -> PortBlocks {
    let mut blocks = 0;
    inputs.table.inspection().for_each(inputs.now_ms, |session, _| {
        let reply = &session.reply;
        if reply.protocol == protocol
            && let Some(lip) = inputs.cluster.lips.get(&reply.dst.to_ip())
            && lip.owner.is_none_or(|owner| owner == me)
        {
            blocks |= block_of(reply.dst_port);
        }
    });
    blocks
}

fn longest_udp_timeout_ms(cluster: &ClusterState) -> u64 {
    let udp = cluster.listeners.values().filter(|l| l.spec.transport() == Protocol::Udp);
    udp.map(|listener| listener.spec.idle_timeout_ms.into()).max().unwrap_or(0)
}
