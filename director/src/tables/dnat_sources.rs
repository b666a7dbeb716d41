//! Lists the sources of `dnat` replies. These replies are addressed to clients, so only their source identifies them.
//!
//! A backend with a port of its own replies from that port. Any other backend replies from the `backend-port` of its
//! group's listeners, or from the ports that the clients used. Backends with the same listeners share one *port set*.
//!
//! If a client connects from one port to two VIPs that share a backend, that backend cannot distinguish the
//! connections. The second connection therefore goes to the next backend, or is dropped as `no_free_port`. The conflict
//! can last for `replicate-after` after the first connection has ended.
//!
//! A client port that is reused within a second may leave a `half-closed` session, which counts as open until its
//! `idle-timeout`, or until a drain probes its client.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;

use ahash::RandomState;
use holdfast_schema::cluster::{ClusterState, GroupId};
use holdfast_schema::config::NumberSet;
use holdfast_schema::flow::{Addr, Protocol};
use holdfast_schema::session::ForwardingMode;

/// Port ranges that are sorted and do not overlap.
pub(crate) type PortSet = Vec<RangeInclusive<u16>>;

/// The addresses, ports and protocols from which the backends of `dnat` listeners reply.
#[derive(Debug, Default)]
pub struct DnatSources {
    /// The sources of backends that have a port. Every backend also has an entry with port 0, for later fragments.
    pub(crate) exact: HashSet<(Addr, u16, Protocol), RandomState>,
    /// The backends without a port, each with an index into `port_sets`.
    pub(crate) portless: HashMap<(Addr, Protocol), usize, RandomState>,
    pub(crate) port_sets: Vec<PortSet>,
}

impl DnatSources {
    /// Collects the sources. `backends` yields the group, address and port of every backend; port 0 stands for none.
    pub fn new(
        cluster: &ClusterState,
        backends: impl IntoIterator<Item = (GroupId, Addr, u16)>,
    ) -> DnatSources {
        let mut group_ports: BTreeMap<(GroupId, Protocol), PortSet> = BTreeMap::new();
        let listeners = cluster.listeners.values().map(|listener| &listener.spec);
        for spec in listeners.filter(|spec| spec.mode == ForwardingMode::Dnat) {
            let Some(group) = cluster.groups.get(&spec.group) else { continue };
            let ports = spec.backend_ports(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
            let all = group_ports.entry((group.id, spec.transport())).or_default();
            all.extend_from_slice(ports.ranges());
        }
        let mut sources = DnatSources::default();
        let mut groups_of: BTreeMap<(Addr, Protocol), BTreeSet<GroupId>> = BTreeMap::new();
        for (group, addr, port) in backends {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                if group_ports.contains_key(&(group, protocol)) {
                    sources.exact.extend([(addr, port, protocol), (addr, 0, protocol)]);
                    if port == 0 {
                        groups_of.entry((addr, protocol)).or_default().insert(group);
                    }
                }
            }
        }
        let mut indexes = BTreeMap::new();
        for ((addr, protocol), groups) in groups_of {
            let index = *indexes.entry((groups, protocol)).or_insert_with_key(|(groups, _)| {
                let ranges = groups.iter().flat_map(|group| &group_ports[&(*group, protocol)]);
                let union = NumberSet::new(ranges.cloned());
                sources.port_sets.push(union.map_or_else(Vec::new, |set| set.ranges().to_vec()));
                sources.port_sets.len() - 1
            });
            sources.portless.insert((addr, protocol), index);
        }
        sources
    }

    /// Whether a backend replies from this source. Port 0 matches every backend, because later fragments have no port.
    #[inline]
    pub fn contains(&self, addr: &Addr, port: u16, protocol: Protocol) -> bool {
        let in_port_set = || {
            let set = self.port_sets.get(*self.portless.get(&(*addr, protocol))?)?;
            set.get(set.partition_point(|range| *range.end() < port)).map(|r| r.contains(&port))
        };
        !self.exact.is_empty()
            && (self.exact.contains(&(*addr, port, protocol)) || in_port_set() == Some(true))
    }
}

/// Collects the sources of backends that have a port.
impl FromIterator<(Addr, u16, Protocol)> for DnatSources {
    fn from_iter<I: IntoIterator<Item = (Addr, u16, Protocol)>>(sources: I) -> DnatSources {
        let with_fragments = |(addr, port, protocol)| [port, 0].map(|port| (addr, port, protocol));
        let exact = sources.into_iter().flat_map(with_fragments).collect();
        DnatSources { exact, ..DnatSources::default() }
    }
}
