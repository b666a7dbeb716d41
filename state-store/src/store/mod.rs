//! Defines `Store`, the handle through which the rest of the daemon uses the replicated state.

mod backup;
mod command;
mod commits;
mod damage;
mod former;
mod gather;
mod inbound;
mod init;
pub(crate) mod inputs;
mod join;
mod living;
pub(crate) mod machines;
pub(crate) mod member;
mod offline;
mod open;
pub(crate) mod pair;
mod placing;
mod proxy_endpoint;
pub(crate) mod published;
mod query;
mod quic;
mod recovery;
mod removal;
mod renewal;
mod seal_disk;
mod stale;
mod status;
mod subnets;
pub(crate) mod survey;
mod sync;
#[cfg(test)]
mod tests;
pub mod types;
mod watch;
mod witness;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::{SessionChange, SessionSink};
use parking_lot::RwLock;

use crate::codec;
use crate::codec::wire::{NodeMessage, Request, Response};
use crate::control::recovery::RecoveryLease;
use crate::error::{Busy, StoreError};
use crate::keyring::Keyring;
use crate::life::{Action, End, Event};
use crate::metrics::{Metrics, count};
use crate::peer::{NetMetrics, TrafficClass};
use crate::raft::Input;
use crate::sealing::{self, Sealing};
use crate::storage::Database;
use crate::transport::Connector;
pub use gather::{Founder, ListSource, Peers};
use machines::SinkSlot;
use member::{Dependencies, Member};
use published::Published;
pub use renewal::authority_expiry_s;
pub use stale::{is_removed, set_aside_if_removed};
use types::{Phase, StoreConfig};
pub use witness::RegistrarHandle;

/// A director's handle to the replicated cluster state. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
}

struct Shared {
    config: StoreConfig,
    connector: Arc<dyn Connector>,
    published: Arc<Published>,
    sink: SinkSlot,
    /// The receiver of the answers to this director's lookups.
    answers: RwLock<Option<query::AnswerSink>>,
    metrics: Arc<Metrics>,
    control_db: Database,
    keyring: Keyring,
    member: RwLock<Option<Arc<Member>>>,
    /// Held while this director becomes a member.
    init_lock: tokio::sync::Mutex<()>,
    /// Held while the leader validates and commits a change that concurrent changes could invalidate.
    validation_lock: tokio::sync::Mutex<()>,
    /// Records which director currently has the right to re-create the control group.
    recovery_lease: parking_lot::Mutex<RecoveryLease>,
    /// The subnets that each director has reported, with its boot count.
    connected: parking_lot::Mutex<BTreeMap<DirectorId, (u64, Vec<Prefix>)>>,
    /// See [`Store::set_convergence_ms`].
    convergence_ms: AtomicU64,
    listing: parking_lot::Mutex<gather::Listing>,
    /// Set if the data directory cannot be written.
    offline: Option<offline::Offline>,
}

impl Shared {
    fn member(&self) -> Option<Arc<Member>> {
        self.member.read().clone()
    }

    fn dependencies(&self) -> Dependencies {
        Dependencies {
            config: self.config.clone(),
            published: self.published.clone(),
            sink: self.sink.clone(),
            metrics: self.metrics.clone(),
        }
    }
}

impl Store {
    fn member(&self) -> Result<Arc<Member>, StoreError> {
        self.shared.offline.as_ref().map_or(Ok(()), |offline| Err(offline.error()))?;
        let member = self.shared.member().ok_or(StoreError::NotMember)?;
        match member.eviction() {
            Some(end) => Err(StoreError::Evicted(end.cause().to_owned())),
            None => Ok(member),
        }
    }

    /// Returns the reason if this director no longer participates in the cluster. Either it was removed, or another
    /// machine is running with its ID and key.
    pub fn eviction_reason(&self) -> Option<String> {
        Some(self.shared.member()?.eviction()?.cause().to_owned())
    }

    /// Waits until this member learns of its removal. No later start from its data directory can succeed.
    pub async fn removed(&self) -> StoreError {
        let mut changes = self.changes();
        loop {
            if let Some(End::Removed(cause)) = self.shared.member().and_then(|m| m.eviction()) {
                return stale::removal_error(cause);
            }
            // The channel stays open, because the store owns a sender.
            let _ = changes.changed().await;
        }
    }

    /// The counters of the connections to other directors. `None` until this director is a member.
    pub fn net_metrics(&self) -> Option<Arc<NetMetrics>> {
        self.shared.member()?.transport.metrics()
    }

    /// Whether this director is in a cluster.
    pub fn phase(&self) -> Phase {
        match self.me() {
            Some(_) => Phase::Member,
            None => Phase::Waiting,
        }
    }

    /// This director's ID. `None` until this director is a member.
    pub fn me(&self) -> Option<DirectorId> {
        self.shared.member().map(|m| m.me).or(self
            .shared
            .offline
            .as_ref()
            .map(|offline| offline.me))
    }

    /// This director's boot count; 0 while it is not in a cluster.
    pub fn incarnation(&self) -> u64 {
        let offline = self.shared.offline.as_ref().map_or(0, |offline| offline.incarnation);
        self.shared.member().map_or(offline, |m| m.incarnation)
    }

    /// This director's name, as configured at startup.
    pub fn name(&self) -> &str {
        &self.shared.config.name
    }

    /// Attaches the sink, which is the session table that receives applied sessions and answers other directors'
    /// lookups. The sink first gets an `installed` call with the current contents of each shard, and then every change.
    pub fn attach_sink(&self, sink: Arc<dyn SessionSink>) {
        *self.shared.sink.write() = Some(sink);
        if let Some(member) = self.shared.member() {
            member.sink_attached();
        }
    }

    /// Subscribes to the cluster state that this director has most recently applied.
    pub fn cluster(&self) -> tokio::sync::watch::Receiver<Option<Arc<ClusterState>>> {
        self.shared.published.subscribe()
    }

    /// Applies discovery results to the state `base` on this director only, until the next committed change. With
    /// `None`, restores the committed state. Does nothing if `base` is no longer the current state.
    pub fn discover_locally(
        &self,
        base: &Arc<ClusterState>,
        updates: Option<&[holdfast_schema::cluster::SourceUpdate]>,
    ) {
        let state = updates.and_then(|updates| crate::control::provisional(base, updates));
        self.shared.published.overlay(base, state.map(Arc::new));
    }

    /// Queues changes for one shard, to be sent to its leader in batches. Never blocks. A change can be lost if the
    /// leader dies. The caller notices the loss when the change is never applied, and must then propose it again.
    pub fn propose(&self, shard: ShardId, changes: Vec<SessionChange>) -> Result<(), Busy> {
        let metrics = &self.shared.metrics;
        let Some(member) = self.shared.member() else { return Err(Busy) };
        let number = changes.len() as u64;
        match member.feed.push(shard.0, changes) {
            Ok(must_wake) => {
                metrics.proposed_changes.fetch_add(number, Ordering::Relaxed);
                if let (true, Some(sessions)) = (must_wake, member.sessions.get()) {
                    sessions.handle.send(Input::FeedReady);
                }
                Ok(())
            }
            Err(Busy) => {
                metrics.proposals_busy.fetch_add(number, Ordering::Relaxed);
                Err(Busy)
            }
        }
    }

    /// Sends a request to another director's node layer, where [`types::PeerCalls::call`] handles it.
    pub async fn call(
        &self,
        to: DirectorId,
        request: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, StoreError> {
        let member = self.member()?;
        if to == member.me {
            return Ok(self.shared.config.on_call.call(to, request).await);
        }
        match self.request(&member, to, &Request::Node { body: request }, deadline).await? {
            Response::Node { body } => Ok(body),
            other => Err(unexpected(to, &other)),
        }
    }

    /// Sends a message to the node layers of all other live directors. Delivery is not guaranteed.
    pub fn broadcast(&self, message: Vec<u8>) {
        let Some(member) = self.shared.member() else { return };
        let message = Bytes::from(codec::encode(&NodeMessage { body: message }));
        for peer in self.live_peers(&member) {
            member.transport.send(peer, TrafficClass::Control, message.clone());
        }
    }

    /// The storage keys on this director's disk.
    pub fn keyring(&self) -> &Keyring {
        &self.shared.keyring
    }

    /// Counters.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.shared.metrics
    }

    /// Transfers leadership, records a clean shutdown and stops. Votes that a majority needs are transferred too.
    pub async fn shutdown(self) {
        if let (Ok(member), Some(view)) = (self.member(), self.shared.published.view()) {
            member.stop_accepting_commits(&view.cluster);
            if member.ask(Event::Stop).await == Some(Action::Stopped(false)) {
                tracing::warn!("no other director has taken this director's votes");
            }
        }
        let member = self.shared.member.write().take();
        self.shared.published.notify();
        if let Some(member) = member {
            member.stop().await;
        }
    }

    /// The other members that are not declared down.
    fn live_peers(&self, member: &Member) -> Vec<DirectorId> {
        let view = self.shared.published.view();
        let members = view.iter().flat_map(|v| v.cluster.members.values());
        members.filter(|m| !m.down && m.id != member.me).map(|m| m.id).collect()
    }

    /// The future is boxed, so that only this crate compiles it.
    fn request<'a>(
        &'a self,
        member: &'a Member,
        to: DirectorId,
        request: &'a Request,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Response, StoreError>> {
        Box::pin(async move {
            let failed = |cause: String| StoreError::Peer { peer: to.0, cause };
            if let Request::Control(proposal) = request
                && sealing::has_secrets(&proposal.command)
                && let Some(view) = self.shared.published.view()
                && view.cluster.extensions.tie_breaker.as_ref().is_some_and(|m| m.id == to)
                && Sealing::sealer(&view.cluster).is_some()
            {
                let cause = "a tie-breaker cannot lead this change; it needs a director that is up and not drained";
                return Err(failed(cause.to_owned()));
            }
            let body = Bytes::from(codec::encode(request));
            let answer = member
                .transport
                .request(to, TrafficClass::Control, body, deadline)
                .await
                .map_err(failed)?;
            codec::decode(&answer).map_err(|e| {
                count(&self.shared.metrics.messages_malformed);
                failed(e.to_string())
            })
        })
    }
}

fn unexpected(peer: DirectorId, response: &Response) -> StoreError {
    let cause = match response {
        Response::Failed(reason) => reason.clone(),
        other => format!("unexpected response: {other:?}"),
    };
    StoreError::Peer { peer: peer.0, cause }
}
