//! Polls a condition until it holds or a deadline passes.

use std::time::Duration;

use anyhow::Result;
use tokio::time::Instant;

/// Polls `condition` until it succeeds. Once `deadline` has elapsed, returns the condition's last error.
pub async fn until<T>(
    description: &str,
    deadline: Duration,
    condition: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    until_every(description, deadline, Duration::from_millis(50), condition).await
}

/// Like [`until`], but polls at intervals of `every`.
pub async fn until_every<T>(
    description: &str,
    deadline: Duration,
    every: Duration,
    mut condition: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let end = Instant::now() + deadline;
    loop {
        match condition().await {
            Ok(value) => return Ok(value),
            Err(error) if Instant::now() > end => {
                return Err(error.context(format!("{description}: not within {deadline:?}")));
            }
            Err(_) => tokio::time::sleep(every).await,
        }
    }
}
