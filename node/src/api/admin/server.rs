//! Serves the admin API over HTTP on a Unix socket, and limits the size, number and duration of requests.

use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use axum::{Router, http};
use holdfast_schema::admin::ErrorCode;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;

use super::caller::Caller;
use super::error::ApiError;
use super::{
    backup, certificates, cluster, config, directors, history, persistence, proxies, recovery,
    sessions, status,
};
use crate::api::features::{Api, MAX_CONCURRENT_REQUESTS};

/// Maximum size of a request body. A configuration with ten thousand backends fits easily.
const MAX_BODY_BYTES: usize = 8 << 20;

/// The time limit for one request.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// The routes of the API.
pub fn router(api: Api) -> Router {
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    Router::new()
        .route("/v1/status", get(status::status))
        .route("/v1/status/all", get(directors::statuses))
        .route("/v1/traffic", get(directors::traffic))
        .route("/v1/metrics", get(directors::metrics))
        .route("/v1/cluster/init", post(cluster::init))
        .route("/v1/cluster/format", put(cluster::hold_format))
        .route("/v1/cluster/take-over", post(recovery::take_over))
        .route("/v1/cluster/recover", get(recovery::plan).post(recovery::recover))
        .route("/v1/cluster/backup", post(backup::back_up))
        .route(
            "/v1/cluster/restore",
            post(backup::restore).layer(DefaultBodyLimit::max(backup::MAX_RESTORE_BYTES)),
        )
        .route("/v1/cluster/authority", post(cluster::rotate_ca))
        .route("/v1/cluster/backend-certificates", post(cluster::certify_backend))
        .route("/v1/nodes", post(cluster::add))
        .route("/v1/nodes/{name}/drain", post(cluster::drain).get(cluster::drain_status))
        .route("/v1/nodes/{name}/undrain", post(cluster::undrain))
        .route("/v1/nodes/{name}", delete(cluster::remove))
        .route("/v1/machines", get(super::machines::list))
        .route("/v1/proxies", get(proxies::list).post(proxies::add))
        .route("/v1/proxies/{name}", get(proxies::show).delete(proxies::remove))
        .route("/v1/proxies/{name}/drain", post(proxies::drain))
        .route("/v1/proxies/{name}/undrain", post(proxies::undrain))
        .route("/v1/discovery", get(super::discovery::list))
        .route("/v1/certificates", get(certificates::list).post(certificates::add))
        .route("/v1/certificates/{name}", put(certificates::replace).delete(certificates::remove))
        .route("/v1/config", get(config::read).put(config::change))
        .route("/v1/config/check", post(config::check))
        .route("/v1/config/history", get(history::list))
        .route("/v1/config/history/{revision}", get(history::read))
        .route("/v1/config/rollback", post(history::roll_back))
        .route("/v1/config/confirm", post(history::confirm))
        .route("/v1/sessions", get(sessions::list))
        .route("/v1/sessions/count", get(sessions::count))
        .route("/v1/explain", get(super::inspect::explain))
        .route("/v1/explain/request", post(super::explain_request::explain))
        .route("/v1/captures", post(super::inspect::start_capture))
        .route("/v1/captures/read", post(super::inspect::read_capture))
        .route("/v1/persistence", get(persistence::list).delete(persistence::clear))
        .fallback(not_found)
        .method_not_allowed_fallback(wrong_method)
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(from_fn_with_state((api.clone(), permits), enforce_limits))
        .with_state(api)
}

async fn not_found(uri: http::Uri) -> ApiError {
    ApiError::new(
        ErrorCode::NotFound,
        format!("the admin API has no `{}`", uri.path()),
        "check that `holdfast` and `holdfastd` have the same version",
    )
}

async fn wrong_method(method: http::Method, uri: http::Uri) -> ApiError {
    let message = format!("`{}` does not support {method}", uri.path());
    ApiError::new(ErrorCode::BadRequest, message, "")
}

/// Limits the number of concurrent requests and the duration of each.
async fn enforce_limits(
    State((api, permits)): State<(Api, Arc<Semaphore>)>,
    request: Request,
    next: Next,
) -> Response {
    api.requests.received.fetch_add(1, Ordering::Relaxed);
    let Ok(_permit) = permits.try_acquire() else {
        api.requests.busy.fetch_add(1, Ordering::Relaxed);
        let message = format!("{MAX_CONCURRENT_REQUESTS} requests are already in progress");
        return ApiError::new(ErrorCode::Unavailable, message, "try again").into_response();
    };
    let response = count_while_running(&api.requests.in_progress, next.run(request));
    let result = tokio::time::timeout(DEADLINE, response).await;
    match result {
        Ok(response) => response,
        Err(_) => {
            let message = format!("the request did not finish within {} s", DEADLINE.as_secs());
            ApiError::new(ErrorCode::Unavailable, message, "see `holdfast status`").into_response()
        }
    }
}

/// Counts `work` in `gauge` until it completes or is dropped. A request is dropped when its client disconnects.
async fn count_while_running<T>(gauge: &AtomicU64, work: impl Future<Output = T>) -> T {
    struct Decrement<'g>(&'g AtomicU64);
    impl Drop for Decrement<'_> {
        fn drop(&mut self) {
            self.0.fetch_sub(1, Ordering::Relaxed);
        }
    }
    gauge.fetch_add(1, Ordering::Relaxed);
    let _decrement = Decrement(gauge);
    work.await
}

/// Binds the socket, with read and write access for owner and group only. A stale socket left by a dead daemon is
/// replaced. Fails if the existing socket still accepts connections.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    match std::fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => {
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                "it exists and is not a socket",
            ));
        }
        Ok(_) => match std::os::unix::net::UnixStream::connect(path) {
            Ok(_) => {
                let cause = "another holdfastd is listening on it";
                return Err(io::Error::new(io::ErrorKind::AddrInUse, cause));
            }
            Err(_) => std::fs::remove_file(path)?,
        },
        Err(_) => {}
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))?;
    Ok(listener)
}

/// Serves the API indefinitely.
pub async fn run(listener: UnixListener, api: Api) {
    let service = router(api).into_make_service_with_connect_info::<Caller>();
    if let Err(error) = axum::serve(listener, service).await {
        tracing::error!(%error, "the admin API server stopped");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn abandoned_request_is_no_longer_counted() {
        let gauge = AtomicU64::new(0);
        let mut request = Box::pin(count_while_running(&gauge, std::future::pending::<()>()));
        assert!(futures_util::FutureExt::now_or_never(&mut request).is_none());
        assert_eq!(gauge.load(Ordering::Relaxed), 1);
        drop(request);
        assert_eq!(gauge.load(Ordering::Relaxed), 0);
    }
}
