//! Defines the store's interface to the network. Production uses QUIC ([`crate::peer`]), and tests use an in-memory
//! network.

use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_schema::cluster::DirectorId;

use crate::StoreError;
use crate::codec::disk::Identity;
use crate::liveness::Decision;
use crate::peer::{NetMetrics, PeerInfo, PeerLiveness, Reader, Reply, TrafficClass};
use crate::pki::JoinToken;

/// Sends messages and requests to other directors. No method blocks: those that need to wait return a future.
pub trait Transport: Send + Sync {
    /// Sends a message, best effort. Messages on the same `TrafficClass` stay in order.
    fn send(&self, to: DirectorId, class: TrafficClass, message: Bytes);
    /// Sends a frame of at most [`crate::codec::datagram::MAX_FRAME_BYTES`], which can be lost or reordered. Workers
    /// call this method, so on a real network it neither allocates nor waits.
    fn send_datagram(&self, _to: DirectorId, _reader: Reader, _frame: &[u8]) {}
    /// Sends one datagram to a removed member, which passes it to [`Receiver::notice`].
    fn send_notice(&self, _to: SocketAddr, _notice: &[u8]) {}
    /// See [`crate::peer::Network::start_readers`].
    fn start_readers(&self, _workers: u16) -> std::io::Result<()> {
        Ok(())
    }
    /// See [`crate::peer::Network::receive_datagrams`].
    fn receive_datagrams(&self, _worker: u16, _take: &mut dyn FnMut(&[u8])) -> Option<RawFd> {
        None
    }
    /// Sends a periodic message of the class `Control`. The transport may delay it by up to 100 ms, so that it shares a
    /// packet with other messages.
    fn send_periodic(&self, to: DirectorId, message: Bytes) {
        self.send(to, TrafficClass::Control, message);
    }
    /// Like [`Transport::send_periodic`], but delays the message until the next heartbeat even if the connection is
    /// idle.
    fn send_with_next_heartbeat(&self, to: DirectorId, message: Bytes) {
        self.send_periodic(to, message);
    }
    /// Sends messages of the class `Control` at once. If this director's heartbeat is nearly due, it is sent early in
    /// the same packets.
    fn send_with_heartbeat(&self, messages: Vec<(DirectorId, Bytes)>) {
        for (to, message) in messages {
            self.send(to, TrafficClass::Control, message);
        }
    }
    /// See [`crate::liveness::links::Links::failing`].
    fn failing_links(&self) -> Vec<(DirectorId, DirectorId)> {
        Vec::new()
    }
    /// Whether the send queue to a peer is congested. If so, non-urgent messages should be held back, because a full
    /// queue drops its oldest messages, including urgent ones.
    fn is_congested(&self, to: DirectorId, class: TrafficClass) -> bool;
    /// Sends a request and waits for the reply.
    fn request(
        &self,
        to: DirectorId,
        class: TrafficClass,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>>;
    /// Sends a snapshot; `Ok` when the peer has received all of it.
    fn send_snapshot(
        &self,
        to: DirectorId,
        header: Bytes,
        image: Bytes,
    ) -> BoxFuture<'static, Result<(), String>>;
    /// Sets the members. All other directors are disconnected.
    fn set_members(&self, members: &[PeerInfo]);
    /// Overrides a member's recorded address until a connection attempt fails.
    fn suggest_address(&self, _director: DirectorId, _address: std::net::SocketAddr) {}
    /// Sets the next director ID to be allocated. A peer that has a lower ID but is not a member must have been
    /// removed, so the transport notifies that peer of its removal. The value 0 disables the notification.
    fn set_next_director_id(&self, below: DirectorId);
    /// Sets this director's incarnation (boot count) and starts the heartbeats. Called once the cluster has recorded
    /// this director's start.
    fn set_incarnation(&self, incarnation: u64);
    /// Uses a renewed certificate for new connections. A transport without certificates ignores this call.
    fn set_identity(&self, _identity: &Identity) -> Result<(), String> {
        Ok(())
    }
    /// The liveness of each peer.
    fn liveness(&self) -> Vec<PeerLiveness>;
    /// The peers whose heartbeats are overdue.
    fn silent(&self) -> Vec<DirectorId> {
        Vec::new()
    }
    /// The members that should be declared down or up.
    fn evaluate_liveness(&self) -> Vec<Decision>;
    /// The transport's counters, if it has any.
    fn metrics(&self) -> Option<Arc<NetMetrics>> {
        None
    }
    /// Ends all connections and frees the port.
    fn close(&self) -> BoxFuture<'static, ()>;
}

/// Handles input from peers. Its methods are called from network tasks and must not block.
pub trait Receiver: Send + Sync {
    /// Handles a message that needs no reply.
    fn message(&self, from: DirectorId, message: Bytes);
    /// Handles a message if that is possible without waiting, and returns whether the message was handled. The
    /// transport may call this function on the thread that sends heartbeats.
    fn try_message(&self, _from: DirectorId, _message: &Bytes) -> bool {
        false
    }
    /// Handles a frame from [`Transport::send_datagram`]. `reply` sends a frame back in the same way.
    fn datagram(&self, _from: DirectorId, _frame: &[u8], _reply: &mut Reply<'_>) {}
    /// Reports whether the cluster is *steady*: no member is down, and every member has recent heartbeats from all
    /// others. The heartbeat thread calls this method at every heartbeat.
    fn steady(&self, steady: bool);
    /// Handles a request. The future yields the reply.
    fn request(&self, from: DirectorId, body: Bytes) -> BoxFuture<'static, Bytes>;
    /// Handles a complete Raft snapshot. `image` holds the snapshot's data.
    fn snapshot(&self, from: DirectorId, header: Bytes, image: Bytes) -> Result<(), String>;
    /// Called before the first message of each new connection.
    fn connected(&self) {}
    /// Handles a peer's report that another machine is running with this director's identity. This method may block.
    fn duplicated(&self, _cause: String) {}
    /// Handles a peer's report that this director was removed from the cluster.
    fn removed(&self, by: DirectorId);
    /// Handles a datagram from [`Transport::send_notice`], which anyone may have sent.
    fn notice(&self, _notice: &[u8]) {}
    /// Notes a connection attempt under the ID of a removed member.
    fn former_member(&self, _id: DirectorId) {}
    /// Handles a join request from an unauthenticated peer with a token.
    fn join(&self, request: Bytes) -> BoxFuture<'static, Bytes>;
    /// Answers a request, if that is possible without waiting.
    fn try_request(&self, _from: DirectorId, _request: &[u8]) -> Option<Bytes> {
        None
    }
}

/// Creates transports, and sends the requests of directors that are not members yet.
pub trait Connector: Send + Sync {
    /// Begins to listen. Must be called within a tokio runtime.
    fn bind(
        &self,
        listen: SocketAddr,
        identity: &Identity,
        receiver: Arc<dyn Receiver>,
    ) -> Result<Arc<dyn Transport>, StoreError>;
    /// Sends a join request to the members that the token names.
    fn request_join(
        &self,
        token: JoinToken,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>>;
    /// Whether this member of a cluster responds at its address. Called by a director that is in no cluster.
    fn is_alive(&self, member: PeerInfo) -> BoxFuture<'static, bool>;
}
