//! Reads and writes the pinned maps that the daemon shares with the BPF programs. This module mirrors `bpf/maps.h`.
//!
//! An address's *roles* are the `IS_` flags below.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, HashMap, Map, MapData, MapError, PerCpuArray};
use holdfast_schema::flow::Addr;
use holdfast_schema::prefix::Prefix;

use crate::counters::Counter;
use crate::port_blocks::PortBlock;

/// The version of the maps' layout. The version is the name of the directory in which the maps are pinned, so a
/// software release with another layout creates its own maps. If you increase this version, make the new release remove
/// the old directory once it has pinned its own links.
pub const LAYOUT: &str = "v1";

/// The address belongs to a director, and is therefore a permitted source of tunnel packets.
pub const IS_DIRECTOR: u32 = 1;
/// The address is a VIP from which this machine replies directly to clients.
pub const IS_VIP: u32 = 2;
/// The address is a VIP whose packets arrive through tunnels.
pub const IS_TUNNELLED: u32 = 4;
/// The address is a VIP that keeps `IS_VIP` or `IS_TUNNELLED` only for its remaining sessions.
pub const IS_RETIRING: u32 = 8;

/// A flag in [`Settings::tunnels`]. If it is set, the MSS is not lowered to fit tunnels, but a listener's `mss` limit
/// still applies.
pub const NO_TUNNEL_CLAMP: u32 = 1 << 31;

/// The capacities of `roles`, `lips` and `mss_blocks`, as in `bpf/maps.h`.
const MAX_ROLES: usize = 16_384;
const MAX_LIPS: usize = 4_096;
const MAX_PORT_BLOCKS: usize = 262_144;

/// The settings that the BPF programs read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// One bit for each accepted kind of tunnel. The bit's position is the index of that kind's counter.
    pub tunnels: u32,
    /// The maximum size of an IP packet that fits into a tunnel, in bytes.
    pub mtu: u32,
}

/// A change to this machine that has to be reverted later.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Change {
    /// An address was added to `lo`.
    Address(IpAddr),
    /// The kernel setting at this index of [`crate::machine::ARP_SETTINGS`] was changed. The map stores its old value.
    Setting(u32),
    /// The qdisc `clsact` was added to the interface with this index.
    Qdisc(u32),
    /// Programs are attached to the interface with this index.
    Interface(u32),
}

impl Change {
    fn bytes(self) -> [u8; 24] {
        let (kind, index, address) = match self {
            Change::Address(address) => (1u32, 0, Addr::from(address).0),
            Change::Setting(index) => (2, index, [0; 16]),
            Change::Qdisc(index) => (3, index, [0; 16]),
            Change::Interface(index) => (4, index, [0; 16]),
        };
        let mut bytes = [0; 24];
        bytes[..4].copy_from_slice(&kind.to_ne_bytes());
        bytes[4..8].copy_from_slice(&index.to_ne_bytes());
        bytes[8..].copy_from_slice(&address);
        bytes
    }

    fn from_bytes(bytes: [u8; 24]) -> Option<Change> {
        let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|i| bytes[at + i]));
        Some(match word(0) {
            1 => Change::Address(Addr(std::array::from_fn(|i| bytes[8 + i])).to_ip()),
            2 => Change::Setting(word(4)),
            3 => Change::Qdisc(word(4)),
            4 => Change::Interface(word(4)),
            _ => return None,
        })
    }
}

/// The subdirectory of `pins` for the current layout.
pub fn folder(pins: &Path) -> PathBuf {
    pins.join(LAYOUT)
}

/// The BPF maps, opened from the files at which they are pinned.
pub struct Maps {
    roles: HashMap<MapData, [u8; 16], u32>,
    lips: LpmTrie<MapData, [u8; 16], u32>,
    settings: Array<MapData, [u32; 2]>,
    counters: PerCpuArray<MapData, u64>,
    changes: HashMap<MapData, [u8; 24], u32>,
}

fn open<T>(pins: &Path, name: &str) -> anyhow::Result<T>
where
    T: TryFrom<Map>,
    T::Error: std::error::Error + Send + Sync + 'static,
{
    let path = folder(pins).join(name);
    let data =
        MapData::from_pin(&path).with_context(|| format!("cannot open {}", path.display()))?;
    let map = Map::from_map_data(data)?;
    T::try_from(map)
        .with_context(|| format!("{} has an unexpected map type or size", path.display()))
}

impl Maps {
    /// Opens the maps that the `run` command has pinned.
    pub fn open(pins: &Path) -> anyhow::Result<Maps> {
        Ok(Maps {
            roles: open(pins, "roles")?,
            lips: open(pins, "lips")?,
            settings: open(pins, "settings")?,
            counters: open(pins, "counters")?,
            changes: open(pins, "changes")?,
        })
    }

    /// Reads a counter, summed over all CPUs.
    pub fn count(&self, counter: Counter) -> anyhow::Result<u64> {
        Ok(self.counters.get(&(counter as u32), 0)?.iter().sum())
    }

    /// Writes the programs' settings.
    pub fn set_settings(&mut self, settings: Settings) -> anyhow::Result<()> {
        Ok(self.settings.set(0, &[settings.tunnels, settings.mtu], 0)?)
    }

    /// Reads the programs' settings.
    pub fn settings(&self) -> anyhow::Result<Settings> {
        let [tunnels, mtu] = self.settings.get(&0, 0)?;
        Ok(Settings { tunnels, mtu })
    }

    /// The roles of all known addresses.
    pub fn roles(&self) -> anyhow::Result<BTreeMap<IpAddr, u32>> {
        let pairs = self.roles.iter().map(|pair| pair.map(|(key, role)| (Addr(key).to_ip(), role)));
        Ok(pairs.collect::<Result<_, _>>()?)
    }

    /// The LIP prefixes.
    pub fn lips(&self) -> anyhow::Result<BTreeSet<Prefix>> {
        let prefix = |key: Key<[u8; 16]>| {
            let address = Addr(key.data()).to_ip();
            let mapped_bits = if address.is_ipv4() { 96 } else { 0 };
            Prefix::containing(address, key.prefix_len().saturating_sub(mapped_bits) as u8)
        };
        Ok(self.lips.keys().map(|key| key.map(prefix)).collect::<Result<_, _>>()?)
    }

    /// Replaces the roles with `desired`. New entries are added before old entries are removed.
    pub fn set_roles(&mut self, desired: &BTreeMap<IpAddr, u32>) -> anyhow::Result<()> {
        let current = self.roles()?;
        check_capacity(desired.len(), MAX_ROLES, "VIPs and directors")?;
        for (address, role) in
            desired.iter().filter(|(address, role)| current.get(address) != Some(role))
        {
            self.roles.insert(&Addr::from(*address).0, role, 0)?;
        }
        for address in current.keys().filter(|address| !desired.contains_key(address)) {
            self.roles.remove(&Addr::from(*address).0)?;
        }
        Ok(())
    }

    /// Replaces the trusted LIP prefixes.
    pub fn set_lips(&mut self, desired: &BTreeSet<Prefix>) -> anyhow::Result<()> {
        let current = self.lips()?;
        check_capacity(desired.len(), MAX_LIPS, "LIP prefixes")?;
        for prefix in desired.difference(&current) {
            self.lips.insert(&trie_key(prefix), &1, 0)?;
        }
        for prefix in current.difference(desired) {
            self.lips.remove(&trie_key(prefix))?;
        }
        Ok(())
    }

    /// The changes to revert, each with its stored value.
    pub fn changes(&self) -> anyhow::Result<BTreeMap<Change, u32>> {
        let pairs: Result<Vec<_>, _> = self.changes.iter().collect();
        Ok(pairs?.into_iter().filter_map(|(key, v)| Some((Change::from_bytes(key)?, v))).collect())
    }

    /// The interfaces that have our programs.
    pub fn interfaces(&self) -> anyhow::Result<BTreeSet<u32>> {
        let index = |change| if let Change::Interface(index) = change { Some(index) } else { None };
        Ok(self.changes()?.into_keys().filter_map(index).collect())
    }

    /// Records a change. Call this before making the change, so that a crash cannot leave an unrecorded change.
    pub fn record_change(&mut self, change: Change, value: u32) -> anyhow::Result<()> {
        Ok(self.changes.insert(&change.bytes(), &value, 0)?)
    }

    /// Removes the record of a change that has been reverted or was never made.
    pub fn remove_change(&mut self, change: Change) -> anyhow::Result<()> {
        Ok(self.changes.remove(&change.bytes())?)
    }
}

/// The maps that only the daemon opens. They are separate from the other maps because the commands `status` and
/// `uninstall` must also work on an installation from an earlier software release. Such an installation lacks these
/// maps until [`crate::programs::Programs::load`] has run.
pub struct DaemonMaps {
    idle_roles: HashMap<MapData, [u8; 20], u32>,
    mss_limits: HashMap<MapData, [u8; 20], u32>,
    mss_blocks: LpmTrie<MapData, [u8; 20], u32>,
    netns_cookie: Array<MapData, u64>,
}

impl DaemonMaps {
    /// Opens the pinned maps.
    pub fn open(pins: &Path) -> anyhow::Result<DaemonMaps> {
        Ok(DaemonMaps {
            idle_roles: open(pins, "idle_roles")?,
            mss_limits: open(pins, "mss_limits")?,
            mss_blocks: open(pins, "mss_blocks")?,
            netns_cookie: open(pins, "netns_cookie")?,
        })
    }

    /// Sets the network namespace whose UDP servers reply from VIPs. `None` selects the initial namespace.
    pub fn set_netns(&mut self, cookie: Option<u64>) -> anyhow::Result<()> {
        Ok(self.netns_cookie.set(0, &cookie.unwrap_or(0), 0)?)
    }

    /// The roles that no packet has needed since [`DaemonMaps::mark_idle`].
    pub fn idle_roles(&self) -> anyhow::Result<BTreeSet<(IpAddr, u32)>> {
        Ok(entries(&self.idle_roles)?.into_keys().collect())
    }

    /// Marks `roles` as idle, and unmarks all other roles. `idle` is the set of marks that the caller last read. The
    /// BPF program removes a role's mark when a packet needs that role.
    pub fn mark_idle(
        &mut self,
        roles: &BTreeSet<(IpAddr, u32)>,
        idle: &BTreeSet<(IpAddr, u32)>,
    ) -> anyhow::Result<()> {
        // Do not write the marks in `idle` again. A packet may have removed such a mark since `idle` was read, and
        // restoring the mark would hide that packet.
        for role in roles.difference(idle) {
            self.idle_roles.insert(&pair_key(*role), &1, 0)?;
        }
        for role in idle.difference(roles) {
            match self.idle_roles.remove(&pair_key(*role)) {
                Err(MapError::SyscallError(e))
                    if e.io_error.kind() == std::io::ErrorKind::NotFound => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// The MSS limit of each listener with a single port.
    pub fn mss_limits(&self) -> anyhow::Result<BTreeMap<SocketAddr, u16>> {
        let limit = |((vip, port), mss): ((IpAddr, u32), u32)| {
            (SocketAddr::new(vip, port as u16), mss as u16)
        };
        Ok(entries(&self.mss_limits)?.into_iter().map(limit).collect())
    }

    /// Replaces the MSS limits of listeners with a single port.
    pub fn set_mss_limits(&mut self, desired: &BTreeMap<SocketAddr, u16>) -> anyhow::Result<()> {
        let current = self.mss_limits()?;
        check_capacity(desired.len(), MAX_ROLES, "listeners with `mss`")?;
        let key = |listener: &SocketAddr| pair_key((listener.ip(), listener.port().into()));
        for listener in current.keys().filter(|listener| !desired.contains_key(listener)) {
            self.mss_limits.remove(&key(listener))?;
        }
        for (listener, mss) in
            desired.iter().filter(|(listener, mss)| current.get(listener) != Some(mss))
        {
            self.mss_limits.insert(&key(listener), &u32::from(*mss), 0)?;
        }
        Ok(())
    }

    /// The MSS limits of listeners with `ports`.
    pub fn mss_blocks(&self) -> anyhow::Result<BTreeMap<PortBlock, u16>> {
        let limit = |(key, mss): (Key<[u8; 20]>, u32)| {
            let data = key.data();
            let block = PortBlock {
                vip: Addr(std::array::from_fn(|i| data[i])).to_ip(),
                first: u16::from_be_bytes([data[16], data[17]]),
                shared_bits: key.prefix_len().saturating_sub(128),
            };
            (block, mss as u16)
        };
        Ok(self.mss_blocks.iter().map(|pair| pair.map(limit)).collect::<Result<_, _>>()?)
    }

    /// Replaces the MSS limits of listeners with `ports`. New entries are added before old entries are removed, so that
    /// a port that stays in a changed range always has a limit. Both sets must fit into the map together.
    pub fn set_mss_blocks(&mut self, desired: &BTreeMap<PortBlock, u16>) -> anyhow::Result<()> {
        let current = self.mss_blocks()?;
        check_capacity(desired.len(), MAX_PORT_BLOCKS / 2, "blocks of ports with `mss`")?;
        for (block, mss) in desired.iter().filter(|(block, mss)| current.get(block) != Some(mss)) {
            self.mss_blocks.insert(&block_key(block), &u32::from(*mss), 0)?;
        }
        for block in current.keys().filter(|block| !desired.contains_key(block)) {
            self.mss_blocks.remove(&block_key(block))?;
        }
        Ok(())
    }
}

/// Encodes a block as a `struct port_block`.
fn block_key(block: &PortBlock) -> Key<[u8; 20]> {
    let mut data = [0; 20];
    data[..16].copy_from_slice(&Addr::from(block.vip).0);
    data[16..18].copy_from_slice(&block.first.to_be_bytes());
    Key::new(128 + block.shared_bits, data)
}

/// Encodes an address and a number as a `struct vip_role` or `struct listener`.
fn pair_key((address, number): (IpAddr, u32)) -> [u8; 20] {
    let mut key = [0; 20];
    key[..16].copy_from_slice(&Addr::from(address).0);
    key[16..].copy_from_slice(&number.to_ne_bytes());
    key
}

fn entries(map: &HashMap<MapData, [u8; 20], u32>) -> anyhow::Result<BTreeMap<(IpAddr, u32), u32>> {
    let entry = |(key, value): ([u8; 20], u32)| {
        let address = Addr(std::array::from_fn(|i| key[i])).to_ip();
        ((address, u32::from_ne_bytes(std::array::from_fn(|i| key[16 + i]))), value)
    };
    Ok(map.iter().map(|pair| pair.map(entry)).collect::<Result<_, _>>()?)
}

fn check_capacity(count: usize, max: usize, description: &str) -> anyhow::Result<()> {
    let error =
        || anyhow!("the cluster has {count} {description}, but a backend supports at most {max}");
    (count <= max).then_some(()).ok_or_else(error)
}

fn trie_key(prefix: &Prefix) -> Key<[u8; 16]> {
    let mapped_bits = if prefix.address().is_ipv4() { 96 } else { 0 };
    Key::new(mapped_bits + u32::from(prefix.length()), Addr::from(prefix.address()).0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_encoding_round_trips() {
        for change in [
            Change::Address("203.0.113.10".parse().unwrap()),
            Change::Address("2001:db8::1".parse().unwrap()),
            Change::Setting(1),
            Change::Qdisc(7),
            Change::Interface(7),
        ] {
            assert_eq!(Change::from_bytes(change.bytes()), Some(change));
        }
        assert_eq!(Change::from_bytes([0; 24]), None);
    }
}
