//! Provides the cluster state for a backup, and restores a cluster from a backup.

use std::time::SystemTime;

use futures_util::future::join_all;
use holdfast_schema::cluster::{Refusal, RefusalCode};

use super::Store;
use crate::backup::{Backup, BackupError};
use crate::codec::disk::ControlRecord;
use crate::control::{self, recovery};
use crate::error::StoreError;
use crate::history::History;
use crate::peer::PeerInfo;
use crate::pki::{Authority, DirectorKey, PkiError};

impl Store {
    /// Returns the configuration's history as this director has applied it. The history is empty until this director
    /// has caught up after a start.
    pub fn history(&self) -> History {
        self.shared.published.view().map(|view| view.history.clone()).unwrap_or_default()
    }

    /// Returns this director's copy of all the state that a new director needs in order to restore this cluster.
    pub fn backup(&self) -> Result<Backup, StoreError> {
        self.member()?;
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        if view.ca_key.is_empty() {
            return Err(StoreError::Storage {
                location: "the cluster's keys".to_owned(),
                cause:
                    "this director has not caught up with the control group yet; try again, or use \
                     another director"
                        .to_owned(),
            });
        }
        let mut cluster = view.cluster.as_ref().clone();
        cluster.ca_key.clone_from(&view.ca_key);
        let key = |id| {
            self.keyring().get(id).ok_or_else(|| {
                StoreError::Refused(Refusal {
                    code: RefusalCode::Precondition,
                    message: format!(
                        "this director lacks the storage key {id} of the certificates"
                    ),
                    hint: "use another director, or see `holdfast status`".to_owned(),
                })
            })
        };
        let storage_keys: Result<_, _> =
            cluster.certificates.storage_keys().into_iter().map(key).collect();
        let record = ControlRecord { cluster, shards: view.shards.clone(), forced: Vec::new() };
        Ok(Backup { record, storage_keys: storage_keys?, history: view.history.clone() })
    }

    /// Restores a cluster from a backup with this director as its only member. Returns the former members' names.
    pub async fn restore_cluster(&self, backup: Backup) -> Result<Vec<String>, StoreError> {
        let Backup { mut record, storage_keys, history } = backup;
        let _guard = self.shared.init_lock.lock().await;
        self.ensure_not_member()?;
        let config = &self.shared.config;
        self.ensure_members_stopped(&record).await?;
        let removed = recovery::remove_all_members(&mut record);
        let me = recovery::next_director_id(&record);
        let key_error = |e: PkiError| StoreError::Storage {
            location: "the backup's keys".to_owned(),
            cause: e.to_string(),
        };
        let cluster = &record.cluster;
        let id = cluster.cluster_id.parse();
        let id = id.map_err(|_| BackupError::Content("the cluster ID is invalid".to_owned()))?;
        let authority =
            Authority::load(&cluster.ca_certificate, &cluster.ca_key, id).map_err(key_error)?;
        let key = DirectorKey::generate().map_err(key_error)?;
        let now = SystemTime::now();
        let issued =
            authority.sign(&key.request().map_err(key_error)?, me, now).map_err(key_error)?;
        let (name, connected) = (config.name.clone(), config.connected.clone());
        let founder = control::founder(me, name, config.listen, issued.key_fingerprint, connected);
        recovery::restore_with_founder(&mut record, founder);
        control::check_spec(&record.cluster, &record.cluster.spec).map_err(StoreError::Refused)?;
        let in_use = record.cluster.certificates.storage_keys();
        for storage_key in &storage_keys {
            self.keyring().insert(storage_key, &in_use)?;
        }
        let identity = self.write_initial_state(&record, &history, me, &key, issued.chain_pem)?;
        self.start_member(identity, false).await?;
        tracing::warn!(cluster = record.cluster.cluster_id, %me, ?removed, "restored the cluster from a backup");
        Ok(removed)
    }

    /// Fails if a former member is still running, because that member would consider itself removed as soon as it
    /// contacted the restored cluster.
    async fn ensure_members_stopped(&self, record: &ControlRecord) -> Result<(), StoreError> {
        let probes = record.cluster.members.values().map(async |member| {
            let is_alive = self.shared.connector.is_alive(PeerInfo::from(member)).await;
            is_alive.then(|| format!("{} ({})", member.name, member.address))
        });
        let alive: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
        if alive.is_empty() {
            return Ok(());
        }
        Err(StoreError::Refused(Refusal {
            code: RefusalCode::Precondition,
            message: format!("this cluster is still running: {} responded", alive.join(", ")),
            hint: "join it with a token from `holdfast node add`; if it has lost its majority, run `holdfast cluster \
                   recover` there"
                .to_owned(),
        }))
    }
}
