//! Runs clients and a server with real sockets on one thread. A connection has one request, and the server closes first.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::time::Duration;

use holdfast_tests::prelude::*;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use socket2::{Domain, SockRef, Socket, Type};

const PATIENCE_MS: u16 = 10_000;

/// The keys of events that belong to no connection. The other keys are file descriptors.
const TIMER: u64 = u64::MAX;
const LISTENER: u64 = u64::MAX - 1;

enum Role {
    Connecting,
    AwaitingReply,
    Server,
}

struct Sockets {
    epoll: Epoll,
    open: HashMap<u64, (Socket, Role)>,
    replies: usize,
}

/// Opens a connection from each of `ports` at a fixed interval, and returns when all have ended.
pub fn exchange(
    server: &TcpListener,
    front: SocketAddr,
    ports: &[u16],
    interval: Duration,
) -> Result<()> {
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::empty())?;
    timer.set(Expiration::Interval(interval.into()), TimerSetTimeFlags::empty())?;
    epoll.add(&timer, EpollEvent::new(EpollFlags::EPOLLIN, TIMER))?;
    epoll.add(server, EpollEvent::new(EpollFlags::EPOLLIN, LISTENER))?;
    let mut sockets = Sockets { epoll, open: HashMap::new(), replies: 0 };
    let (mut unused, mut events) = (ports.iter(), [EpollEvent::empty(); 64]);
    while sockets.replies < ports.len() || !sockets.open.is_empty() {
        let count = sockets.epoll.wait(&mut events, PATIENCE_MS)?;
        ensure!(count > 0, "only {} of {} connections got a reply", sockets.replies, ports.len());
        for event in &events[..count] {
            match event.data() {
                TIMER => {
                    let mut due = [0; 8];
                    nix::unistd::read(&timer, &mut due)?;
                    for port in unused.by_ref().take(u64::from_ne_bytes(due) as usize) {
                        sockets.connect(*port, front)?;
                    }
                    if unused.len() == 0 {
                        timer.unset()?;
                    }
                }
                LISTENER => {
                    let (socket, _) = SockRef::from(server).accept()?;
                    sockets.watch(socket, Role::Server, EpollFlags::EPOLLIN)?;
                }
                key => sockets.advance(key, event.events())?,
            }
        }
    }
    Ok(())
}

impl Sockets {
    fn connect(&mut self, port: u16, front: SocketAddr) -> Result<()> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
        // The connection is still in progress. If it fails, sending the request fails too.
        socket.connect(&front.into()).ok();
        let edges = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLRDHUP;
        self.watch(socket, Role::Connecting, edges | EpollFlags::EPOLLET)
    }

    fn watch(&mut self, socket: Socket, role: Role, flags: EpollFlags) -> Result<()> {
        let key = socket.as_raw_fd() as u64;
        self.epoll.add(&socket, EpollEvent::new(flags, key))?;
        self.open.insert(key, (socket, role));
        Ok(())
    }

    fn advance(&mut self, key: u64, flags: EpollFlags) -> Result<()> {
        let (socket, role) = self.open.get_mut(&key).context("the socket is unknown")?;
        let (mut request, mut reply) = ([0; 40], [0; 100]);
        match role {
            Role::Connecting => {
                socket.write_all(&request)?;
                *role = Role::AwaitingReply;
            }
            Role::Server => {
                socket.read_exact(&mut request)?;
                socket.write_all(&reply)?;
                self.open.remove(&key);
            }
            Role::AwaitingReply if flags.contains(EpollFlags::EPOLLRDHUP) => {
                socket.read_exact(&mut reply)?;
                self.replies += 1;
                self.open.remove(&key);
            }
            Role::AwaitingReply => {}
        }
        Ok(())
    }
}
