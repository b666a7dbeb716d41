//! Defines the layout of the memory that the workers share with the XDP program. The layout mirrors `bpf/fast_lane.h`,
//! in 64-bit words.
//!
//! The *fast lane* is the XDP program's forwarding of established sessions inside the kernel, without a worker thread.
//! A *flow entry* holds the key to match and the rewrite to apply for one direction of a session. A *generation* is one
//! version of the array of next hops. A *counter slot* holds the counters of one pair of listener and backend.
//!
//! A *ticket* is a serial number that the XDP program prepends to a packet that it passes to a worker. The worker
//! reports the ticket once it has finished with the packet, so that later packets in the fast lane do not overtake it.
#![forbid(unsafe_code)]

/// The number of flow entries per hash group. A lookup searches only the group that the key's hash selects.
pub(super) const GROUP: usize = 16;
/// The number of next hops per generation.
pub(crate) const HOPS: usize = crate::tables::MAX_NEXT_HOP_IDS;
/// The number of generations of next hops that are kept.
pub(super) const GENERATIONS: usize = 4;
/// The maximum number of receive queues.
pub(super) const QUEUES: usize = 256;
/// The magic number that marks a ticket in front of a frame.
pub(super) const TICKET: u32 = 0x544b_4801;

/// The number of words per flow entry. An entry describes one direction of a session and fills one cache line.
pub(super) const ENTRY_WORDS: usize = 8;
/// The number of words per next hop.
pub(super) const HOP_WORDS: usize = 2;
/// The number of words per queue.
pub(super) const QUEUE_WORDS: usize = 16;
/// The index, among a queue's words, of the word in which the worker reports the last ticket that it has finished.
pub(super) const DONE: usize = 8;
/// The number of words in one CPU's counters.
pub(super) const CPU_STATS_WORDS: usize = 16;
/// The number of words in the control block, which the daemon writes.
pub(super) const CONTROL_WORDS: usize = 8;

/// Indexes of the words of a flow entry.
pub(super) mod word {
    /// Holds the entry's state (low byte), the generation of the next hops (32 bits), the PROXY header's length (one
    /// byte) and a reuse counter.
    pub const STATE: usize = 0;
    /// Source and destination address.
    pub const ADDRESSES: usize = 1;
    /// Holds the source and destination port, and the fields that [`route`](super::route) defines.
    pub const ROUTE: usize = 2;
    /// Source and destination address after translation.
    pub const NEW_ADDRESSES: usize = 3;
    /// Ports after translation, and the checksum deltas.
    pub const NEW_PORTS: usize = 4;
    /// Holds the sequence number that follows the last segment (low half) and the segment's ACK number (high half).
    pub const SEQ_ACK: usize = 5;
    /// The time of the last packet.
    pub const SEEN: usize = 6;
    /// Tracks whether a worker still holds packets of this direction, so that packet order is preserved.
    pub const ORDER: usize = 7;
}

/// The fields in the upper half of [`word::ROUTE`]: the next hop's index, three flags and the counter slot.
pub(super) mod route {
    /// The bit offset of the next hop's index.
    pub const SHIFT: u32 = 32;
    /// The packets are UDP.
    pub const IS_UDP: u64 = 1 << (SHIFT + 12);
    /// The packets come from the backend.
    pub const FROM_BACKEND: u64 = 1 << (SHIFT + 13);
    /// The backend has received a PROXY header before the client's data.
    pub const HAS_PROXY_HEADER: u64 = 1 << (SHIFT + 14);
    /// The bit offset of the counter slot.
    pub const COUNTER_SLOT_SHIFT: u32 = 48;
}

/// Indexes of the words of the control block.
pub(super) mod control {
    /// The first interface's MAC address.
    pub const MAC: usize = 0;
    /// The generation of the next hops.
    pub const GENERATION: usize = 1;
    /// The time until which the XDP program may forward packets.
    pub const LEASE: usize = 2;
    /// The second interface's MAC address.
    pub const SECOND_MAC: usize = 3;
}

/// States of a flow entry.
pub(super) mod state {
    /// The entry was never used. A lookup stops here.
    pub const NEVER_USED: u64 = 0;
    /// The entry is free, but a lookup continues past it (a tombstone).
    pub const TOMBSTONE: u64 = 1;
    /// A thread is writing the entry.
    pub const WRITING: u64 = 2;
    /// The entry is in use.
    pub const LIVE: u64 = 3;
    /// The mask that extracts the state from the entry's first word.
    pub const MASK: u64 = 0xff;
    /// The bit offset of the generation.
    pub const GENERATION_SHIFT: u32 = 8;
    /// The bit offset of the byte that holds the PROXY header's length.
    pub const PROXY_LEN_SHIFT: u32 = 40;
    /// The increment of the reuse counter.
    pub const REUSE_INCREMENT: u64 = 1 << 48;
}

/// A state of [`word::ORDER`]: a packet of this direction was passed to the worker. The word's low half holds the
/// ticket of the last such packet. The bits above the state count the consecutive packets that were passed.
pub(super) const TICKETED: u64 = 1 << 32;

/// A state of [`word::ORDER`]: the worker holds no packet of this direction.
pub(super) const CLEAR: u64 = 2 << 32;

/// The XDP program's load-time parameters. They correspond to `struct setup` in the C source.
pub(crate) type Setup = [u32; 8];

/// Once this many consecutive packets of a direction have been passed to the worker, the fast lane resumes forwarding,
/// even if it then overtakes some of those packets.
pub(super) const MAX_IN_A_ROW: u64 = 1_024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constants_match_the_xdp_program() {
        let source = include_str!("../../bpf/fast_lane.h");
        let defined = |name: &str| -> Option<u64> {
            let line = source.lines().find_map(|l| l.strip_prefix(&format!("#define {name} ")))?;
            let number = line.split_whitespace().next()?;
            match number.strip_prefix("0x") {
                Some(hex) => u64::from_str_radix(hex, 16).ok(),
                None => number.parse().ok(),
            }
        };
        for (name, value) in [
            ("GROUP", GROUP as u64),
            ("MAX_IN_A_ROW", MAX_IN_A_ROW),
            ("HOPS", HOPS as u64),
            ("GENERATIONS", GENERATIONS as u64),
            ("FAST_LANE_QUEUES", QUEUES as u64),
            ("TICKET", u64::from(TICKET)),
            ("PROXY_LEN_SHIFT", u64::from(state::PROXY_LEN_SHIFT)),
            ("COUNTER_SLOTS", crate::counter_slots::COUNTER_SLOTS as u64),
        ] {
            assert_eq!(defined(name), Some(value), "{name}");
        }
    }
}
