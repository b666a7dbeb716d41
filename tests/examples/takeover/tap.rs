//! Provides a tap, which sends and captures frames on the router's end of a link. The kernel timestamps each frame, so
//! no thread needs to be awake when a frame arrives.

use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, bind,
    recvmsg, send, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeSpec;

/// The size of the buffer that holds captured frames between two reads. The buffer must also hold the link's other
/// traffic, which is not measured.
const BUFFER_BYTES: usize = 16 << 20;

/// The MAC addresses of both ends of a link, and two raw sockets on the local end.
pub struct Tap {
    /// The far end's MAC address.
    pub far_mac: [u8; 6],
    /// The local end's MAC address.
    pub mac: [u8; 6],
    // Two sockets are needed, because a socket does not capture its own frames.
    sender: OwnedFd,
    capture: OwnedFd,
}

/// A captured frame.
pub struct CapturedFrame {
    /// The wall-clock time of the capture, in nanoseconds.
    pub at_ns: i64,
    /// Whether the frame went towards the far end.
    pub outgoing: bool,
    /// The frame.
    pub bytes: Vec<u8>,
}

impl Tap {
    /// Opens a tap on an interface of the calling thread's network namespace.
    pub fn open(interface: &str, far_mac: [u8; 6]) -> Result<Tap> {
        let address = getifaddrs()?
            .filter(|i| i.interface_name == interface)
            .find_map(|i| i.address?.as_link_addr().copied())
            .with_context(|| format!("there is no interface {interface}"))?;
        let raw = |protocol: Option<SockProtocol>| -> Result<OwnedFd> {
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let fd = socket(AddressFamily::Packet, SockType::Raw, flags, protocol)
                .context("cannot open a raw socket (requires root)")?;
            bind(fd.as_raw_fd(), &address)
                .with_context(|| format!("cannot bind to {interface}"))?;
            Ok(fd)
        };
        let capture = raw(Some(SockProtocol::EthAll))?;
        setsockopt(&capture, sockopt::RcvBufForce, &BUFFER_BYTES)?;
        setsockopt(&capture, sockopt::ReceiveTimestampns, &true)?;
        let mac = address.addr().with_context(|| format!("{interface} has no address"))?;
        Ok(Tap { far_mac, mac, sender: raw(None)?, capture })
    }

    /// Sends a frame to the far end.
    pub fn send(&self, frame: &[u8]) -> Result<()> {
        send(self.sender.as_raw_fd(), frame, MsgFlags::empty()).context("cannot send a frame")?;
        Ok(())
    }

    /// The frames captured since the last call.
    pub fn captured(&self) -> Result<Vec<CapturedFrame>> {
        let mut all = Vec::new();
        let mut buffer = [0; 256];
        let mut control = nix::cmsg_space!(TimeSpec);
        loop {
            let mut buffers = [IoSliceMut::new(&mut buffer)];
            let fd = self.capture.as_raw_fd();
            let flags = MsgFlags::MSG_DONTWAIT;
            let message = match recvmsg::<LinkAddr>(fd, &mut buffers, Some(&mut control), flags) {
                Ok(message) => message,
                Err(Errno::EAGAIN) => return Ok(all),
                Err(error) => return Err(error).context("cannot capture frames"),
            };
            let at = message.cmsgs()?.find_map(|c| match c {
                ControlMessageOwned::ScmTimestampns(at) => Some(at),
                _ => None,
            });
            let at = at.context("the kernel provided no timestamp")?;
            let outgoing = message.address.is_some_and(|a| a.pkttype() == OUTGOING);
            let length = message.bytes;
            all.push(CapturedFrame {
                at_ns: at.tv_sec() * 1_000_000_000 + at.tv_nsec(),
                outgoing,
                bytes: buffer[..length].to_vec(),
            });
        }
    }
}

/// The value of `PACKET_OUTGOING` in packet(7).
const OUTGOING: u8 = 4;
