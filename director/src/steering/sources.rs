//! Maintains the maps with which the XDP program recognizes `dnat` replies by their source.
//!
//! Every backend has an entry with port 0, which matches its later fragments. If the backend has no port of its own,
//! the value of that entry is the ID of its *port set*, a table with the ports from which the backend replies.

use std::collections::{BTreeMap, BTreeSet};

use aya::Ebpf;
use aya::maps::{HashMap, MapData};
use holdfast_schema::flow::{Addr, Protocol};

use super::trie::{Entry, Trie, port_entries};
use super::{MAX_ADDRESSES, error_chain, take};
use crate::tables::DnatSources;
use crate::xdp::XdpError;

/// Each backend may have two protocols, and each protocol an entry for fragments. Must match `bpf/steer.bpf.c`.
const MAX_SOURCES: usize = 4 * MAX_ADDRESSES;

/// The first and last port of each range of a port set.
type Ranges = Vec<(u16, u16)>;

/// The XDP program's maps for the sources of `dnat` replies.
pub(super) struct SourceMaps {
    sources: HashMap<MapData, [u8; 20], u32>,
    installed: BTreeMap<[u8; 20], u32>,
    ports: Trie<8>,
    port_sets: BTreeMap<Ranges, u32>,
    last_id: u32,
}

/// Encodes `struct source` of `bpf/steer.bpf.c`.
fn key(addr: &Addr, port: u16, protocol: Protocol) -> [u8; 20] {
    let mut key = [0; 20];
    key[..16].copy_from_slice(&addr.0);
    key[16..18].copy_from_slice(&port.to_be_bytes());
    key[18..].copy_from_slice(&u16::from(protocol.number()).to_ne_bytes());
    key
}

fn entries(id: u32, ranges: &Ranges) -> impl Iterator<Item = Entry<8>> + Clone {
    ranges.iter().flat_map(move |(first, last)| port_entries(id, 0, &(*first..=*last), [0; 2]))
}

impl SourceMaps {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<SourceMaps, XdpError> {
        Ok(SourceMaps {
            sources: take(ebpf, "sources")?,
            installed: BTreeMap::new(),
            ports: Trie::take(ebpf, "source_ports")?,
            port_sets: BTreeMap::new(),
            last_id: 0,
        })
    }

    pub(super) fn install(&mut self, sources: &DnatSources) -> Result<(), XdpError> {
        if sources.exact.len() > MAX_SOURCES {
            let reason =
                format!("{} sources exceed the limit of {MAX_SOURCES}", sources.exact.len());
            return Err(XdpError::Map { map: "sources", reason });
        }
        self.remove_unused_port_sets();
        let mut ids = Vec::new();
        for set in &sources.port_sets {
            ids.push(self.port_set(set.iter().map(|r| (*r.start(), *r.end())).collect())?);
        }
        let exact = sources.exact.iter().map(|(addr, port, protocol)| key(addr, *port, *protocol));
        let mut desired: BTreeMap<[u8; 20], u32> = exact.map(|key| (key, 0)).collect();
        for ((addr, protocol), index) in &sources.portless {
            desired.insert(key(addr, 0, *protocol), ids[*index]);
        }
        let failed =
            |e: &dyn std::error::Error| XdpError::Map { map: "sources", reason: error_chain(e) };
        // New entries come first, because a backend's port may move between its own entry and its port set.
        for (key, id) in &desired {
            if self.installed.get(key) != Some(id) {
                self.sources.insert(key, id, 0).map_err(|e| failed(&e))?;
                self.installed.insert(*key, *id);
            }
        }
        let obsolete = self.installed.keys().filter(|key| !desired.contains_key(*key));
        for key in obsolete.copied().collect::<Vec<_>>() {
            self.sources.remove(&key).map_err(|e| failed(&e))?;
            self.installed.remove(&key);
        }
        Ok(())
    }

    /// Returns the ID of a port set, and writes the set if it is new.
    fn port_set(&mut self, ranges: Ranges) -> Result<u32, XdpError> {
        if let Some(id) = self.port_sets.get(&ranges) {
            return Ok(*id);
        }
        self.last_id += 1;
        self.ports.add(entries(self.last_id, &ranges))?;
        self.port_sets.insert(ranges, self.last_id);
        Ok(self.last_id)
    }

    /// Removes the port sets that the previous change replaced. That change could not remove them itself, because the
    /// program may just have read their IDs.
    fn remove_unused_port_sets(&mut self) {
        let used: BTreeSet<u32> = self.installed.values().copied().collect();
        self.port_sets.retain(|ranges, id| {
            if !used.contains(id) {
                self.ports.remove(entries(*id, ranges));
            }
            used.contains(id)
        });
    }
}
