//! Runs HTTP clients and a server with real sockets on one thread. A client sends one request, and its peer closes first.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::time::Duration;

use holdfast_tests::prelude::*;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use socket2::{Domain, Socket, Type};

use crate::traffic::PORT;

const PATIENCE_MS: u16 = 10_000;
const BACKLOG: i32 = 1024;

const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: bench.test\r\nConnection: close\r\n\r\n";
const STATUS_LINE: &str = "HTTP/1.1 200 OK\r\n";
const BODY: [u8; 100] = [b'x'; 100];

/// The keys of events that belong to no connection. The other keys are file descriptors.
const TIMER: u64 = u64::MAX;
const LISTENER: u64 = u64::MAX - 1;

enum Role {
    Connecting,
    AwaitingReply,
    Server,
}

pub struct Sockets {
    epoll: Epoll,
    listener: Socket,
    open: HashMap<u64, (Socket, Role)>,
    response: Vec<u8>,
    replies: usize,
}

impl Sockets {
    /// Creates the server in the calling thread's namespace. It serves only during [`Sockets::exchange`].
    pub fn listen() -> Result<Sockets> {
        let listener = Socket::from(TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?);
        listener.listen(BACKLOG)?;
        let epoll = Epoll::new(EpollCreateFlags::empty())?;
        epoll.add(&listener, EpollEvent::new(EpollFlags::EPOLLIN, LISTENER))?;
        let head = format!("{STATUS_LINE}Content-Length: {}\r\n\r\n", BODY.len());
        let response = [head.as_bytes(), &BODY].concat();
        Ok(Sockets { epoll, listener, open: HashMap::new(), response, replies: 0 })
    }

    /// Opens a connection from each of `ports` at a fixed interval, and returns when all have ended.
    pub fn exchange(&mut self, front: SocketAddr, ports: &[u16], interval: Duration) -> Result<()> {
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::empty())?;
        timer.set(Expiration::Interval(interval.into()), TimerSetTimeFlags::empty())?;
        self.epoll.add(&timer, EpollEvent::new(EpollFlags::EPOLLIN, TIMER))?;
        self.replies = 0;
        let mut unused = ports.iter();
        let mut events = [EpollEvent::empty(); 64];
        while self.replies < ports.len() {
            let count = self.epoll.wait(&mut events, PATIENCE_MS)?;
            ensure!(count > 0, "only {} of {} connections got a reply", self.replies, ports.len());
            for event in &events[..count] {
                match event.data() {
                    TIMER => {
                        let mut due = [0; 8];
                        nix::unistd::read(&timer, &mut due)?;
                        for port in unused.by_ref().take(u64::from_ne_bytes(due) as usize) {
                            self.connect(*port, front)?;
                        }
                        if unused.len() == 0 {
                            timer.unset()?;
                        }
                    }
                    LISTENER => {
                        let (socket, _) = self.listener.accept()?;
                        self.watch(socket, Role::Server, EpollFlags::EPOLLIN)?;
                    }
                    key => self.advance(key, event.events())?,
                }
            }
        }
        Ok(())
    }

    fn connect(&mut self, port: u16, front: SocketAddr) -> Result<()> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
        // Another balancer's connection from this port may still be closing.
        socket.set_reuse_address(true)?;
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

    /// Handles an event. Messages are so short that one call reads all of a message.
    fn advance(&mut self, key: u64, flags: EpollFlags) -> Result<()> {
        let (socket, role) = self.open.get_mut(&key).context("the socket is unknown")?;
        let mut buffer = [0; 1024];
        match role {
            Role::Connecting => {
                socket.write_all(REQUEST)?;
                *role = Role::AwaitingReply;
            }
            Role::Server => {
                let length = socket.read(&mut buffer)?;
                if length > 0 {
                    socket.write_all(&self.response)?;
                }
                // An HTTP proxy removes `Connection: close`, and keeps its connection.
                if length == 0 || buffer[..length] == *REQUEST {
                    self.open.remove(&key);
                }
            }
            Role::AwaitingReply if flags.contains(EpollFlags::EPOLLRDHUP) => {
                let length = socket.read(&mut buffer)?;
                let reply = &buffer[..length];
                let is_correct =
                    reply.starts_with(STATUS_LINE.as_bytes()) && reply.ends_with(&BODY);
                ensure!(is_correct, "the reply is `{}`", reply.escape_ascii());
                self.replies += 1;
                self.open.remove(&key);
            }
            Role::AwaitingReply => {}
        }
        Ok(())
    }
}
