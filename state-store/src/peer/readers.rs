//! Spreads the received [datagrams](super::datagram) over several sockets, which share the peers' port.
//!
//! The sender names a [`Reader`] in a datagram's header, and a classic BPF program in the kernel selects that reader's
//! socket. Commits are thus stored in parallel, and a verdict wakes only the worker that waits for it. Everything else,
//! including relayed datagrams, reaches the first socket, which `hf-peers` reads.
//!
//! Each worker has two further sockets (`SO_REUSEPORT`): a witness thread reads commits and updates, and the worker
//! reads its verdicts. If the kernel refuses these sockets, the daemon logs a warning, and `hf-peers` reads everything.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::libc::{
    BPF_A, BPF_ABS, BPF_ADD, BPF_ALU, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_MOD, BPF_RET, BPF_SUB,
    BPF_W, sock_filter, sock_fprog,
};
use nix::sys::socket::{
    AddressFamily, Shutdown, SockFlag, SockType, SockaddrStorage, bind, setsockopt, shutdown,
    socket, sockopt,
};

use super::seal::PREFIX;

/// The number of workers that the byte in a datagram's header can name.
const MAX_WORKERS: u16 = 127;

/// The maximum number of witness threads. Each may occupy two of the session table's 64 places for other threads.
const MAX_WITNESSES: u16 = 16;

/// The requested size of each socket's buffers. Each holds about a thousand datagrams.
const BUFFER_BYTES: usize = 1 << 20;

/// The thread that should read a datagram. If the recipient has no such thread, `hf-peers` handles the datagram.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reader {
    /// The thread `hf-peers`.
    Transport,
    /// A thread `hf-witness-N`. The number is that of the sender's worker.
    Witness(u16),
    /// The recipient's worker with this number.
    Worker(u16),
}

impl Reader {
    /// The byte in the header. It is also the socket's index, unless the recipient has fewer workers than the sender.
    pub(super) fn byte(self) -> u8 {
        match self {
            Reader::Witness(worker) => (2 * (worker % MAX_WITNESSES) + 1) as u8,
            Reader::Worker(worker) if worker < MAX_WORKERS => (2 * worker + 2) as u8,
            Reader::Worker(_) | Reader::Transport => 0,
        }
    }
}

/// The further sockets: for each worker, one for a witness thread and one for the worker itself.
#[derive(Debug)]
pub(super) struct Sockets(Vec<UdpSocket>);

impl Sockets {
    /// `first` was bound without `SO_REUSEPORT`, so a second daemon still finds the port in use.
    pub(super) fn open(first: &UdpSocket, workers: u16) -> io::Result<Sockets> {
        let address = first.local_addr()?;
        setsockopt(first, sockopt::ReusePort, &true)?;
        // The kernel would otherwise join the datagrams of different readers, and steer them together.
        setsockopt(first, sockopt::UdpGroSegment, &false)?;
        let count = 2 * usize::from(workers.clamp(1, MAX_WORKERS));
        let (mut sockets, mut filter) = (vec![join(address)?], program(count as u32));
        // The kernel accepts the program only now. Without it, further sockets would receive QUIC's datagrams.
        let program = sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        setsockopt(first, sockopt::AttachReusePortCbpf, &program)?;
        while sockets.len() < count {
            sockets.push(join(address)?);
        }
        Ok(Sockets(sockets))
    }

    /// The sockets of the witness threads.
    pub(super) fn of_witnesses(&self) -> impl Iterator<Item = &UdpSocket> {
        self.0.iter().step_by(2).take(MAX_WITNESSES.into())
    }

    pub(super) fn of_worker(&self, worker: u16) -> Option<&UdpSocket> {
        self.0.get(2 * usize::from(worker) + 1)
    }

    /// The socket that sends a sealed datagram. On the first socket, each transmission would wake `hf-peers`, because its
    /// runtime also polls for room in the send buffer.
    pub(super) fn sender_of(&self, datagram: &[u8]) -> Option<&UdpSocket> {
        self.0.get(usize::from(*datagram.get(PREFIX.len())?).checked_rem(self.0.len())?)
    }

    /// Makes the reads of the witness threads return.
    pub(super) fn interrupt(&self) {
        // Linux reports ENOTCONN for an unconnected socket, but shuts it down.
        self.of_witnesses().for_each(|socket| _ = shutdown(socket.as_raw_fd(), Shutdown::Read));
    }
}

/// Adds a socket to those of an address. The kernel numbers them in this order.
fn join(address: SocketAddr) -> io::Result<UdpSocket> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket: OwnedFd = socket(family, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, sockopt::ReusePort, &true)?;
    // Attaching a native XDP program can reset the link, and a network manager then removes the address for a moment.
    setsockopt(&socket, sockopt::IpFreebind, &true)?;
    // Without CAP_NET_ADMIN the buffers stay smaller, which works too.
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES);
    let _ = setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES);
    bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
    Ok(socket.into())
}

/// The program that returns the index of a datagram's socket. It also returns 0 if a load exceeds the datagram.
fn program(further_sockets: u32) -> [sock_filter; 11] {
    let step = |code: u32, k| sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let jump = |k, jt, jf| sock_filter { jt, jf, ..step(BPF_JMP | BPF_JEQ, k) };
    let [word @ .., last] = *PREFIX;
    [
        step(BPF_LD | BPF_W | BPF_ABS, 0),
        jump(u32::from_be_bytes(word), 0, 8),
        step(BPF_LD | BPF_B | BPF_ABS, 4),
        jump(last.into(), 0, 6),
        step(BPF_LD | BPF_B | BPF_ABS, 5),
        jump(Reader::Transport.byte().into(), 4, 0),
        step(BPF_ALU | BPF_SUB, 1),
        step(BPF_ALU | BPF_MOD, further_sockets),
        step(BPF_ALU | BPF_ADD, 1),
        step(BPF_RET | BPF_A, 0),
        step(BPF_RET, 0),
    ]
}
