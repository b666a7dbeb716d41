//! Maintains the multicast memberships that make the card and snooping switches deliver neighbour solicitations.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use socket2::{Domain, Socket, Type};

use super::Settings;
use super::frames::solicited_node;

/// The number of groups that one socket joins. The kernel limits the memory of a socket's options.
const GROUPS_PER_SOCKET: usize = 128;

/// The groups that this daemon has joined.
#[derive(Default)]
pub struct Memberships {
    groups: BTreeSet<(u32, Ipv6Addr)>,
    members: Vec<Socket>,
}

impl Memberships {
    /// Joins the solicited-node multicast groups of all IPv6 addresses in advance, so that a failover need not wait for
    /// the switches to learn the membership.
    pub fn join_groups(&mut self, settings: &Settings) {
        let group = |address: &IpAddr| match address {
            IpAddr::V6(v6) => Some((settings.interface_of(*address)?.index(), solicited_node(*v6))),
            IpAddr::V4(_) => None,
        };
        let groups: BTreeSet<_> = settings.config.addresses.keys().filter_map(group).collect();
        if groups == self.groups {
            return;
        }
        let join = |groups: &[(u32, Ipv6Addr)]| -> io::Result<Socket> {
            let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
            groups.iter().try_for_each(|(index, group)| socket.join_multicast_v6(group, *index))?;
            Ok(socket)
        };
        let list: Vec<_> = groups.iter().copied().collect();
        match list.chunks(GROUPS_PER_SOCKET).map(join).collect::<io::Result<Vec<_>>>() {
            Ok(members) => (self.members, self.groups) = (members, groups),
            Err(error) => tracing::error!(%error, "cannot join the solicited-node groups"),
        }
    }
}
