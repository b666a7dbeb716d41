//! Receives the kernel's netlink notifications. `rtnetlink`'s own connection is unsuitable for two reasons: it discards
//! notifications that it cannot parse (next-hop objects and sysctls), and its queue is unbounded.

use std::io;

use rtnetlink::MulticastGroup as Group;
use rtnetlink::packet_core::{NLM_F_REPLACE, NetlinkBuffer, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};

use super::fib::Edit;
use super::kernel_route::{KernelRoute, LOCAL_TABLE, MAIN_TABLE};

pub(super) enum Event {
    Neighbour,
    /// The interface with this index has changed.
    Link(u32),
    /// A route of the main table has changed.
    Route(Edit, KernelRoute),
    /// An interface address or a routing rule has changed. The routes of the main table are unaffected.
    Machine,
    /// A route of the table with this number has changed.
    OtherTable(u32),
    /// Notifications were lost, or the kernel may have changed routes without sending a notification.
    Unknown,
}

impl Event {
    fn parse(bytes: &[u8]) -> Option<Event> {
        let NetlinkMessage { header, payload, .. } = NetlinkMessage::deserialize(bytes).ok()?;
        let NetlinkPayload::InnerMessage(message) = payload else { return None };
        let route = |edit, message| match KernelRoute::parse(message) {
            Some(route) if route.table == MAIN_TABLE => Event::Route(edit, route),
            Some(route) if route.table == LOCAL_TABLE => Event::Machine,
            other => Event::OtherTable(other.map_or(0, |route| route.table)),
        };
        Some(match message {
            Message::NewNeighbour(_) | Message::DelNeighbour(_) | Message::GetNeighbour(_) => {
                Event::Neighbour
            }
            Message::NewLink(link) | Message::DelLink(link) => Event::Link(link.header.index),
            Message::NewRoute(new) if header.flags & NLM_F_REPLACE != 0 => {
                route(Edit::Replace, new)
            }
            Message::NewRoute(new) => route(Edit::Add, new),
            Message::DelRoute(old) => route(Edit::Delete, old),
            Message::NewRule(_) | Message::DelRule(_) => Event::Machine,
            Message::NewAddress(new) if new.header.family == AddressFamily::Inet6 => Event::Machine,
            _ => return None,
        })
    }
}

pub(super) struct Events(TokioSocket);

impl Events {
    pub fn subscribe() -> io::Result<Events> {
        let socket = TokioSocket::new(libc::NETLINK_ROUTE)?;
        socket.socket_ref().bind_auto()?;
        let ipv4 = [Group::Ipv4Route, Group::Ipv4Rule, Group::Ipv4Ifaddr, Group::Ipv4Netconf];
        let ipv6 = [Group::Ipv6Route, Group::Ipv6Rule, Group::Ipv6Ifaddr, Group::Ipv6Netconf];
        for group in [Group::Link, Group::Neigh, Group::Nexthop].into_iter().chain(ipv4).chain(ipv6)
        {
            socket.socket_ref().add_membership(group as u32)?;
        }
        Ok(Events(socket))
    }

    /// Waits for notifications. This method is cancel-safe.
    pub async fn receive(&self) -> Vec<Event> {
        let Ok((bytes, _)) = self.0.recv_from_full().await else { return vec![Event::Unknown] };
        let (mut events, mut rest) = (Vec::new(), &bytes[..]);
        while let Ok(length) = NetlinkBuffer::new(rest).map(|m| m.length() as usize) {
            events.push(Event::parse(&rest[..length]).unwrap_or(Event::Unknown));
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
        events
    }
}
