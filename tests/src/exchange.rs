//! Provides echo servers and their clients. An *exchange* is a client that runs rounds until the test stops it. In each
//! *round*, the client sends data and verifies the echo.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::prelude::*;

/// The time limit for an echo.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a datagram counts as lost and is sent again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The number of bytes per TCP round. It is enough for several full-size segments in each direction.
const BLOCK_BYTES: usize = 64 << 10;
/// The number of bytes per UDP round. It is small enough that a datagram fits into a tunnel without fragmentation.
const DATAGRAM_BYTES: usize = 1200;
/// The size of a receive buffer that fits the largest datagram.
const MAX_DATAGRAM_BYTES: usize = 1 << 16;
/// The pause between two rounds. A pause does no harm, because the tests check connectivity and not speed.
const PAUSE: Duration = Duration::from_millis(5);

/// An echo service for TCP and UDP on one port. The service runs until the test ends.
pub struct Echo {
    clients: Arc<Mutex<BTreeSet<SocketAddr>>>,
}

impl Echo {
    /// Starts an echo service in a namespace.
    pub fn start(netns: &str, address: SocketAddr) -> Result<Echo> {
        in_netns(netns, || Echo::bind(address))
    }

    /// Starts an echo service in the calling thread's namespace.
    pub fn bind(address: SocketAddr) -> Result<Echo> {
        let (listener, socket) = (TcpListener::bind(address)?, UdpSocket::bind(address)?);
        let clients = Arc::new(Mutex::new(BTreeSet::new()));
        let (tcp, udp) = (clients.clone(), clients.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The connection of a health check may already be closed, in which case it has no peer address.
                let Ok(client) = stream.peer_addr() else { continue };
                tcp.lock().expect("the lock is poisoned").insert(canonical(client));
                std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
            }
        });
        std::thread::spawn(move || {
            let mut datagram = vec![0; MAX_DATAGRAM_BYTES];
            while let Ok((len, client)) = socket.recv_from(&mut datagram) {
                udp.lock().expect("the lock is poisoned").insert(canonical(client));
                socket.send_to(&datagram[..len], client).ok();
            }
        });
        Ok(Echo { clients })
    }

    /// Whether the service has seen a client with this address.
    pub fn has_seen(&self, client: SocketAddr) -> bool {
        self.clients().contains(&client)
    }

    /// The addresses of all clients so far.
    pub fn clients(&self) -> BTreeSet<SocketAddr> {
        self.clients.lock().expect("the lock is poisoned").clone()
    }
}

/// Converts the IPv4-mapped addresses that a dual-stack socket reports to plain IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// A client that exchanges data with an [`Echo`] until it is stopped.
pub struct Exchange {
    /// The client's address and port.
    pub client: SocketAddr,
    rounds: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Exchange {
    /// Starts an exchange over `protocol`, which is `tcp` or `udp`.
    pub fn over(protocol: &str, netns: &str, to: SocketAddr) -> Result<Exchange> {
        if protocol == "udp" { Exchange::udp(netns, to) } else { Exchange::tcp(netns, to) }
    }

    /// Connects over TCP and waits for the echo of one byte before it starts the rounds.
    pub fn tcp(netns: &str, to: SocketAddr) -> Result<Exchange> {
        let mut stream = net::connect_echo(netns, to, TIMEOUT)?;
        let client = stream.local_addr()?;
        Ok(Exchange::start(client, move |round_number| {
            let block = pattern(round_number, BLOCK_BYTES);
            stream.write_all(&block)?;
            let mut reply = vec![0; BLOCK_BYTES];
            stream.read_exact(&mut reply)?;
            (reply == block).then_some(()).context("the echo is damaged")
        }))
    }

    /// Starts an exchange over UDP, after waiting for the echo of a first datagram. Lost datagrams are sent again, and
    /// only replies from `to` count.
    pub fn udp(netns: &str, to: SocketAddr) -> Result<Exchange> {
        Exchange::datagrams(netns, to, DATAGRAM_BYTES)
    }

    /// Like [`Exchange::udp`], with datagrams of `len` bytes.
    pub fn datagrams(netns: &str, to: SocketAddr, len: usize) -> Result<Exchange> {
        let socket = net::udp(netns, to, RETRY_INTERVAL)?;
        let client = socket.local_addr()?;
        echo_datagram(&socket, u64::MAX, len)
            .with_context(|| format!("received no echo from {to}"))?;
        Ok(Exchange::start(client, move |round_number| echo_datagram(&socket, round_number, len)))
    }

    /// Calls `round` with the number of each round, until it fails or the exchange is stopped.
    pub fn start(
        client: SocketAddr,
        mut round: impl FnMut(u64) -> Result<()> + Send + 'static,
    ) -> Exchange {
        let (rounds, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, stop_flag) = (rounds.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            while !stop_flag.load(Ordering::Relaxed) {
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
        thread.join().expect("the thread panicked").context("the exchange was broken")
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Waits until each exchange has completed `count` more rounds.
pub fn wait_for_rounds<'e>(all: impl IntoIterator<Item = &'e Exchange>, count: u64) -> Result<()> {
    // Wait for one extra round, because the round in progress may have received its echo before this call.
    let targets = Vec::from_iter(all.into_iter().map(|each| (each, each.rounds() + count)));
    targets.into_iter().try_for_each(|(each, target)| {
        until(&format!("{} continues", each.client), TIMEOUT, || Ok(each.rounds() > target))
    })
}

fn pattern(round_number: u64, len: usize) -> Vec<u8> {
    let period = Vec::from_iter((0..256).map(|at| round_number.wrapping_add(at * 7) as u8));
    period.repeat(len.div_ceil(256))[..len].to_vec()
}

fn echo_datagram(socket: &UdpSocket, round_number: u64, len: usize) -> Result<()> {
    let mut datagram = pattern(round_number, len);
    datagram[..8].copy_from_slice(&round_number.to_be_bytes());
    let until = Instant::now() + TIMEOUT;
    let mut reply = vec![0; MAX_DATAGRAM_BYTES];
    while Instant::now() < until {
        socket.send(&datagram)?;
        // Skip duplicate replies to datagrams that were sent twice.
        while let Ok(len) = socket.recv(&mut reply) {
            if reply[..len] == datagram {
                return Ok(());
            }
        }
    }
    bail!("no echo arrived within {TIMEOUT:?}")
}
