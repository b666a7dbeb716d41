//! Keeps the requests that validate a configuration off the threads that run health checks and announce routes.
//! Validating a large configuration takes seconds.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use holdfast_admin::{DryRun, Route};
use holdfast_state_store::blocking;
use tokio::sync::Semaphore;

use super::caller::Caller;

/// The number of previews that run at once.
const MAX_PREVIEWS: usize = 2;

/// Limits the validations of one endpoint. The limit on requests in progress bounds the number of waiting requests.
pub struct Turns {
    /// Changes run one at a time, so that each is checked against the result of its predecessor.
    changes: Semaphore,
    /// Previews have their own limit, so that a change never waits for them.
    previews: Semaphore,
}

impl Default for Turns {
    fn default() -> Turns {
        Turns { changes: Semaphore::new(1), previews: Semaphore::new(MAX_PREVIEWS) }
    }
}

impl Turns {
    async fn run<T>(&self, is_preview: bool, work: impl Future<Output = T>) -> T {
        let turns = if is_preview { &self.previews } else { &self.changes };
        let _turn = turns.acquire().await;
        let mut work = pin!(work);
        poll_fn(|context| blocking::in_place(|| work.as_mut().poll(context))).await
    }
}

/// Whether the route's handler validates or compiles a configuration.
pub fn is_needed(route: Route) -> bool {
    route.dry_run() == DryRun::Honoured
        || matches!(route, Route::CheckConfig | Route::CompareConfig | Route::ExplainRequest)
}

/// The middleware of those routes.
pub async fn take_turn(
    State(turns): State<Arc<Turns>>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Response {
    turns.run(caller.dry_run, next.run(request)).await
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn busy_previews_delay_neither_tasks_nor_changes() {
        let turns = Arc::new(Turns::default());
        let (started, mut starts) = tokio::sync::mpsc::channel(MAX_PREVIEWS);
        let mut previews = Vec::new();
        for _ in 0..MAX_PREVIEWS {
            let (release, released) = mpsc::channel();
            let turns = turns.clone();
            let started = started.clone();
            let work = async move {
                started.try_send(()).unwrap();
                released.recv_timeout(Duration::from_secs(30))
            };
            previews.push((release, tokio::spawn(async move { turns.run(true, work).await })));
            starts.recv().await;
        }
        assert_eq!(turns.previews.available_permits(), 0);
        tokio::spawn(async move { turns.run(false, async {}).await }).await.unwrap();
        for (release, preview) in previews {
            release.send(()).expect("the preview is still running");
            preview.await.unwrap().unwrap();
        }
    }
}
