//! Backs up the cluster to a sealed file and restores it from one. Keys and passphrases exist only in memory here
//! and in the command's request.

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use holdfast_schema::admin::{
    BackupMade, BackupRequest, Blob, ErrorCode, RestoreRequest, Restored,
};
use holdfast_state_store::StoreError;
use holdfast_state_store::backup::{self, BackupError};

use super::cluster::body;
use super::error::ApiError;
use super::server::Api;

/// Maximum size of a restore request. A backup of the largest configuration fits easily.
pub const RESTORE_BYTES: usize = 64 << 20;

/// Runs CPU-heavy work on a blocking thread.
async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, ApiError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => Ok(done.map_err(StoreError::from)?),
        Err(error) => Err(ApiError::new(ErrorCode::Internal, error.to_string(), "")),
    }
}

/// `POST /v1/cluster/backup`
pub async fn back_up(
    State(api): State<Api>,
    request: Result<Json<BackupRequest>, JsonRejection>,
) -> Result<Json<BackupMade>, ApiError> {
    let passphrase = body(request)?.passphrase.0;
    let record = api.node.store.to_back_up()?;
    let cluster = &record.cluster;
    let (cluster_id, revision) = (cluster.cluster_id.clone(), cluster.revision);
    let directors = cluster.members.values().map(|m| m.name.clone()).collect();
    let file = compute(move || backup::seal(&record, &passphrase)).await?;
    Ok(Json(BackupMade { cluster_id, revision, directors, file: Blob(file) }))
}

/// `POST /v1/cluster/restore`
pub async fn restore(
    State(api): State<Api>,
    request: Result<Json<RestoreRequest>, JsonRejection>,
) -> Result<Json<Restored>, ApiError> {
    let RestoreRequest { file, passphrase } = body(request)?;
    let record = compute(move || backup::open(&file.0, &passphrase.0)).await?;
    let (cluster_id, revision) = (record.cluster.cluster_id.clone(), record.cluster.revision);
    let removed = api.node.store.restore_cluster(record).await?;
    Ok(Json(Restored { cluster_id, revision, director: api.node.spec.id.clone(), removed }))
}
