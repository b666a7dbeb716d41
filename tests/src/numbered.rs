//! Provides servers that answer every byte with the number of their backend, and clients that thereby learn which
//! backend the directors have chosen. Backend `b1` of a lab has the number 1.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, Shutdown, SocketFlags, SocketType};

use crate::prelude::*;

/// The time limit for an answer.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a datagram counts as lost and is sent again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The addresses of [`Clients`].
pub const CLIENT_PREFIX: &str = "10.80.0.0/16";

/// A server on one port of a backend. Dropping it closes the TCP port; open connections continue.
pub struct Server {
    /// The address and port at which the directors reach the server.
    pub address: SocketAddr,
    listener: TcpListener,
}

impl Server {
    /// Starts a TCP server on all IPv4 addresses of the backend with this number.
    pub fn start(lab: &Lab, number: u8, port: u16) -> Result<Server> {
        let (index, any) = (usize::from(number - 1), (Ipv4Addr::UNSPECIFIED, port).into());
        let listener = net::serve(&lab.backends[index].netns, any, move |mut stream| {
            while stream.read_exact(&mut [0]).is_ok() && stream.write_all(&[number]).is_ok() {}
        })?;
        Ok(Server { address: lab.server(index, port), listener })
    }

    /// Starts a server on each backend.
    pub fn on_all(lab: &Lab, port: u16) -> Result<Vec<Server>> {
        (1..=lab.backends.len() as u8).map(|number| Server::start(lab, number, port)).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        rustix::net::shutdown(&self.listener, Shutdown::Read).ok();
    }
}

/// Starts a UDP server on one address of the backend with this number. The server runs until the test ends.
pub fn serve_udp(lab: &Lab, number: u8, address: SocketAddr) -> Result<()> {
    let netns = &lab.backends[usize::from(number - 1)].netns;
    let socket = in_netns(netns, || Ok(UdpSocket::bind(address)?))?;
    std::thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0]) {
            socket.send_to(&[number], client).ok();
        }
    });
    Ok(())
}

/// The address and protocol of a listener.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// A TCP listener.
    Tcp(SocketAddr),
    /// A UDP listener.
    Udp(SocketAddr),
}

/// Many client addresses on the lab's first client.
pub struct Clients {
    netns: String,
    used: AtomicU16,
}

impl Clients {
    /// Routes the addresses to the lab's first client.
    pub fn new(lab: &Lab) -> Result<Clients> {
        run_in(lab.client(), &format!("ip route add local {CLIENT_PREFIX} dev lo"))?;
        run_in(lab.router(), &format!("ip route add {CLIENT_PREFIX} via 10.72.1.2"))?;
        Ok(Clients { netns: lab.client().to_owned(), used: AtomicU16::new(0) })
    }

    /// Returns an address that no earlier call has returned. Successive addresses lie in different /24 prefixes.
    pub fn new_address(&self) -> IpAddr {
        let [high, low] = self.used.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        [10, 80, low, high + 1].into()
    }

    /// Begins a connection from each of these addresses, all at once, and does not wait for the handshakes.
    pub fn begin(&self, from: &[IpAddr], to: Target) -> Result<Vec<Connection>> {
        in_netns(&self.netns, || from.iter().map(|from| Connection::begin(*from, to)).collect())
    }

    /// Opens a connection, and returns it with the number of its backend.
    pub fn open(&self, from: IpAddr, to: Target) -> Result<(Connection, u8)> {
        let connection = in_netns(&self.netns, || Connection::begin(from, to))?;
        let backend = connection.backend().with_context(|| format!("from {from} to {to:?}"))?;
        Ok((connection, backend))
    }

    /// Makes a short connection, and returns the number of its backend.
    pub fn backend_of(&self, from: IpAddr, to: Target) -> Result<u8> {
        Ok(self.open(from, to)?.1)
    }

    /// Connects from each address, and checks that the directors drop the connection with the given drop reason.
    pub fn ensure_dropped(
        &self,
        cluster: &Cluster,
        from: &[IpAddr],
        to: Target,
        reason: &str,
    ) -> Result<()> {
        let expected = cluster.drops(reason)? + from.len() as f64;
        let attempts = self.begin(from, to)?;
        let dropped = until(reason, TIMEOUT, || Ok(cluster.drops(reason)? >= expected));
        let admitted = attempts.iter().filter(|attempt| attempt.is_connected()).count();
        ensure!(admitted == 0, "{admitted} connections were admitted in spite of {reason}");
        dropped
    }

    /// Makes short connections from new addresses, one after another, and counts them by backend.
    pub fn sample(&self, to: Target, count: usize) -> Result<BTreeMap<u8, usize>> {
        let backends = (0..count).map(|_| self.backend_of(self.new_address(), to));
        Ok(tally(backends.collect::<Result<Vec<_>>>()?))
    }

    /// Opens connections from new addresses, one after another, and keeps them open.
    pub fn hold(&self, to: Target, count: usize) -> Result<Held> {
        (0..count).map(|_| self.open(self.new_address(), to)).collect::<Result<_>>().map(Held)
    }
}

/// Counts how often each backend occurs.
pub fn tally(backends: impl IntoIterator<Item = u8>) -> BTreeMap<u8, usize> {
    let mut counts = BTreeMap::new();
    backends.into_iter().for_each(|backend| *counts.entry(backend).or_default() += 1);
    counts
}

/// Open connections, each with the number of the backend that answered it first.
#[derive(Default)]
pub struct Held(pub Vec<(Connection, u8)>);

impl Held {
    /// The number of connections of each backend.
    pub fn counts(&self) -> BTreeMap<u8, usize> {
        tally(self.0.iter().map(|(_, backend)| *backend))
    }

    /// The number of connections of one backend.
    pub fn on(&self, backend: u8) -> usize {
        self.counts().get(&backend).copied().unwrap_or(0)
    }

    /// Checks that every connection is still answered by its first backend.
    pub fn ensure_unmoved(&self) -> Result<()> {
        for (connection, first) in &self.0 {
            let now = connection.backend().with_context(|| format!("{connection:?} is broken"))?;
            ensure!(now == *first, "{connection:?} has moved from b{first} to b{now}");
        }
        Ok(())
    }
}

/// A TCP connection or a UDP flow.
#[derive(Debug)]
pub enum Connection {
    /// A TCP connection, whose handshake may be incomplete.
    Tcp(TcpStream),
    /// A UDP flow.
    Udp(UdpSocket),
}

impl Connection {
    fn begin(from: IpAddr, to: Target) -> Result<Connection> {
        match to {
            Target::Tcp(to) => {
                let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
                let socket =
                    rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
                rustix::net::bind(&socket, &SocketAddr::new(from, 0))?;
                match rustix::net::connect(&socket, &to) {
                    Ok(()) | Err(Errno::INPROGRESS) => {}
                    Err(error) => return Err(std::io::Error::from(error).into()),
                }
                let stream = TcpStream::from(socket);
                stream.set_nonblocking(false)?;
                Ok(Connection::Tcp(stream))
            }
            Target::Udp(to) => {
                let socket = UdpSocket::bind((from, 0))?;
                socket.connect(to)?;
                Ok(Connection::Udp(socket))
            }
        }
    }

    /// Whether this is a TCP connection that has received its SYN-ACK.
    pub fn is_connected(&self) -> bool {
        matches!(self, Connection::Tcp(stream) if stream.peer_addr().is_ok())
    }

    /// Sends a byte, and returns the number of the backend that answers.
    pub fn backend(&self) -> std::io::Result<u8> {
        self.backend_within(TIMEOUT)
    }

    /// Like [`Connection::backend`], but fails with [`ErrorKind::WouldBlock`] if the handshake or the answer takes
    /// longer than `timeout`.
    pub fn backend_within(&self, timeout: Duration) -> std::io::Result<u8> {
        let mut answer = [0];
        match self {
            Connection::Tcp(stream) => {
                let mut stream: &TcpStream = stream;
                stream.set_write_timeout(Some(timeout))?;
                stream.set_read_timeout(Some(timeout))?;
                // The write waits for the handshake.
                stream.write_all(b"?")?;
                stream.read_exact(&mut answer)?;
            }
            Connection::Udp(socket) => {
                // Discard pending answers first, because an earlier datagram that was sent twice may have been answered
                // twice.
                while rustix::net::recv(socket, &mut answer, RecvFlags::DONTWAIT).is_ok() {}
                let until = Instant::now() + timeout;
                socket.set_read_timeout(Some(timeout.min(RETRY_INTERVAL)))?;
                while let Err(error) =
                    socket.send(b"?").and_then(|_| net::receive(socket, &mut answer))
                {
                    if error.kind() != ErrorKind::WouldBlock || Instant::now() >= until {
                        return Err(error);
                    }
                }
            }
        }
        Ok(answer[0])
    }
}

/// Yields `count` times, at a fixed rate.
pub fn paced(count: u32, per_second: u32) -> impl Iterator<Item = u32> {
    let start = Instant::now();
    (0..count).inspect(move |n| {
        let due = start + Duration::from_secs(1) * *n / per_second;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    })
}
