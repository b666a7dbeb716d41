//! Chooses the local ports that full NAT tries for a new session.
//!
//! A port class contains about a thousand ports: those from 1024 up whose low six bits equal the bucket. A port is free
//! if the shared session index has no entry for the backend's replies to that port. This module therefore need not
//! track free ports. It keeps only rotating cursors, so that a recently used port is the last to be tried.
//!
//! Each class has two halves, and a director prefers a different half each time it starts. The parity of its
//! *incarnation*, a count of its starts, selects the half. After an unclean shutdown, the director cannot determine
//! which ports of its previous half are still in use. It is therefore *confined* to the new half until its old sessions
//! are either known again or have ended.
//!
//! The index proves a port to be free only if it has all sessions that could use the port. The daemon therefore grants
//! the ports in *blocks* of 1,024, and withholds the blocks whose sessions it does not know.

use std::hash::Hasher;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use holdfast_schema::bucket::{BUCKETS, Bucket};
use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{Addr, Protocol};
use siphasher::sip::SipHasher13;

use crate::hook::Hook;

/// The number of ports in a class: 1024 to 65535 in steps of 64.
pub const CLASS_PORTS: u32 = (65_536 - 1_024) / BUCKETS as u32;

/// The number of ports in the first round of tries for a session on one LIP. They are taken equally from both halves.
/// Usually one of them is free unless the class is full. If none of them is free, the rest of the class is tried.
pub const PORT_TRIES: usize = 64;

/// Number of cursors. Classes are hashed to cursors; two classes that share one merely skip a port now and then.
const CURSORS: usize = 1 << 16;

/// After trying this many occupied ports, a search for a free port calls [`PortCursors::note_load`] to report that the
/// port class is filling up.
pub(crate) const LOADED_TRIES: usize = 8;

/// The number of consecutive ports in a block.
const BLOCK_PORTS: u32 = 1_024;

/// The number of ports in one block that belong to a given half of a given port class.
const HALF_PORTS_PER_BLOCK: u32 = BLOCK_PORTS / BUCKETS as u32 / 2;

/// A set of blocks of local ports. Bit `n` stands for the 1,024 ports from `n * 1024` up.
pub type PortBlocks = u64;

/// The blocks of all unprivileged ports.
pub const ALL_BLOCKS: PortBlocks = !1;

/// Returns a set that contains only the 1,024-port block to which `port` belongs.
pub fn block_of(port: u16) -> PortBlocks {
    1 << (u32::from(port) / BLOCK_PORTS)
}

/// The index of a protocol in the arrays that have one item for TCP and one for UDP.
pub fn protocol_index(protocol: Protocol) -> usize {
    usize::from(protocol == Protocol::Udp)
}

/// The local ports that new sessions of one protocol may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PortGrant {
    /// The usable blocks.
    pub usable: PortBlocks,
    /// Whether new sessions may use only half of each port class. The parity of the director's boot count selects the
    /// half.
    pub confined: bool,
}

impl PortGrant {
    /// The number of usable ports in each class.
    pub fn class_ports(self) -> u32 {
        (self.usable.count_ones() * HALF_PORTS_PER_BLOCK) << u32::from(!self.confined)
    }

    /// Whether a port class with `class_used` sessions needs more ports. The threshold is three quarters of the usable
    /// ports, which leaves room for new sessions until the daemon grants more.
    pub fn is_short(self, class_used: u32) -> bool {
        class_used > self.class_ports() / 4 * 3
    }
}

/// For either TCP or UDP, the local ports that new sessions may use and the peak load on those ports.
#[derive(Default)]
struct Pool {
    usable: AtomicU64,
    confined: AtomicBool,
    peak: AtomicU32,
}

/// The rotating cursors of one director, shared by its workers and kept across table changes.
pub struct PortCursors {
    cursors: Vec<AtomicU32>,
    incarnation: AtomicU64,
    pools: [Pool; 2],
    /// Called when a port class is running short of the ports that new sessions may use.
    pub on_shortage: Hook,
}

impl PortCursors {
    /// Creates the cursors. `incarnation` is the director's boot count. Initially, new sessions may use all ports.
    pub fn new(incarnation: u64) -> PortCursors {
        PortCursors {
            cursors: std::iter::repeat_with(|| AtomicU32::new(0)).take(CURSORS).collect(),
            incarnation: AtomicU64::new(incarnation),
            pools: [(); 2].map(|()| Pool { usable: ALL_BLOCKS.into(), ..Pool::default() }),
            on_shortage: Hook::default(),
        }
    }

    /// Raises the incarnation, but never lowers it. Until Raft has committed the log entry that records this start of
    /// the director, the cluster state may still hold an earlier incarnation, whose half of the ports must be avoided.
    pub fn set_incarnation(&self, incarnation: u64) {
        self.incarnation.fetch_max(incarnation, Ordering::Relaxed);
    }

    /// Sets the ports that new sessions may use.
    pub fn set_grant(&self, protocol: Protocol, grant: PortGrant) {
        let pool = &self.pools[protocol_index(protocol)];
        pool.confined.store(grant.confined, Ordering::Relaxed);
        pool.usable.store(grant.usable, Ordering::Release);
    }

    /// The ports that new sessions may use.
    pub fn grant(&self, protocol: Protocol) -> PortGrant {
        let pool = &self.pools[protocol_index(protocol)];
        let usable = pool.usable.load(Ordering::Acquire);
        PortGrant { usable, confined: pool.confined.load(Ordering::Relaxed) }
    }

    /// Records that a port class has `class_used` sessions. Called when finding a free port in that class took many
    /// tries.
    pub fn note_load(&self, protocol: Protocol, class_used: u32) {
        let peak = &self.pools[protocol_index(protocol)].peak;
        let (before, grant) = (peak.fetch_max(class_used, Ordering::Relaxed), self.grant(protocol));
        if grant.is_short(class_used) && !grant.is_short(before) {
            self.on_shortage.call();
        }
    }

    /// Returns the highest recorded load of any port class. If `reset` is set, also clears that value.
    pub fn peak_load(&self, protocol: Protocol, reset: bool) -> u32 {
        let peak = &self.pools[protocol_index(protocol)].peak;
        if reset { peak.swap(0, Ordering::Relaxed) } else { peak.load(Ordering::Relaxed) }
    }

    /// Returns the local ports in the bucket's port class that `grant` permits, in the order in which to try them.
    pub fn candidates(
        &self,
        grant: PortGrant,
        lip: &Addr,
        backend: BackendId,
        bucket: Bucket,
    ) -> impl Iterator<Item = u16> + use<'_> {
        // An unkeyed hash is safe here, because LIPs and backends come from the configuration and buckets are few.
        let mut hasher = SipHasher13::new();
        hasher.write(&lip.0);
        hasher.write_u32(backend.0);
        let class = (hasher.finish() as usize).wrapping_add(bucket.index() * 2) % CURSORS;
        let odd = self.incarnation.load(Ordering::Relaxed) % 2 == 1;
        let half = (grant.usable.count_ones() * HALF_PORTS_PER_BLOCK) as usize;
        let first = half.min(PORT_TRIES / 2);
        (0..grant.class_ports() as usize).map_while(move |tried| {
            let is_own_half =
                grant.confined || tried < first || (2 * first..first + half).contains(&tried);
            self.next(class, bucket, grant.usable, odd == is_own_half)
        })
    }

    fn next(&self, class: usize, bucket: Bucket, blocks: PortBlocks, odd: bool) -> Option<u16> {
        let ports = NonZeroU32::new(blocks.count_ones() * HALF_PORTS_PER_BLOCK)?;
        let cursor = &self.cursors[(class + usize::from(odd)) % CURSORS];
        let turn = cursor.fetch_add(1, Ordering::Relaxed) % ports;
        let without_lowest = |rest: PortBlocks, _| rest & rest.wrapping_sub(1);
        let block = (0..turn / HALF_PORTS_PER_BLOCK).fold(blocks, without_lowest).trailing_zeros();
        let step = turn % HALF_PORTS_PER_BLOCK * 2 + u32::from(odd);
        Some((block * BLOCK_PORTS + step * BUCKETS as u32) as u16 + bucket.index() as u16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const CONFINED: PortGrant = PortGrant { usable: ALL_BLOCKS, confined: true };

    fn ports(cursors: &PortCursors, bucket: Bucket, rounds: usize) -> Vec<u16> {
        let lip = Addr::from_v4_octets([192, 0, 2, 1]);
        (0..rounds)
            .flat_map(|_| {
                cursors
                    .candidates(cursors.grant(Protocol::Tcp), &lip, BackendId(1), bucket)
                    .take(PORT_TRIES)
            })
            .collect()
    }

    #[test]
    fn candidate_ports_encode_the_bucket_and_are_unprivileged() {
        for bucket in Bucket::all() {
            for port in ports(&PortCursors::new(1), bucket, 20) {
                assert!(port >= 1_024);
                assert_eq!(Bucket::of_local_port(port), bucket);
            }
        }
    }

    #[test]
    fn full_cursor_cycle_yields_each_port_of_class_once() {
        let bucket = Bucket::of_local_port(63);
        let distinct = |rounds| {
            ports(&PortCursors::new(0), bucket, rounds).into_iter().collect::<BTreeSet<u16>>()
        };
        assert_eq!(distinct(15).len(), 15 * PORT_TRIES);
        let all = distinct(16);
        assert_eq!(all.len(), 1_008);
        assert!(
            all.contains(&1_087) && all.contains(&65_535),
            "the lowest and the highest port of the class are included"
        );
    }

    #[test]
    fn candidates_include_every_port_of_the_class() {
        let cursors = PortCursors::new(0);
        let lip = Addr::from_v4_octets([192, 0, 2, 1]);
        let all = || -> BTreeSet<u16> {
            cursors
                .candidates(
                    cursors.grant(Protocol::Tcp),
                    &lip,
                    BackendId(1),
                    Bucket::of_local_port(9),
                )
                .collect()
        };
        assert_eq!(all().len(), 1_008);
        cursors.set_grant(Protocol::Tcp, CONFINED);
        assert_eq!(all().len(), 504);
    }

    #[test]
    fn only_granted_blocks_are_tried() {
        let (cursors, lip) = (PortCursors::new(0), Addr::from_v4_octets([192, 0, 2, 1]));
        for usable in [0, 1 << 63, 0xf0f0_0102] {
            let grant = PortGrant { usable, confined: false };
            let tried = cursors.candidates(grant, &lip, BackendId(1), Bucket::of_local_port(0));
            let granted = (0..=u16::MAX).step_by(BUCKETS).filter(|p| block_of(*p) & usable != 0);
            assert_eq!(BTreeSet::from_iter(tried), granted.collect());
        }
    }

    #[test]
    fn incarnation_selects_which_half_of_ports_is_used() {
        let bucket = Bucket::of_local_port(5);
        let half = |port: u16| (u32::from(port) / BUCKETS as u32) % 2;
        for incarnation in [4, 5] {
            let cursors = PortCursors::new(incarnation);
            let free = ports(&cursors, bucket, 1);
            assert_eq!(free.len(), PORT_TRIES);
            assert!(free[..32].iter().all(|p| u64::from(half(*p)) == incarnation % 2));
            assert!(free[32..].iter().all(|p| u64::from(half(*p)) != incarnation % 2));
            cursors.set_grant(Protocol::Tcp, CONFINED);
            let confined = ports(&cursors, bucket, 8);
            assert!(confined.iter().all(|p| u64::from(half(*p)) == incarnation % 2));
        }
    }

    #[test]
    fn setting_an_older_incarnation_is_ignored() {
        let cursors = PortCursors::new(2);
        cursors.set_incarnation(3);
        cursors.set_incarnation(2);
        cursors.set_grant(Protocol::Tcp, CONFINED);
        let confined = ports(&cursors, Bucket::of_local_port(5), 8);
        assert!(confined.iter().all(|port| (u32::from(*port) / BUCKETS as u32) % 2 == 1));
    }

    #[test]
    fn allocated_port_is_retried_last() {
        let cursors = PortCursors::new(0);
        cursors.set_grant(Protocol::Tcp, CONFINED);
        let all = ports(&cursors, Bucket::of_local_port(1), 16);
        assert_eq!(all.iter().skip(1).position(|p| *p == all[0]), Some(503));
    }
}
