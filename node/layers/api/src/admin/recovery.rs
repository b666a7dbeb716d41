//! Handles the admin API requests that recover a cluster which has lost the majority of its directors. Recovery
//! re-creates the control group.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use holdfast_admin::{ChangeResponse, ErrorCode, RecoverRequest, RecoveryPlan};
use holdfast_node_cluster::recovery;
use holdfast_state_store::StoreError;
use holdfast_state_store::control::take_over;

use super::cluster::body;
use super::error::ApiError;
use crate::features::Api;

/// How long the command waits for the re-created control group to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// `GET /v1/cluster/recover`
pub async fn plan(State(api): State<Api>) -> Result<Json<RecoveryPlan>, ApiError> {
    Ok(Json(recovery::plan(&api.node).await?))
}

/// `POST /v1/cluster/recover`
pub async fn recover(
    State(api): State<Api>,
    request: Result<Json<RecoverRequest>, JsonRejection>,
) -> Result<Json<ChangeResponse>, ApiError> {
    let RecoverRequest { lost, force } = body(request)?;
    if lost.is_empty() {
        let hint = "`holdfast cluster recover` without --lost shows which directors respond";
        return Err(ApiError::new(ErrorCode::BadRequest, "no director is named as lost", hint));
    }
    let reason = force.unwrap_or_else(|| "a majority of the directors is lost".to_owned());
    recovery::recover(&api.node, &lost, &reason).await?;
    if !api.node.wait_until(ELECTION_TIMEOUT, || api.node.control_term().is_some()).await {
        let message = "the control group was re-created, but has no leader yet";
        return Err(ApiError::new(ErrorCode::Unavailable, message, "see `holdfast status`"));
    }
    let message = format!(
        "the control group works again, led by director {}; removed: {}",
        api.node.spec.id,
        lost.join(", ")
    );
    Ok(Json(ChangeResponse { revision: api.node.cluster().map_or(0, |c| c.revision), message }))
}

/// `POST /v1/cluster/take-over`
pub async fn take_over(State(api): State<Api>) -> Result<Json<ChangeResponse>, ApiError> {
    let node = &api.node;
    let (cluster, me) = node.cluster().zip(node.me()).ok_or(StoreError::NotMember)?;
    let other = take_over::check(&cluster, me)?;
    if api.lan.as_ref().is_some_and(|lan| lan.view().alive.contains(&other.id)) {
        return Err(take_over::alive(other, "its heartbeats arrive on the LAN").into());
    }
    let is_current = node.store.peers().iter().all(|peer| peer.heartbeat_age_ms.is_some());
    node.store.take_over().await?;
    if !node.wait_until(ELECTION_TIMEOUT, || node.control_term().is_some()).await {
        let message = "the control group was re-created, but has no leader yet";
        return Err(ApiError::new(ErrorCode::Unavailable, message, "see `holdfast status`"));
    }
    let mut message = format!(
        "director {} has taken over and accepts changes; {} rejoins by itself when it returns",
        node.spec.id, other.name
    );
    if !is_current {
        message += &format!(
            "; warning: this director has had no contact with {0} since its start, so it lacks any change made while it \
             was off, such as a removed token; those changes take effect again when {0} returns",
            other.name
        );
    }
    if cluster.groups.values().any(|group| group.spec.single_active) {
        message +=
            &format!("; active backends can now change, so make sure that {} is off", other.name);
    }
    Ok(Json(ChangeResponse { revision: node.cluster().map_or(0, |c| c.revision), message }))
}
