//! Reads and changes interface settings with ioctl requests (linux/ethtool.h, linux/sockios.h).

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use super::{statistics, sys};

const SIOCETHTOOL: libc::c_ulong = 0x8946;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_SFLAGS: u32 = 0x26;
const ETHTOOL_GGRO: u32 = 0x2b;
const ETHTOOL_SGRO: u32 = 0x2c;
const ETHTOOL_GCHANNELS: u32 = 0x3c;

/// Receive offloads that are incompatible with AF_XDP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Offload {
    /// Strips VLAN tags, which would make the frames of all VLANs look alike.
    VlanStripping = 1 << 8,
    /// Merges packets (LRO).
    Lro = 1 << 15,
}

/// `struct ethtool_value`.
#[repr(C)]
#[derive(Default)]
struct Value {
    command: u32,
    data: u32,
}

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

    /// The number of `XDP_TX` frames that the driver failed to send, or `None` if the driver does not report it.
    pub(super) fn program_errors(&mut self) -> io::Result<Option<u64>> {
        statistics::program_errors(|buffer| self.ethtool(buffer.bytes()))
    }

    /// Makes an ethtool request, whose reply overwrites `value`. `value` must be one of the `repr(C)` structs of this
    /// file, or the bytes of a [`sys::GuardedBuffer`].
    fn ethtool<T: ?Sized>(&mut self, value: &mut T) -> io::Result<()> {
        self.request.ifr_ifru.ifru_data = std::ptr::from_mut(value).cast();
        self.call(SIOCETHTOOL)
    }

    /// The interface's index.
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

    /// The interface's MTU.
    pub(super) fn mtu(&mut self) -> io::Result<u32> {
        self.call(libc::SIOCGIFMTU as _)?;
        // SAFETY: SIOCGIFMTU fills this member.
        Ok(unsafe { self.request.ifr_ifru.ifru_mtu }.max(0).cast_unsigned())
    }

    /// The interface's MAC address.
    pub(super) fn mac_address(&mut self) -> io::Result<[u8; 6]> {
        self.call(libc::SIOCGIFHWADDR as _)?;
        // SAFETY: SIOCGIFHWADDR fills this member.
        let address = unsafe { self.request.ifr_ifru.ifru_hwaddr }.sa_data;
        Ok(std::array::from_fn(|index| address[index] as u8))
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

    /// Whether received packets are merged by the kernel (GRO).
    pub(super) fn gro(&mut self) -> io::Result<bool> {
        let mut value = Value { command: ETHTOOL_GGRO, data: 0 };
        self.ethtool(&mut value)?;
        Ok(value.data != 0)
    }

    pub(super) fn set_gro(&mut self, on: bool) -> io::Result<()> {
        self.ethtool(&mut Value { command: ETHTOOL_SGRO, data: u32::from(on) })
    }

    /// Whether an offload is enabled.
    pub(super) fn has(&mut self, offload: Offload) -> io::Result<bool> {
        let mut value = Value { command: ETHTOOL_GFLAGS, data: 0 };
        self.ethtool(&mut value)?;
        Ok(value.data & offload as u32 != 0)
    }

    pub(super) fn set(&mut self, offload: Offload, on: bool) -> io::Result<()> {
        let mut value = Value { command: ETHTOOL_GFLAGS, data: 0 };
        self.ethtool(&mut value)?;
        value.command = ETHTOOL_SFLAGS;
        value.data = if on { value.data | offload as u32 } else { value.data & !(offload as u32) };
        self.ethtool(&mut value)?;
        // Read the flag back: the kernel may silently ignore a change that the device does not support.
        match self.has(offload)? == on {
            true => Ok(()),
            false => Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP)),
        }
    }
}
