//! Copies frames from an interface's driver to another interface, with two packet sockets.
//!
//! Each frame has a virtio header, so merged packets and unfinished checksums pass unchanged.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, send, socket};

use super::{Interface, sys};

const BATCH: usize = 16;

/// The length of `struct virtio_net_hdr`.
const HEADER_LEN: usize = 10;

const SOURCE_MAC_OFFSET: usize = HEADER_LEN + 6;

/// The room for one frame. The kernel merges packets of up to eight times 65,535 bytes.
const SLOT_LEN: usize = HEADER_LEN + (512 << 10);

/// The size of each socket's queue, in bytes.
const QUEUE_LEN: libc::c_int = 4 << 20;

/// An EtherType for local experiments. Must match `bpf/loopback.h`.
const PROBE_TYPE: u16 = 0x88b6;

#[derive(Debug)]
pub(crate) struct Tap {
    receiver: OwnedFd,
    /// A socket does not see what it has sent itself, even after a program has turned that into a reply.
    sender: OwnedFd,
}

/// The memory for one batch.
pub(crate) struct Slots(Vec<u8>);

impl Slots {
    pub(crate) fn new() -> Slots {
        Slots(vec![0; BATCH * SLOT_LEN])
    }
}

/// Opens a packet socket, which receives nothing until it is bound.
fn open(queue_option: libc::c_int) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
    sys::set_option(fd.as_fd(), libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1_i32)?;
    // A user namespace may not force the size, and then has the default size.
    let _ = sys::set_option(fd.as_fd(), libc::SOL_SOCKET, queue_option, &QUEUE_LEN);
    Ok(fd)
}

fn bind(fd: &OwnedFd, interface: &Interface, ether_type: libc::c_int) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (ether_type as u16).to_be(),
        sll_ifindex: interface.index().cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    sys::bind(fd.as_fd(), &address)
}

impl Tap {
    /// Selects frames with `filter`, a BPF program for sockets.
    pub(crate) fn open(
        from: &Interface,
        filter: BorrowedFd<'_>,
        to: &Interface,
    ) -> io::Result<Tap> {
        let receiver = open(libc::SO_RCVBUFFORCE)?;
        let program = filter.as_raw_fd();
        sys::set_option(receiver.as_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_BPF, &program)?;
        bind(&receiver, from, libc::ETH_P_ALL)?;
        let sender = open(libc::SO_SNDBUFFORCE)?;
        bind(&sender, to, 0)?;
        Ok(Tap { receiver, sender })
    }

    /// Sends a frame from `mac` to `mac` on the tapped interface. The filter notices if the frame returns.
    pub(crate) fn probe(&self, mac: [u8; 6]) {
        let frame =
            [&[0; HEADER_LEN][..], &mac, &mac, &PROBE_TYPE.to_be_bytes(), &[0; 46]].concat();
        // An interface that cannot send returns no frames either.
        let _ = send(self.receiver.as_raw_fd(), &frame, MsgFlags::empty());
    }

    /// Sends a batch of the waiting frames with a new source MAC address. Returns how many frames were lost.
    pub(crate) fn copy_batch(&self, Slots(slots): &mut Slots, source_mac: [u8; 6]) -> u64 {
        let (slots, _) = slots.as_chunks_mut::<SLOT_LEN>();
        let mut parts = [libc::iovec { iov_base: std::ptr::null_mut(), iov_len: SLOT_LEN }; BATCH];
        for (part, slot) in parts.iter_mut().zip(slots) {
            part.iov_base = slot.as_mut_ptr().cast();
        }
        let parts = parts.as_mut_ptr();
        // SAFETY: all zeroes is a valid message header.
        let mut messages: [libc::mmsghdr; BATCH] = unsafe { std::mem::zeroed() };
        for (index, message) in messages.iter_mut().enumerate() {
            message.msg_hdr.msg_iov = parts.wrapping_add(index);
            message.msg_hdr.msg_iovlen = 1;
        }
        let fd = self.receiver.as_raw_fd();
        // SAFETY: each message points to its own part, and each part to its own slot.
        let result = sys::check(unsafe {
            libc::recvmmsg(fd, messages.as_mut_ptr(), BATCH as u32, 0, std::ptr::null_mut())
        });
        let mut waiting = match result {
            Ok(count) => &mut messages[..count as usize],
            // The kernel discards a merged packet that a virtio header cannot describe.
            Err(error) => return u64::from(error.raw_os_error() == Some(libc::EINVAL)),
        };
        for message in waiting.iter() {
            // SAFETY: the pointers are those from above, and a slot is longer than the headers.
            unsafe {
                let part = &mut *message.msg_hdr.msg_iov;
                part.iov_len = message.msg_len as usize;
                part.iov_base.byte_add(SOURCE_MAC_OFFSET).cast::<[u8; 6]>().write(source_mac);
            }
        }
        let mut lost = if waiting.len() == BATCH { self.take_overflows() } else { 0 };
        while !waiting.is_empty() {
            // SAFETY: the messages point to the received frames.
            let sent = unsafe {
                libc::sendmmsg(
                    self.sender.as_raw_fd(),
                    waiting.as_mut_ptr(),
                    waiting.len() as u32,
                    0,
                )
            };
            // The call fails only if the first frame is refused.
            lost += u64::from(sent < 1);
            waiting = &mut waiting[sent.max(1) as usize..];
        }
        lost
    }

    /// The number of frames that have found the queue full since the last call.
    fn take_overflows(&self) -> u64 {
        // SAFETY: the statistics are two integers.
        let statistics: io::Result<libc::tpacket_stats> =
            unsafe { sys::option(self.as_fd(), libc::SOL_PACKET, libc::PACKET_STATISTICS) };
        statistics.map_or(0, |statistics| statistics.tp_drops.into())
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.receiver.as_fd()
    }
}
