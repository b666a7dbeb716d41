//! Finds the listener for a packet's destination. A listener with a single port takes precedence over a listener whose
//! port ranges include that port.

use std::collections::HashMap;

use ahash::RandomState;
use holdfast_schema::flow::{Addr, Protocol};

use super::forwarding::ListenerEntry;

/// The first port, the last port, and the index of their listener.
type PortRange = (u16, u16, usize);

/// Maps a VIP, port and protocol to an index into the list of listeners.
pub(super) struct ListenerIndex {
    single: HashMap<(Addr, u16, Protocol), usize, RandomState>,
    /// The ranges of each VIP and protocol, which are sorted and do not overlap.
    ranges: HashMap<(Addr, Protocol), Vec<PortRange>, RandomState>,
}

impl ListenerIndex {
    pub(super) fn new(listeners: &[ListenerEntry]) -> ListenerIndex {
        let mut index = ListenerIndex { single: HashMap::default(), ranges: HashMap::default() };
        for (position, listener) in listeners.iter().enumerate() {
            let Some(ports) = &listener.options.ports else {
                index.single.insert((listener.vip, listener.port, listener.protocol), position);
                continue;
            };
            let ranges =
                ports.ranges().iter().map(|range| (*range.start(), *range.end(), position));
            index.ranges.entry((listener.vip, listener.protocol)).or_default().extend(ranges);
        }
        index.ranges.values_mut().for_each(|ranges| ranges.sort_unstable());
        index
    }

    #[inline]
    pub(super) fn get(&self, vip: &Addr, port: u16, protocol: Protocol) -> Option<usize> {
        self.single.get(&(*vip, port, protocol)).copied().or_else(|| {
            let ranges = self.ranges.get(&(*vip, protocol))?;
            let (first, _, position) =
                ranges.get(ranges.partition_point(|(_, last, _)| *last < port))?;
            (*first <= port).then_some(*position)
        })
    }
}
