//! Creates the TUN device that carries the announced routes. The device is deliberately not persistent, so it exists
//! exactly as long as its descriptor is open.
//!
//! On a two-core virtual machine with Linux 6.18, the kernel deleted the device 0.2 ms after `kill -9` of an empty
//! process, 0.55 s after that of a process with 8 GB of memory, and after 4.7 s with a core dump of 2 GB.
//!
//! Blackhole routes for VIPs and LIPs outlive both the daemon and the guard. Otherwise a forwarding kernel would loop a
//! dead daemon's packets and send ICMP errors to clients.
#![allow(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

/// A TUN device that is up. When its last descriptor is closed, the kernel removes the device and all its routes.
pub struct Tun {
    file: File,
    ifindex: u32,
}

fn request(name: &str) -> io::Result<libc::ifreq> {
    // SAFETY: ifreq is plain old data; all zeroes is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.is_empty() || name.len() >= request.ifr_name.len() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("`{name}` is not a device name: 1 to {} bytes", request.ifr_name.len() - 1),
        ));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    Ok(request)
}

impl Tun {
    /// Creates the device and brings it up. `EBUSY` means that another process holds a device of that name.
    pub fn create(name: &str) -> io::Result<Tun> {
        let mut tun = request(name)?;
        tun.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
            .open("/dev/net/tun")?;
        // SAFETY: TUNSETIFF reads and writes one ifreq. `tun` is an ifreq and outlives the call.
        if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &mut tun) } < 0 {
            return Err(io::Error::last_os_error());
        }
        let control_socket =
            socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
        let mut up = request(name)?;
        up.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
        // SAFETY: SIOCSIFFLAGS reads one ifreq. `up` is an ifreq and outlives the call.
        if unsafe { libc::ioctl(control_socket.as_raw_fd(), libc::SIOCSIFFLAGS, &up) } < 0 {
            return Err(io::Error::last_os_error());
        }
        let ifindex = nix::net::if_::if_nametoindex(name)?;
        Ok(Tun { file, ifindex })
    }

    /// Adopts a device that another process created. Fails if the device has a different name.
    pub fn adopt(device: OwnedFd, name: &str) -> io::Result<Tun> {
        let mut actual = request(name)?;
        // SAFETY: TUNGETIFF writes one ifreq. `actual` is an ifreq and outlives the call.
        if unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNGETIFF, &mut actual) } < 0 {
            return Err(io::Error::last_os_error());
        }
        if actual.ifr_name != request(name)?.ifr_name {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the device has a different name",
            ));
        }
        Ok(Tun { file: device.into(), ifindex: nix::net::if_::if_nametoindex(name)? })
    }

    /// The kernel's index of the device.
    pub fn ifindex(&self) -> u32 {
        self.ifindex
    }
}

impl AsFd for Tun {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_or_overlong_name_is_rejected() {
        for name in ["", "a-name-that-is-far-too-long"] {
            let Err(error) = Tun::create(name) else { panic!("{name} was accepted") };
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        }
    }
}
