//! The forwarding tables hold the listeners, backends, local IPs (LIPs) and next hops. The tables are immutable: a
//! change builds a new [`ForwardingTables`], which workers pick up between two batches of packets.
#![forbid(unsafe_code)]

mod access;
#[cfg(test)]
pub(crate) mod access_tests;
mod affinity;
mod build;
mod configured;
mod direct;
mod dnat_replies;
mod dnat_sources;
mod entry_version;
mod fences;
#[cfg(test)]
pub(crate) mod fixture;
mod forwarding;
mod hash;
mod hashed_syns;
mod inspection;
mod listener_index;
mod maglev;
mod next_hop_ids;
mod next_hops;
mod ports;
mod quic_lb;
mod requests;
mod routes;
mod schedule;
mod standing;
mod syn_copies;
mod syn_defence;
#[cfg(test)]
mod tests;
mod udp_requests;

pub use access::AccessLists;
pub(crate) use access::{AccessList, Filter};
pub use affinity::{Affinity, Bound};
pub use build::TableInputs;
pub use configured::ConfiguredIds;
pub use direct::DirectTraffic;
pub use dnat_sources::DnatSources;
pub(crate) use entry_version::EntryVersion;
pub(crate) use fences::Fence;
pub use fences::{Lease, Leases};
pub use forwarding::{BackendEntry, ForwardingTables, ListenerEntry, PortsFree};
pub use maglev::Maglev;
pub(crate) use next_hop_ids::MAX_NEXT_HOP_IDS;
pub(crate) use next_hops::hop_of_flow;
pub use next_hops::{NextHop, NextHops, Route};
pub use ports::{
    ALL_BLOCKS, CLASS_PORTS, PORT_TRIES, PortBlocks, PortCursors, PortGrant, block_of,
    protocol_index,
};
pub use requests::NeighbourRequests;
pub use routes::Routes;
pub use schedule::Schedule;
pub use syn_copies::{Refusals, SynCopies, SynCopy};
pub(crate) use udp_requests::RequestService;
