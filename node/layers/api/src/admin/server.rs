//! Assigns a handler to each route of the admin API, and serves the API on the Unix socket.

use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use axum::handler::Handler;
use axum::middleware::from_fn_with_state;
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Router, http};
use holdfast_admin::{ErrorCode, Route};
use tokio::net::UnixListener;

use super::caller::Origin;
use super::error::ApiError;
use super::{
    backup, certificates, cluster, config, directors, discovery, explain_request, forecast, gate,
    guard, history, input, inspect, items, machines, owners, persistence, proxies, recovery,
    sessions, status, stolen, tokens, validation,
};
use crate::features::Api;

fn handler(route: Route) -> MethodRouter<Api> {
    let method = route.method().parse::<http::Method>().ok().and_then(|m| m.try_into().ok());
    let method: MethodFilter = method.expect("the table of routes has only standard methods");
    match route {
        Route::OpenApi => on(method, open_api),
        Route::Identity => on(method, tokens::identity),
        Route::Status => on(method, status::status),
        Route::AllStatuses => on(method, directors::statuses),
        Route::Traffic => on(method, directors::traffic),
        Route::Events => on(method, directors::events),
        Route::Metrics => on(method, directors::metrics),
        Route::Machines => on(method, machines::list),
        Route::Discovery => on(method, discovery::list),
        Route::Config => on(method, config::read),
        Route::PutConfig => on(method, config::change),
        Route::CheckConfig => on(method, config::change),
        Route::History => on(method, history::list),
        Route::Revision => on(method, history::read),
        Route::Rollback => on(method, history::roll_back),
        Route::Confirm => on(method, history::confirm),
        Route::CompareConfig => on(method, config::compare),
        Route::Sites => on(method, items::sites::list),
        Route::Site => on(method, items::sites::read),
        Route::PutSite => on(method, items::sites::put),
        Route::RemoveSite => on(method, items::sites::remove),
        Route::Listeners => on(method, items::listeners),
        Route::Groups => on(method, items::groups),
        Route::Backends => on(method, items::backends),
        Route::CheckBackend => on(method, forecast::check_backend),
        Route::Listener => on(method, items::listener),
        Route::PutListener => on(method, items::put_listener),
        Route::RemoveListener => on(method, items::remove_listener),
        Route::Group => on(method, items::group),
        Route::PutGroup => on(method, items::put_group),
        Route::RemoveGroup => on(method, items::remove_group),
        Route::AdjustBackends => on(method, items::adjust_backends),
        Route::Backend => on(method, items::backend),
        Route::PutBackend => on(method, items::put_backend),
        Route::RemoveBackend => on(method, items::remove_backend),
        Route::Owners => on(method, owners::list),
        Route::Owner => on(method, owners::read),
        Route::OwnerBackends => on(method, owners::backends),
        Route::PutService => on(method, owners::put_service),
        Route::RemoveService => on(method, owners::remove_service),
        Route::CountSessions => on(method, sessions::count),
        Route::Sessions => on(method, sessions::list),
        Route::Explain => on(method, inspect::explain),
        Route::ExplainRequest => on(method, explain_request::explain),
        Route::Persistence => on(method, persistence::list),
        Route::ClearPersistence => on(method, persistence::clear),
        Route::StartCapture => on(method, inspect::start_capture),
        Route::ReadCapture => on(method, inspect::read_capture),
        Route::Certificates => on(method, certificates::list),
        Route::AddCertificate => on(method, certificates::add),
        Route::ReplaceCertificate | Route::CheckCertificate => on(method, certificates::replace),
        Route::RemoveCertificate => on(method, certificates::remove),
        Route::AddNode => on(method, cluster::add),
        Route::DrainNode => on(method, cluster::drain),
        Route::NodeDrain => on(method, cluster::drain_status),
        Route::UndrainNode => on(method, cluster::undrain),
        Route::RemoveNode => on(method, cluster::remove),
        Route::RemoveStolenNode => on(method, stolen::remove),
        Route::Proxies => on(method, proxies::list),
        Route::AddProxy => on(method, proxies::add),
        Route::Proxy => on(method, proxies::show),
        Route::DrainProxy => on(method, proxies::drain),
        Route::UndrainProxy => on(method, proxies::undrain),
        Route::RemoveProxy => on(method, proxies::remove),
        Route::Tokens => on(method, tokens::list),
        Route::AddToken => on(method, tokens::add),
        Route::RemoveToken => on(method, tokens::remove),
        Route::Init => on(method, cluster::init),
        Route::HoldFormat => on(method, cluster::hold_format),
        Route::SwitchFormat => on(method, cluster::switch_format),
        Route::RotateCa => on(method, cluster::rotate_ca),
        Route::CertifyBackend => on(method, cluster::certify_backend),
        Route::TakeOver => on(method, recovery::take_over),
        Route::RecoveryPlan => on(method, recovery::plan),
        Route::Recover => on(method, recovery::recover),
        Route::Backup => on(method, backup::back_up),
        Route::Restore => on(method, backup::restore),
    }
}

/// The routes of the API. Each request must carry its [`Origin`].
pub(super) fn router(api: Api) -> Router {
    let guard = |route| from_fn_with_state((api.clone(), route), guard::admit);
    let turns = Arc::new(validation::Turns::default());
    let mut router = Router::new();
    for &route in Route::ALL {
        // Disable axum's default limit, because `guard::admit` limits the size of the body.
        let mut handler: MethodRouter<Api> =
            handler(route).route_layer(DefaultBodyLimit::disable());
        if validation::is_needed(route) {
            handler = handler.route_layer(from_fn_with_state(turns.clone(), validation::take_turn));
        }
        if gate::applies_to(route) {
            handler = handler.route_layer(from_fn_with_state(api.clone(), gate::require_open));
        }
        router = router.route(route.path(), handler.route_layer(guard(Some(route))));
    }
    router
        .fallback(not_found.layer(guard(None)))
        .method_not_allowed_fallback(wrong_method.layer(guard(None)))
        .with_state(api)
}

/// `GET /v1/openapi.json`
async fn open_api() -> impl IntoResponse {
    ([(http::header::CONTENT_TYPE, "application/json")], input::DESCRIPTION)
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
    let service = router(api).into_make_service_with_connect_info::<Origin>();
    if let Err(error) = axum::serve(listener, service).await {
        tracing::error!(%error, "the admin API server stopped");
    }
}
