//! Wraps the UDP socket, and sends the datagrams of a [broken link](crate::liveness::links) through other members.
//!
//! QUIC sees the peer's usual address, so its connections continue and stay encrypted from end to end. A relay accepts
//! datagrams only from members' addresses, and forwards them only to members.
//!
//! [Sealed datagrams](super::datagram) take the same paths. They are separated from the datagrams of QUIC here.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Buf;
use holdfast_schema::cluster::DirectorId;
use nix::sys::socket::{MsgFlags, SockaddrStorage, sendmsg};
use parking_lot::{Mutex, RwLock};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};

use super::datagram::{Channels, NOTICE};
use super::metrics::{NetMetrics, add};
use super::readers::Sockets;
use super::seal;
use crate::liveness::links::{Broken, Links};

/// The prefix of probes and relayed datagrams. It looks like a QUIC long header with a version that QUIC does not use.
/// A probe has one byte after the prefix. A relayed datagram continues with the sender, the recipient, the number of
/// remaining hops and the content.
const MAGIC: &[u8] = b"\xc0HFr1";

/// The number of bytes by which a relayed datagram grows.
pub(super) const OVERHEAD: u16 = MAGIC.len() as u16 + 9;

/// The hop limit. Routing loops can form while the members disagree about which links are broken.
const MAX_RELAYS: u8 = 8;

#[derive(Debug, Default)]
struct State {
    links: Links,
    addresses: BTreeMap<DirectorId, SocketAddr>,
    /// Datagrams from the last received batch that QUIC has not read yet, without their relay headers.
    unread: VecDeque<(RecvMeta, Vec<u8>)>,
}

#[derive(Debug)]
pub(super) struct Relay {
    me: DirectorId,
    socket: Arc<dyn AsyncUdpSocket>,
    /// The same socket, without quinn's wrapper.
    pub(super) plain: UdpSocket,
    /// The further sockets close together with the first, because the kernel would renumber those that remain.
    pub(super) readers: OnceLock<Sockets>,
    channels: Arc<Channels>,
    metrics: Arc<NetMetrics>,
    started: Instant,
    state: Mutex<State>,
    /// The peers that are reached through relays, keyed by address. Each value is the peer's ID and the first relay's
    /// address.
    detours: RwLock<BTreeMap<SocketAddr, (DirectorId, SocketAddr)>>,
}

impl Relay {
    /// Must be called within the runtime that will read the socket.
    pub(super) fn new(
        me: DirectorId,
        socket: UdpSocket,
        channels: Arc<Channels>,
        metrics: Arc<NetMetrics>,
    ) -> io::Result<Relay> {
        Ok(Relay {
            me,
            plain: socket.try_clone()?,
            readers: OnceLock::new(),
            socket: TokioRuntime.wrap_udp_socket(socket)?,
            channels,
            metrics,
            started: Instant::now(),
            state: Mutex::default(),
            detours: RwLock::default(),
        })
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Updates the routes through relays, and probes the broken links. Returns those links. Call this for each
    /// heartbeat.
    pub(super) fn step(&self, addresses: BTreeMap<DirectorId, SocketAddr>) -> Broken {
        let (state, now_ms) = (&mut *self.state.lock(), self.now_ms());
        if state.addresses != addresses {
            state.links.set_peers(addresses.keys().copied());
            state.addresses = addresses;
        }
        let (address, broken) = (|id| state.addresses[&id], state.links.broken(now_ms));
        let detours = state.links.detours(now_ms).into_iter();
        let detours: BTreeMap<_, _> =
            detours.map(|(to, relay)| (address(to), (to, address(relay)))).collect();
        // Write only after a change, because sealed datagrams are dropped meanwhile.
        if *self.detours.read() != detours {
            *self.detours.write() = detours;
        }
        for (peer, is_silent) in &broken {
            let is_sent = send(&self.plain, address(*peer), [MAGIC, &[u8::from(*is_silent)]]);
            add(&self.metrics.relay_drops, (!is_sent).into());
        }
        broken
    }

    pub(super) fn on_report(&self, from: DirectorId, broken: Broken) {
        self.state.lock().links.on_report(from, broken, self.now_ms());
    }

    pub(super) fn failing(&self) -> Vec<(DirectorId, DirectorId)> {
        self.state.lock().links.failing(self.me, self.now_ms())
    }

    /// Sends a sealed datagram without allocating or waiting. Returns whether the kernel accepted it.
    pub(super) fn send_sealed(&self, destination: SocketAddr, datagram: &[u8]) -> bool {
        let detour = self.detours.try_read().map(|detours| detours.get(&destination).copied());
        detour.is_some_and(|detour| match detour {
            Some((to, relay)) => self.send_wrapped(relay, [self.me, to], MAX_RELAYS, datagram),
            None => {
                let socket = self.readers.get().and_then(|sockets| sockets.sender_of(datagram));
                send(socket.unwrap_or(&self.plain), destination, [datagram])
            }
        })
    }

    pub(super) fn send_notice(&self, to: SocketAddr, notice: &[u8]) {
        add(&self.metrics.datagrams_unsent, (!send(&self.plain, to, [NOTICE, notice])).into());
    }

    fn send_wrapped(
        &self,
        next: SocketAddr,
        ends: [DirectorId; 2],
        hops: u8,
        content: &[u8],
    ) -> bool {
        let [from, to] = ends.map(|id| id.0.to_be_bytes());
        let is_sent = send(&self.plain, next, [MAGIC, &from, &to, &[hops], content]);
        add(&self.metrics.relayed, 1);
        add(&self.metrics.relay_drops, (!is_sent).into());
        is_sent
    }

    /// Queues a datagram that has reached its recipient.
    fn deliver(&self, state: &mut State, meta: RecvMeta, datagram: &[u8]) {
        if is_beside_quic(datagram) {
            self.channels.receive(datagram)
        } else {
            state.unread.push_back((meta, datagram.to_vec()))
        }
    }

    /// Queues or forwards a relayed datagram. Returns `None` if it is dropped.
    fn receive_wrapped(&self, state: &mut State, meta: RecvMeta, mut rest: &[u8]) -> Option<()> {
        let [from, to] = [rest.try_get_u32().ok()?, rest.try_get_u32().ok()?].map(DirectorId);
        let (hops, addr) = (rest.try_get_u8().ok()?, *state.addresses.get(&from)?);
        if to == self.me {
            self.deliver(state, RecvMeta { addr, ..meta }, rest);
        } else {
            let direct = state.addresses.get(&to)?;
            let next = self.detours.read().get(direct).map_or(*direct, |(_, relay)| *relay);
            self.send_wrapped(next, [from, to], hops.min(MAX_RELAYS).checked_sub(1)?, rest);
        }
        Some(())
    }

    /// Handles one buffer, in which the kernel may have joined several datagrams. Unless all of them are plain QUIC
    /// datagrams, sets `meta.len` to 0 so that QUIC skips the buffer, and queues the plain ones separately.
    fn receive(&self, state: &mut State, meta: &mut RecvMeta, buffer: &[u8]) {
        let peer = state.addresses.iter().find(|(_, at)| **at == meta.addr).map(|(id, _)| *id);
        let (datagrams, now_ms) = (buffer[..meta.len].chunks(meta.stride.max(1)), self.now_ms());
        if let Some(peer) = peer {
            state.links.on_datagram(peer, false, now_ms);
        }
        if !datagrams.clone().any(|d| d.starts_with(MAGIC) || is_beside_quic(d)) {
            return;
        }
        meta.len = 0;
        for datagram in datagrams {
            match peer.zip(datagram.strip_prefix(MAGIC)) {
                None => self.deliver(state, *meta, datagram),
                Some((peer, [is_silent])) => state.links.on_datagram(peer, *is_silent != 0, now_ms),
                Some((_, rest)) => add(
                    &self.metrics.relay_drops,
                    self.receive_wrapped(state, *meta, rest).is_none().into(),
                ),
            }
        }
    }
}

fn is_beside_quic(datagram: &[u8]) -> bool {
    datagram.starts_with(seal::PREFIX) || datagram.starts_with(NOTICE)
}

/// Bypasses quinn's socket, which locks and logs after an error.
fn send<const N: usize>(socket: &UdpSocket, destination: SocketAddr, parts: [&[u8]; N]) -> bool {
    let (parts, address) = (parts.map(IoSlice::new), SockaddrStorage::from(destination));
    sendmsg(socket.as_raw_fd(), &parts, &[], MsgFlags::MSG_DONTWAIT, Some(&address)).is_ok()
}

impl AsyncUdpSocket for Relay {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let detour = self.detours.read().get(&transmit.destination).copied();
        let Some((to, relay)) = detour else { return self.socket.try_send(transmit) };
        for datagram in transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX)) {
            self.send_wrapped(relay, [self.me, to], MAX_RELAYS, datagram);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if let Some((meta, datagram)) = self.state.lock().unread.pop_front() {
            let len = datagram.len();
            buffers[0][..len].copy_from_slice(&datagram);
            metas[0] = RecvMeta { len, stride: len, ..meta };
            return Poll::Ready(Ok(1));
        }
        let count = ready!(self.socket.poll_recv(cx, buffers, metas))?;
        let state = &mut self.state.lock();
        metas
            .iter_mut()
            .zip(buffers)
            .take(count)
            .for_each(|(meta, buffer)| self.receive(state, meta, buffer));
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}
