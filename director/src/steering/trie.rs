//! Wraps the XDP program's longest-prefix-match tries. One kernel trie holds many *tables*, because every key begins
//! with a table's ID. A table is written completely before the program learns its ID, and never changes afterwards.

use std::ops::RangeInclusive;

use aya::Ebpf;
use aya::maps::MapData;
use aya::maps::lpm_trie::{Key, LpmTrie};

use super::{error_chain, take};
use crate::xdp::XdpError;

/// An entry of a table: the key, the number of its leading bits that must match, and the value.
pub(super) type Entry<const KEY: usize> = ([u8; KEY], u32, [u32; 2]);

/// A trie whose keys have `KEY` bytes, including the table's ID.
pub(super) struct Trie<const KEY: usize> {
    name: &'static str,
    map: LpmTrie<MapData, [u8; KEY], [u32; 2]>,
}

impl<const KEY: usize> Trie<KEY> {
    pub(super) fn take(ebpf: &mut Ebpf, name: &'static str) -> Result<Trie<KEY>, XdpError> {
        Ok(Trie { name, map: take(ebpf, name)? })
    }

    /// Adds a table. After an error, none of its entries remain.
    pub(super) fn add(
        &mut self,
        entries: impl Iterator<Item = Entry<KEY>> + Clone,
    ) -> Result<(), XdpError> {
        for (added, (key, bits, value)) in entries.clone().enumerate() {
            if let Err(error) = self.map.insert(&Key::new(bits, key), &value, 0) {
                self.remove(entries.take(added));
                return Err(XdpError::Map { map: self.name, reason: error_chain(&error) });
            }
        }
        Ok(())
    }

    /// Removes a table. An entry that cannot be removed only wastes memory, because IDs are not reused.
    pub(super) fn remove(&mut self, entries: impl Iterator<Item = Entry<KEY>>) {
        let remove = |(key, bits, _): Entry<KEY>| self.map.remove(&Key::new(bits, key)).err();
        if let Some(error) = entries.filter_map(remove).last() {
            tracing::warn!(map = self.name, %error, "cannot remove entries from an XDP map");
        }
    }

    #[cfg(test)]
    pub(super) fn entries(&self) -> usize {
        self.map.keys().count()
    }
}

/// The entries that match a range of ports. The key is `struct port_key` of `bpf/steer.bpf.c`.
pub(super) fn port_entries(
    table: u32,
    protocol: u8,
    ports: &RangeInclusive<u16>,
    value: [u32; 2],
) -> impl Iterator<Item = Entry<8>> + Clone + use<> {
    let (mut next, end) = (u32::from(*ports.start()), u32::from(*ports.end()) + 1);
    std::iter::from_fn(move || {
        // Take the largest aligned block that begins at `next` and fits into the range.
        let free_bits = next.trailing_zeros().min((end - next).checked_ilog2()?);
        let mut key = [0; 8];
        key[..4].copy_from_slice(&table.to_ne_bytes());
        key[4..6].copy_from_slice(&u16::from(protocol).to_ne_bytes());
        key[6..].copy_from_slice(&(next as u16).to_be_bytes());
        next += 1 << free_bits;
        Some((key, 64 - free_bits, value))
    })
}
