//! Implements the [`Transport`] trait for the real network, using the QUIC connections of [`crate::peer`].

use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream;
use holdfast_schema::cluster::DirectorId;

use crate::codec;
use crate::codec::disk::Identity;
use crate::codec::wire::SnapshotHeader;
use crate::error::StoreError;
use crate::liveness::Decision;
use crate::peer::{
    self, Inbound, NetMetrics, Network, NetworkConfig, PeerInfo, PeerLiveness, Reader, Reply,
    SnapshotReader, TrafficClass,
};
use crate::pki::{self, DirectorKey, JoinToken, PkiError};
use crate::transport::{Connector, Receiver, Transport};

const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;

/// Makes QUIC endpoints.
pub struct Quic {
    /// See [`NetworkConfig::on_thread_start`].
    pub on_thread: fn(),
}

impl Connector for Quic {
    fn bind(
        &self,
        listen: SocketAddr,
        identity: &Identity,
        receiver: Arc<dyn Receiver>,
    ) -> Result<Arc<dyn Transport>, StoreError> {
        let failed = |cause: String| StoreError::Network { listen, cause };
        let identity = tls_identity(identity).map_err(|e| failed(e.to_string()))?;
        let config = NetworkConfig {
            on_thread_start: self.on_thread,
            ..NetworkConfig::new(listen, identity)
        };
        let network = Network::bind(config, Arc::new(Adapter(receiver)))
            .map_err(|e| failed(e.to_string()))?;
        Ok(Arc::new(network))
    }

    fn request_join(
        &self,
        token: JoinToken,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        Box::pin(async move { peer::join(&token, body, deadline).await.map_err(|e| e.to_string()) })
    }

    fn is_alive(&self, member: PeerInfo) -> BoxFuture<'static, bool> {
        Box::pin(async move { peer::is_running(&member).await })
    }
}

pub(super) fn tls_identity(identity: &Identity) -> Result<pki::Identity, PkiError> {
    pki::Identity::new(&DirectorKey::from_pem(&identity.key_pem)?, &identity.chain_pem)
}

impl Transport for Network {
    fn send(&self, to: DirectorId, class: TrafficClass, message: Bytes) {
        Network::send(self, to, class, message);
    }

    fn send_datagram(&self, to: DirectorId, reader: Reader, frame: &[u8]) {
        Network::send_datagram(self, to, reader, frame);
    }

    fn send_notice(&self, to: SocketAddr, notice: &[u8]) {
        Network::send_notice(self, to, notice);
    }

    fn start_readers(&self, workers: u16) -> std::io::Result<()> {
        Network::start_readers(self, workers)
    }

    fn receive_datagrams(&self, worker: u16, take: &mut dyn FnMut(&[u8])) -> Option<RawFd> {
        Network::receive_datagrams(self, worker, take)
    }

    fn suggest_address(&self, director: DirectorId, address: SocketAddr) {
        Network::suggest_address(self, director, address);
    }

    fn send_periodic(&self, to: DirectorId, message: Bytes) {
        Network::send_periodic(self, to, message);
    }

    fn send_with_next_heartbeat(&self, to: DirectorId, message: Bytes) {
        Network::send_with_next_heartbeat(self, to, message);
    }

    fn send_with_heartbeat(&self, messages: Vec<(DirectorId, Bytes)>) {
        Network::send_with_heartbeat(self, messages);
    }

    fn failing_links(&self) -> Vec<(DirectorId, DirectorId)> {
        Network::failing_links(self)
    }

    fn is_congested(&self, to: DirectorId, class: TrafficClass) -> bool {
        Network::is_congested(self, to, class)
    }

    fn request(
        &self,
        to: DirectorId,
        class: TrafficClass,
        body: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, String>> {
        let network = self.clone();
        Box::pin(async move {
            network.request(to, class, body, deadline).await.map_err(|e| e.to_string())
        })
    }

    fn send_snapshot(
        &self,
        to: DirectorId,
        header: Bytes,
        image: Bytes,
    ) -> BoxFuture<'static, Result<(), String>> {
        let network = self.clone();
        let chunks = stream::unfold(image, |mut rest| async move {
            let chunk = rest.split_to(rest.len().min(SNAPSHOT_CHUNK_BYTES));
            (!chunk.is_empty()).then_some((Ok(chunk), rest))
        });
        Box::pin(async move {
            network.send_snapshot(to, header, chunks).await.map_err(|e| e.to_string())
        })
    }

    fn set_members(&self, members: &[PeerInfo]) {
        Network::set_members(self, members);
    }

    fn set_next_director_id(&self, below: DirectorId) {
        Network::set_next_director_id(self, below);
    }

    fn set_incarnation(&self, incarnation: u64) {
        Network::set_incarnation(self, incarnation);
    }

    fn set_identity(&self, identity: &Identity) -> Result<(), String> {
        let identity = tls_identity(identity).map_err(|e| e.to_string())?;
        Network::set_identity(self, &identity).map_err(|e| e.to_string())
    }

    fn liveness(&self) -> Vec<PeerLiveness> {
        Network::liveness(self)
    }

    fn silent(&self) -> Vec<DirectorId> {
        Network::silent_peers(self)
    }

    fn evaluate_liveness(&self) -> Vec<Decision> {
        Network::evaluate_liveness(self)
    }

    fn metrics(&self) -> Option<Arc<NetMetrics>> {
        Some(Network::metrics(self))
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        let network = self.clone();
        Box::pin(async move { network.shutdown().await })
    }
}

/// Passes the messages and requests that arrive from other directors to the store.
struct Adapter(Arc<dyn Receiver>);

impl Inbound for Adapter {
    fn message(&self, from: DirectorId, _class: TrafficClass, message: Bytes) {
        self.0.message(from, message);
    }

    fn try_message(&self, from: DirectorId, _class: TrafficClass, message: &Bytes) -> bool {
        self.0.try_message(from, message)
    }

    fn datagram(&self, from: DirectorId, frame: &[u8], reply: &mut Reply<'_>) {
        self.0.datagram(from, frame, reply);
    }

    fn try_request(&self, from: DirectorId, request: &[u8]) -> Option<Bytes> {
        self.0.try_request(from, request)
    }

    fn request(&self, from: DirectorId, request: Bytes) -> BoxFuture<'static, Bytes> {
        self.0.request(from, request)
    }

    fn snapshot(
        &self,
        from: DirectorId,
        header: Bytes,
        mut reader: SnapshotReader,
    ) -> BoxFuture<'static, Result<(), String>> {
        let receiver = self.0.clone();
        Box::pin(async move {
            let decoded: SnapshotHeader = codec::decode(&header).map_err(|e| e.to_string())?;
            let length = usize::try_from(decoded.length).unwrap_or(usize::MAX);
            if length > crate::raft::MAX_IMAGE_BYTES {
                return Err(format!("a snapshot of {length} bytes is too large"));
            }
            // Grow the buffer as data arrives instead of trusting the length in the header.
            let mut image = BytesMut::new();
            while let Some(chunk) = reader.next().await.map_err(|e| e.to_string())? {
                if image.len() + chunk.len() > length {
                    return Err("more chunks than the header announced".to_owned());
                }
                image.extend_from_slice(&chunk);
            }
            receiver.snapshot(from, header, image.freeze())
        })
    }

    fn join(&self, _from: SocketAddr, request: Bytes) -> BoxFuture<'static, Bytes> {
        self.0.join(request)
    }

    fn connected(&self) {
        self.0.connected();
    }

    fn duplicated(&self, cause: String) {
        self.0.duplicated(cause);
    }

    fn notice(&self, notice: &[u8]) {
        self.0.notice(notice);
    }

    fn former_member(&self, id: DirectorId) {
        self.0.former_member(id);
    }

    fn removed(&self, by: DirectorId) {
        self.0.removed(by);
    }

    fn steady(&self, steady: bool) {
        self.0.steady(steady);
    }
}
