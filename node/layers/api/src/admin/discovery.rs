//! Handles the admin API request for the state of the sources from which groups discover backends.

use axum::Json;
use axum::extract::State;
use holdfast_admin::SourceList;
use holdfast_node_backends::discovery::report;
use holdfast_state_store::StoreError;

use super::error::ApiError;
use crate::features::Api;

/// `GET /v1/discovery`
pub async fn list(State(api): State<Api>) -> Result<Json<SourceList>, ApiError> {
    let cluster = api.node.cluster().ok_or(StoreError::NotMember)?;
    Ok(Json(SourceList { sources: report::sources(&cluster) }))
}
