//! Maintains the maps of `bpf/direct.h`, with which the programs recognize the packets for a local `dsr-l2` backend.

use std::collections::BTreeSet;

use aya::Ebpf;
use aya::maps::{HashMap, MapData};

use super::trie::{Entry, Trie, port_entries};
use super::{error_chain, take};
use crate::tables::DirectTraffic;
use crate::xdp::XdpError;

pub(super) struct DirectMaps {
    macs: HashMap<MapData, [u8; 8], u32>,
    installed_macs: BTreeSet<[u8; 8]>,
    ports: Trie<24>,
    installed_ports: BTreeSet<Entry<24>>,
}

/// Encodes `struct direct_key`.
fn entries(traffic: &DirectTraffic) -> BTreeSet<Entry<24>> {
    let mut entries = BTreeSet::new();
    for (vip, protocol, first, last) in &traffic.ports {
        let ports = port_entries(0, protocol.number(), &(*first..=*last), [0; 2]);
        for (port, bits, value) in ports.chain(port_entries(0, 0, &(0..=0), [0; 2])) {
            let mut key = [0; 24];
            key[..16].copy_from_slice(&vip.0);
            key[16..].copy_from_slice(&port);
            entries.insert((key, 128 + bits, value));
        }
    }
    entries
}

impl DirectMaps {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<DirectMaps, XdpError> {
        Ok(DirectMaps {
            macs: take(ebpf, "director_macs")?,
            installed_macs: BTreeSet::new(),
            ports: Trie::take(ebpf, "direct_ports")?,
            installed_ports: BTreeSet::new(),
        })
    }

    /// Adds the new entries, and then removes the old ones.
    pub(super) fn install(&mut self, traffic: &DirectTraffic) -> Result<(), XdpError> {
        let ports = entries(traffic);
        self.ports.add(ports.difference(&self.installed_ports).copied())?;
        self.ports.remove(self.installed_ports.difference(&ports).copied());
        self.installed_ports = ports;

        let failed = |e| XdpError::Map { map: "director_macs", reason: error_chain(&e) };
        let padded = |&[a, b, c, d, e, f]: &[u8; 6]| [a, b, c, d, e, f, 0, 0];
        let macs = BTreeSet::from_iter(traffic.directors.iter().map(padded));
        for mac in &macs - &self.installed_macs {
            self.macs.insert(&mac, &0, 0).map_err(failed)?;
            self.installed_macs.insert(mac);
        }
        // Keep the old addresses while a director is unresolved, because they may include the one with which it returns.
        if traffic.is_incomplete {
            return Ok(());
        }
        for mac in &self.installed_macs - &macs {
            self.macs.remove(&mac).map_err(failed)?;
            self.installed_macs.remove(&mac);
        }
        Ok(())
    }
}
