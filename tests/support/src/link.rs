//! Sets up a link between two network namespaces, for tests and benchmarks that need the kernel.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use crate::netns::Namespace;
use crate::poll;

const TIMEOUT: Duration = Duration::from_secs(5);

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

impl Namespace {
    /// Sets an ethtool switch (`ETHTOOL_S...`) of an interface, as `ethtool -K` does.
    pub fn ethtool(&self, interface: &str, command: u32, value: u32) {
        self.run(|| {
            #[repr(C)]
            struct Value(u32, u32);
            // SAFETY: the call takes only integers and creates a descriptor that has no other owner.
            let socket = unsafe {
                let fd = libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0);
                check(fd).expect("cannot open a socket");
                OwnedFd::from_raw_fd(fd)
            };
            let mut argument = Value(command, value);
            // SAFETY: the struct is plain old data, so all zeroes is a valid value.
            let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
            for (to, from) in request.ifr_name.iter_mut().zip(interface.bytes()) {
                *to = from as libc::c_char;
            }
            request.ifr_ifru.ifru_data = (&raw mut argument).cast();
            // SAFETY: `request` and the argument it points to outlive the call.
            check(unsafe { libc::ioctl(socket.as_raw_fd(), 0x8946, &raw mut request) })
                .expect("the ethtool request failed");
        });
    }
}

/// `ETHTOOL_SGRO`: sets whether received packets are merged (GRO). A veth device also needs GRO enabled in order to
/// accept frames from an XDP program at the other end.
pub const ETHTOOL_SGRO: u32 = 0x2c;

/// `ETHTOOL_STXCSUM`: whether the stack leaves checksums to the device.
pub const ETHTOOL_STXCSUM: u32 = 0x17;

/// A veth link between the director's interface `d0` (192.0.2.1/24, MAC address `DIRECTOR_MAC`) and the peer's
/// interface `p0` (192.0.2.2/24, MAC address `PEER_MAC`).
pub struct Link {
    /// The namespace of `d0`.
    pub director: Namespace,
    /// The namespace of `p0`.
    pub peer: Namespace,
}

/// The MAC address of `d0`.
pub const DIRECTOR_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0xd0];
/// The MAC address of `p0`.
pub const PEER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x70];

impl Link {
    /// A veth pair with this many queues in each direction.
    pub fn new(queues: u32) -> Link {
        let link = Link { director: Namespace::unnamed(), peer: Namespace::unnamed() };
        let queue_args = format!("numrxqueues {queues} numtxqueues {queues}");
        link.director.ip(&format!(
            "link add d0 address 02:00:00:00:00:d0 {queue_args} type veth \
             peer name p0 address 02:00:00:00:00:70 {queue_args} netns {}",
            link.peer.path()
        ));
        link.peer.ethtool("p0", ETHTOOL_STXCSUM, 0);
        for (end, device, address) in [(&link.director, "d0", 1), (&link.peer, "p0", 2)] {
            end.run(|| {
                // Disable IPv6, because router solicitations would disturb the packet counts.
                let path = format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6");
                let _ = std::fs::write(path, "1");
            });
            end.ip(&format!("address add 192.0.2.{address}/24 dev {device}"));
            end.ip("link set lo up");
            end.ip(&format!("link set {device} up"));
        }
        link
    }

    /// A raw socket on the peer's end.
    pub fn raw(&self) -> RawSocket {
        self.peer.run(|| RawSocket::open("p0"))
    }
}

/// Sends and receives whole Ethernet frames.
pub struct RawSocket {
    fd: OwnedFd,
    index: libc::c_int,
}

impl RawSocket {
    /// Opens a raw socket on an interface of the calling thread's network namespace.
    pub fn open(interface: &str) -> RawSocket {
        let all = (libc::ETH_P_ALL as u16).to_be();
        let name = std::ffi::CString::new(interface).expect("the interface name has no NUL byte");
        // SAFETY: `name` is a valid C string.
        let index = unsafe { libc::if_nametoindex(name.as_ptr()) }.cast_signed();
        assert!(index > 0, "interface {interface} does not exist");
        // SAFETY: the call takes only integers and creates a descriptor that has no other owner.
        let fd = unsafe {
            let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
            let fd = libc::socket(libc::AF_PACKET, kind, i32::from(all));
            check(fd).expect("cannot open a raw socket");
            OwnedFd::from_raw_fd(fd)
        };
        let socket = RawSocket { fd, index };
        let address = socket.address();
        // SAFETY: `address` is a valid sockaddr_ll, and its size is passed with it.
        check(unsafe {
            libc::bind(
                socket.fd.as_raw_fd(),
                (&raw const address).cast(),
                size_of::<libc::sockaddr_ll>() as u32,
            )
        })
        .expect("cannot bind the raw socket");
        socket
    }

    fn address(&self) -> libc::sockaddr_ll {
        // SAFETY: the struct is plain old data, so all zeroes is a valid value.
        let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = (libc::ETH_P_ALL as u16).to_be();
        address.sll_ifindex = self.index;
        address
    }

    /// Sends one frame.
    pub fn send(&self, frame: &[u8]) {
        // SAFETY: the buffer is valid for its length.
        let sent =
            unsafe { libc::send(self.fd.as_raw_fd(), frame.as_ptr().cast(), frame.len(), 0) };
        assert_eq!(sent, frame.len() as isize, "{}", io::Error::last_os_error());
    }

    /// The next incoming frame, if there is one. Outgoing frames are skipped.
    pub fn receive(&self) -> Option<Vec<u8>> {
        loop {
            let mut frame = vec![0u8; 16_384];
            // SAFETY: the struct is plain old data, so all zeroes is a valid value.
            let mut from: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
            let mut length = size_of::<libc::sockaddr_ll>() as u32;
            // SAFETY: both buffers are valid for their lengths.
            let got = unsafe {
                libc::recvfrom(
                    self.fd.as_raw_fd(),
                    frame.as_mut_ptr().cast(),
                    frame.len(),
                    0,
                    (&raw mut from).cast(),
                    &raw mut length,
                )
            };
            if got < 0 {
                return None;
            }
            if from.sll_pkttype != libc::PACKET_OUTGOING {
                frame.truncate(got as usize);
                return Some(frame);
            }
        }
    }

    /// Waits up to five seconds for a frame that satisfies `predicate`, and returns that frame.
    pub fn receive_matching(
        &self,
        description: &str,
        predicate: impl Fn(&[u8]) -> bool,
    ) -> Vec<u8> {
        let next_match = || std::iter::from_fn(|| self.receive()).find(|frame| predicate(frame));
        poll::retry(TIMEOUT, || next_match().ok_or(description))
    }
}

/// Waits until `condition` holds, for at most five seconds.
#[track_caller]
pub fn wait_for(description: &str, condition: impl FnMut() -> bool) {
    poll::until(TIMEOUT, description, condition);
}
