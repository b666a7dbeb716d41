//! Handles the admin API requests that back up the cluster to an encrypted file and restore it from such a file. Keys
//! and passphrases are never stored: they exist only in this process's memory and in the request.

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use holdfast_admin::{BackupRequest, BackupResponse, Blob, RestoreRequest, RestoreResponse};
use holdfast_state_store::StoreError;
use holdfast_state_store::backup;
use holdfast_state_store::blocking::in_place;

use super::cluster::body;
use super::error::ApiError;
use crate::features::Api;

/// `POST /v1/cluster/backup`
pub async fn back_up(
    State(api): State<Api>,
    request: Result<Json<BackupRequest>, JsonRejection>,
) -> Result<Json<BackupResponse>, ApiError> {
    let passphrase = body(request)?.passphrase.0;
    let content = api.node.store.backup()?;
    let cluster = &content.record.cluster;
    let (cluster_id, revision) = (cluster.cluster_id.clone(), cluster.revision);
    let directors = cluster.members.values().map(|m| m.name.clone()).collect();
    let file = in_place(|| backup::seal(&content, &passphrase)).map_err(StoreError::from)?;
    Ok(Json(BackupResponse { cluster_id, revision, directors, file: Blob(file) }))
}

/// `POST /v1/cluster/restore`
pub async fn restore(
    State(api): State<Api>,
    request: Result<Json<RestoreRequest>, JsonRejection>,
) -> Result<Json<RestoreResponse>, ApiError> {
    let RestoreRequest { file, passphrase } = body(request)?;
    let content = in_place(|| backup::open(&file.0, &passphrase.0)).map_err(StoreError::from)?;
    drop(file);
    let cluster = &content.record.cluster;
    let (cluster_id, revision) = (cluster.cluster_id.clone(), cluster.revision);
    let removed = api.node.store.restore_cluster(content).await?;
    Ok(Json(RestoreResponse { cluster_id, revision, director: api.node.spec.id.clone(), removed }))
}
