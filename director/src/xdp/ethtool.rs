//! Reads and changes interface settings with ioctl requests (linux/ethtool.h, linux/sockios.h).

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use super::offloads::Offload;
use super::statistics::{self, UnsentFrames};
use super::sys;

const SIOCETHTOOL: libc::c_ulong = 0x8946;
const ETHTOOL_GCHANNELS: u32 = 0x3c;

/// `struct ethtool_channels`.
#[repr(C)]
#[derive(Default)]
struct Channels {
    command: u32,
    max: [u32; 4],
    rx: u32,
    tx: u32,
    other: u32,
    combined: u32,
}

/// The numbers of queues that an interface uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queues {
    /// Receive queues.
    pub receive: u32,
    /// Transmit queues.
    pub send: u32,
}

/// A handle for making ioctl requests about one interface.
pub(super) struct Request {
    control: Arc<OwnedFd>,
    request: libc::ifreq,
}

/// Opens a socket for ioctl requests. The requests always apply to the network namespace in which the socket was
/// opened, even if a thread in another namespace makes them.
pub(super) fn control_socket() -> io::Result<Arc<OwnedFd>> {
    // SAFETY: the call takes only integers and creates a new descriptor.
    sys::owned(unsafe { libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0) })
        .map(Arc::new)
}

impl Request {
    /// Prepares requests about the interface `name` in the control socket's network namespace.
    pub(super) fn new(control: &Arc<OwnedFd>, name: &str) -> io::Result<Request> {
        if name.len() >= libc::IFNAMSIZ || name.is_empty() || name.contains('\0') {
            return Err(io::Error::from_raw_os_error(libc::ENODEV));
        }
        // SAFETY: ifreq is plain old data, so all zeroes is a valid value.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
            *to = from as libc::c_char;
        }
        Ok(Request { control: control.clone(), request })
    }

    fn call(&mut self, number: libc::c_ulong) -> io::Result<()> {
        // SAFETY: `request` is a valid ifreq. For SIOCETHTOOL the kernel follows a pointer in the ifreq, and `ethtool`
        // has pointed it at a value that outlives this call.
        sys::check(unsafe {
            libc::ioctl(self.control.as_raw_fd(), number as _, &raw mut self.request)
        })
        .map(drop)
    }

    /// The numbers of `XDP_TX` frames that the driver has not sent.
    pub(super) fn unsent_frames(&mut self) -> io::Result<UnsentFrames> {
        statistics::unsent_frames(&mut |buffer| self.ethtool(buffer.bytes()))
    }

    /// Makes an ethtool request, whose reply overwrites `value`. `value` must be one of the `repr(C)` structs of this
    /// file, or the bytes of a [`sys::GuardedBuffer`].
    fn ethtool<T: ?Sized>(&mut self, value: &mut T) -> io::Result<()> {
        self.request.ifr_ifru.ifru_data = std::ptr::from_mut(value).cast();
        self.call(SIOCETHTOOL)
    }

    pub(super) fn index(&mut self) -> io::Result<u32> {
        self.call(libc::SIOCGIFINDEX as _)?;
        // SAFETY: SIOCGIFINDEX fills this member.
        Ok(unsafe { self.request.ifr_ifru.ifru_ifindex }.cast_unsigned())
    }

    /// The interface's flags (`IFF_UP` and so on).
    pub(super) fn flags(&mut self) -> io::Result<i32> {
        self.call(libc::SIOCGIFFLAGS as _)?;
        // SAFETY: SIOCGIFFLAGS fills this member.
        Ok(i32::from(unsafe { self.request.ifr_ifru.ifru_flags }))
    }

    pub(super) fn mtu(&mut self) -> io::Result<u32> {
        self.call(libc::SIOCGIFMTU as _)?;
        // SAFETY: SIOCGIFMTU fills this member.
        Ok(unsafe { self.request.ifr_ifru.ifru_mtu }.max(0).cast_unsigned())
    }

    pub(super) fn mac_address(&mut self) -> io::Result<[u8; 6]> {
        self.call(libc::SIOCGIFHWADDR as _)?;
        // SAFETY: SIOCGIFHWADDR fills this member.
        let address = unsafe { self.request.ifr_ifru.ifru_hwaddr }.sa_data;
        Ok(std::array::from_fn(|index| address[index] as u8))
    }

    pub(super) fn is_ethernet(&mut self) -> io::Result<bool> {
        self.call(libc::SIOCGIFHWADDR as _)?;
        // SAFETY: SIOCGIFHWADDR fills this member.
        let kind = unsafe { self.request.ifr_ifru.ifru_hwaddr }.sa_family;
        Ok(kind == libc::ARPHRD_ETHER)
    }

    fn channels(&mut self) -> io::Result<Channels> {
        let mut channels = Channels { command: ETHTOOL_GCHANNELS, ..Channels::default() };
        self.ethtool(&mut channels)?;
        Ok(channels)
    }

    /// The numbers of receive and transmit queues in use.
    pub(super) fn queues(&mut self) -> io::Result<Queues> {
        // A network card has separate receive and transmit queues, combined queues, or both kinds.
        let Channels { rx, tx, combined, .. } = self.channels()?;
        Ok(Queues { receive: rx + combined, send: tx + combined })
    }

    /// The number of combined queues in use, and the maximum number that the card supports.
    pub(super) fn combined_queues(&mut self) -> io::Result<(u32, u32)> {
        let Channels { combined, max: [.., max_combined], .. } = self.channels()?;
        Ok((combined, max_combined))
    }

    pub(super) fn has(&mut self, offload: Offload) -> io::Result<bool> {
        offload.is_on(&mut |buffer| self.ethtool(buffer.bytes()))
    }

    pub(super) fn set(&mut self, offload: Offload, on: bool) -> io::Result<()> {
        offload.set(&mut |buffer| self.ethtool(buffer.bytes()), on)
    }
}
