//! Opens the data directory, and starts this director as the cluster member whose identity is stored there. Each start
//! is recorded in the control group.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_schema::cluster::ReplicaId;
use parking_lot::RwLock;

use super::damage::{self, OpenedDatabase};
use super::inbound::Inbox;
use super::member::Member;
use super::offline::Offline;
use super::published::Published;
use super::quic::Quic;
use super::types::StoreConfig;
use super::{Shared, Store, renewal, seal_disk, stale, watch};
use crate::codec::disk::Identity;
use crate::error::StoreError;
use crate::keyring::Keyring;
use crate::life::End;
use crate::metrics::Metrics;
use crate::storage;
use crate::storage::identity::{self, LastShutdown};
use crate::storage::sessions::SessionFiles;
use crate::transport::Connector;

/// How long `open` waits for the cluster to accept or refuse this start. After this time, `open` continues anyway.
const START_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

impl Store {
    /// Opens the data directory. Must be called within a tokio runtime. With an empty directory the
    /// store waits for [`Store::init_cluster`] or [`Store::join`].
    ///
    /// Fails if the other members refuse this director within two seconds. They refuse a director that was removed, or
    /// whose data directory is a copy of another director's. If the members do not answer in that time, the store
    /// continues with the state on disk.
    pub async fn open(config: StoreConfig) -> Result<Store, StoreError> {
        let quic = Quic { on_thread: config.on_peer_thread };
        Store::open_with(config, Arc::new(quic)).await
    }

    /// Like [`Store::open`], but uses the given connector instead of QUIC.
    pub async fn open_with(
        config: StoreConfig,
        connector: Arc<dyn Connector>,
    ) -> Result<Store, StoreError> {
        stale::refuse_removed(&config.data_dir)?;
        let offline = config
            .unwritable
            .as_ref()
            .and_then(|cause| Offline::read(&config.data_dir, &config.name, cause));
        let OpenedDatabase { db: control_db, identity, lost } = match &offline {
            Some(offline) => OpenedDatabase { db: offline.database(), identity: None, lost: false },
            None => {
                make_private(&config.data_dir)?;
                storage::format::check(&config.data_dir)?;
                seal_disk::resume(&config.data_dir)?;
                let opened = damage::open(&config.data_dir, &config.name)?;
                if config.is_tie_breaker() {
                    seal_disk::seal(&config.data_dir, opened)?
                } else {
                    opened
                }
            }
        };
        let published = Arc::new(Published::default());
        let shared = Arc::new(Shared {
            keyring: Keyring::open(&config.data_dir).reporting_to(published.changes.clone()),
            config,
            connector,
            published,
            sink: Arc::default(),
            metrics: Arc::new(Metrics::default()),
            control_db,
            member: RwLock::new(None),
            answers: Default::default(),
            init_lock: tokio::sync::Mutex::new(()),
            validation_lock: tokio::sync::Mutex::new(()),
            recovery_lease: Default::default(),
            convergence_ms: Default::default(),
            listing: Default::default(),
            connected: Default::default(),
            offline,
        });
        let store = Store { shared };
        if let Some(identity) = identity {
            store.restart(identity, lost).await?;
        }
        Ok(store)
    }

    /// Restarts a member from the state on its disk, or from its identity alone if the control log is lost.
    async fn restart(&self, mut identity: Identity, lost: bool) -> Result<(), StoreError> {
        let shared = &self.shared;
        if identity.name != shared.config.name {
            return Err(StoreError::Identity {
                name: shared.config.name.clone(),
                cause: format!(
                    "data directory {} belongs to director {}",
                    shared.config.data_dir.display(),
                    identity.name
                ),
                remedy: "correct `id` or `data-dir` in the node file".to_owned(),
            });
        }
        let tie_breaker = identity.cluster.as_ref().and_then(|c| c.extensions.tie_breaker.as_ref());
        let is_director =
            identity.cluster.as_ref().is_some_and(|c| c.members.contains_key(&identity.director));
        let is_tie_breaker = shared.config.is_tie_breaker();
        let has_other_role = if is_tie_breaker {
            is_director
        } else {
            tie_breaker.is_some_and(|m| m.id == identity.director)
        };
        if has_other_role {
            return Err(StoreError::Lost {
                cause: format!(
                    "{} belongs to a {}",
                    shared.config.data_dir.display(),
                    if is_director { "director" } else { "tie-breaker" }
                ),
                remedy: "use an empty data directory and a join token".to_owned(),
            });
        }
        self.refuse_copy(&identity).await?;
        let boot_id = storage::identity::boot_id()?;
        // If the control log is lost, the sessions on the same disk are not trusted either.
        let marker = shared.config.failure_marker.as_ref().filter(|path| path.exists());
        identity.damaged |= lost || marker.is_some();
        let mut end = identity::begin_run(&mut identity, &boot_id);
        if lost {
            damage::create_empty_replica(&shared.control_db, &identity)?;
        }
        let sessions = SessionFiles::of(&shared.config.data_dir);
        if !sessions.exist() {
            // The session database is missing, so its data is lost regardless of how the last run ended.
            end = LastShutdown::Amnesia;
        }
        if end == LastShutdown::Amnesia && !is_tie_breaker {
            tracing::warn!(
                "the sessions on disk may be incomplete after the last shutdown; fetching them again"
            );
            identity.replica = ReplicaId(0);
            // Record the loss before deleting the data, so that the loss is still known if the daemon crashes in
            // between.
            identity::write(&shared.control_db, &identity)?;
            sessions.remove()?;
            if let Some(Err(e)) = marker.map(std::fs::remove_file) {
                tracing::warn!(%e, "cannot remove the marker of the failed write");
            }
        } else {
            identity::write(&shared.control_db, &identity)?;
        }
        let member = self.start_member(identity, end != LastShutdown::Clean).await?;
        let is_decided =
            || member.is_announced() || member.eviction().is_some() || member.failure().is_some();
        // If this takes longer, the member keeps trying in the background.
        member.wait_until(START_CONFIRMATION_TIMEOUT, is_decided).await;
        let error = match member.eviction() {
            Some(End::Removed(cause)) => stale::removal_error(cause),
            Some(End::Displaced { cause, remedy }) => {
                StoreError::Identity { name: shared.config.name.clone(), cause, remedy }
            }
            _ => return Ok(()),
        };
        // The refusal is permanent, so stop everything that runs under this identity.
        shared.member.write().take();
        member.stop().await;
        Err(error)
    }

    /// Starts the connections to other directors, the Raft groups and the background tasks.
    /// The future is boxed, so that only this crate compiles it.
    pub(super) fn start_member(
        &self,
        mut identity: Identity,
        unclean: bool,
    ) -> BoxFuture<'_, Result<Arc<Member>, StoreError>> {
        Box::pin(async move {
            let shared = &self.shared;
            if let Err(e) = renewal::at_start(&shared.control_db, &mut identity) {
                tracing::warn!(%e, "certificate renewal failed; starting with the current certificate");
            }
            let format = identity.cluster.as_ref().map(|cluster| cluster.format);
            storage::format::record(&shared.config.data_dir, format.unwrap_or_default())?;
            let inbox = Arc::new(Inbox::new(Arc::downgrade(shared)));
            let transport = shared.connector.bind(shared.config.listen, &identity, inbox)?;
            let waits_for_replica = identity.replica == ReplicaId(0);
            let (events, submitted) = tokio::sync::mpsc::unbounded_channel();
            let started = Member::start(
                shared.dependencies(),
                shared.control_db.clone(),
                identity,
                transport.clone(),
                (unclean, events),
            );
            let member = match started {
                Ok(member) => Arc::new(member),
                Err(e) => {
                    transport.close().await;
                    return Err(e);
                }
            };
            let sessions = if waits_for_replica { Ok(()) } else { member.start_sessions() };
            let sessions = match sessions {
                // Only a restarted member discards damaged sessions and fetches them again. A new member has none to fetch.
                Err(StoreError::Damaged { cause, .. }) if member.incarnation > 1 => {
                    tracing::warn!(
                        cause,
                        "the sessions on this director's disk cannot be read and will be fetched again; check the disk"
                    );
                    member.discard_sessions()
                }
                other => other,
            };
            if let Err(e) = sessions {
                member.stop().await;
                return Err(e);
            }
            self.publish_member(&member);
            watch::start(self, &member, submitted);
            Ok(member)
        })
    }

    /// Makes the member visible to other tasks. Also gives the member the cluster state and the sink (the receiver of
    /// applied sessions), if those were set earlier.
    pub(super) fn publish_member(&self, member: &Arc<Member>) {
        *self.shared.member.write() = Some(member.clone());
        if let Some(view) = self.shared.published.view() {
            member.apply_members(&view, std::iter::empty());
        }
        member.sink_attached();
    }
}

/// Creates the directory with access for its owner only, because it holds a private key.
fn make_private(dir: &Path) -> Result<(), StoreError> {
    use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
    let failed = |e: std::io::Error| StoreError::Storage {
        location: dir.display().to_string(),
        cause: format!("{e}; check that the directory can be created and written"),
    };
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700)).map_err(failed)
}
