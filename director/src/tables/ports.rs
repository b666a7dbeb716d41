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
//! A *lap* of a cursor covers the preferred half, and then the other half. A slow lap omits the other half, which thus
//! stays unused for the next start.
//!
//! The index proves a port to be free only if it has all sessions that could use the port. The daemon therefore grants
//! the ports in *blocks* of 1,024, and withholds the blocks whose sessions it does not know.
//!
//! # Reusing a port
//!
//! If two sessions shared a LIP and a local port, one client would receive the other's data. A cursor passes all
//! granted ports before it returns to one. It skips the ports of live sessions, and takes those of finished sessions.
//! The remainders of the old session are harmless for these reasons:
//!
//! - The session is ended beforehand, and the new session's record displaces a copy that remains on another director or
//!   in the store.
//! - At a closed copy that has missed both, a datagram or a mismatching segment from the backend causes a query, and
//!   its data never reach the old client.
//! - A closed record in a snapshot or an answer never displaces a newer session.
//! - A backend's connection in TIME_WAIT is reset (`core/admission/time_wait.rs`).
//! - A session that retransmits data or a FIN after both FINs stays live. A half-open session drops data that do not
//!   acknowledge its SYN.
//! - A UDP flow is live until its `idle-timeout`, or until it has the replies that `udp-replies` specifies, which
//!   covers late replies.
//!
//! One gap remains. A director that is partitioned from before a session's end until after the port's reuse still has
//! an open copy, and uses that copy if it then receives the flow's packets.

use std::hash::Hasher;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use holdfast_schema::bucket::BUCKETS;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::TIME_WAIT_LINGER_MS;
use siphasher::sip::SipHasher13;

use crate::hook::Hook;

/// The number of ports in a class: 1024 to 65535 in steps of 64.
pub const CLASS_PORTS: u32 = (65_536 - 1_024) / BUCKETS as u32;

/// The number of ports in the first round of tries for a session on one LIP.
/// Usually one of them is free unless the class is full. If none of them is free, the rest of the class is tried.
pub const PORT_TRIES: usize = 64;

/// Number of cursors. Classes are hashed to cursors; two classes that share one merely skip a port now and then.
const CURSORS: usize = 1 << 16;

/// A lap is slow after this many seconds. Backends have then forgotten the short connections on its first ports.
const SLOW_LAP_S: u64 = 2 * TIME_WAIT_LINGER_MS as u64 / 1_000;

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

/// A position in a lap through one class's granted ports.
#[derive(Clone, Copy)]
pub struct Candidate {
    grant: PortGrant,
    bucket: u16,
    prefers_odd: bool,
    turn: u32,
    port: u16,
}

impl Candidate {
    /// The local port to try.
    pub fn port(self) -> u16 {
        self.port
    }

    /// The port that will be tried a quarter of a lap later.
    pub fn upcoming_port(self) -> u16 {
        self.advanced(self.grant.class_ports() / 4).port
    }

    fn half_ports(self) -> u32 {
        (self.grant.usable.count_ones() * HALF_PORTS_PER_BLOCK).max(1)
    }

    fn advanced(self, turns: u32) -> Candidate {
        let turn = (self.turn + turns) % self.grant.class_ports().max(1);
        let without_lowest = |rest: PortBlocks, _| rest & rest.wrapping_sub(1);
        let skipped = turn % self.half_ports() / HALF_PORTS_PER_BLOCK;
        let block = (0..skipped).fold(self.grant.usable, without_lowest).trailing_zeros();
        let odd = self.prefers_odd == (turn < self.half_ports());
        let step = turn % HALF_PORTS_PER_BLOCK * 2 + u32::from(odd);
        let port = (block * BLOCK_PORTS + step * BUCKETS as u32) as u16 + self.bucket;
        Candidate { turn, port, ..self }
    }

    /// The position that follows `port`, which may belong to an earlier grant.
    fn turn_after(self, port: u16) -> u32 {
        let (block, step) = (block_of(port), u32::from(port) % BLOCK_PORTS / BUCKETS as u32);
        let before = (self.grant.usable & (block - 1)).count_ones() * HALF_PORTS_PER_BLOCK;
        let within = if self.grant.usable & block != 0 { step / 2 + 1 } else { 0 };
        let is_preferred = port == 0 || (step % 2 == 1) == self.prefers_odd;
        before + within + if is_preferred { 0 } else { self.half_ports() }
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
    /// Each cursor holds the last port that was tried, and above it the second in which the lap began.
    cursors: Vec<AtomicU64>,
    incarnation: AtomicU64,
    pools: [Pool; 2],
    /// Called when a port class is running short of the ports that new sessions may use.
    pub on_shortage: Hook,
}

impl PortCursors {
    /// Creates the cursors. `incarnation` is the director's boot count. Initially, new sessions may use all ports.
    pub fn new(incarnation: u64) -> PortCursors {
        PortCursors {
            cursors: std::iter::repeat_with(|| AtomicU64::new(0)).take(CURSORS).collect(),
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

    /// Records that a port class has `class_used` live sessions. Called while half of its ports are in use.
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

    /// Returns the local ports of a class that `grant` permits, in the order in which to try them. `class` is the flow
    /// key of the backend's replies to any port of the class.
    pub fn candidates(
        &self,
        grant: PortGrant,
        class: &FlowKey,
        now_ms: u64,
    ) -> impl Iterator<Item = Candidate> + use<'_> {
        // An unkeyed hash is safe here, because LIPs and backends come from the configuration and buckets are few.
        let mut hasher = SipHasher13::new();
        hasher.write(&class.dst.0);
        hasher.write(&class.src.0);
        hasher.write_u32(u32::from(class.src_port) << 8 | u32::from(class.protocol.number()));
        let bucket = class.dst_port % BUCKETS as u16;
        let cursor =
            &self.cursors[(hasher.finish() as usize).wrapping_add(bucket.into()) % CURSORS];
        let (last, now_s) = (cursor.load(Ordering::Relaxed), now_ms / 1_000);
        let prefers_odd = self.incarnation.load(Ordering::Relaxed) % 2 == 1;
        let start = Candidate { grant, bucket, prefers_odd, turn: 0, port: 0 };
        let (mut first, mut began_s) = (start.turn_after(last as u16), last >> 16);
        if first >= start.half_ports() && now_s >= began_s + SLOW_LAP_S {
            first = 0;
        }
        (first..first + grant.class_ports()).map(move |turn| {
            let candidate = start.advanced(turn);
            began_s = if candidate.turn == 0 { now_s } else { began_s };
            cursor.store(began_s << 16 | u64::from(candidate.port), Ordering::Relaxed);
            candidate
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_schema::flow::Addr;
    use std::collections::BTreeSet;

    const ALL: PortGrant = PortGrant { usable: ALL_BLOCKS, confined: false };
    const CONFINED: PortGrant = PortGrant { confined: true, ..ALL };

    fn class(bucket: u16) -> FlowKey {
        let [src, dst] = [1, 2].map(|host| Addr::from_v4_octets([192, 0, 2, host]));
        FlowKey { src, dst, src_port: 80, dst_port: bucket, protocol: Protocol::Tcp }
    }

    /// The ports of `sessions` sessions that open at intervals of `interval_ms`, and each take the first candidate.
    fn ports(cursors: &PortCursors, grant: PortGrant, sessions: u64, interval_ms: u64) -> Vec<u16> {
        let first = |n| cursors.candidates(grant, &class(5), 1_000_000 + n * interval_ms).next();
        (0..sessions).filter_map(first).map(Candidate::port).collect()
    }

    fn half(port: u16) -> u64 {
        u64::from(port) / BUCKETS as u64 % 2
    }

    #[test]
    fn search_covers_the_granted_ports_of_its_bucket() {
        let cursors = PortCursors::new(0);
        for (usable, bucket) in [(0, 0), (1 << 63, 0), (0xf0f0_0102, 0), (ALL_BLOCKS, 63)] {
            let tried = cursors.candidates(PortGrant { usable, ..ALL }, &class(bucket), 0);
            let granted =
                (bucket..=u16::MAX).step_by(BUCKETS).filter(|p| block_of(*p) & usable != 0);
            assert_eq!(BTreeSet::from_iter(tried.map(Candidate::port)), granted.collect());
        }
    }

    #[test]
    fn all_ports_are_used_before_one_is_reused() {
        for (grant, lap) in [(ALL, 1_008), (CONFINED, 504)] {
            let used = ports(&PortCursors::new(1), grant, 2 * lap as u64, 80);
            assert_eq!(BTreeSet::from_iter(&used[..lap]).len(), lap);
            assert_eq!(used[..lap], used[lap..]);
        }
    }

    #[test]
    fn changed_grant_does_not_move_the_cursor_back() {
        let cursors = PortCursors::new(0);
        let mut used = ports(&cursors, PortGrant { usable: ALL_BLOCKS & 0xffff, ..ALL }, 150, 0);
        used.extend(ports(&cursors, ALL, 450, 0));
        assert_eq!(BTreeSet::from_iter(used).len(), 600);
    }

    #[test]
    fn slow_or_confined_laps_spare_the_other_half() {
        for incarnation in [4, 5] {
            for (grant, interval_ms) in [(ALL, 250), (CONFINED, 0)] {
                let used = ports(&PortCursors::new(incarnation), grant, 2_000, interval_ms);
                assert!(used.iter().all(|port| half(*port) == incarnation % 2));
            }
        }
    }

    #[test]
    fn setting_an_older_incarnation_is_ignored() {
        let cursors = PortCursors::new(2);
        cursors.set_incarnation(3);
        cursors.set_incarnation(2);
        assert!(ports(&cursors, CONFINED, 600, 0).iter().all(|port| half(*port) == 1));
    }
}
