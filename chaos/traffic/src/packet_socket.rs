//! Opens sockets that send and receive whole frames.

use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::{Context, Result};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, bind, socket};

/// Opens a packet socket on an interface of the current namespace. Also returns the interface's MAC address.
pub fn packet_socket(interface: &str) -> Result<(OwnedFd, [u8; 6])> {
    let mut entries = nix::ifaddrs::getifaddrs()?.filter(|entry| entry.interface_name == interface);
    let link = entries.find_map(|entry| entry.address?.as_link_addr().copied());
    let link = link.with_context(|| format!("this namespace has no interface {interface}"))?;
    let raw =
        socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)
            .context("cannot open a packet socket")?;
    bind(raw.as_raw_fd(), &link)?;
    Ok((raw, link.addr().context("the interface has no MAC address")?))
}
