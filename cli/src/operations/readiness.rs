//! Waits until a backend is healthy and passes a new health check.

use std::time::Duration;

use holdfast_admin::CheckResult;
use holdfast_schema::config::format_millis;
use hyper::Method;

use super::edit::{BackendId, Item};
use crate::client::Client;
use crate::failure::Failure;

/// The longest pause between two checks.
const MAX_INTERVAL_MS: u32 = 2_000;

/// Waits until the backend passes a check. `progress` receives the cause of each failure.
pub async fn wait(
    client: &Client,
    id: &BackendId,
    timeout_ms: u32,
    mut progress: impl FnMut(&str),
) -> Result<(), Failure> {
    let path = Item::Backend { id, needs_group: false }.path() + "/check";
    let mut state = None;
    let checks = async {
        loop {
            let mut pause_ms = MAX_INTERVAL_MS;
            let cause = match client.send::<CheckResult>(Method::POST, &path, &()).await {
                Ok(response) => {
                    pause_ms = pause_ms.min(response.value.interval_ms);
                    response.value.failure
                }
                Err(failure) => match failure.code() {
                    // The backend has no check, or its source no longer lists it.
                    "precondition" | "not-found" => None,
                    // Another director may respond to the next request.
                    "unreachable" | "unavailable" if state.is_some() => {
                        Some(failure.message().to_owned())
                    }
                    _ => return Err(failure),
                },
            };
            let Some(cause) = cause else { return Ok(()) };
            progress(state.insert(cause));
            tokio::time::sleep(Duration::from_millis(pause_ms.into())).await;
        }
    };
    let result = tokio::time::timeout(Duration::from_millis(timeout_ms.into()), checks).await;
    result.unwrap_or_else(|_| {
        let after = format_millis(timeout_ms);
        let state = state.as_deref().unwrap_or("no check has ended");
        Err(Failure::deadline(
            format!("backend {id} is not ready after {after}: {state}"),
            "it was not undrained; repair the server and try again, or use --force REASON",
        ))
    })
}
