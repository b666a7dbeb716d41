//! Creates the [local link](holdfast_director::xdp::local_link), and routes addresses through it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use holdfast_director::xdp::local_link::{KERNEL_END, MAC, WORKER_END};
use rtnetlink::packet_route::address::AddressScope;
use rtnetlink::packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteScope};
use rtnetlink::{LinkUnspec, RouteMessageBuilder};

use super::{Netlink, NetlinkError, request_error};

/// The address of the kernel's end of the link. That end needs an IPv4 address, because Linux otherwise treats a loose
/// reverse-path filter as strict. A loopback address is used because it conflicts with no network, and is never the
/// source of a packet to another host.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 72, 70, 1);

fn end(name: &str, mtu: u32) -> LinkMessage {
    let mut link = LinkUnspec::new_with_name(name).address(MAC.to_vec()).mtu(mtu).build();
    (link.header.flags, link.header.change_mask) = (LinkFlags::Noarp, LinkFlags::Noarp);
    link
}

impl Netlink {
    /// Creates the link with the MTU of `interface`. A previous daemon's link is removed first, and its routes with it.
    pub async fn create_local_link(&self, interface: &str) -> Result<(), NetlinkError> {
        self.remove_local_link().await?;
        let mtu = self.link(interface).await.map_or(1_500, |link| link.mtu);
        let (mut pair, peer) = (end(KERNEL_END, mtu), InfoVeth::Peer(end(WORKER_END, mtu)));
        let info = vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(InfoData::Veth(peer))];
        pair.attributes.push(LinkAttribute::LinkInfo(info));
        let creation = self.handle.link().add(pair).execute();
        creation.await.map_err(request_error(format!("create the veth pair {KERNEL_END}")))?;
        let index = self.bring_up(WORKER_END).await.and(self.bring_up(KERNEL_END).await)?;
        let mut addition = self.handle.address().add(index, ADDRESS.into(), 32);
        addition.message_mut().header.scope = AddressScope::Host;
        addition.execute().await.map_err(request_error(format!("add an address to {KERNEL_END}")))
    }

    /// Removes the link, if it exists.
    pub async fn remove_local_link(&self) -> Result<(), NetlinkError> {
        let Ok(old) = self.link(KERNEL_END).await else { return Ok(()) };
        self.handle
            .link()
            .del(old.index)
            .execute()
            .await
            .map_err(request_error(format!("remove {KERNEL_END}")))
    }

    /// Brings an interface up, and returns its index.
    async fn bring_up(&self, name: &str) -> Result<u32, NetlinkError> {
        let link = self.link(name).await?;
        if !link.up {
            let change =
                self.handle.link().set(LinkUnspec::new_with_index(link.index).up().build());
            change.execute().await.map_err(request_error(format!("bring up {name}")))?;
        }
        Ok(link.index)
    }

    /// Routes the addresses in `new` through the link, each with its source address, and removes the routes that are
    /// only in `old`. Also brings the link up, because the guard takes it down when it releases the addresses.
    pub async fn set_local_routes(
        &self,
        old: &BTreeMap<IpAddr, Option<IpAddr>>,
        new: &BTreeMap<IpAddr, Option<IpAddr>>,
    ) -> Result<(), NetlinkError> {
        let index = self.bring_up(KERNEL_END).await?;
        let route = |(address, source): (&IpAddr, &Option<IpAddr>)| {
            let mut route = match address {
                IpAddr::V4(address) => RouteMessageBuilder::<Ipv4Addr>::new()
                    .destination_prefix(*address, 32)
                    .scope(RouteScope::Link)
                    .build(),
                IpAddr::V6(address) => RouteMessageBuilder::<std::net::Ipv6Addr>::new()
                    .destination_prefix(*address, 128)
                    .build(),
            };
            route.attributes.push(RouteAttribute::Oif(index));
            route.attributes.extend(source.map(|source| RouteAttribute::PrefSource(source.into())));
            route
        };
        let mut result = Ok(());
        for obsolete in old.iter().filter(|(address, source)| new.get(address) != Some(source)) {
            result = result.and(self.delete_route(route(obsolete)).await);
        }
        for entry in new {
            result = result.and(self.add_route(route(entry)).await);
        }
        result
    }
}
