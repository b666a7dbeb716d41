//! Lists what identifies the packets that directors forward to a `dsr-l2` backend on a director's own machine.

use std::collections::BTreeSet;

use holdfast_schema::cluster::ClusterState;
use holdfast_schema::flow::{Addr, Protocol};
use holdfast_schema::session::ForwardingMode;

use super::NextHops;

/// The sources and destinations of the packets that directors forward with `dsr-l2`.
#[derive(Clone, Debug, Default)]
pub struct DirectTraffic {
    /// The MAC addresses of the directors that are neighbours.
    pub(crate) directors: BTreeSet<[u8; 6]>,
    /// Whether some director has no known address, for example because this machine has lost its link.
    pub(crate) is_incomplete: bool,
    /// The VIP, protocol, first port and last port of each range on which such a listener listens.
    pub(crate) ports: Vec<(Addr, Protocol, u16, u16)>,
}

impl DirectTraffic {
    pub(super) fn new(cluster: &ClusterState, next_hops: &NextHops) -> DirectTraffic {
        let mut traffic = DirectTraffic::default();
        for member in cluster.members.values() {
            let hops = member.addresses().filter_map(|ip| next_hops.neighbour(&ip.into()));
            let macs = Vec::from_iter(hops.map(|hop| hop.dst_mac));
            traffic.is_incomplete |= macs.is_empty();
            traffic.directors.extend(macs);
        }
        let listeners = cluster.listeners.values().map(|listener| &listener.spec);
        for spec in listeners.filter(|spec| spec.mode == ForwardingMode::DsrL2) {
            for range in spec.ports().ranges() {
                traffic.ports.push((
                    spec.vip.into(),
                    spec.transport(),
                    *range.start(),
                    *range.end(),
                ));
            }
        }
        traffic
    }
}
