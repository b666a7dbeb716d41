//! Decides which backend connections get an initial sequence number just below 2^32, so that their numbers wrap soon.
//!
//! A director uses sequence numbers to distinguish connections with the same addresses. Such connections arise when a
//! client reuses a port, or when a SYN and its retransmission reach two backends or pass through two directors. A real
//! backend's initial sequence number is a hash (RFC 6528), so two connections seldom start with similar numbers. The
//! simulation needs frequent wraps, but must not make similar numbers common. It therefore lets at most one connection
//! of each client socket start near 2^32.

use std::collections::BTreeMap;

use super::World;
use super::trace::FlowId;
use crate::director::frame;
use crate::endpoint::packet::Packet;
use crate::endpoint::segment::{Flags, Segment};
use crate::rng::mix;

/// Identifies a backend's connection: the client's initial sequence number, the backend, and the director's socket.
type ConnectionKey = (u32, u32, u64);

/// For each client socket, the one connection whose sequence numbers are allowed to wrap.
pub(super) struct Wraps {
    seed: u64,
    keys: BTreeMap<FlowId, ConnectionKey>,
}

impl Wraps {
    pub(super) fn new(seed: u64) -> Wraps {
        Wraps { seed, keys: BTreeMap::new() }
    }

    /// Whether the sequence numbers of this connection may wrap. Until a connection of the client socket has been
    /// chosen, each new connection attempt is chosen with a probability of one half. The chosen connection therefore
    /// need not be the first on its port. Repeated calls give the same result.
    fn may_wrap(&mut self, flow: FlowId, key: ConnectionKey) -> bool {
        if let Some(wraps) = self.keys.get(&flow) {
            return *wraps == key;
        }
        let may_wrap = mix(self.seed ^ mix(flow ^ u64::from(key.0) << 32)).is_multiple_of(2);
        if may_wrap {
            self.keys.insert(flow, key);
        }
        may_wrap
    }
}

impl World {
    /// Whether this packet opens a backend connection whose sequence numbers may wrap soon.
    pub(super) fn may_wrap(&mut self, backend: u32, packet: &[u8]) -> bool {
        if frame::flags(packet).map(Flags) != Some(Flags::SYN) {
            return false;
        }
        let Ok(ip) = Packet::parse(packet) else { return false };
        let syn = Segment::parse(&ip).ok().filter(|segment| segment.flags == Flags::SYN);
        let Some(isn) = syn.map(|syn| syn.seq) else { return false };
        let (Some(flow), Some((director, ..))) = (self.flow_of(packet), frame::tuple(packet))
        else {
            return false;
        };
        self.hosts.wraps.may_wrap(flow, (isn, backend, frame::encode_socket(&director)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_wrap_in_at_most_one_connection_per_socket() {
        let mut wraps = Wraps::new(7);
        let (mut first, mut any) = (0, 0);
        for flow in 0..400 {
            let keys = [(1, 1, 9), (1, 2, 9), (1, 1, 8), (50_000, 1, 9), (90_000, 3, 9)];
            let may_wrap = keys.map(|key| wraps.may_wrap(flow, key));
            assert_eq!(may_wrap, keys.map(|key| wraps.may_wrap(flow, key)), "repeated calls agree");
            assert!(may_wrap.iter().filter(|may_wrap| **may_wrap).count() <= 1, "{may_wrap:?}");
            first += u32::from(may_wrap[0]);
            any += u32::from(may_wrap.contains(&true));
            assert!(
                !may_wrap[1] && !may_wrap[2],
                "duplicates of the first connection must not wrap"
            );
        }
        assert!((150..250).contains(&first) && (320..380).contains(&any), "{first} {any}");
    }
}
