//! Waits until a backend has passed new health checks. Checks that began before the wait do not count.

use std::time::Duration;

use holdfast_admin::CheckResult;
use holdfast_schema::config::format_millis;
use hyper::Method;

use super::edit::{BackendId, Item};
use crate::client::Client;
use crate::failure::Failure;

/// The longest pause between two checks.
const MAX_INTERVAL_MS: u32 = 2_000;

/// Waits until the backend has passed `rise` health checks in a row. `progress` receives the state after each check.
pub async fn wait(
    client: &Client,
    id: &BackendId,
    timeout_ms: u32,
    mut progress: impl FnMut(&str),
) -> Result<(), Failure> {
    let path = Item::Backend { id, needs_group: false }.path() + "/check";
    let (mut passed, mut state) = (0, None);
    let checks =
        async {
            loop {
                let result = match client.send::<CheckResult>(Method::POST, &path, &()).await {
                    // After the first result, count an unavailable director as a failed check instead of giving up,
                    // because another director may respond to the next request.
                    Err(failure)
                        if state.is_some()
                            && matches!(failure.code(), "unreachable" | "unavailable") =>
                    {
                        CheckResult {
                            failure: Some(failure.message().to_owned()),
                            rise: 1,
                            interval_ms: MAX_INTERVAL_MS,
                        }
                    }
                    response => response?.value,
                };
                passed = if result.failure.is_some() { 0 } else { passed + 1 };
                if passed >= result.rise.max(1) {
                    return Ok(());
                }
                progress(state.insert(
                    result.failure.unwrap_or_else(|| {
                        format!("{passed} of {} checks have passed", result.rise)
                    }),
                ));
                tokio::time::sleep(Duration::from_millis(
                    result.interval_ms.min(MAX_INTERVAL_MS).into(),
                ))
                .await;
            }
        };
    let result = tokio::time::timeout(Duration::from_millis(timeout_ms.into()), checks).await;
    result.unwrap_or_else(|_| {
        let (after, state) =
            (format_millis(timeout_ms), state.as_deref().unwrap_or("no check has ended"));
        Err(Failure::deadline(
            format!("backend {id} is not ready after {after}: {state}"),
            "it was not undrained; repair the server, and try again",
        ))
    })
}
