//! Defines the events that simulated clients and backends record about their connections.

use std::fmt;
use std::net::SocketAddr;

use super::packet::Damage;
use super::segment::Flags;

/// The ID of a connection or UDP flow. It is unique in a run and is carried in the payload.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnectionId(pub u64);

impl fmt::Display for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "connection {:x}", self.0)
    }
}

/// An event that an endpoint recorded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// The time of the event, in microseconds.
    pub at_us: u64,
    /// The connection's ID. `None` if the backend has not yet read the ID from the payload.
    pub connection: Option<ConnectionId>,
    /// The endpoint's own socket.
    pub local: SocketAddr,
    /// The other end's socket as this endpoint sees it. For a backend, this is a local address of a director.
    pub remote: SocketAddr,
    /// The kind of event.
    pub kind: EventKind,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} us, {} with {}", self.at_us, self.local, self.remote)?;
        if let Some(id) = self.connection {
            write!(f, ", {id}")?;
        }
        write!(f, ": {:?}", self.kind)
    }
}

/// The header fields of a segment that matched no connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stray {
    /// The segment's control bits.
    pub flags: Flags,
    /// The segment's sequence number.
    pub seq: u32,
    /// The segment's acknowledgement number.
    pub ack: u32,
    /// The length of the segment's data in bytes.
    pub data: u32,
}

/// The kinds of events. An event for which [`EventKind::is_fault`] is true fails the run, unless an injected fault
/// explains the event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// The client sent its first SYN, or the backend received a SYN.
    Opened,
    /// The handshake is done.
    Connected,
    /// A complete and correct request (at a backend) or response (at a client) arrived. Data that TCP delivers twice
    /// or at the wrong offset is reported as [`EventKind::Corrupt`] instead.
    Delivered {
        /// The index of the message in its connection.
        number: u32,
        /// The length of the message in bytes.
        bytes: u64,
    },
    /// All data was exchanged, and both ends closed.
    Closed,
    /// This end reset the connection as planned.
    Aborted,
    /// This end stopped responding as planned.
    Vanished,
    /// A SYN was refused.
    Refused,
    /// The other end reset the connection.
    Reset {
        /// True if the connection had outstanding work, which means that neither end intended the reset.
        living: bool,
    },
    /// A segment or datagram got no answer despite all retransmissions.
    TimedOut {
        /// True if the timeout is unexpected, that is, the other end did not plan to stop responding.
        living: bool,
    },
    /// A backend's connection timed out or was reset before the client's first bytes arrived, either during or after
    /// the handshake.
    HalfOpenEnded,
    /// All sent data was acknowledged, but the expected data did not arrive.
    Stalled,
    /// A byte of the stream has the wrong value.
    Corrupt {
        /// The byte's offset in the stream.
        offset: u64,
        /// The correct offset of the bytes, if they belong to this connection but were duplicated or reordered.
        belongs_to: Option<u64>,
    },
    /// The header of a response belongs to another connection or request.
    CrossTalk {
        /// The connection that the header identifies.
        of: ConnectionId,
    },
    /// A response came from a different backend than the connection's earlier responses.
    BackendChanged {
        /// The ID of the earlier backend.
        from: u32,
        /// The ID of the later backend.
        to: u32,
    },
    /// The host received a mid-connection segment of a connection that it has never had since it started, or a datagram
    /// of a flow that another backend serves. The host answers such a segment with a reset (RFC 9293).
    Misrouted(Stray),
    /// The host received a segment of a connection that has already ended on this host, or that may have ended before
    /// the host rebooted.
    Late(Stray),
    /// A SYN arrived for an existing connection. The SYN belongs to another connection or is forged.
    SynOnLiving {
        /// True if the existing connection had outstanding work.
        living: bool,
    },
    /// A SYN opened a connection in place of one in TIME_WAIT.
    TimeWaitReused,
    /// A reset with an unexpected sequence number was challenged or ignored.
    ResetIgnored,
    /// The backend did not receive the client's address.
    AddressMissing,
    /// The backend received a wrong client address.
    AddressWrong {
        /// The address that the backend received.
        reported: SocketAddr,
        /// The client's actual address.
        actual: SocketAddr,
    },
    /// Datagrams of one UDP flow now come from another address or port.
    SourceChanged,
    /// A datagram was sent again because no answer came.
    DatagramRepeated,
    /// A packet that is damaged, or of a kind that no simulated host sends.
    Damaged(Damage),
    /// A packet for an address that is not this host's.
    NotMine,
    /// An ICMP message.
    Icmp {
        /// The ICMP type.
        icmp_type: u8,
        /// The ICMP code.
        code: u8,
    },
}

impl EventKind {
    /// Whether this event is a fault, meaning that no endpoint's planned behaviour explains it. An injected fault, such
    /// as a dead host or a network that damages packets, may still permit the event.
    #[must_use]
    pub fn is_fault(&self) -> bool {
        match self {
            EventKind::Opened
            | EventKind::Connected
            | EventKind::Delivered { .. }
            | EventKind::Closed
            | EventKind::Aborted
            | EventKind::Vanished
            | EventKind::HalfOpenEnded
            | EventKind::Late(_)
            | EventKind::TimeWaitReused
            | EventKind::ResetIgnored
            | EventKind::SourceChanged
            | EventKind::DatagramRepeated
            | EventKind::Icmp { .. } => false,
            EventKind::Reset { living }
            | EventKind::TimedOut { living, .. }
            | EventKind::SynOnLiving { living } => *living,
            EventKind::Refused
            | EventKind::Stalled
            | EventKind::Corrupt { .. }
            | EventKind::CrossTalk { .. }
            | EventKind::BackendChanged { .. }
            | EventKind::Misrouted(_)
            | EventKind::AddressMissing
            | EventKind::AddressWrong { .. }
            | EventKind::Damaged(_)
            | EventKind::NotMine => true,
        }
    }
}

/// A connection that is still open on a host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenConnection {
    /// The connection's ID, if the host knows it.
    pub id: Option<ConnectionId>,
    /// The host's own socket.
    pub local: SocketAddr,
    /// The other end as this host sees it.
    pub remote: SocketAddr,
    /// The connection's TCP state, or "UDP" for a UDP flow.
    pub state: &'static str,
}

/// The outcomes of a host's connections. `opened` equals the ended connections plus those still open.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Summary {
    /// Connections that were started.
    pub opened: u64,
    /// Connections that completed the handshake.
    pub connected: u64,
    /// Connections that closed cleanly.
    pub closed: u64,
    /// Connections that ended as planned, with a reset or because the client stopped responding.
    pub intended: u64,
    /// Connections that the other end reset or refused.
    pub reset: u64,
    /// Connections that ended because no answer arrived.
    pub timed_out: u64,
    /// Connections that were lost in a reboot.
    pub forgotten: u64,
    /// Requests (backend) or responses (client) that arrived whole.
    pub delivered: u64,
    /// The number of streams that advanced past 4 GiB on a client's connections that then closed cleanly. Each
    /// direction counts separately.
    pub past_4_gib: u64,
}

impl Summary {
    /// Number of connections that have ended for any reason.
    #[must_use]
    pub fn ended(&self) -> u64 {
        self.closed + self.intended + self.reset + self.timed_out + self.forgotten
    }
}
