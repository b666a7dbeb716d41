//! The events that endpoints record.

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
    /// The time of the event (us).
    pub at_us: u64,
    /// The connection. `None` if the backend has not read its ID.
    pub connection: Option<ConnectionId>,
    /// The endpoint's own socket.
    pub local: SocketAddr,
    /// The other end as this endpoint sees it; for a backend, a local address of a director.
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
    /// Its control bits.
    pub flags: Flags,
    /// Its sequence number.
    pub seq: u32,
    /// Its acknowledgement.
    pub ack: u32,
    /// Its bytes of data.
    pub data: u32,
}

/// Kinds of events. Those for which [`EventKind::is_fault`] is true are errors unless a rule permits the loss.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// The client sent its first SYN; the backend got one.
    Opened,
    /// The handshake is done.
    Connected,
    /// A complete and correct request (at a backend) or response (at a client) arrived. Data that TCP delivers twice
    /// or at the wrong offset is [`EventKind::Corrupt`].
    Delivered {
        /// The index of the message in its connection.
        number: u32,
        /// Its length in bytes.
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
        /// The connection had outstanding work, so neither end intended the reset.
        living: bool,
    },
    /// No answer to a segment or datagram, however often it was sent.
    TimedOut {
        /// The timeout is unexpected: the other end did not stop responding on purpose.
        living: bool,
    },
    /// A backend's connection timed out or was reset while half-open or before its preamble arrived.
    HalfOpenEnded,
    /// All sent data was acknowledged, but the expected data did not arrive.
    Stalled,
    /// A byte of the stream has the wrong value.
    Corrupt {
        /// Its offset in the stream.
        offset: u64,
        /// The offset at which the bytes belong, if they are this connection's but duplicated or out of order.
        belongs_to: Option<u64>,
    },
    /// The header of a response belongs to another connection or request.
    CrossTalk {
        /// The connection that it names.
        of: ConnectionId,
    },
    /// The connection's responses come from another backend than before.
    BackendChanged {
        /// Identity of the earlier one.
        from: u32,
        /// Identity of the later one.
        to: u32,
    },
    /// A segment in the middle of a connection that this host never had since it started (answered
    /// with a reset, by RFC 9293), or a datagram of a flow that another backend serves.
    Misrouted(Stray),
    /// A segment of a connection that ended here before, or may have before the reboot.
    Late(Stray),
    /// A SYN arrived for an existing connection. It belongs to another connection or is forged.
    SynOnLiving {
        /// The connection had outstanding work.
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
        /// Its type.
        icmp_type: u8,
        /// Its code.
        code: u8,
    },
}

impl EventKind {
    /// Whether no endpoint's behaviour explains this event. An injected fault may still permit it, such as a dead host
    /// or a network that damages packets.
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

/// A connection that a host has not ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenConnection {
    /// The connection's ID, if the host has it.
    pub id: Option<ConnectionId>,
    /// The host's own socket.
    pub local: SocketAddr,
    /// The other end as this host sees it.
    pub remote: SocketAddr,
    /// Its TCP state; for UDP flows "UDP".
    pub state: &'static str,
}

/// The outcomes of a host's connections. `opened` equals the ended connections plus those still open.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Summary {
    /// Connections that were started.
    pub opened: u64,
    /// Connections that completed the handshake.
    pub connected: u64,
    /// Closed cleanly.
    pub closed: u64,
    /// Ended as planned, by a reset or by silence.
    pub intended: u64,
    /// Ended by a reset from the other end or by a refusal.
    pub reset: u64,
    /// Ended because no answer came.
    pub timed_out: u64,
    /// Lost in a reboot.
    pub forgotten: u64,
    /// Requests (backend) or responses (client) that arrived whole.
    pub delivered: u64,
    /// Directions of a client's connections that advanced past 4 GiB and then closed cleanly.
    pub past_4_gib: u64,
}

impl Summary {
    /// Number of connections that have ended for any reason.
    #[must_use]
    pub fn ended(&self) -> u64 {
        self.closed + self.intended + self.reset + self.timed_out + self.forgotten
    }
}
