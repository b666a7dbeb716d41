//! Finds out whether an interface sends the frames that a native XDP program redirects to it. If the interface does
//! not, the kernel drops those frames without a counter.
//!
//! Linux 6.3 and later report this through generic netlink (linux/netdev.h). The answer can change at any time: a veth
//! device sends such frames only while its peer has GRO or an XDP program.

use std::io;

use nix::sys::socket::SockProtocol;

use super::netlink::{self, Netlink};

/// Drivers that send redirected frames on Linux 5.10 and later while they run an XDP program in native mode. The list
/// is used if the kernel cannot be asked.
const DRIVERS: [&str; 8] =
    ["bnxt_en", "i40e", "ice", "igb", "ixgbe", "mlx5_core", "sfc", "virtio_net"];

const GENL_ID_CTRL: u16 = 0x10;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
const NETDEV_XDP_ACT_NDO_XMIT: u64 = 1 << 2;
const NETDEV_XDP_ACT_NDO_XMIT_SG: u64 = 1 << 6;

/// Sends a generic netlink request with one attribute. Returns the first `N` bytes of the reply's attribute `wanted`.
fn request<const N: usize>(
    (family, command): (u16, u8),
    (kind, value): (u16, &[u8]),
    wanted: u16,
) -> io::Result<[u8; N]> {
    let body = [&[command, 1, 0, 0], &netlink::attribute(kind, value)[..]].concat();
    let reply = Netlink::open(SockProtocol::NetlinkGeneric)?.request(family, 0, &body)?;
    netlink::find_attribute(&reply, 4, wanted)
}

/// The XDP features of an interface in this thread's network namespace.
pub(super) fn features(index: u32) -> io::Result<u64> {
    let name = (CTRL_ATTR_FAMILY_NAME, &b"netdev\0"[..]);
    let family = request((GENL_ID_CTRL, CTRL_CMD_GETFAMILY), name, CTRL_ATTR_FAMILY_ID)?;
    let get = (u16::from_ne_bytes(family), NETDEV_CMD_DEV_GET);
    request(get, (NETDEV_A_DEV_IFINDEX, &index.to_ne_bytes()), NETDEV_A_DEV_XDP_FEATURES)
        .map(u64::from_ne_bytes)
}

/// The conditions that decide whether a card with native XDP can redirect frames to an interface.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RedirectPath {
    /// Whether the program runs in native mode on this interface.
    pub(crate) to_native: bool,
    /// Whether a frame may consist of several buffers.
    pub(crate) multi_buffer: bool,
}

impl RedirectPath {
    /// Whether the interface is known to send the redirected frames.
    pub(crate) fn works(&self, interface: &super::Interface) -> bool {
        self.works_with(features(interface.index()).ok(), interface.driver().as_deref())
    }

    fn works_with(&self, features: Option<u64>, driver: Option<&str>) -> bool {
        let needed = NETDEV_XDP_ACT_NDO_XMIT
            | if self.multi_buffer { NETDEV_XDP_ACT_NDO_XMIT_SG } else { 0 };
        match features {
            Some(features) => features & needed == needed,
            None => {
                self.to_native
                    && !self.multi_buffer
                    && driver.is_some_and(|name| DRIVERS.contains(&name))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_redirected_only_where_they_are_known_to_be_sent() {
        let native = RedirectPath { to_native: true, multi_buffer: false };
        let jumbo = RedirectPath { multi_buffer: true, ..native };
        for (path, features, driver, works) in [
            (native, Some(0b111), None, true),
            (native, Some(0b011), Some("ice"), false),
            (jumbo, Some(0b111), Some("ice"), false),
            (jumbo, Some(0b100_0111), None, true),
            (native, None, Some("ice"), true),
            (native, None, Some("nfp"), false),
            (native, None, None, false),
            (RedirectPath { to_native: false, ..native }, None, Some("ice"), false),
        ] {
            assert_eq!(
                path.works_with(features, driver),
                works,
                "{path:?} {features:?} {driver:?}"
            );
        }
    }
}
