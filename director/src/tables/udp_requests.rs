//! Decides which listeners have UDP requests that need no session (director/bpf/requests.h).
//!
//! A request to such a listener still gets a session in these cases:
//!
//! - The datagram is a fragment or no ordinary request, or its backend is in the other address family.
//! - No port is free, or the fast lane is closed.
//! - A capture may match the request, or the routers send the director's LIPs to another director.
//!
//! Each request counts as an opened session. Its reply is accepted for 10 s, and leaves through the router that
//! delivered the request. Only the request's director can forward the reply. With `dns` and `ntp`, a port is free at
//! once for a request with another identifier, so unanswered requests cannot use up the ports. Other UDP flows to the
//! same port number of any backend keep half of the local ports.

use holdfast_schema::config::{REQUEST_PORTS, UdpRequests};
use holdfast_schema::flow::{Addr, Protocol};
use holdfast_schema::session::ForwardingMode;

use super::{ForwardingTables, ListenerEntry};

/// The requests of one protocol to a listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RequestService {
    /// The listener's index in [`ForwardingTables::listeners`].
    pub(crate) listener: usize,
    pub(crate) kind: UdpRequests,
    /// The port that implies the kind. `None` stands for all of the listener's ports.
    port: Option<u16>,
}

impl RequestService {
    /// The service's ports, without those of a range that belong to another listener.
    pub(crate) fn ports(self, tables: &ForwardingTables) -> impl Iterator<Item = u16> {
        let listener = &tables.listeners[self.listener];
        let all =
            listener.ports.ranges().iter().filter(move |_| self.port.is_none()).cloned().flatten();
        all.chain(self.port).filter(|port| {
            let owner = tables.listener(&listener.vip, *port, Protocol::Udp);
            owner.is_some_and(|owner| owner.id == listener.id)
        })
    }
}

impl ForwardingTables {
    /// Whether a listener's settings and group permit requests without sessions.
    fn permits_requests(&self, listener: &ListenerEntry) -> bool {
        listener.protocol == Protocol::Udp
            && listener.mode == ForwardingMode::FullNat
            && !listener.options.needs_sessions()
            && !listener.limits_backends
            && listener.group.is_some_and(|group| !self.needs_lease(group))
    }

    /// The protocol of the requests to a listener's port, if they need no session.
    pub fn requests_at(&self, listener: &ListenerEntry, port: u16) -> Option<UdpRequests> {
        let implied = REQUEST_PORTS.iter().find(|(known, _)| *known == port).map(|(_, kind)| *kind);
        listener.options.udp_requests.or(implied).filter(|_| self.permits_requests(listener))
    }

    /// All requests that need no session.
    pub(crate) fn request_services(&self) -> Vec<RequestService> {
        let mut services = Vec::new();
        for (listener, entry) in self.listeners.iter().enumerate() {
            if !self.permits_requests(entry) {
                continue;
            }
            if let Some(kind) = entry.options.udp_requests {
                services.push(RequestService { listener, kind, port: None });
                continue;
            }
            for (port, kind) in REQUEST_PORTS {
                if entry.ports.contains(port) {
                    services.push(RequestService { listener, kind, port: Some(port) });
                }
            }
        }
        services
    }

    /// The LIP of any director that a number selects, in the address family of `to`.
    pub(crate) fn any_lip(&self, to: &Addr, number: u64) -> Option<Addr> {
        let lips = || self.lips.iter().filter(|lip| lip.is_v4() == to.is_v4());
        lips().nth((number as usize).checked_rem(lips().count())?).copied()
    }
}
