//! Splits port ranges into blocks that a BPF program can look up by longest prefix. This module performs no I/O.

use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The ports of a VIP that share their leading bits with `first`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PortBlock {
    /// The virtual IP.
    pub vip: IpAddr,
    /// The lowest port of the block.
    pub first: u16,
    /// The number of shared bits, from 0 to 16.
    pub shared_bits: u32,
}

/// The fewest blocks that cover exactly the ports of `range`. There are at most 30.
pub fn split(vip: IpAddr, range: &RangeInclusive<u16>) -> impl Iterator<Item = PortBlock> {
    let (mut next, end) = (u32::from(*range.start()), u32::from(*range.end()) + 1);
    std::iter::from_fn(move || {
        let free_bits = end.checked_sub(next)?.checked_ilog2()?.min(next.trailing_zeros());
        let block = PortBlock { vip, first: next as u16, shared_bits: 16 - free_bits };
        next += 1 << free_bits;
        Some(block)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_cover_exactly_the_range() {
        for (range, count) in [(80..=80, 1), (8_000..=8_100, 4), (1..=65_535, 16), (1..=65_534, 30)]
        {
            let blocks: Vec<_> = split([203, 0, 113, 1].into(), &range).collect();
            let ports = |block: &PortBlock| {
                let free = (0xffff_u32 >> block.shared_bits) as u16;
                block.first & !free..=block.first | free
            };
            assert!(blocks.iter().flat_map(ports).eq(range.clone()), "{range:?}");
            assert_eq!(blocks.len(), count, "{range:?}");
        }
    }
}
