//! Defines how a part of the core hands a packet back to the [pipeline](super::pipeline), which alone calls the next part.

use holdfast_schema::cluster::ListenerId;

use super::packet::frame::Verdict;
use super::packet::local_reply::IcmpError;
use crate::drop_reason::DropReason;
use crate::session::{Side, Slot};
use crate::syn_cookie::Cookie;

/// What happens to a packet next.
#[derive(Clone, Copy)]
pub(crate) enum Step {
    /// Nothing: the packet has its verdict.
    Done(Verdict),
    /// Look the packet's session up again, because it was replaced.
    LookUp,
    /// Forward the packet with this session, as a packet of this side.
    Forward(Slot, Side),
    /// Forward a backend's segment, and replicate its sequence numbers soon.
    Refresh(Slot),
    /// Ask the other directors for a newer session than this one, to which a client's segment may not belong.
    Revalidate(Slot),
    /// Ask the other directors for the SYN-ACK of this cookie session.
    FindSynAck(Slot),
    /// Open a session in place of this one.
    Reopen(Slot),
    /// Open a session with a cookie that was granted to this director, possibly in place of another session.
    OpenGranted(Cookie, Option<Slot>),
    /// Connect this cookie's new session to its backend.
    Connect(Slot, Cookie),
    /// No session could be opened for this granted cookie.
    Decline(Cookie, Refusal),
    /// Replace the packet by the SYN of this cookie session, and forward that SYN.
    SendSyn(Slot),
    /// Process the frame as a first fragment, because the packet was split.
    Fragment,
}

impl From<Verdict> for Step {
    #[inline]
    fn from(verdict: Verdict) -> Step {
        Step::Done(verdict)
    }
}

/// A listener's refusal of a new connection.
#[derive(Clone, Copy)]
pub(crate) struct Refusal {
    pub(crate) listener: ListenerId,
    pub(crate) reason: DropReason,
    /// Whether the listener tells the client, instead of dropping its packet.
    pub(crate) rejects: bool,
}

/// The reason why a packet cannot be forwarded as it is.
pub(crate) enum Obstacle {
    Drop(DropReason),
    /// The sender must receive this ICMP error.
    SendError(IcmpError),
    /// The packet exceeds the next hop's MTU and may be split into fragments of this many bytes.
    Fragment(usize),
    /// The packet must open a new session, because the current session is closing, has expired, or has lost its backend.
    Reopen,
    /// No witness has acknowledged the session yet.
    Uncommitted,
    /// The segment may belong to a duplicate session from the same SYN.
    Duplicate,
    /// The client has reused its port: the backend has accepted a new connection with the session's addresses and
    /// ports.
    PortReuse,
    /// The connection's backend is dead, and the listener's `reset-dead-after` has passed.
    DeadBackend,
    /// The connection must end, because a drain deadline or `single-active` has cut off its backend.
    Fenced,
    /// The session has expired. This segment is one endpoint's reply to a probe, and the other endpoint is gone.
    PeerGone,
    /// The segment is not safe to forward. A probe for the backend's sequence numbers is sent in its place.
    Probe,
    /// The SYN may begin a new connection in place of one with a dead backend. The client is probed in reply.
    ProbeClient,
    /// The connection has been reset, and the client's segment is answered with another reset.
    Reset,
    /// The backend has refused the SYN or has not answered it. The SYN can be retried on another backend.
    Refused,
    /// Completing the handshake would exceed a limit on open sessions. The drop reason identifies the limit.
    Limit(DropReason),
}
