//! Stands in for the store of a member whose data directory cannot be written. Raft must not run without a disk, but the
//! director can still forward with its last configuration. It then behaves like a director that has lost all its peers.

use std::path::Path;
use std::sync::Arc;

use holdfast_schema::cluster::{ClusterState, DirectorId};

use super::published::Published;
use super::{Store, damage};
use crate::error::StoreError;
use crate::storage::{Backend, Batch, Database, Rows, spare, storage_error};

/// A director's identity, and the reason why its store is not running.
#[derive(Clone)]
pub(super) struct Offline {
    pub me: DirectorId,
    /// The boot count that the next start with a working disk will record.
    pub incarnation: u64,
    location: String,
    cause: String,
}

impl Offline {
    /// Returns `None` unless the directory has the identity of the director with this name.
    pub fn read(data_dir: &Path, name: &str, cause: &str) -> Option<Offline> {
        let identity = spare::read(data_dir).filter(|identity| identity.name == name)?;
        let (location, cause) = (data_dir.display().to_string(), cause.to_owned());
        Some(Offline {
            me: identity.director,
            incarnation: identity.incarnation + 1,
            location,
            cause,
        })
    }

    pub fn error(&self) -> StoreError {
        storage_error(&self.location, &self.cause)
    }

    /// A database whose operations all fail.
    pub fn database(&self) -> Database {
        Database::with_backend(Arc::new(self.clone()))
    }
}

impl Backend for Offline {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn get(&self, _key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        Err(self.error())
    }

    fn write(&self, _batch: &Batch, _sync: bool) -> Result<(), StoreError> {
        Err(self.error())
    }

    fn range(&self, _from: &[u8], _to: &[u8]) -> Rows<'_> {
        Box::new(std::iter::once(Err(self.error())))
    }
}

impl Store {
    /// Reads the last committed state from the database of a store that is not running. This state can be newer than a
    /// copy that was saved in a separate file. The reason is that the database reserves space for its log, and so keeps
    /// committing changes after the disk has filled up.
    pub fn offline_cluster(&self) -> Result<Option<Arc<ClusterState>>, StoreError> {
        let Some(offline) = &self.shared.offline else { return Ok(None) };
        let db = Database::open_read_only(&self.shared.config.data_dir.join(damage::CONTROL))?;
        let published = Arc::new(Published::default());
        let replica = damage::open_replica(&db, offline.me, published.clone())?;
        replica.replay().map_err(|e| db.corrupt(e))?;
        Ok(published.view().map(|view| view.cluster.clone()))
    }

    /// The reason why the store is not running, if it was opened with
    /// [`StoreConfig::unwritable`](super::types::StoreConfig::unwritable).
    pub fn offline_cause(&self) -> Option<String> {
        self.shared.offline.as_ref().map(|offline| offline.error().to_string())
    }
}
