//! Where things lie in the memory that the XDP program shares: `bpf/lane.h` in words of eight bytes.
#![forbid(unsafe_code)]

/// Lines of a group.
pub(super) const GROUP: usize = 16;
/// Next hops of a generation.
pub(crate) const HOPS: usize = 4_096;
/// Generations of next hops that are kept.
pub(super) const GENERATIONS: usize = 4;
/// Receive queues.
pub(super) const QUEUES: usize = 256;
/// Marks the ticket in front of a frame.
pub(super) const TICKET: u32 = 0x544b_4801;

/// Words of a line: a direction of a session, on a cache line of its own.
pub(super) const LINE: usize = 8;
/// Words of a next hop.
pub(super) const HOP: usize = 2;
/// Words of a queue.
pub(super) const QUEUE: usize = 16;
/// Where in a queue's words it says which packets have left.
pub(super) const DONE: usize = 8;
/// Words of a processor's tally.
pub(super) const TALLY: usize = 16;
/// Words of what the daemon tells.
pub(super) const CONTROL: usize = 8;

/// Words of a line.
pub(super) mod word {
    /// State (low byte), generation of the next hops (32 bits), count of uses.
    pub const STATE: usize = 0;
    /// Source and destination address.
    pub const ADDRESSES: usize = 1;
    /// Ports, [`way`](super::way), account.
    pub const WAY: usize = 2;
    /// Source and destination address afterwards.
    pub const NEW_ADDRESSES: usize = 3;
    /// Ports afterwards, and what that does to the checksums.
    pub const NEW_PORTS: usize = 4;
    /// Sequence end and acknowledgement (high half) of the last segment.
    pub const NUMBERS: usize = 5;
    /// When it came.
    pub const SEEN: usize = 6;
    /// Which packets are on their way through the worker.
    pub const ORDER: usize = 7;
}

/// How a direction goes, in the third quarter of [`word::WAY`]: the next hop's number, and these.
pub(super) mod way {
    /// Where it begins.
    pub const SHIFT: u32 = 32;
    /// The packets are UDP.
    pub const IS_UDP: u64 = 1 << (SHIFT + 12);
    /// They come from the backend.
    pub const FROM_BACKEND: u64 = 1 << (SHIFT + 13);
    /// The backend has got a PROXY protocol header before the client's data.
    pub const PREFACED: u64 = 1 << (SHIFT + 14);
    /// Where the account is.
    pub const ACCOUNT_SHIFT: u32 = 48;
}

/// Bytes of the PROXY protocol header that a session of the lane has: its client has an IPv4 address.
pub(crate) const PREFACE: u32 = 28;

/// Words of what the daemon tells.
pub(super) mod control {
    /// The first interface's MAC address.
    pub const STATION: usize = 0;
    /// The generation of the next hops.
    pub const GENERATION: usize = 1;
    /// Until when sessions may be forwarded by the program.
    pub const LEASE: usize = 2;
    /// The second interface's MAC address.
    pub const SECOND: usize = 3;
}

/// States of a line.
pub(super) mod state {
    /// It never was in use: nothing lies behind it.
    pub const NEVER_USED: u64 = 0;
    /// It is free.
    pub const LEFT: u64 = 1;
    /// Somebody writes it.
    pub const WRITING: u64 = 2;
    /// It is in use.
    pub const LIVE: u64 = 3;
    /// Where the state is.
    pub const MASK: u64 = 0xff;
    /// The lowest bit of the generation.
    pub const GENERATION_SHIFT: u32 = 8;
    /// One more use.
    pub const USE: u64 = 1 << 40;
}

/// What [`word::ORDER`] says, above the ticket, when that packet is the last one that went up. Above it stands how many
/// went up in a row.
pub(super) const TICKETED: u64 = 1 << 32;

/// What [`word::ORDER`] says when nothing of a direction is on its way through the worker.
pub(super) const CLEAR: u64 = 2 << 32;

/// What the program is told when it is loaded: `struct setup`.
pub(crate) type Setup = [u32; 8];

/// So many packets of a direction in a row go up before one of them is overtaken.
pub(super) const PATIENCE: u64 = 1_024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_those_of_the_program() {
        let source = include_str!("../../bpf/lane.h");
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
            ("PATIENCE", PATIENCE),
            ("HOPS", HOPS as u64),
            ("GENERATIONS", GENERATIONS as u64),
            ("LANE_QUEUES", QUEUES as u64),
            ("TICKET", u64::from(TICKET)),
            ("PREFACE", u64::from(PREFACE)),
            ("ACCOUNTS", crate::accounts::ACCOUNTS as u64),
        ] {
            assert_eq!(defined(name), Some(value), "{name}");
        }
    }
}
