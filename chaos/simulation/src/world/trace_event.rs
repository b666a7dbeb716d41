//! Defines the events that are recorded in a run's trace.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use holdfast_director::core::DropReason;

use crate::director::frame;
use crate::plan::Fault;

/// The location of an event.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Location {
    /// A client host.
    Client(u32),
    /// The router.
    Router,
    /// A director, by its number.
    Director(u32),
    /// A backend.
    Backend(u32),
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Client(n) => write!(f, "client {n}"),
            Location::Router => f.write_str("router"),
            Location::Director(n) => write!(f, "director {n}"),
            Location::Backend(n) => write!(f, "backend {n}"),
        }
    }
}

/// The header fields of a packet that the trace records.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct PacketHeaders {
    src: SocketAddr,
    dst: SocketAddr,
    protocol: u8,
    /// The sequence number, acknowledgement number and flags of a TCP segment.
    tcp: Option<(u32, u32, u8)>,
    len: u16,
}

impl PacketHeaders {
    /// Parses the headers of an IP packet.
    pub fn parse(packet: &[u8]) -> Option<PacketHeaders> {
        let (src, dst, protocol) = frame::sockets(packet)?;
        let (_, offset) = frame::transport(packet)?;
        let word = |at: usize| {
            let bytes: [u8; 4] = packet.get(offset + at..offset + at + 4)?.try_into().ok()?;
            Some(u32::from_be_bytes(bytes))
        };
        let tcp = match protocol {
            6 => Some((word(4)?, word(8)?, *packet.get(offset + 13)?)),
            _ => None,
        };
        Some(PacketHeaders { src, dst, protocol, tcp, len: packet.len() as u16 })
    }
}

impl fmt::Display for PacketHeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PacketHeaders { src, dst, protocol, len, .. } = self;
        write!(f, "{src} > {dst} ")?;
        let Some((seq, ack, flags)) = self.tcp else {
            return write!(f, "protocol {protocol}, {len} bytes");
        };
        for (bit, name) in [(1, 'F'), (2, 'S'), (4, 'R'), (8, 'P'), (16, '.')] {
            if flags & bit != 0 {
                write!(f, "{name}")?;
            }
        }
        write!(f, " seq {seq} ack {ack}, {len} bytes")
    }
}

/// An event in the trace.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum TraceEvent {
    /// A packet arrived.
    Packet(Location, PacketHeaders),
    /// A packet was lost on its way to this location.
    Lost(Location, PacketHeaders),
    /// A director dropped a packet.
    Dropped(u32, DropReason, Option<PacketHeaders>),
    /// A director parked (held back) a packet in order to query or commit the packet's session.
    Parked(u32, PacketHeaders),
    /// A director transmitted a packet.
    Released(u32, PacketHeaders),
    /// A client or a backend reported an event.
    Endpoint(Location, String),
    /// A director's claim of a SYN cookie advanced.
    Claim(u32, String),
    /// A director reports another protection of its new sessions.
    Protection(u32, String),
    /// A fault begins.
    FaultBegins(Fault),
    /// A fault ends.
    FaultEnds(Fault),
    /// A director started.
    Started(u32, u64),
    /// The router learned the metric of a director's route to the virtual IP (VIP). The metric is `None` if the
    /// director does not announce the VIP.
    Announces(u32, Option<u32>),
    /// The hosts on the LAN now send the packets for an address to this director.
    Receives(u32, IpAddr),
    /// A director entered a new stage of route announcement.
    Stage(u32, &'static str),
    /// A director noticed that its process had not run for a while.
    Stalled(u32),
    /// A shard was placed on these directors.
    Placed(u16, Vec<u32>),
    /// A message between directors arrived.
    Message(u32, u32, &'static str),
    /// A director's record of the watched session (the session that the user asked to trace) changed.
    RecordChanged(u32, String),
    /// The run entered a new phase.
    Phase(&'static str),
    /// A director's daemon exited by itself.
    Exited(u32, String),
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TraceEvent::Packet(location, headers) => write!(f, "{location}: {headers}"),
            TraceEvent::Lost(location, headers) => {
                write!(f, "lost on its way to {location}: {headers}")
            }
            TraceEvent::Dropped(id, reason, Some(headers)) => {
                write!(f, "director {id} drops ({reason:?}): {headers}")
            }
            TraceEvent::Dropped(id, reason, None) => {
                write!(f, "director {id} drops a parked packet ({reason:?})")
            }
            TraceEvent::Parked(id, headers) => write!(f, "director {id} parks: {headers}"),
            TraceEvent::Released(id, headers) => write!(f, "director {id} sends: {headers}"),
            TraceEvent::Endpoint(location, description) => {
                write!(f, "{location} reports: {description}")
            }
            TraceEvent::Claim(id, step) => write!(f, "director {id} claims the cookie: {step}"),
            TraceEvent::Protection(id, report) => write!(f, "director {id} reports {report}"),
            TraceEvent::FaultBegins(fault) => write!(f, "FAULT begins: {fault}"),
            TraceEvent::FaultEnds(fault) => write!(f, "FAULT ends: {fault}"),
            TraceEvent::Started(id, incarnation) => {
                write!(f, "director {id} starts, incarnation {incarnation}")
            }
            TraceEvent::Exited(id, reason) => write!(f, "director {id} exits: {reason}"),
            TraceEvent::Announces(id, Some(metric)) => {
                write!(f, "router: director {id} announces the VIP with metric {metric}")
            }
            TraceEvent::Announces(id, None) => write!(f, "router: director {id} announces no VIP"),
            TraceEvent::Receives(id, address) => write!(f, "LAN: {address} is at director {id}"),
            TraceEvent::Stage(id, stage) => write!(f, "director {id} is {stage}"),
            TraceEvent::Placed(shard, ids) => write!(f, "shard {shard} is placed on {ids:?}"),
            TraceEvent::Stalled(id) => write!(f, "director {id} was stalled"),
            TraceEvent::Message(from, to, word) => write!(f, "director {from} to {to}: {word}"),
            TraceEvent::RecordChanged(id, description) => {
                write!(f, "director {id} has the record: {description}")
            }
            TraceEvent::Phase(phase) => write!(f, "== {phase}"),
        }
    }
}
