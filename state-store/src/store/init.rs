//! Implements `holdfast cluster init`, which creates a cluster with this director as its only member.

use std::time::SystemTime;

use holdfast_schema::bucket::{BUCKETS, BucketKey};
use holdfast_schema::cluster::{DirectorId, ReplicaId};

use super::Store;
use super::machines::records_with_history;
use super::published::View;
use crate::codec::disk::{ControlRecord, Identity};
use crate::codec::wire::Address;
use crate::control::{self, FOUNDER, InitParams};
use crate::error::StoreError;
use crate::history::History;
use crate::pki::{Authority, ClusterId, DirectorKey, PkiError};
use crate::raft::{self, ReplicaKey};
use crate::storage::sessions::SessionFiles;
use crate::storage::{self, Database};

impl Store {
    /// Creates a cluster with this director as its only member and `shards` session groups (1 to 64).
    pub async fn init_cluster(&self, shards: u16) -> Result<(), StoreError> {
        let _guard = self.shared.init_lock.lock().await;
        self.ensure_not_member()?;
        let identity = self.create_cluster(shards)?;
        let cluster = identity.cluster_id.clone();
        self.start_member(identity, false).await?;
        tracing::info!(%cluster, shards, "created a new cluster");
        Ok(())
    }

    /// Generates a new single-member cluster and writes it to disk, together with this director's identity (its IDs,
    /// key and certificate).
    pub(super) fn create_cluster(&self, shards: u16) -> Result<Identity, StoreError> {
        let config = &self.shared.config;
        if shards == 0 || usize::from(shards) > BUCKETS {
            return Err(StoreError::Storage {
                location: "cluster init".to_owned(),
                cause: format!("{shards} shards; choose 1 to {BUCKETS}"),
            });
        }
        let now = SystemTime::now();
        let cluster = ClusterId::random();
        let key_error = |e: PkiError| StoreError::Storage {
            location: "the cluster's keys".to_owned(),
            cause: e.to_string(),
        };
        let authority = Authority::create(cluster, now).map_err(key_error)?;
        let key = DirectorKey::generate().map_err(key_error)?;
        let me = DirectorId(FOUNDER);
        let issued =
            authority.sign(&key.request().map_err(key_error)?, me, now).map_err(key_error)?;
        let record = control::init_cluster(InitParams {
            cluster_id: cluster.to_string(),
            bucket_key: BucketKey(rand::random()),
            shards,
            ca_certificate: authority.certificate_pem().to_owned(),
            ca_key: authority.key_pem(),
            name: config.name.clone(),
            address: config.listen,
            key_fingerprint: issued.key_fingerprint,
            connected: config.connected.clone(),
        });
        self.write_initial_state(&record, &History::default(), me, &key, issued.chain_pem)
    }

    /// Writes the state of a cluster whose only member is this director to disk, together with the director's identity.
    pub(super) fn write_initial_state(
        &self,
        record: &ControlRecord,
        history: &History,
        me: DirectorId,
        key: &DirectorKey,
        chain_pem: String,
    ) -> Result<Identity, StoreError> {
        let (config, cluster) = (&self.shared.config, &record.cluster);
        let replica = cluster.members.get(&me).map_or(ReplicaId(0), |m| m.replica);
        let sessions = self.empty_sessions()?;
        for (group, form) in (0u16..).zip(&record.shards) {
            let replica_key = ReplicaKey { group, generation: form.generation, replica: replica.0 };
            raft::bootstrap(&sessions, replica_key, &Vec::new())?;
        }
        drop(sessions);
        let (generation, first) = (cluster.control.generation, cluster.control.replica(me));
        let replica_key = ReplicaKey { group: Address::CONTROL, generation, replica: first };
        raft::bootstrap(
            &self.shared.control_db,
            replica_key,
            &records_with_history(record, history),
        )?;
        let identity = Identity {
            cluster_id: cluster.cluster_id.clone(),
            name: config.name.clone(),
            director: me,
            replica,
            incarnation: 1,
            boot_id: storage::identity::boot_id()?,
            clean: false,
            damaged: false,
            durable: false,
            chain_pem,
            key_pem: key.pem(),
            generations: record.shards.iter().map(|form| form.generation).collect(),
            cluster: Some(Box::new(View::of(record).cluster.as_ref().clone())),
        };
        // Write the identity last, because a director counts as a member as soon as it has a stored identity.
        storage::identity::write(&self.shared.control_db, &identity)?;
        Ok(identity)
    }

    pub(super) fn ensure_not_member(&self) -> Result<(), StoreError> {
        let known = storage::identity::read(&self.shared.control_db)?;
        match known {
            None => Ok(()),
            Some(identity) => Err(StoreError::AlreadyMember {
                data_dir: self.shared.config.data_dir.clone(),
                cluster_id: identity.cluster_id,
            }),
        }
    }

    /// Opens an empty session database, deleting anything that an earlier attempt left behind.
    pub(super) fn empty_sessions(&self) -> Result<Database, StoreError> {
        let files = SessionFiles::of(&self.shared.config.data_dir);
        files.remove()?;
        Database::open(&files.path())
    }
}
