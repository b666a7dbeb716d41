//! Sends packets of many flows into a veth pair through an ordinary packet socket. An XDP program, the sink, counts the
//! packets that return.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use aya::maps::{MapData, PerCpuArray};
use aya::programs::Xdp;
use aya::programs::xdp::XdpMode;
use aya::{Ebpf, EbpfLoader};
use etherparse::PacketBuilder;
use holdfast_test_support::link::{DIRECTOR_MAC, Link, PEER_MAC};

static PROGRAMS: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/sink.bpf.o"));

/// The payload with which an IPv4 frame has 64 bytes on the wire. An IPv6 frame has 84.
const PAYLOAD_BYTES: usize = 64 - 4 - 14 - 20 - 8;

/// Number of frames that are handed to the kernel at once.
const BATCH_FRAMES: usize = 64;

/// Maximum number of packets in flight. The queue of a veth link holds 256.
const MAX_IN_FLIGHT: u64 = 192;

/// A packet that has not returned after this time counts as lost.
const LOSS_TIMEOUT: Duration = Duration::from_millis(20);

/// Source and destination of a flow's packets (UDP).
pub type Flow = (SocketAddr, SocketAddr);

/// A traffic source and a counting sink. Both run at the peer's end of the veth pair, opposite the director.
pub struct Traffic {
    socket: OwnedFd,
    frames: Vec<Vec<u8>>,
    next: usize,
    arrived: PerCpuArray<MapData, u64>,
    _sink: Ebpf,
}

/// Attaches one of the benchmarks' XDP programs. The program stays attached until the result is dropped.
fn attach(name: &str, interface: &str) -> Result<Ebpf> {
    let mut ebpf =
        EbpfLoader::new().load(PROGRAMS).context("cannot load the benchmarks' programs")?;
    let program: &mut Xdp = ebpf.program_mut(name).context("program not found")?.try_into()?;
    program.load().with_context(|| format!("cannot load `{name}`"))?;
    let result = program.attach(&std::ffi::CString::new(interface)?, XdpMode::Driver);
    result.with_context(|| format!("cannot attach `{name}` to {interface}"))?;
    Ok(ebpf)
}

/// Attaches an XDP program to the director's end of the veth pair. The program sends every frame back.
pub fn reflect(link: &Link) -> Result<Ebpf> {
    link.director.run(|| attach("reflect", "d0"))
}

impl Traffic {
    /// Attaches the sink and opens the packet socket. Call this function in the peer's network namespace.
    fn start() -> Result<Traffic> {
        let mut ebpf = attach("sink", "p0")?;
        let arrived = ebpf.take_map("arrived").context("map `arrived` not found")?.try_into()?;
        let socket = socket().context("cannot open a packet socket on p0")?;
        Ok(Traffic { socket, frames: Vec::new(), next: 0, arrived, _sink: ebpf })
    }

    /// Sets the flows to send. The sender cycles through them, one packet per flow.
    pub fn set_flows(&mut self, flows: &[Flow]) -> Result<()> {
        ensure!(!flows.is_empty(), "the list of flows is empty");
        let mut frames = Vec::new();
        for (source, destination) in flows {
            let ethernet = PacketBuilder::ethernet2(PEER_MAC, DIRECTOR_MAC);
            let ip = match (source.ip(), destination.ip()) {
                (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), 64),
                (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), 64),
                _ => bail!("{source} and {destination} have different address families"),
            };
            let mut frame = Vec::new();
            ip.udp(source.port(), destination.port()).write(&mut frame, &[0; PAYLOAD_BYTES])?;
            frames.push(frame);
        }
        self.set_frames(frames);
        Ok(())
    }

    /// Sets the frames that the sender cycles through.
    pub fn set_frames(&mut self, frames: Vec<Vec<u8>>) {
        (self.frames, self.next) = (frames, 0);
    }

    /// Sends `packets` packets, pausing while too many are in flight. Returns the number of packets that did not come
    /// back.
    pub fn send(&mut self, packets: u64) -> Result<u64> {
        let (mut sent, mut lost, before) = (0, 0, self.arrived()?);
        while sent < packets {
            let since = Instant::now();
            loop {
                let back = (self.arrived()? - before).min(sent - lost);
                if sent - lost - back + BATCH_FRAMES as u64 <= MAX_IN_FLIGHT {
                    break;
                }
                if since.elapsed() > LOSS_TIMEOUT {
                    lost = sent - back;
                    break;
                }
                // The sink shares this CPU, and so does the forwarder on a machine with one CPU.
                std::thread::yield_now();
            }
            sent += self.batch((packets - sent).min(BATCH_FRAMES as u64) as usize)?;
        }
        let since = Instant::now();
        while self.arrived()? - before < sent && since.elapsed() < LOSS_TIMEOUT {
            std::thread::yield_now();
        }
        Ok(sent.saturating_sub(self.arrived()? - before))
    }

    /// Sends up to `limit` frames with one system call, and returns the number of frames sent.
    fn batch(&mut self, limit: usize) -> Result<u64> {
        let count = limit.min(self.frames.len() - self.next);
        let mut buffers: [libc::iovec; BATCH_FRAMES] =
            std::array::from_fn(|_| libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 });
        for (buffer, frame) in buffers.iter_mut().zip(&mut self.frames[self.next..]) {
            buffer.iov_base = frame.as_mut_ptr().cast();
            buffer.iov_len = frame.len();
        }
        // SAFETY: `mmsghdr` is plain old data, for which all zeroes are valid.
        let mut messages: [libc::mmsghdr; BATCH_FRAMES] = unsafe { std::mem::zeroed() };
        for (message, buffer) in messages.iter_mut().zip(&mut buffers) {
            message.msg_hdr.msg_iov = buffer;
            message.msg_hdr.msg_iovlen = 1;
        }
        // SAFETY: each of the first `count` messages has one buffer, which is a frame in `self.frames`.
        let sent = unsafe {
            libc::sendmmsg(self.socket.as_raw_fd(), messages.as_mut_ptr(), count as u32, 0)
        };
        if sent < 0 {
            let error = std::io::Error::last_os_error();
            // ENOBUFS means that the link's queue is full, because another task kept the receiving CPU busy.
            ensure!(error.raw_os_error() == Some(libc::ENOBUFS), "cannot send packets: {error}");
            return Ok(0);
        }
        self.next = (self.next + sent as usize) % self.frames.len();
        Ok(sent as u64)
    }

    /// Packets that have come back so far.
    pub fn arrived(&self) -> Result<u64> {
        Ok(self.arrived.get(&0, 0)?.iter().sum())
    }
}

/// A packet socket that sends to `p0` and receives nothing.
fn socket() -> std::io::Result<OwnedFd> {
    let check = |result: libc::c_int| match result {
        ..0 => Err(std::io::Error::last_os_error()),
        value => Ok(value),
    };
    // SAFETY: `socket` takes only integers, and the returned descriptor has no other owner.
    let socket = unsafe {
        OwnedFd::from_raw_fd(check(libc::socket(
            libc::AF_PACKET,
            libc::SOCK_RAW | libc::SOCK_CLOEXEC,
            0,
        ))?)
    };
    let one: libc::c_int = 1;
    // SAFETY: the option value is valid and has the size that is passed.
    check(unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_QDISC_BYPASS,
            (&raw const one).cast(),
            size_of_val(&one) as u32,
        )
    })?;
    // SAFETY: `sockaddr_ll` is plain old data, for which all zeroes are valid.
    let mut to: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    to.sll_family = libc::AF_PACKET as u16;
    // SAFETY: the argument is a valid C string.
    to.sll_ifindex = unsafe { libc::if_nametoindex(c"p0".as_ptr()) }.cast_signed();
    // SAFETY: the address is valid and has the size that is passed.
    check(unsafe {
        libc::bind(socket.as_raw_fd(), (&raw const to).cast(), size_of_val(&to) as u32)
    })?;
    Ok(socket)
}

/// Creates the traffic source and sink at the peer's end of the veth pair.
pub fn start_on(link: &Link) -> Result<Traffic> {
    link.peer.run(Traffic::start)
}
