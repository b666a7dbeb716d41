//! Runs the components of a director that is a member of a cluster: its Raft drivers and its transport. Also maintains
//! the director's identity.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use holdfast_schema::cluster::{ControlFormation, DirectorId, ReplicaId};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::living::Submitted;
use super::machines::{ControlMachine, ShardContext, ShardMachine, SinkSlot};
use super::published::{Published, View};
use super::types::StoreConfig;
use super::witness::YoungSessions;
use super::{damage, stale};
use crate::codec::disk::Identity;
use crate::codec::wire::Address;
use crate::error::{REJOIN_HINT, StoreError};
use crate::life::{End, Life, Restart, Run};
use crate::metrics::Metrics;
use crate::peer::PeerInfo;
use crate::pki::{DirectorKey, PkiError, inspect_pem};
use crate::raft::{
    self, DriverConfig, DriverThread, Environment, Feed, GroupState, ReplicaKey, Routes,
};
use crate::sealing::Sealing;
use crate::storage::sessions::{self, SessionFiles};
use crate::storage::{self, Database, identity};
use crate::transport::Transport;

/// A set of Raft groups and their drivers. The drivers may have been stopped.
pub struct Groups {
    /// The handle for sending inputs to the drivers.
    pub handle: raft::Router,
    /// The published state of each group.
    pub states: Vec<Arc<GroupState>>,
    running: Mutex<Vec<DriverThread>>,
}

impl Groups {
    fn new(running: Vec<DriverThread>) -> Groups {
        let states: Vec<_> = running.iter().flat_map(|driver| driver.states.clone()).collect();
        let handles = running.iter().map(|driver| driver.handle.clone()).collect();
        let handle = raft::Router::new(handles, states.len());
        Groups { handle, states, running: Mutex::new(running) }
    }

    /// Stops the drivers. This blocks on disk I/O, so do not call it on an async thread.
    pub fn stop(&self) {
        self.running.lock().drain(..).for_each(|mut driver| driver.stop());
    }
}

/// The running components of a cluster member.
pub struct Member {
    /// This director's ID.
    pub me: DirectorId,
    /// This director's boot count.
    pub incarnation: u64,
    /// The connections to the other directors.
    pub transport: Arc<dyn Transport>,
    /// The control group.
    pub control: Groups,
    /// The session groups. If they have to wait for a new replica ID, they start later than the other components.
    pub sessions: OnceLock<Groups>,
    /// Set when the member stops. The lock is held while the session groups start, so that a stop cannot miss them.
    is_stopped: Mutex<bool>,
    /// Changes that wait to be proposed.
    pub feed: Arc<Feed>,
    /// The young (not yet replicated) sessions that this director registers with other directors or holds for them.
    pub young: Arc<YoungSessions>,
    /// The number of shards.
    pub shards: u16,
    /// The fatal error, if this director must not continue.
    pub fatal: Mutex<Option<String>>,
    /// The decisions about this member's start, repairs, take-overs and stop.
    pub life: Mutex<Life>,
    pub(super) events: mpsc::UnboundedSender<Submitted>,
    /// The removal or displacement, once the disk has a record of it.
    ended: Mutex<Option<End>>,
    /// The time at which this director last saw a change in the membership or in the list of planned operations (joins,
    /// drains and undrains).
    pub last_change: Mutex<Instant>,
    /// Tasks that live as long as the member.
    pub tasks: Mutex<Vec<JoinHandle<()>>>,
    /// A member list received from a peer. It is set only if the list includes a new director that is missing from the
    /// local cluster state.
    pub reported_members: tokio::sync::watch::Sender<Vec<PeerInfo>>,
    /// The time at which each former member last tried to take part.
    pub(super) former_seen: Mutex<BTreeMap<DirectorId, Instant>>,
    restart_reason: OnceLock<&'static str>,
    identity: Mutex<Identity>,
    /// The expiry time of the certificate in Unix seconds, or 0 if it is unknown.
    certificate_expiry_s: AtomicI64,
    control_db: Database,
    pub(super) deps: Dependencies,
}

/// The dependencies from which a member is built.
#[derive(Clone)]
pub struct Dependencies {
    /// The settings.
    pub config: StoreConfig,
    /// The published view of the cluster.
    pub published: Arc<Published>,
    /// The sink that receives applied sessions.
    pub sink: SinkSlot,
    /// Counters.
    pub metrics: Arc<Metrics>,
}

impl Dependencies {
    fn driver(&self, name: &'static str, sync_entries: bool) -> DriverConfig {
        DriverConfig {
            name,
            sync_entries,
            metrics: self.metrics.clone(),
            limits: self.config.limits,
            seed: rand::random(),
        }
    }

    fn environment(&self, db: &Database, transport: &Arc<dyn Transport>) -> Environment {
        let (runtime, changes) =
            (tokio::runtime::Handle::current(), self.published.changes.clone());
        let on_thread = self.config.on_driver_thread;
        Environment {
            db: db.clone(),
            transport: transport.clone(),
            sealing: Box::new(|_| None),
            runtime,
            changes,
            on_thread,
        }
    }
}

impl Member {
    /// Starts the control group; the session groups follow with [`Member::start_sessions`].
    pub fn start(
        deps: Dependencies,
        control_db: Database,
        identity: Identity,
        transport: Arc<dyn Transport>,
        (unclean, events): (bool, mpsc::UnboundedSender<Submitted>),
    ) -> Result<Member, StoreError> {
        let me = identity.director;
        let replica_key = raft::stored_replica(&control_db, Address::CONTROL)?
            .filter(|replica_key| ControlFormation::director(replica_key.replica) == me)
            .ok_or_else(|| control_db.corrupt("the control group's replica is missing"))?;
        let published = deps.published.clone();
        // Until the log has been replayed, use the peers recorded in the previous run.
        if let Some(cluster) = &identity.cluster {
            let first_voter = ReplicaId(0);
            let form = |generation: &u32| crate::codec::disk::ShardGeneration {
                generation: *generation,
                first_voter,
            };
            let shards = identity.generations.iter().map(form).collect();
            let cluster = Arc::new(cluster.as_ref().clone());
            published.publish(View {
                cluster,
                shards,
                ca_key: String::new(),
                history: Default::default(),
            });
        }
        let load = {
            let published = published.clone();
            move |records| ControlMachine::load(records, published)
        };
        let config = deps.driver("hf-control", true);
        let group = raft::Group::open(&control_db, replica_key, &config, load)?;
        let shards = identity.generations.len() as u16;
        let inputs = raft::inputs(&deps.metrics);
        let routes = control_routes(&published);
        let sealing =
            Box::new(move |to: DirectorId| Sealing::towards(&published.view()?.cluster, to));
        let environment = Environment { sealing, ..deps.environment(&control_db, &transport) };
        let running = raft::start(config, vec![group], environment, routes, None, inputs)
            .map_err(thread_error)?;
        let has_replica = identity.replica != ReplicaId(0) && !deps.config.is_tie_breaker();
        let run = Run {
            me,
            incarnation: identity.incarnation,
            address: deps.config.listen,
            connected: deps.config.connected.clone(),
            replica: has_replica.then_some(identity.replica),
            unclean,
        };
        Ok(Member {
            me,
            incarnation: identity.incarnation,
            transport,
            control: Groups::new(vec![running]),
            sessions: OnceLock::new(),
            is_stopped: Mutex::new(false),
            feed: Arc::new(Feed::new(shards, &deps.config.limits)),
            young: Arc::new(YoungSessions::new(me, identity.incarnation, &deps.config.limits)),
            shards,
            fatal: Mutex::new(None),
            life: Life::new(run, super::pair::read_superseded(&deps.config.data_dir)).into(),
            events,
            ended: Mutex::new(None),
            last_change: Mutex::new(Instant::now()),
            tasks: Mutex::new(Vec::new()),
            reported_members: Default::default(),
            former_seen: Mutex::default(),
            restart_reason: OnceLock::new(),
            certificate_expiry_s: AtomicI64::new(expiry_s(&identity)),
            identity: Mutex::new(identity),
            control_db,
            deps,
        })
    }

    /// Starts the session groups with the replica ID stored in the identity.
    pub fn start_sessions(&self) -> Result<(), StoreError> {
        let is_stopped = self.is_stopped.lock();
        if !*is_stopped && self.sessions.get().is_none() && !self.deps.config.is_tie_breaker() {
            self.publish_sessions(self.open_sessions()?);
        }
        Ok(())
    }

    /// Discards an unreadable session database. The control group then assigns a new replica ID, under which the
    /// sessions are fetched again.
    pub fn discard_sessions(&self) -> Result<(), StoreError> {
        let mut identity = self.identity.lock();
        identity.replica = ReplicaId(0);
        self.life.lock().forget_replica();
        identity::write(&self.control_db, &identity)?;
        self.session_files().remove()
    }

    fn session_files(&self) -> SessionFiles {
        SessionFiles::of(&self.deps.config.data_dir)
    }

    /// Opens the session groups without making them visible to other tasks.
    pub fn open_sessions(&self) -> Result<Groups, StoreError> {
        let (replica, generations) = {
            let identity = self.identity.lock();
            (identity.replica, identity.generations.clone())
        };
        let db = sessions::open(self.session_files(), self.deps.config.memory_dir.as_deref())?;
        let context = ShardContext {
            published: self.deps.published.clone(),
            sink: self.deps.sink.clone(),
            feed: self.feed.clone(),
            metrics: self.deps.metrics.clone(),
        };
        let config = self.deps.driver("hf-sessions", false);
        let drivers = self.deps.config.session_drivers.min(generations.len()).max(1);
        let mut groups: Vec<Vec<_>> = (0..drivers).map(|_| Vec::new()).collect();
        for (shard, generation) in generations.iter().enumerate() {
            let group = shard as u16;
            let replica_key = self.open_replica(&db, group, *generation, replica)?;
            let context = context.clone();
            let load = move |records| ShardMachine::load(group, records, context);
            let driver = raft::driver_of(group, generations.len(), drivers);
            groups[driver].push(raft::Group::open(&db, replica_key, &config, load)?);
        }
        let start = |groups| {
            let inputs = raft::inputs(&self.deps.metrics);
            let routes = session_routes(&self.deps.published);
            let feed = Some(self.feed.clone());
            let environment = self.deps.environment(&db, &self.transport);
            raft::start(config.clone(), groups, environment, routes, feed, inputs)
        };
        let running: Result<_, _> = groups.into_iter().map(start).collect();
        Ok(Groups::new(running.map_err(thread_error)?))
    }

    /// Makes the session groups visible to other tasks.
    pub fn publish_sessions(&self, groups: Groups) {
        if self.sessions.set(groups).is_err() {
            tracing::warn!("the session groups were started twice");
        }
        if let Some(sessions) = self.sessions.get() {
            // Members may have changed while the groups were being opened.
            sessions.handle.set_members(|| session_routes(&self.deps.published));
        }
        self.sink_attached();
    }

    /// Asks the session groups, if they are visible, to pick up the sink and deliver all sessions to it.
    ///
    /// Three steps connect a sink to the groups: attaching the sink, publishing the groups and publishing the member.
    /// Each step calls this function, so their order does not matter. Delivering the sessions twice is harmless.
    pub fn sink_attached(&self) {
        if let Some(sessions) = self.sessions.get() {
            sessions.handle.notify_attached();
        }
        self.deps.published.notify();
    }

    /// Returns the stored replica if it has this replica ID, and otherwise creates an empty replica.
    fn open_replica(
        &self,
        db: &Database,
        group: u16,
        generation: u32,
        replica: ReplicaId,
    ) -> Result<ReplicaKey, StoreError> {
        let stored = raft::stored_replica(db, group)?.filter(|p| p.replica == replica.0);
        match stored {
            Some(replica_key) => Ok(replica_key),
            None => {
                let replica_key = ReplicaKey { group, generation, replica: replica.0 };
                raft::create_empty(db, replica_key)?;
                Ok(replica_key)
            }
        }
    }

    /// Adopts a new replica ID after the session data was lost, and starts the session groups under it.
    fn adopt_replica(&self, replica: ReplicaId) -> Result<(), StoreError> {
        let changed = {
            let mut identity = self.identity.lock();
            let changed = identity.replica != replica;
            identity.replica = replica;
            if changed {
                identity::write(&self.control_db, &identity)?;
            }
            changed
        };
        if changed && self.sessions.get().is_some() {
            return Err(self.control_db.corrupt("the replica ID changed while it was in use"));
        }
        self.start_sessions()
    }

    /// This director's key and certificate.
    pub fn tls_identity(&self) -> Result<crate::pki::Identity, PkiError> {
        super::quic::tls_identity(&self.identity.lock())
    }

    /// Signs a statement with this director's key.
    pub(super) fn sign(&self, statement: &[u8]) -> Result<Vec<u8>, PkiError> {
        DirectorKey::from_pem(&self.identity.lock().key_pem)?.sign(statement)
    }

    /// Installs the certificate that `renew_chain` returns, if any. The certificate is first written to disk and then
    /// used for all new connections.
    pub fn renew(
        &self,
        renew_chain: impl FnOnce(&Identity) -> Result<Option<String>, PkiError>,
    ) -> Result<bool, StoreError> {
        let mut identity = self.identity.lock();
        let chain = renew_chain(&identity).map_err(|e| self.control_db.corrupt(e))?;
        let Some(chain_pem) = chain else { return Ok(false) };
        // Update the in-memory identity only after every step has succeeded, so that a failure is retried.
        let renewed = Identity { chain_pem, ..identity.clone() };
        identity::write(&self.control_db, &renewed)?;
        let listen = self.deps.config.listen;
        let refused = |cause| StoreError::Network { listen, cause };
        self.transport.set_identity(&renewed).map_err(refused)?;
        self.certificate_expiry_s.store(expiry_s(&renewed), Ordering::Relaxed);
        *identity = renewed;
        Ok(true)
    }

    /// The expiry time of this director's certificate, in Unix seconds.
    pub fn certificate_expiry_s(&self) -> Option<i64> {
        Some(self.certificate_expiry_s.load(Ordering::Relaxed)).filter(|s| *s != 0)
    }

    /// Saves the cluster state for the next start.
    pub fn save_cluster_state(&self, view: &View) -> Result<(), StoreError> {
        let mut identity = self.identity.lock();
        let generations: Vec<u32> = view.shards.iter().map(|f| f.generation).collect();
        let known = identity.cluster.as_ref();
        let same = known.is_some_and(|c| {
            let now = &view.cluster;
            c.control_members().eq(now.control_members())
                && c.format == now.format
                && c.control == now.control
                && c.placement == now.placement
        });
        if same && identity.generations == generations || self.life.lock().end().is_some() {
            return Ok(());
        }
        storage::format::record(&self.deps.config.data_dir, view.cluster.format)?;
        let cluster = Some(Box::new(view.cluster.as_ref().clone()));
        let updated = Identity { cluster, generations, ..identity.clone() };
        identity::write(&self.control_db, &updated)?;
        *identity = updated;
        Ok(())
    }

    /// Passes the member list to the transport and the drivers. `leaving` members stay connected a little longer.
    pub fn apply_members(&self, view: &View, leaving: impl Iterator<Item = PeerInfo>) {
        let members = view.cluster.control_members().map(PeerInfo::from);
        let mut members: Vec<PeerInfo> = members.chain(leaving).collect();
        let is_new = |m: &&PeerInfo| {
            m.id >= view.cluster.first_unknown_director()
                && view.cluster.control_member(m.id).is_none()
        };
        members.extend(self.reported_members.borrow().iter().filter(is_new).cloned());
        let ended = self.ended.lock();
        if ended.is_some() {
            return;
        }
        // Set the members first. The transport sends a removal notice to any peer whose ID has been allocated but is
        // not in the member list.
        self.transport.set_members(&members);
        self.transport.set_next_director_id(view.cluster.first_unknown_director());
        drop(ended);
        self.young.set_membership(&view.cluster);
        self.control.handle.set_members(|| control_routes(&self.deps.published));
        if let Some(sessions) = self.sessions.get() {
            sessions.handle.set_members(|| session_routes(&self.deps.published));
        }
        self.deps.published.notify();
    }

    /// Notifies the Raft drivers and the background tasks whether the cluster is *steady*: no member is down, and every
    /// member has recent heartbeats from all others.
    pub fn set_steady(&self, steady: bool) {
        if let Some(sessions) = self.sessions.get() {
            sessions.handle.set_steady(steady);
        }
        if self.control.handle.set_steady(steady) {
            self.deps.published.notify();
        }
    }

    /// Starts the heartbeats, and the shards if they have waited for a replica ID.
    pub(super) fn serve(&self, replica: Option<ReplicaId>) {
        match replica.map_or(Ok(()), |replica| self.adopt_replica(replica)) {
            Ok(()) => self.transport.set_incarnation(self.incarnation),
            Err(error) => {
                tracing::error!(%error, "session groups cannot be started");
                self.fatal.lock().get_or_insert(error.to_string());
            }
        }
        self.deps.published.notify();
    }

    /// Prepares the disk for the next start. After an eviction, also disconnects all peers.
    pub(super) fn end(&self, end: End) {
        match &end {
            End::Restart(restart) => return self.prepare_restart(restart),
            End::Removed(cause) => stale::mark_removed(&self.deps.config.data_dir, cause),
            End::Displaced { .. } => {}
        }
        let reason = end.cause().to_owned();
        tracing::error!(
            reason,
            remedy = REJOIN_HINT,
            "this director no longer participates in the cluster"
        );
        self.fatal.lock().get_or_insert(reason);
        let mut ended = self.ended.lock();
        *ended = Some(end);
        self.transport.set_incarnation(0);
        // This director is the one leaving, so it must not notify any peer that the peer was removed.
        self.transport.set_next_director_id(DirectorId(0));
        self.transport.set_members(&[]);
        self.deps.published.notify();
    }

    fn prepare_restart(&self, restart: &Restart) {
        let mut identity = self.identity.lock();
        identity.incarnation = identity.incarnation.max(restart.boot_count);
        if let Some(saved) = &restart.saved {
            identity.cluster = Some(Box::new(saved.as_ref().clone()));
            identity.generations.fill(1);
        }
        // Mark the log first, because it must not be opened beside the state of an earlier generation.
        if restart.discards_log {
            damage::mark_damaged(&self.deps.config.data_dir, restart.reason);
        }
        identity.damaged |= restart.discards_sessions;
        if let Err(error) = identity::write(&self.control_db, &identity) {
            tracing::error!(%error, "cannot record the cause of the restart");
        }
        self.require_restart(restart.reason);
    }

    /// How this director has ceased to participate in the cluster, if that is the case.
    pub fn eviction(&self) -> Option<End> {
        self.ended.lock().clone()
    }

    /// Whether the start of this run is recorded in the control group.
    pub fn is_announced(&self) -> bool {
        self.life.lock().is_recorded()
    }

    /// Makes [`Member::failure`] return this reason.
    pub fn require_restart(&self, reason: &'static str) {
        self.restart_reason.get_or_init(|| reason);
        self.deps.published.notify();
    }

    /// Waits until a condition on the Raft groups' status holds. Returns false if it does not hold within `limit`.
    pub async fn wait_until(&self, limit: Duration, condition: impl Fn() -> bool) -> bool {
        let mut changes = self.deps.published.changes.subscribe();
        let holds = async { while !condition() && changes.changed().await.is_ok() {} };
        tokio::time::timeout(limit, holds).await.is_ok()
    }

    /// The director that leads the control group, as far as the local replica knows.
    pub fn control_leader(&self) -> Option<DirectorId> {
        let leader = self.control.states[0].progress().leader;
        (leader != 0).then_some(ControlFormation::director(leader))
    }

    /// Whether this director leads the control group.
    pub fn leads_control(&self) -> bool {
        self.control.states[0].progress().is_leader
    }

    /// The published state of a shard's local replica.
    pub fn shard_state(&self, shard: u16) -> Option<&Arc<GroupState>> {
        self.sessions.get()?.states.get(usize::from(shard))
    }

    /// Returns the reason why a local replica has halted, if any has. A halted session replica is marked as damaged and
    /// re-created at the next start, because its disk may lack entries that the replica acknowledged.
    pub fn failure(&self) -> Option<String> {
        if let Some(reason) = self.restart_reason.get() {
            return Some((*reason).to_owned());
        }
        let halted = |groups: &Groups| groups.states.iter().find_map(|s| s.halted());
        if let Some(reason) = self.sessions.get().and_then(halted) {
            self.mark_sessions_damaged();
            return Some(format!("a replica of the session groups has stopped: {reason}"));
        }
        let reason = halted(&self.control)?;
        if self.control.states[0].has_lost_entries() {
            damage::mark_damaged(&self.deps.config.data_dir, &reason);
        }
        Some(format!("the replica of the control group has stopped: {reason}"))
    }

    /// Makes the next start discard the session database.
    pub fn mark_sessions_damaged(&self) {
        let mut identity = self.identity.lock();
        if !identity.damaged {
            identity.damaged = true;
            let marker = self.deps.config.failure_marker.as_ref();
            if let Err(e) = identity::write(&self.control_db, &identity)
                && marker.is_none_or(|path| std::fs::write(path, e.to_string()).is_err())
            {
                tracing::error!(%e, "failed to mark this director's session database as damaged");
            }
        }
    }

    /// The last log index that this director has applied in each shard.
    pub fn applied(&self) -> Vec<u64> {
        match self.sessions.get() {
            Some(groups) => groups.states.iter().map(|s| s.progress().applied).collect(),
            None => vec![0; usize::from(self.shards)],
        }
    }

    /// Transfers leadership and stops. Saves the sessions and records a clean shutdown if no replica has failed.
    pub async fn stop(self: Arc<Self>) {
        self.tasks.lock().drain(..).for_each(|t| t.abort());
        let all = || {
            let sessions = self.sessions.get().map(|g| g.states.clone()).unwrap_or_default();
            sessions.into_iter().chain(self.control.states.clone())
        };
        let others = self.deps.published.view().is_some_and(|v| v.cluster.members.len() > 1);
        if others {
            self.control.handle.send(raft::Input::Resign);
            if let Some(sessions) = self.sessions.get() {
                sessions.handle.send(raft::Input::Resign);
            }
            self.wait_until(Duration::from_secs(1), || !all().any(|s| s.progress().is_leader))
                .await;
        }
        let member = self.clone();
        let stopped = tokio::task::spawn_blocking(move || {
            *member.is_stopped.lock() = true;
            if let Some(sessions) = member.sessions.get() {
                sessions.stop();
            }
            member.control.stop();
            if member.failure().is_none()
                && let Err(e) = member.record_clean_shutdown()
            {
                tracing::error!(%e, "failed to save the sessions and record the clean shutdown");
            }
        });
        // The result can be ignored: if a driver panicked, its groups have already been reported as halted.
        let _ = stopped.await;
        self.transport.close().await;
    }

    /// After an error, the sessions stay in memory, and the next start finds them as it does after a crash.
    fn record_clean_shutdown(&self) -> Result<(), StoreError> {
        self.session_files().move_to_disk()?;
        let mut identity = self.identity.lock();
        identity.clean = true;
        identity::write(&self.control_db, &identity)
    }
}

fn expiry_s(identity: &Identity) -> i64 {
    inspect_pem(&identity.chain_pem).map_or(0, |facts| facts.not_after_s)
}

fn thread_error(e: std::io::Error) -> StoreError {
    StoreError::Storage { location: "threads".to_owned(), cause: e.to_string() }
}

/// Maps the control group's replicas to their directors.
pub fn control_routes(published: &Published) -> Routes {
    let Some(view) = published.view() else { return Routes::default() };
    let control = &view.cluster.control;
    view.cluster.control_members().map(|m| (control.replica(m.id), m.id)).collect()
}

/// Maps the session groups' replicas to their directors.
pub fn session_routes(published: &Published) -> Routes {
    let view = published.view();
    let members = view.iter().flat_map(|v| v.cluster.members.values());
    members.map(|m| (m.replica.0, m.id)).collect()
}
