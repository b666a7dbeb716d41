//! Maintains the maps with which the XDP program drops the packets of denied clients.
//!
//! An *access list* holds the `allow` and `deny` prefixes of one listener. A *filter* maps the ports of one VIP to
//! their access lists. A change writes new lists and filters beside the old ones, switches each VIP to its new filter
//! with a single update, and then removes the old ones. The workers also check every packet that the program passes to
//! them, so a VIP without a filter in the program is still protected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use aya::Ebpf;
use aya::maps::{MapData, PerCpuHashMap, PerCpuValues};
use holdfast_schema::cluster::ListenerId;
use holdfast_schema::flow::Addr;
use parking_lot::Mutex;

use super::trie::{Entry, Trie, port_entries};
use super::{error_chain, take};
use crate::tables::{AccessList, AccessLists, Filter};
use crate::xdp::XdpError;

/// The XDP program's maps for access lists. Writing a long list is slow, so the counters have a lock of their own.
pub struct AccessMaps {
    tries: Mutex<Tries>,
    counters: Mutex<Counters>,
}

/// The tries, and their tables by ID.
struct Tries {
    ports: Trie<8>,
    clients: Trie<20>,
    filters: BTreeMap<u32, Arc<Filter>>,
    lists: BTreeMap<u32, Arc<AccessList>>,
}

/// The number of dropped packets for each listener that has a list.
struct Counters {
    map: PerCpuHashMap<MapData, u32, u64>,
    listeners: BTreeSet<ListenerId>,
    cpus: usize,
}

/// The entries of a list. The key is `struct client_key` of `bpf/steer.bpf.c`.
fn list_entries(list: &AccessList) -> impl Iterator<Item = Entry<20>> + Clone {
    list.rules.iter().map(|rule| {
        let mut key = [0; 20];
        key[..4].copy_from_slice(&list.id.to_ne_bytes());
        key[4..].copy_from_slice(&rule.address.0);
        (key, 32 + u32::from(rule.length), [rule.admits.into(), 0])
    })
}

fn filter_entries(filter: &Filter) -> impl Iterator<Item = Entry<8>> + Clone {
    filter.ranges.iter().flat_map(|range| {
        let value = [range.list.id, range.list.listener.0];
        port_entries(filter.id, range.protocol.number(), &range.ports, value)
    })
}

impl Tries {
    /// Writes a filter and its lists, unless they are present.
    fn add(&mut self, filter: &Arc<Filter>) -> Result<(), XdpError> {
        if self.filters.contains_key(&filter.id) {
            return Ok(());
        }
        for list in filter.ranges.iter().map(|range| &range.list) {
            if !self.lists.contains_key(&list.id) {
                self.clients.add(list_entries(list))?;
                self.lists.insert(list.id, list.clone());
            }
        }
        self.ports.add(filter_entries(filter))?;
        self.filters.insert(filter.id, filter.clone());
        Ok(())
    }

    /// Removes all other filters, and the lists that no remaining filter uses.
    fn retain(&mut self, filters: &BTreeSet<u32>) {
        self.filters.retain(|id, filter| {
            if !filters.contains(id) {
                self.ports.remove(filter_entries(filter));
            }
            filters.contains(id)
        });
        let ranges = self.filters.values().flat_map(|filter| &filter.ranges);
        let used: BTreeSet<u32> = ranges.map(|range| range.list.id).collect();
        self.lists.retain(|id, list| {
            if !used.contains(id) {
                self.clients.remove(list_entries(list));
            }
            used.contains(id)
        });
    }
}

fn counters_failed(error: &dyn std::error::Error) -> XdpError {
    XdpError::Map { map: "denied_packets", reason: error_chain(error) }
}

impl Counters {
    /// Creates the counters of new listeners, and removes those of all listeners that are not in `desired`.
    fn set_listeners(&mut self, desired: &BTreeSet<ListenerId>) -> Result<(), XdpError> {
        for old in &self.listeners - desired {
            self.map.remove(&old.0).map_err(|e| counters_failed(&e))?;
            self.listeners.remove(&old);
        }
        for new in desired - &self.listeners {
            let zeros =
                PerCpuValues::try_from(vec![0; self.cpus]).map_err(|e| counters_failed(&e))?;
            self.map.insert(&new.0, zeros, 0).map_err(|e| counters_failed(&e))?;
            self.listeners.insert(new);
        }
        Ok(())
    }
}

impl AccessMaps {
    pub(super) fn take(ebpf: &mut Ebpf, cpus: usize) -> Result<AccessMaps, XdpError> {
        let tries = Tries {
            ports: Trie::take(ebpf, "filtered_ports")?,
            clients: Trie::take(ebpf, "clients")?,
            filters: BTreeMap::new(),
            lists: BTreeMap::new(),
        };
        let map = take(ebpf, "denied_packets")?;
        let counters = Counters { map, listeners: BTreeSet::new(), cpus };
        Ok(AccessMaps { tries: Mutex::new(tries), counters: Mutex::new(counters) })
    }

    /// Replaces the lists. `switch` must pass its argument to [`Steering::set_filters`](super::Steering::set_filters).
    /// A VIP whose new lists cannot be written gets no filter, because its old filter might drop admitted clients.
    pub fn install(
        &self,
        access: &AccessLists,
        switch: impl FnOnce(BTreeMap<Addr, u32>) -> Result<(), XdpError>,
    ) -> Result<(), XdpError> {
        let mut tries = self.tries.lock();
        let listeners = access.dropped_by_workers().map(|(listener, _)| listener).collect();
        let mut result = self.counters.lock().set_listeners(&listeners);
        let mut filters = BTreeMap::new();
        for (vip, filter) in access.filters() {
            match tries.add(filter) {
                Ok(()) => _ = filters.insert(*vip, filter.id),
                Err(error) => result = Err(error),
            }
        }
        let used = filters.values().copied().collect();
        switch(filters)?;
        tries.retain(&used);
        result
    }

    /// The number of packets that the program has dropped, for each listener that has a list.
    pub fn dropped(&self) -> Result<BTreeMap<ListenerId, u64>, XdpError> {
        let counters = self.counters.lock();
        let sum = |listener: &ListenerId| {
            let values = counters.map.get(&listener.0, 0).map_err(|e| counters_failed(&e))?;
            Ok((*listener, values.iter().sum()))
        };
        counters.listeners.iter().map(sum).collect()
    }

    /// The number of entries that the kernel holds for ports and for clients.
    #[cfg(test)]
    pub(super) fn entries(&self) -> (usize, usize) {
        let tries = self.tries.lock();
        (tries.ports.entries(), tries.clients.entries())
    }
}
