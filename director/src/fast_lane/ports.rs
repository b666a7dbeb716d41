//! Describes the director's interfaces to the BPF programs. This is the counterpart of `bpf/ports.h`.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::FastLane;
use super::layout::{CPU_STATS_WORDS, INDEXES, PORTS};
use crate::port;

/// The offset of the `XDP_TX` counters within a CPU's statistics. There is one counter per network card.
const RETURNED: usize = 8;

/// The interface of a port. The default value stands for a missing interface.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct PortEntry {
    pub(crate) index: u32,
    /// The interface's MAC address. Frames for any other address are left to the kernel.
    pub(crate) mac: [u8; 6],
    /// Whether the interface can transmit frames that native XDP redirects to it.
    pub(crate) accepts_xdp: bool,
}

impl FastLane {
    fn port_words(&self, port: u8) -> &[AtomicU64; 2] {
        &self.memory.ports.get().as_chunks().0[usize::from(port) % PORTS]
    }

    pub(crate) fn port(&self, port: u8) -> PortEntry {
        let [mac, indexes] = self.port_words(port).each_ref().map(|word| word.load(Relaxed));
        let [mac @ .., _, _] = mac.to_le_bytes();
        PortEntry { index: indexes as u32, mac, accepts_xdp: indexes >> 32 != 0 }
    }

    /// Sets the interface of a port. Returns false if the BPF programs could not distinguish this interface from
    /// another port's interface.
    pub(crate) fn set_port(&self, port: u8, entry: PortEntry) -> bool {
        let PortEntry { index, mac: [a, b, c, d, e, f], accepts_xdp } = entry;
        let (word, position) =
            (u64::from_le_bytes([a, b, c, d, e, f, port, 0]), index as usize % INDEXES);
        if index != 0 {
            let mut others =
                (0..port::COUNT).filter(|other| *other != port).map(|other| self.port(other).index);
            if others.any(|other| other != 0 && other as usize % INDEXES == position) {
                return false;
            }
            self.memory.port_of_index.get()[position].store(word, Relaxed);
        }
        let [mac, indexes] = self.port_words(port);
        mac.store(word, Relaxed);
        indexes.store(u64::from(index) | u64::from(index * u32::from(accepts_xdp)) << 32, Relaxed);
        true
    }

    /// Replaces each port alias (see `crate::port`) in a frame's Ethernet header with the interface's real MAC address.
    pub(crate) fn resolve_aliases(&self, frame: &mut [u8]) {
        for mac in frame.as_chunks_mut().0.iter_mut().take(2) {
            *mac = port::of_alias(*mac).map_or(*mac, |port| self.port(port).mac);
        }
    }

    /// The number of frames that the XDP program has sent with `XDP_TX` on a card.
    pub(crate) fn sent_by(&self, port: u8) -> u64 {
        let cpus = self.memory.cpu_stats.get().as_chunks::<CPU_STATS_WORDS>().0.iter();
        cpus.filter_map(|cpu| Some(cpu.get(RETURNED + usize::from(port))?.load(Relaxed))).sum()
    }
}
