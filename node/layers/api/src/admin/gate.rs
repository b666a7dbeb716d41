//! Refuses changes while the cluster's format is too old to serve, except those that lead out of that state.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use holdfast_admin::{ErrorCode, Route};
use holdfast_node_cluster::format::gate_problem;

use super::error::ApiError;
use crate::features::Api;

/// How long a request waits for the switch, which a director makes just after its start.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a route needs a format that can be served.
pub(super) fn applies_to(route: Route) -> bool {
    let is_way_out = matches!(
        route,
        Route::HoldFormat | Route::RemoveNode | Route::TakeOver | Route::Recover | Route::Backup
    );
    route.method() != "GET" && !is_way_out
}

/// The middleware of the routes that the gate [applies to](applies_to).
pub(super) async fn require_open(
    State(api): State<Api>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let problem = || gate_problem(&api.node, &api.format_hold);
    api.node.wait_until(SWITCH_TIMEOUT, || problem().is_none()).await;
    if let Some(message) = problem() {
        return Err(ApiError::new(ErrorCode::Precondition, message, "nothing was changed"));
    }
    Ok(next.run(request).await)
}
