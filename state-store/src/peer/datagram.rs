//! Exchanges [sealed](super::seal) datagrams beside QUIC, so that a sender needs neither another thread nor a lock that waits.
//!
//! Each control connection has a *channel*, which works in both directions. Its keys are exported from the connection's
//! TLS session, and it uses the connection's addresses, so it also passes through NAT. Two members normally have two
//! channels, and either one suffices while the other connection is replaced.
//!
//! The datagrams carry the second copies of new sessions, their acknowledgements and the probes of peers, on QUIC's
//! port. The keys end with their connection, and therefore with a member's removal. A member that relays a datagram
//! cannot read it.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use holdfast_schema::cluster::DirectorId;
use nix::sys::socket::{MsgFlags, recv};
use parking_lot::RwLock;
use quinn::Connection;
use tokio::sync::mpsc;

use super::metrics::{NetMetrics, add};
use super::network::Shared;
use super::readers::{Reader, Sockets};
use super::relay::Relay;
use super::seal::{Keys, MAX_BYTES, SECRET_BYTES};

const _: () = assert!(MAX_BYTES + super::relay::OVERHEAD as usize <= 1_200);

/// The prefix of a notice to a removed member, which has no channel. The handler authenticates the rest.
pub(super) const NOTICE: &[u8] = b"\xc0HFn1";

/// The label of the exported keys (RFC 8446 section 7.5).
const LABEL: &[u8] = b"EXPORTER-holdfast-datagrams";

/// The number of received datagrams that can wait for the handler.
const MAX_QUEUED: usize = 1_024;

/// The number of datagrams after which heartbeats and the socket get their turn.
const MAX_TURN: usize = 8;

/// The number of datagrams after which a worker returns to its packets. It exceeds the replies to one batch.
const MAX_WORKER_TURN: usize = 32;

#[derive(Debug)]
pub(super) struct Channel {
    peer: DirectorId,
    address: SocketAddr,
    keys: Keys,
    /// Whether the peer is known to have the keys.
    is_confirmed: AtomicBool,
}

/// A datagram that has not been authenticated yet.
pub(super) type Received = (Weak<Channel>, Vec<u8>);

#[derive(Debug)]
pub(super) struct Channels {
    /// The open channels, from the oldest to the newest.
    open: RwLock<Vec<Arc<Channel>>>,
    queue: mpsc::Sender<Received>,
    metrics: Arc<NetMetrics>,
}

/// Closes its channel when dropped.
pub(super) struct OpenChannel<'c> {
    channels: &'c Channels,
    channel: Arc<Channel>,
}

impl OpenChannel<'_> {
    /// Notes that the dialling peer has opened the channel too. It does so before it opens a unidirectional stream.
    pub(super) fn confirm(&self) {
        self.channel.is_confirmed.store(true, Ordering::Relaxed);
    }
}

impl Drop for OpenChannel<'_> {
    fn drop(&mut self) {
        self.channels.open.write().retain(|other| !Arc::ptr_eq(other, &self.channel));
    }
}

impl Channels {
    /// Also returns the queue for [`run`].
    pub(super) fn new(metrics: Arc<NetMetrics>) -> (Arc<Channels>, mpsc::Receiver<Received>) {
        let (queue, received) = mpsc::channel(MAX_QUEUED);
        (Arc::new(Channels { open: RwLock::default(), queue, metrics }), received)
    }

    /// Opens the channel of an authenticated connection. Call this only once for each connection.
    pub(super) fn open(
        &self,
        peer: DirectorId,
        connection: &Connection,
    ) -> Option<OpenChannel<'_>> {
        let secret = |from_client: bool| {
            let mut secret = [0u8; SECRET_BYTES];
            connection.export_keying_material(&mut secret, LABEL, &[u8::from(from_client)]).ok()?;
            Some(secret)
        };
        let is_client = connection.side().is_client();
        let channel = Arc::new(Channel {
            peer,
            address: connection.remote_address(),
            keys: Keys::new(&secret(is_client)?, &secret(!is_client)?)?,
            is_confirmed: AtomicBool::new(is_client),
        });
        self.open.write().push(channel.clone());
        Some(OpenChannel { channels: self, channel })
    }

    fn find(&self, datagram: &[u8]) -> Option<Arc<Channel>> {
        self.open.read().iter().find(|channel| channel.keys.matches(datagram)).cloned()
    }

    /// Queues a datagram from the socket. The caller holds QUIC's locks, so the handler must not run here.
    pub(super) fn receive(&self, datagram: &[u8]) {
        let channel = self.find(datagram).as_ref().map(Arc::downgrade);
        let channel = channel.or_else(|| datagram.starts_with(NOTICE).then(Weak::new));
        let Some(channel) = channel else { return add(&self.metrics.datagrams_rejected, 1) };
        if self.queue.try_send((channel, datagram.to_vec())).is_err() {
            add(&self.metrics.datagrams_unhandled, 1);
        }
    }
}

/// Sends a frame on the peer's newest channel, because an older one may belong to a process that has ended.
pub(super) fn send(shared: &Shared, to: DirectorId, reader: Reader, frame: &[u8]) {
    let (mut buffer, mut sealed) = ([0; MAX_BYTES], None);
    if let Some(open) = shared.channels.open.try_read()
        && let Some(channel) =
            open.iter().rfind(|c| c.peer == to && c.is_confirmed.load(Ordering::Relaxed))
    {
        sealed = channel.keys.seal(reader, frame, &mut buffer).zip(Some(channel.address));
    }
    transmit(shared, sealed);
}

fn transmit(shared: &Shared, sealed: Option<(&[u8], SocketAddr)>) {
    let (metrics, relay) = (&shared.metrics, shared.relay.upgrade());
    let is_sent =
        sealed.zip(relay).is_some_and(|((datagram, to), relay)| relay.send_sealed(to, datagram));
    add(if is_sent { &metrics.datagrams_out } else { &metrics.datagrams_unsent }, 1);
}

/// Passes the received datagrams to the handler. Runs on the thread that reads the socket, which saves a wake-up.
pub(super) async fn run(shared: Arc<Shared>, mut received: mpsc::Receiver<Received>) {
    let mut turn = Vec::with_capacity(MAX_TURN);
    while received.recv_many(&mut turn, MAX_TURN).await > 0 {
        for (channel, mut datagram) in turn.drain(..) {
            if let Some(notice) = datagram.strip_prefix(NOTICE) {
                shared.handler.notice(notice);
            } else if channel
                .upgrade()
                .and_then(|channel| handle(&shared, &channel, &mut datagram))
                .is_none()
            {
                add(&shared.metrics.datagrams_rejected, 1);
            }
        }
        if !received.is_empty() {
            tokio::task::yield_now().await;
        }
    }
}

fn handle(shared: &Shared, channel: &Channel, datagram: &mut [u8]) -> Option<()> {
    let frame = channel.keys.open(datagram)?;
    add(&shared.metrics.datagrams_in, 1);
    shared.handler.datagram(channel.peer, frame, &mut |reader, reply| {
        let buffer = &mut [0; MAX_BYTES];
        transmit(shared, channel.keys.seal(reader, reply, buffer).zip(Some(channel.address)));
    });
    Some(())
}

/// Opens the sockets of the [readers](super::readers), and starts the witness threads.
pub(super) fn start_readers(shared: &Arc<Shared>, workers: u16) -> io::Result<()> {
    let Some(relay) = shared.relay.upgrade().filter(|relay| relay.readers.get().is_none()) else {
        return Ok(());
    };
    let sockets = Sockets::open(&relay.plain, workers)?;
    for (number, _) in relay.readers.get_or_init(|| sockets).of_witnesses().enumerate() {
        let (shared, relay) = (shared.clone(), relay.clone());
        std::thread::Builder::new()
            .name(format!("hf-witness-{number}"))
            .spawn(move || run_witness(&shared, &relay, number))?;
    }
    Ok(())
}

fn run_witness(shared: &Shared, relay: &Relay, number: usize) -> Option<()> {
    (shared.on_thread_start)();
    // The further byte reveals a datagram that is too long.
    let (socket, mut buffer) =
        (relay.readers.get()?.of_witnesses().nth(number)?, [0; MAX_BYTES + 1]);
    while !*shared.stopping.borrow() {
        let Ok(length @ 1..) = socket.recv(&mut buffer) else { continue };
        let datagram = &mut buffer[..length];
        let channel = shared.channels.find(datagram);
        if channel.and_then(|channel| handle(shared, &channel, datagram)).is_none() {
            add(&shared.metrics.datagrams_rejected, 1);
        }
    }
    Some(())
}

/// Passes on the frames in a worker's socket, and returns the socket. Neither allocates nor waits.
pub(super) fn receive(shared: &Shared, worker: u16, take: &mut dyn FnMut(&[u8])) -> Option<RawFd> {
    let (relay, metrics) = (shared.relay.upgrade()?, &shared.metrics);
    let socket = relay.readers.get()?.of_worker(worker)?.as_raw_fd();
    let (open, mut buffer) = (shared.channels.open.try_read()?, [0; MAX_BYTES + 1]);
    for _ in 0..MAX_WORKER_TURN {
        let Ok(length) = recv(socket, &mut buffer, MsgFlags::MSG_DONTWAIT) else { break };
        let datagram = buffer.get_mut(..length)?;
        let channel = open.iter().find(|channel| channel.keys.matches(datagram));
        let frame = channel.and_then(|channel| channel.keys.open(datagram));
        add(if frame.is_some() { &metrics.datagrams_in } else { &metrics.datagrams_rejected }, 1);
        frame.inspect(|frame| take(frame));
    }
    Some(socket)
}
