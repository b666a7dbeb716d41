//! Reads the addresses of the data interfaces, and opens packet sockets.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use holdfast_schema::prefix::Prefix;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::{LinkAddr, MsgFlags, SockaddrStorage, sendto};
use socket2::{Domain, Socket, Type};

/// A MAC address.
pub type Mac = [u8; 6];

/// A data interface.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Interface {
    /// The interface's name.
    pub name: String,
    /// The socket address through which frames leave the interface.
    pub link: LinkAddr,
    /// This machine's addresses on the interface, each with its subnet.
    pub addresses: Vec<(IpAddr, Prefix)>,
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|address| address.ip().into());
    v4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
}

fn prefix_length(mask: IpAddr) -> u8 {
    match mask {
        IpAddr::V4(mask) => mask.to_bits().leading_ones() as u8,
        IpAddr::V6(mask) => mask.to_bits().leading_ones() as u8,
    }
}

impl Interface {
    /// Reads the state of an interface from the kernel.
    pub fn read(name: &str) -> io::Result<Interface> {
        Interface::find(name, &Vec::from_iter(getifaddrs()?))
    }

    /// Collects an interface's state from the addresses of all interfaces.
    pub fn find(name: &str, all: &[InterfaceAddress]) -> io::Result<Interface> {
        let (mut link, mut addresses) = (None, Vec::new());
        // An IPv4 address may have a label such as `eth0:1`.
        for entry in all.iter().filter(|e| e.interface_name.split(':').next() == Some(name)) {
            let Some(address) = entry.address else { continue };
            if let Some(address) = address.as_link_addr() {
                link = Some(*address);
            } else if let Some(ip) = ip_of(&address)
                && let Some(mask) = entry.netmask.as_ref().and_then(ip_of)
            {
                addresses.push((ip, Prefix::containing(ip, prefix_length(mask))));
            }
        }
        let link = link.ok_or(io::ErrorKind::NotFound)?;
        Ok(Interface { name: name.to_owned(), link, addresses })
    }

    /// The interface's MAC address.
    pub fn mac(&self) -> Mac {
        self.link.addr().unwrap_or_default()
    }

    /// The interface's index.
    pub fn index(&self) -> u32 {
        self.link.ifindex() as u32
    }

    /// This machine's address in the subnet of `other`, or `None` if `other` is not on this link.
    pub fn source_for(&self, other: IpAddr) -> Option<IpAddr> {
        self.addresses.iter().find(|(_, subnet)| subnet.contains(other)).map(|(own, _)| *own)
    }

    /// Sends a frame without blocking or allocating.
    pub fn send(&self, socket: &Socket, frame: &[u8]) -> io::Result<()> {
        sendto(socket.as_raw_fd(), frame, &self.link, MsgFlags::empty())?;
        Ok(())
    }
}

/// Opens a packet socket that receives the frames of one EtherType from all interfaces, or no frames for EtherType 0.
pub fn packet_socket(ether_type: u16) -> io::Result<Socket> {
    let protocol = i32::from(ether_type.to_be()).into();
    Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))
}
