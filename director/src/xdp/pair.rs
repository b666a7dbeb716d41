//! Creates the *private pair*, the veth pair between the tc hook and the workers' sockets. The kernel segments packets
//! and finishes their checksums as the packets enter the pair.
//!
//! A flow hash selects the worker. After a crash, the pair remains until the next start or `holdfastd --config FILE
//! --clean-up`. Before Linux 6.6, an inactive tc filter may stay too.
//!
//! The kernel cannot checksum the segments of a merged packet that enters GUE over IPv6, so such packets pass the pair
//! instead of the fast lane.

use std::hash::Hasher;
use std::io;

use nix::sys::socket::SockProtocol;

use super::netlink::{Netlink, attribute, find_attribute};
use super::{FrameLayout, Interface, Socket, SocketConfig, XdpError};

const VETH_INFO_PEER: u16 = 1;
const LINK_MESSAGE_LEN: usize = 16;

/// The pair. Dropping this value removes it.
#[derive(Debug)]
pub(crate) struct PrivatePair {
    pub(crate) kernel_end: Interface,
    pub(crate) worker_end: Interface,
    netlink: Netlink,
}

/// Returns the interface names of the veth pair's two ends. They depend on the first data interface, because several
/// directors can share a machine.
fn names(first: &str) -> [String; 2] {
    let mut hasher = siphasher::sip::SipHasher13::new();
    hasher.write(first.as_bytes());
    ["tc", "xsk"].map(|end| format!("hf-{end}-{:04x}", hasher.finish() as u16))
}

/// A `struct ifinfomsg` that sets `flags`.
fn link_message(index: u32, flags: i32) -> Vec<u8> {
    [0, index.cast_signed(), flags, flags].map(i32::to_ne_bytes).concat()
}

fn remove(netlink: &Netlink, end: &Interface) -> io::Result<()> {
    netlink.request(libc::RTM_DELLINK, libc::NLM_F_ACK, &link_message(end.index(), 0)).map(drop)
}

impl PrivatePair {
    /// Creates the veth pair, with one queue per worker. Its names derive from `first`, the first data interface.
    pub(crate) fn create(first: &str, workers: u32, mtu: u32) -> Result<PrivatePair, XdpError> {
        PrivatePair::remove_stale(first)?;
        let names = names(first);
        let [kernel_end, worker_end] = names.each_ref().map(|name| {
            [
                link_message(0, libc::IFF_NOARP),
                attribute(libc::IFLA_IFNAME, name.as_bytes()),
                attribute(libc::IFLA_MTU, &mtu.to_ne_bytes()),
                attribute(libc::IFLA_NUM_RX_QUEUES, &workers.to_ne_bytes()),
                attribute(libc::IFLA_NUM_TX_QUEUES, &workers.to_ne_bytes()),
            ]
            .concat()
        });
        let peer = attribute(libc::IFLA_INFO_DATA, &attribute(VETH_INFO_PEER, &worker_end));
        let info = [attribute(libc::IFLA_INFO_KIND, b"veth"), peer].concat();
        let body = [kernel_end, attribute(libc::IFLA_LINKINFO, &info)].concat();
        let netlink = Netlink::open(SockProtocol::NetlinkRoute).map_err(XdpError::Pair)?;
        let flags = libc::NLM_F_CREATE | libc::NLM_F_EXCL | libc::NLM_F_ACK;
        netlink.request(libc::RTM_NEWLINK, flags, &body).map_err(XdpError::Pair)?;
        let [kernel_end, worker_end] = names.map(|name| {
            // A failure is harmless: the interface then merely has an unused IPv6 address.
            let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1");
            Interface::open(&name)
        });
        let pair = PrivatePair { kernel_end: kernel_end?, worker_end: worker_end?, netlink };
        pair.configure()?;
        Ok(pair)
    }

    /// Removes the pair of a daemon that has died. Fails if a daemon still uses it.
    pub(crate) fn remove_stale(first: &str) -> Result<(), XdpError> {
        let Ok(old) = Interface::open(&names(first)[1]) else { return Ok(()) };
        let size = SocketConfig { chunks: 64, layout: FrameLayout::for_mtu(0) };
        if let Err(XdpError::Socket { source, .. }) = Socket::open(&old, 0, size)
            && source.kind() == io::ErrorKind::ResourceBusy
        {
            return Err(XdpError::InUse { interface: first.to_owned() });
        }
        Netlink::open(SockProtocol::NetlinkRoute)
            .and_then(|netlink| remove(&netlink, &old))
            .map_err(XdpError::Pair)
    }

    /// Applies the settings that the pair needs. This is called repeatedly, because another program may change them.
    pub(crate) fn configure(&self) -> Result<(), XdpError> {
        self.kernel_end.complete_checksums()?;
        for end in [&self.kernel_end, &self.worker_end].into_iter().filter(|end| !end.is_up()) {
            let up = link_message(end.index(), libc::IFF_UP);
            self.netlink
                .request(libc::RTM_SETLINK, libc::NLM_F_ACK, &up)
                .map_err(XdpError::Pair)?;
        }
        Ok(())
    }

    /// The number of frames that either end has not delivered to the other.
    pub(crate) fn dropped(&self) -> io::Result<u64> {
        let dropped = |end: &Interface| {
            let reply =
                self.netlink.request(libc::RTM_GETLINK, 0, &link_message(end.index(), 0))?;
            // `tx_dropped` is the eighth member of `struct rtnl_link_stats64`.
            let counters: [u8; 64] = find_attribute(&reply, LINK_MESSAGE_LEN, libc::IFLA_STATS64)?;
            Ok(u64::from_ne_bytes(counters.as_chunks().0[7]))
        };
        [&self.kernel_end, &self.worker_end].into_iter().map(dropped).sum()
    }
}

impl Drop for PrivatePair {
    fn drop(&mut self) {
        // Ignore errors, because the pair may be gone already.
        let _ = remove(&self.netlink, &self.kernel_end);
    }
}
