//! Finds out whether an interface sends the frames that a native XDP program redirects to it. If the interface does
//! not, the kernel drops those frames without a counter.
//!
//! Linux 6.3 and later report this through generic netlink (linux/netdev.h). The answer can change at any time: a veth
//! device sends such frames only while its peer has GRO or an XDP program.

use std::fs::File;
use std::io::{self, Read, Write};

use super::sys;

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

/// The length of the netlink header and the generic netlink header.
const HEADERS_LEN: usize = 20;

/// Sends a request with one attribute, and returns the start of the attribute `wanted` of the reply.
fn request<const N: usize>(
    mut socket: &File,
    (family, command): (u16, u8),
    (attribute, value): (u16, &[u8]),
    wanted: u16,
) -> io::Result<[u8; N]> {
    let length = HEADERS_LEN + 4 + value.len().next_multiple_of(4);
    let mut message = [
        &(length as u32).to_ne_bytes()[..],
        &family.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        &[command, 1, 0, 0],
        &(4 + value.len() as u16).to_ne_bytes(),
        &attribute.to_ne_bytes(),
        value,
    ]
    .concat();
    message.resize(length, 0);
    socket.write_all(&message)?;
    let mut reply = [0; 4_096];
    let received = socket.read(&mut reply)?;
    // An error has another message type than the request.
    let attributes =
        reply[..received].get(HEADERS_LEN..).filter(|_| reply[4..6] == family.to_ne_bytes());
    let found = attributes.and_then(|attributes| find_attribute(attributes, wanted)?.first_chunk());
    found.copied().ok_or_else(|| io::ErrorKind::Unsupported.into())
}

fn find_attribute(mut rest: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let &[a, b, c, d] = rest.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = rest.get(4..length)?;
        if u16::from_ne_bytes([c, d]) == wanted {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

/// The XDP features of an interface in this thread's network namespace.
pub(super) fn features(index: u32) -> io::Result<u64> {
    let socket = File::from(sys::generic_netlink_socket()?);
    let name = (CTRL_ATTR_FAMILY_NAME, &b"netdev\0"[..]);
    let family = request(&socket, (GENL_ID_CTRL, CTRL_CMD_GETFAMILY), name, CTRL_ATTR_FAMILY_ID)?;
    let get = (u16::from_ne_bytes(family), NETDEV_CMD_DEV_GET);
    request(&socket, get, (NETDEV_A_DEV_IFINDEX, &index.to_ne_bytes()), NETDEV_A_DEV_XDP_FEATURES)
        .map(u64::from_ne_bytes)
}

/// How frames would be redirected to an interface from the director's other interface.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RedirectPath {
    /// Whether the program runs in native mode on the other interface.
    pub(crate) from_native: bool,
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
            // In SKB mode, the kernel sends redirected frames like any others.
            _ if !self.from_native => true,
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
        let native = RedirectPath { from_native: true, to_native: true, multi_buffer: false };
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
            (RedirectPath { from_native: false, ..native }, Some(0), None, true),
        ] {
            assert_eq!(
                path.works_with(features, driver),
                works,
                "{path:?} {features:?} {driver:?}"
            );
        }
    }
}
