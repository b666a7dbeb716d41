//! Defines the layout of the memory that the workers share with the XDP program. The layout mirrors `bpf/flow_table.h`,
//! in 64-bit words.
//!
//! The flow entries form a hash table in a memory-mapped BPF array, so no access needs a system call. An entry is one
//! cache line, a search stays within a group of 16 entries, and the table is sparse, so a packet costs one cache miss.
//! An IPv6 flow needs a second entry, which the program loads speculatively.
//!
//! The table has four entries and a progress cell (272 bytes) for each session that `max-sessions` allows. Sessions
//! without an entry use the worker. Each possible processor needs half a MiB of counters, and a ring of 16 KiB for each
//! worker.
//!
//! These alternatives were rejected:
//!
//! - A BPF hash map is half as fast with a million sessions, needs a system call for each change, and has no word that
//!   both the program and the daemon can write.
//! - One indexed record for both directions costs two cache misses, and two processors would write to one cache line.
//! - With a second table for IPv6, directors without IPv6 would pay for its memory, and translation would need two
//!   lookups.
//! - With 100,000 flows, neither aligned pairs nor loading several entries beats the speculative load, and extra loads
//!   slow IPv4.
//! - A prebuilt tunnel header for each backend costs a second cache miss if there are many backends.
//! - Load-acquire and store-release instructions on arm64 order less than an exchange does, but need Linux 6.15.
#![forbid(unsafe_code)]

/// The number of flow entries per hash group. A lookup searches only the group that the key's hash selects.
pub(super) const GROUP: usize = 16;
/// The number of next hops per generation.
pub(crate) const HOPS: usize = crate::tables::MAX_NEXT_HOP_IDS;
/// The number of generations of next hops that are kept.
pub(super) const GENERATIONS: usize = 4;
/// The maximum number of receive queues of all network cards together. Each card has a fixed range of queue numbers.
pub(crate) const CARD_QUEUES: u32 = crate::port::CARDS as u32 * crate::xdp::MAX_QUEUES;
/// The number of *buckets*. At tc, a flow's hash selects a bucket, which takes the place of a receive queue.
pub(super) const BUCKETS: u32 = 1_024;
/// The magic number that marks a ticket in front of a frame.
pub(super) const TICKET: u16 = 0x4801;
/// `PORTS` is the size of the table of ports (the director's interfaces). `INDEXES` is the size of the table that maps
/// an interface index to its port.
pub(super) const PORTS: usize = crate::port::COUNT as usize;
pub(super) const INDEXES: usize = 65_536;

/// The number of words per flow entry. An entry describes one direction of a session and fills one cache line.
pub(super) const ENTRY_WORDS: usize = 8;
/// The size of a group of entries.
pub(crate) const GROUP_BYTES: usize = GROUP * ENTRY_WORDS * 8;
/// The number of words per next hop.
pub(super) const HOP_WORDS: usize = 2;
pub(super) const QUEUE_WORDS: usize = 16;
/// The index, among a queue's words, of the word in which the worker reports the last ticket that it has finished.
pub(super) const DONE: usize = 8;
pub(super) const CPU_STATS_WORDS: usize = 24;
/// The number of words in the control block, which the daemon writes.
pub(super) const CONTROL_WORDS: usize = 8;

/// Indexes of the words of a flow entry.
pub(super) mod word {
    /// Holds the fields that [`state`](super::state) defines.
    pub const STATE: usize = 0;
    /// The last four bytes of the source and of the destination address.
    pub const ADDRESSES: usize = 1;
    /// Holds the source and destination port, the next hop's index and the counter slot.
    pub const ROUTE: usize = 2;
    /// The last four bytes of both new addresses.
    pub const NEW_ADDRESSES: usize = 3;
    /// Ports after translation, and the checksum deltas.
    pub const NEW_PORTS: usize = 4;
    /// Holds the sequence number that follows the last segment (low half) and the segment's ACK number (high half).
    pub const SEQ_ACK: usize = 5;
    /// The low half of the time of the last packet, and above it the index of the session's slot.
    pub const SEEN: usize = 6;
    /// The low half tracks whether a worker still holds packets of this direction. The high half is `splice.delta`, the
    /// sequence number offset that a SYN cookie requires. The XDP program writes only the low half, so a late write
    /// cannot change the rewrite of a reused entry.
    pub const ORDER: usize = 7;
}

/// The layout of an *extension*, the second entry that a flow entry takes from its group if it has IPv6
/// addresses or counts bytes.
pub(super) mod extension {
    /// The bit offset of the flow label in the first word.
    pub const FLOW_LABEL_SHIFT: u32 = 8;
    /// The first of three words, each with four of the first twelve bytes of the source and of the destination address.
    pub const ADDRESSES: usize = 4;
    /// The first of three such words for the new addresses. A thread may still record a packet in an entry that has just
    /// become an extension, so these words must not overlap those that change with each packet.
    pub const NEW_ADDRESSES: usize = 1;
    /// With [`COUNTS_BYTES`](super::state::COUNTS_BYTES), the payload that the entry has forwarded.
    pub const BYTES: usize = 7;

    const _: () = assert!(NEW_ADDRESSES + 3 <= super::word::SEQ_ACK);
}

/// Indexes of the words of the control block.
pub(super) mod control {
    /// The generation of the next hops.
    pub const GENERATION: usize = 0;
    /// The time until which the XDP program may forward packets.
    pub const LEASE: usize = 1;
}

/// The states of a flow entry, and the other fields of its first word.
pub(super) mod state {
    /// The entry was never used. A lookup stops here.
    pub const NEVER_USED: u64 = 0;
    /// The entry is free, but a lookup continues past it (a tombstone).
    pub const TOMBSTONE: u64 = 1;
    /// A thread is writing the entry.
    pub const WRITING: u64 = 2;
    /// The entry is in use.
    pub const LIVE: u64 = 3;
    /// The entry is the extension of another entry.
    pub const EXTENSION: u64 = 4;
    /// The mask that extracts the state from the entry's first word.
    pub const MASK: u64 = 7;
    /// The session's handshake may be incomplete. Only this flag changes while the entry is in use.
    pub const OPENING: u64 = 8;
    /// The packets are UDP.
    pub const IS_UDP: u64 = 0x10;
    /// The key has IPv6 addresses.
    pub const IS_V6: u64 = 0x20;
    /// The new addresses are IPv6 addresses.
    pub const TO_V6: u64 = 0x40;
    /// The packets come from the backend.
    pub const FROM_BACKEND: u64 = 0x80;
    /// The bit offset of the generation.
    pub const GENERATION_SHIFT: u32 = 8;
    /// The bits of a generation's number that are stored.
    pub const GENERATION_MASK: u32 = 0xff_ffff;
    /// The bit offset of the byte that holds the PROXY header's length.
    pub const PROXY_LEN_SHIFT: u32 = 32;
    /// The bit offset of the rewrite's action.
    pub const ACTION_SHIFT: u32 = 40;
    pub const ACTION_MASK: u64 = 7;
    /// The bit offset of the four bits that hold the position of the extension in the group.
    pub const EXTENSION_SHIFT: u32 = 43;
    /// The bit offset of the five bits that hold `splice.window_shift + WINDOW_BIAS`. They are 0 if the session has no
    /// splice (the translation that a SYN cookie requires).
    pub const SPLICE_SHIFT: u32 = 47;
    pub const SPLICE_MASK: u64 = 0x1f;
    pub const WINDOW_BIAS: i8 = 8;
    /// The entry's extension counts the payload, for the access log.
    pub const COUNTS_BYTES: u64 = 1 << 52;
    /// The increment of the reuse counter.
    pub const REUSE_INCREMENT: u64 = 1 << 53;
}

/// A state of [`word::ORDER`]: it is unknown whether the worker's queue holds packets of this direction.
pub(super) const UNKNOWN: u32 = 0;

/// Added to [`word::ORDER`] for each consecutive packet that was passed to the worker. The word's low 16 bits hold the
/// low bits of the latest packet's ticket.
pub(super) const TICKETED: u32 = 1 << 16;

/// A state of [`word::ORDER`]: the worker holds no packet of this direction.
pub(super) const CLEAR: u32 = 1;

/// The maximum distance of a segment's sequence and acknowledgement numbers from those of the previous segment in the
/// same direction.
pub(super) const MAX_SEQ_DISTANCE: u32 = 1 << 24;

/// A time in a flow entry that is more than this many milliseconds ahead has wrapped around, and is in the past.
pub(super) const MAX_CLOCK_LEAD: u32 = 1 << 26;

/// The same limit with direct server return. Only the client's own numbers protect such a session from a forged FIN, so
/// the fast lane must not record a segment that the worker would not record (`continues_stream`).
pub(crate) const DIRECT_TOLERANCE: u32 = 1 << 20;

/// The distance by which an acknowledgement number may advance with direct server return.
pub(crate) const DIRECT_WINDOW: u32 = 1 << 23;

/// The XDP program's load-time parameters. They correspond to `struct setup` in the C source.
pub(crate) type Setup = [u32; 12];

/// Once this many consecutive packets of a direction have been passed to the worker, the fast lane resumes forwarding,
/// even if it then overtakes some of those packets.
pub(super) const MAX_IN_A_ROW: u32 = 1_024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fast_lane::requests;

    #[test]
    fn constants_match_the_xdp_program() {
        let source = concat!(
            include_str!("../../bpf/flow_table.h"),
            include_str!("../../bpf/fast_lane.h"),
            include_str!("../../bpf/ports.h"),
            include_str!("../../bpf/packet.h"),
            include_str!("../../bpf/progress.h"),
            include_str!("../../bpf/notices.h"),
            include_str!("../../bpf/request_table.h")
        );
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
            ("MAX_IN_A_ROW", MAX_IN_A_ROW.into()),
            ("REQUESTS", requests::REQUESTS as u64),
            ("REQUEST_PORT", requests::REQUEST_PORT.into()),
            ("AWAIT_MS", requests::AWAIT_MS.into()),
            ("LINGER_MS", requests::LINGER_MS.into()),
            ("NOTICES", crate::fast_lane::NOTICES as u64),
            ("MAX_CLOCK_LEAD", MAX_CLOCK_LEAD.into()),
            ("OPENING", state::OPENING),
            ("HOPS", HOPS as u64),
            ("GENERATIONS", GENERATIONS as u64),
            ("CARDS", crate::port::CARDS as u64),
            ("MAX_QUEUES", crate::xdp::MAX_QUEUES.into()),
            ("BUCKETS", BUCKETS.into()),
            ("PORTS", PORTS as u64),
            ("INDEXES", INDEXES as u64),
            ("TICKET", u64::from(TICKET)),
            ("PROXY_LEN_SHIFT", u64::from(state::PROXY_LEN_SHIFT)),
            ("STATE_MASK", state::MASK),
            ("COUNTS_BYTES", state::COUNTS_BYTES),
            ("IS_UDP", state::IS_UDP),
            ("IS_V6", state::IS_V6),
            ("TO_V6", state::TO_V6),
            ("FROM_BACKEND", state::FROM_BACKEND),
            ("GENERATION_MASK", state::GENERATION_MASK.into()),
            ("ACTION_SHIFT", state::ACTION_SHIFT.into()),
            ("ACTION_MASK", state::ACTION_MASK),
            ("SPLICE_SHIFT", state::SPLICE_SHIFT.into()),
            ("SPLICE_MASK", state::SPLICE_MASK),
            ("EXTENSION_SHIFT", state::EXTENSION_SHIFT.into()),
            ("MAX_SEQ_DISTANCE", MAX_SEQ_DISTANCE.into()),
            ("DIRECT_TOLERANCE", DIRECT_TOLERANCE.into()),
            ("DIRECT_WINDOW", DIRECT_WINDOW.into()),
            ("COUNTER_SLOTS", crate::counter_slots::COUNTER_SLOTS as u64),
        ] {
            assert_eq!(defined(name), Some(value), "{name}");
        }
    }
}
