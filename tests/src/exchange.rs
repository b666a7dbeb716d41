//! Echo servers, and clients that verify the echoed data until they are stopped.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::netns::within;

/// How long an answer may take.
const SOON: Duration = Duration::from_secs(30);
/// When a datagram counts as lost and is sent again.
const AGAIN: Duration = Duration::from_millis(100);
/// Bytes per TCP round: several full-size segments in each direction.
const BLOCK: usize = 64 << 10;
/// Bytes per UDP round: small enough to fit into a tunnel.
const DATAGRAM: usize = 1200;
/// Room for the largest datagram.
const LARGEST: usize = 1 << 16;
/// The pause between rounds. These tests check the path, not its speed.
const PAUSE: Duration = Duration::from_millis(5);

/// An echo service for TCP and UDP on one port; it lasts as long as the test.
pub struct Echo {
    clients: Arc<Mutex<BTreeSet<SocketAddr>>>,
}

impl Echo {
    /// Starts an echo service in a namespace.
    pub fn start(netns: &str, address: SocketAddr) -> Result<Echo> {
        within(netns, || Echo::here(address))
    }

    /// Starts an echo service in the calling thread's namespace.
    pub fn here(address: SocketAddr) -> Result<Echo> {
        let (listener, socket) = (TcpListener::bind(address)?, UdpSocket::bind(address)?);
        let clients = Arc::new(Mutex::new(BTreeSet::new()));
        let (tcp, udp) = (clients.clone(), clients.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A health check may be gone already.
                let Ok(client) = stream.peer_addr() else { continue };
                tcp.lock().expect("no panic").insert(plain(client));
                std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
            }
        });
        std::thread::spawn(move || {
            let mut datagram = vec![0; LARGEST];
            while let Ok((len, client)) = socket.recv_from(&mut datagram) {
                udp.lock().expect("no panic").insert(plain(client));
                socket.send_to(&datagram[..len], client).ok();
            }
        });
        Ok(Echo { clients })
    }

    /// Whether the service has seen a client with this address.
    pub fn met(&self, client: SocketAddr) -> bool {
        self.clients().contains(&client)
    }

    /// The addresses of all clients so far.
    pub fn clients(&self) -> BTreeSet<SocketAddr> {
        self.clients.lock().expect("no panic").clone()
    }
}

/// Converts the IPv4-mapped addresses that a dual-stack socket reports to plain IPv4.
fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// A client that exchanges data with an [`Echo`] until it is stopped.
pub struct Exchange {
    /// The client's end.
    pub client: SocketAddr,
    rounds: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<std::io::Result<()>>>,
}

impl Exchange {
    /// Connects over TCP and waits for the echo of one byte before it starts the rounds.
    pub fn tcp(netns: &str, to: SocketAddr) -> Result<Exchange> {
        let mut stream = within(netns, || Ok(TcpStream::connect_timeout(&to, SOON)?))?;
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(b"?")?;
        stream.read_exact(&mut [0])?;
        let client = stream.local_addr()?;
        Ok(Exchange::start(client, move |nth| {
            let block = pattern(nth, BLOCK);
            stream.write_all(&block)?;
            let mut back = vec![0; BLOCK];
            stream.read_exact(&mut back)?;
            if back == block { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
        }))
    }

    /// Waits for the echo of one datagram before it starts the rounds. Lost datagrams are sent again, and only replies
    /// from `to` count.
    pub fn udp(netns: &str, to: SocketAddr) -> Result<Exchange> {
        Exchange::datagrams(netns, to, DATAGRAM)
    }

    /// Like [`Exchange::udp`], with datagrams of `len` bytes.
    pub fn datagrams(netns: &str, to: SocketAddr, len: usize) -> Result<Exchange> {
        let any: IpAddr = if to.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
        let socket = within(netns, || {
            let socket = UdpSocket::bind((any, 0))?;
            socket.connect(to)?;
            Ok(socket)
        })?;
        socket.set_read_timeout(Some(AGAIN))?;
        let client = socket.local_addr()?;
        ask(&socket, u64::MAX, len).with_context(|| format!("waiting for an echo from {to}"))?;
        Ok(Exchange::start(client, move |nth| ask(&socket, nth, len)))
    }

    fn start(
        client: SocketAddr,
        mut round: impl FnMut(u64) -> std::io::Result<()> + Send + 'static,
    ) -> Exchange {
        let (rounds, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, told) = (rounds.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            while !told.load(Ordering::Relaxed) {
                round(count.load(Ordering::Relaxed))?;
                count.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(PAUSE);
            }
            Ok(())
        });
        Exchange { client, rounds, stop, thread: Some(thread) }
    }

    /// Number of completed rounds.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Stops the exchange and returns any error that occurred.
    pub fn finish(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("only `finish` takes the thread");
        thread.join().expect("no panic").context("the exchange was broken")
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn pattern(nth: u64, len: usize) -> Vec<u8> {
    (0..len as u64).map(|at| (at * 7 + nth) as u8).collect()
}

fn ask(socket: &UdpSocket, nth: u64, len: usize) -> std::io::Result<()> {
    let mut datagram = pattern(nth, len);
    datagram[..8].copy_from_slice(&nth.to_be_bytes());
    let until = Instant::now() + SOON;
    let mut back = vec![0; LARGEST];
    while Instant::now() < until {
        socket.send(&datagram)?;
        // Skip duplicate replies to datagrams that were sent twice.
        while let Ok(len) = socket.recv(&mut back) {
            if back[..len] == datagram {
                return Ok(());
            }
        }
    }
    Err(ErrorKind::TimedOut.into())
}
