//! Opens and operates an AF_XDP socket on one receive queue. The socket uses copy mode (`XDP_COPY`), and the kernel is
//! woken only when it asks for a wake-up (`XDP_USE_NEED_WAKEUP`).

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::error::XdpError;
use super::interface::{FrameLayout, Interface};
use super::ring::{CompletionRing, FillRing, Layout, RxRing, TxRing};
use super::sys::{self, Mapping};
use super::umem::{Chunk, Umem};

/// Maximum number of queues of an interface. Must match `bpf/flow_table.h`.
pub const MAX_QUEUES: u32 = 256;

/// The socket option that limits the number of packets sent per wake-up (linux/if_xdp.h, Linux 6.18).
const XDP_MAX_TX_SKB_BUDGET: libc::c_int = 9;

/// The maximum number of packets that one wake-up may send. The kernel's default is 32.
const TX_BUDGET: u32 = 128;

/// Buffer space for packets that were sent but not yet completed by the driver. The default holds about 200 packets.
const SEND_BUFFER_BYTES: libc::c_int = 8 << 20;

/// The maximum time to wait for the kernel to release a queue after the queue's previous socket was closed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The size of a socket's packet memory.
#[derive(Clone, Copy, Debug)]
pub struct SocketConfig {
    /// The number of chunks in the packet memory. It must be a power of two.
    pub chunks: u32,
    /// The layout of packets in that memory.
    pub layout: FrameLayout,
}

impl SocketConfig {
    /// The number of entries in each of the receive, transmit and fill rings. Half of the chunks can wait for incoming
    /// packets, and the other half can hold packets that are being sent.
    fn ring_entries(self) -> u32 {
        self.chunks / 2
    }
}

/// Bind flag that allows a packet to span several chunks (Linux 6.6, linux/if_xdp.h).
const XDP_USE_SG: u16 = 1 << 4;

/// The kernel's counters for a socket: `struct xdp_statistics`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KernelStatistics {
    /// Received packets that were dropped for a reason other than a full ring, such as being too long for a chunk.
    pub rx_dropped: u64,
    /// Invalid chunk addresses in the fill ring.
    pub rx_invalid: u64,
    /// Invalid descriptors in the transmit ring.
    pub tx_invalid: u64,
    /// Packets dropped because the receive ring was full: the worker is too slow.
    pub rx_ring_full: u64,
    /// Packets dropped because the fill ring was empty, which happens when outgoing packets occupy too many chunks.
    pub fill_ring_empty: u64,
    /// Wake-ups that found nothing to send.
    pub tx_ring_empty: u64,
}

impl std::ops::AddAssign for KernelStatistics {
    fn add_assign(&mut self, other: KernelStatistics) {
        self.rx_dropped += other.rx_dropped;
        self.rx_invalid += other.rx_invalid;
        self.tx_invalid += other.tx_invalid;
        self.rx_ring_full += other.rx_ring_full;
        self.fill_ring_empty += other.fill_ring_empty;
        self.tx_ring_empty += other.tx_ring_empty;
    }
}

/// The packet memory and the rings of a socket, for the one worker that uses them.
#[derive(Debug)]
pub(crate) struct Rings {
    pub(crate) umem: Umem,
    /// The maximum frame length, including headroom.
    pub(crate) frame_bytes: u32,
    /// All chunks of the packet memory. None of them has been lent to the kernel yet.
    pub(crate) chunks: Vec<Chunk>,
    pub(crate) fill: FillRing,
    pub(crate) completion: CompletionRing,
    pub(crate) rx: RxRing,
    pub(crate) tx: TxRing,
}

/// An AF_XDP socket without its rings. Any thread may poll it, wake the kernel through it, or read its statistics.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    queue: u32,
}

impl Socket {
    /// Opens a socket, registers new packet memory with it, and binds it to `queue`.
    pub(crate) fn open(
        interface: &Interface,
        queue: u32,
        config: SocketConfig,
    ) -> Result<(Socket, Rings), XdpError> {
        let (socket, umem, chunks) = Socket::with_memory(queue, config)?;
        let failed = |operation| move |source| XdpError::Socket { queue, operation, source };
        socket.raise_limits();
        let rings = socket.map_rings(config, umem, chunks).map_err(failed("mapping its rings"))?;
        let multi_buffer = config.layout.is_multi_buffer();
        let operation = if multi_buffer {
            "binding it for multi-buffer packets (use Linux 6.6 or later, or lower the MTU)"
        } else {
            "binding it"
        };
        socket.bind_with_retry(interface, multi_buffer).map_err(failed(operation))?;
        Ok((socket, rings))
    }

    /// Creates an unbound socket. Returns the socket, its packet memory and all chunks of that memory.
    pub(crate) fn with_memory(
        queue: u32,
        config: SocketConfig,
    ) -> Result<(Socket, Umem, Vec<Chunk>), XdpError> {
        let failed = |operation| move |source| XdpError::Socket { queue, operation, source };
        let (umem, chunks) = Umem::new(config.chunks, config.layout.chunk_bytes)?;
        // SAFETY: the call takes only integers and creates a new descriptor.
        let fd = sys::owned(unsafe {
            libc::socket(libc::AF_XDP, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0)
        })
        .map_err(failed("creating it"))?;
        let socket = Socket { fd, queue };
        socket.register(&umem).map_err(failed("registering packet memory (XDP_UMEM_REG)"))?;
        let entries = config.ring_entries();
        for (option, size, operation) in [
            (libc::XDP_UMEM_FILL_RING, entries, "creating the fill ring"),
            // One entry per chunk, so that the completion ring can never be full.
            (libc::XDP_UMEM_COMPLETION_RING, config.chunks, "creating the completion ring"),
            (libc::XDP_RX_RING, entries, "creating the receive ring"),
            (libc::XDP_TX_RING, entries, "creating the transmit ring"),
        ] {
            socket.set(libc::SOL_XDP, option, &size).map_err(failed(operation))?;
        }
        Ok((socket, umem, chunks))
    }

    fn register(&self, umem: &Umem) -> io::Result<()> {
        let registration = libc::xdp_umem_reg {
            addr: umem.mapping().address().as_ptr() as u64,
            len: umem.mapping().length() as u64,
            chunk_size: umem.chunk_bytes(),
            headroom: 0,
            flags: 0,
            tx_metadata_len: 0,
        };
        self.set(libc::SOL_XDP, libc::XDP_UMEM_REG, &registration)
    }

    fn set<T>(&self, level: libc::c_int, option: libc::c_int, value: &T) -> io::Result<()> {
        sys::set_option(self.fd.as_fd(), level, option, value)
    }

    /// Raises the send buffer size and the number of packets sent per wake-up. A failure only reduces speed.
    fn raise_limits(&self) {
        let forced = self.set(libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, &SEND_BUFFER_BYTES);
        if forced
            .or_else(|_| self.set(libc::SOL_SOCKET, libc::SO_SNDBUF, &SEND_BUFFER_BYTES))
            .is_err()
        {
            tracing::debug!(queue = self.queue, "the send buffer keeps its default size");
        }
        if self.set(libc::SOL_XDP, XDP_MAX_TX_SKB_BUDGET, &TX_BUDGET).is_err() {
            tracing::debug!(queue = self.queue, "this kernel sends at most 32 packets per wake-up");
        }
    }

    fn map_rings(&self, config: SocketConfig, umem: Umem, chunks: Vec<Chunk>) -> io::Result<Rings> {
        // SAFETY: xdp_mmap_offsets consists of integers.
        let offsets: libc::xdp_mmap_offsets =
            unsafe { sys::option(self.fd.as_fd(), libc::SOL_XDP, libc::XDP_MMAP_OFFSETS) }?;
        let map = |ring_offsets: &libc::xdp_ring_offset, entries: u32, entry: usize, page: i64| {
            let layout = Layout {
                producer: ring_offsets.producer as usize,
                consumer: ring_offsets.consumer as usize,
                flags: ring_offsets.flags as usize,
                entries: ring_offsets.desc as usize,
            };
            let bytes = layout.entries + entries as usize * entry;
            Mapping::shared(self.fd.as_fd(), bytes, page).map(|m| (Arc::new(m), layout))
        };
        let half = config.ring_entries();
        let packet = size_of::<super::ring::Descriptor>();
        let (memory, layout) = map(&offsets.fr, half, 8, libc::XDP_UMEM_PGOFF_FILL_RING as i64)?;
        let fill = FillRing::new(memory, layout, half)?;
        let (memory, layout) =
            map(&offsets.cr, config.chunks, 8, libc::XDP_UMEM_PGOFF_COMPLETION_RING as i64)?;
        let completion = CompletionRing::new(memory, layout, config.chunks)?;
        let (memory, layout) = map(&offsets.rx, half, packet, libc::XDP_PGOFF_RX_RING)?;
        let rx = RxRing::new(memory, layout, half)?;
        let (memory, layout) = map(&offsets.tx, half, packet, libc::XDP_PGOFF_TX_RING)?;
        let tx = TxRing::new(memory, layout, half)?;
        let frame_bytes = config.layout.frame_bytes;
        Ok(Rings { umem, frame_bytes, chunks, fill, completion, rx, tx })
    }

    /// Binds the socket, retrying while the queue is busy. The kernel releases a closed socket's queue with a short
    /// delay (xp_release_deferred), so a daemon that restarts at once may find it busy.
    fn bind_with_retry(&self, interface: &Interface, multi_buffer: bool) -> io::Result<()> {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            match self.bind(interface, multi_buffer) {
                Err(e) if e.raw_os_error() == Some(libc::EBUSY) && Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                result => return result,
            }
        }
    }

    fn bind(&self, interface: &Interface, multi_buffer: bool) -> io::Result<()> {
        let multi_buffer_flag = if multi_buffer { XDP_USE_SG } else { 0 };
        let address = libc::sockaddr_xdp {
            sxdp_family: libc::AF_XDP as u16,
            sxdp_flags: libc::XDP_COPY | libc::XDP_USE_NEED_WAKEUP | multi_buffer_flag,
            sxdp_ifindex: interface.index(),
            sxdp_queue_id: self.queue,
            sxdp_shared_umem_fd: 0,
        };
        sys::bind(self.fd.as_fd(), &address)
    }

    /// Wakes the kernel to send the frames in the transmit ring. Does not block.
    pub(crate) fn kick(&self) -> io::Result<()> {
        // SAFETY: no buffer and no address are passed.
        let result = unsafe {
            libc::sendto(
                self.fd.as_raw_fd(),
                std::ptr::null(),
                0,
                libc::MSG_DONTWAIT,
                std::ptr::null(),
                0,
            )
        };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Takes the socket's pending error, if it has one.
    pub(crate) fn take_error(&self) -> Option<io::Error> {
        // SAFETY: the option's type is an integer, for which all zeroes is a valid value.
        match unsafe {
            sys::option::<libc::c_int>(self.fd.as_fd(), libc::SOL_SOCKET, libc::SO_ERROR)
        } {
            Ok(0) => None,
            Ok(number) => Some(io::Error::from_raw_os_error(number)),
            Err(e) => Some(e),
        }
    }

    /// The kernel's counters for this socket.
    pub fn statistics(&self) -> io::Result<KernelStatistics> {
        // SAFETY: xdp_statistics consists of integers.
        let kernel: libc::xdp_statistics =
            unsafe { sys::option(self.fd.as_fd(), libc::SOL_XDP, libc::XDP_STATISTICS) }?;
        Ok(KernelStatistics {
            rx_dropped: kernel.rx_dropped,
            rx_invalid: kernel.rx_invalid_descs,
            tx_invalid: kernel.tx_invalid_descs,
            rx_ring_full: kernel.rx_ring_full,
            fill_ring_empty: kernel.rx_fill_ring_empty_descs,
            tx_ring_empty: kernel.tx_ring_empty_descs,
        })
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
