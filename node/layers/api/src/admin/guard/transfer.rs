//! Receives a request's body and holds its response within the limits of [`crate::memory`], and estimates the memory
//! that the handler needs.

use std::sync::atomic::Ordering;

use axum::body::{Body, Bytes, HttpBody};
use axum::response::Response;
use holdfast_admin::{ErrorCode, Route};
use holdfast_schema::config::limits;
use holdfast_state_store::codec;
use http_body_util::BodyExt;

use crate::admin::error::ApiError;
use crate::admin::input::count;
use crate::features::Api;
use crate::memory::{SMALL_BYTES, Transit};

/// The limit for the body of a `GET` request. No such request needs a body, but some clients send an empty object.
const MAX_GET_BODY_BYTES: usize = 4 << 10;

/// The values that a request may have besides those of a configuration.
const OTHER_VALUES: usize = 1_000;

/// The memory of a parsed value without its text.
const VALUE_BYTES: usize = 100;

/// A body that counts as in transit until its last user drops it.
struct Counted<T> {
    bytes: T,
    _transit: Transit,
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Counted<T> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

fn busy(api: &Api) -> ApiError {
    api.requests.busy.fetch_add(1, Ordering::Relaxed);
    let message = "too many large requests are already in progress";
    ApiError::new(ErrorCode::Unavailable, message, "try again")
}

/// Reads the body of a request.
pub async fn receive(
    api: &Api,
    route: Route,
    token: Option<&str>,
    mut body: Body,
) -> Result<Bytes, ApiError> {
    let limit = match route {
        Route::Restore => limits::BACKUP_MESSAGE_BYTES,
        _ if route.method() == "GET" => MAX_GET_BODY_BYTES,
        _ => limits::REQUEST_BYTES,
    };
    let refusal = |cause: String| {
        let message = format!("cannot read the body: {cause}");
        ApiError::new(ErrorCode::BadRequest, message, "nothing was changed")
    };
    let mut transit = api.requests.memory.transit(token);
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(|e| refusal(e.to_string()))?.into_data().unwrap_or_default();
        if bytes.len() + data.len() > limit {
            return Err(refusal(format!("it has more than {limit} bytes")));
        }
        if !transit.grow(data.len()) {
            return Err(busy(api));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(Bytes::from_owner(Counted { bytes, _transit: transit }))
}

/// Estimates the memory for handling a request. Fails if the body has too many items or values.
pub fn estimate(api: &Api, route: Route, body: &[u8]) -> Result<usize, ApiError> {
    let values = count::values(body, limits::CONFIG_VALUES + OTHER_VALUES).map_err(|excess| {
        let hint = "nothing was changed; docs/concepts/sizing.md#limits lists the limits";
        ApiError::new(ErrorCode::Invalid, format!("the request has {excess}"), hint)
    })?;
    Ok(values * VALUE_BYTES + 3 * body.len() + for_response(api, route))
}

/// Estimates the memory for building and redacting a response that grows with the cluster.
fn for_response(api: &Api, route: Route) -> usize {
    let Some(cluster) = api.node.cluster() else { return 0 };
    let backends = || cluster.groups.values().map(|group| group.backends.len()).sum::<usize>();
    match route {
        Route::Config
        | Route::Listeners
        | Route::Listener
        | Route::Groups
        | Route::Group
        | Route::Backends => 8 * api.node.store.history().current_bytes(),
        // An earlier revision can be far larger than the current one.
        Route::Revision | Route::Rollback | Route::Backup => 8 * api.node.store.history().bytes(),
        Route::Owners | Route::Owner => {
            let services = cluster.services.all.values();
            8 * services.map(|service| codec::encoded_len(&service.spec)).sum::<usize>()
        }
        Route::Status => backends() << 10,
        Route::AllStatuses => (cluster.members.len() * backends()) << 10,
        Route::Metrics => backends() << 12,
        _ => 0,
    }
}

/// Counts a large response until its client has read it. The request must have had no effect, because the response may
/// be refused.
pub async fn hold(
    api: &Api,
    token: Option<&str>,
    response: Response,
) -> Result<Response, ApiError> {
    let length = response.body().size_hint().lower() as usize;
    if length <= SMALL_BYTES {
        return Ok(response);
    }
    let mut transit = api.requests.memory.transit(token);
    if !transit.grow(length) {
        return Err(busy(api));
    }
    let (parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await;
    let bytes = bytes.map_err(|e| ApiError::new(ErrorCode::Internal, e.to_string(), ""))?;
    let counted = Bytes::from_owner(Counted { bytes, _transit: transit });
    Ok(Response::from_parts(parts, counted.into()))
}
