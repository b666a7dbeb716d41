//! Admits a request to its handler: authenticates the client, checks the route's role, limits the number, memory and
//! duration of requests, checks the input, and removes secrets from the response. The body of a request is read only after
//! its client has been admitted.

mod transfer;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::RequestExt;
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, RawPathParams, Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, WARNING};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use holdfast_admin::{DryRun, ErrorCode, Identity, Role, Route, redact};
use holdfast_node_os::clock::unix_ms;
use holdfast_schema::access_token::{AccessToken, STALE_HEADER};
use holdfast_schema::cluster::Grant;
use holdfast_state_store::blocking::in_place;
use serde_json::Value;

use super::audit::Record;
use super::caller::{Caller, Origin};
use super::error::ApiError;
use super::input::Input;
use super::quorum;
use crate::features::Api;

/// The time limit for one request.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// How long a request waits for contact with the cluster. The wait is long enough for a Raft election to finish.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// The middleware of one route. `route` is `None` for a request that matches no route.
pub async fn admit(
    State((api, route)): State<(Api, Option<Route>)>,
    ConnectInfo(origin): ConnectInfo<Origin>,
    request: Request,
    next: Next,
) -> Response {
    api.requests.received.fetch_add(1, Ordering::Relaxed);
    let mut record = Record::new(&api, route, &origin, &request);
    let response = async {
        let token = bearer_token(request.headers())?;
        record.token = token.as_ref().map(|token| token.name.clone());
        let identity = authenticate(&api, &origin, token.as_ref())?;
        let created_revision = record.revision.clone();
        let caller = Caller { origin, identity, dry_run: false, created_revision };
        serve(&api, route, caller, &mut record, request, next).await
    };
    let mut response = response.await.into_response();
    if record.token.is_some() && !quorum::is_current(&api.node) {
        // `STALE_HEADER` lets the client retry at another director, so set it only if the request had no effect.
        let is_read = route.is_some_and(|route| route.method() == "GET");
        if is_read || response.extensions().get::<Executed>().is_none() {
            response.headers_mut().insert(STALE_HEADER, HeaderValue::from_static("true"));
        }
    }
    record.finish(&response);
    response
}

/// Marks the response to a request that has reached its handler.
#[derive(Clone)]
struct Executed;

fn unauthenticated(message: impl Into<String>) -> ApiError {
    let hint = "an admin can create a token with `holdfast token add`";
    ApiError::new(ErrorCode::Unauthenticated, message, hint)
}

fn bearer_token(headers: &HeaderMap) -> Result<Option<AccessToken>, ApiError> {
    let Some(value) = headers.get(AUTHORIZATION) else { return Ok(None) };
    match value.to_str().ok().and_then(|value| value.split_once(' ')) {
        Some((scheme, text)) if scheme.eq_ignore_ascii_case("bearer") => {
            text.parse::<AccessToken>().map(Some).map_err(|e| unauthenticated(e.to_string()))
        }
        _ => Err(unauthenticated("the header `Authorization` contains no bearer token")),
    }
}

fn authenticate(
    api: &Api,
    origin: &Origin,
    token: Option<&AccessToken>,
) -> Result<Identity, ApiError> {
    let token = match (token, origin) {
        (Some(token), _) => token,
        (None, Origin::Socket { .. }) => return Ok(Identity::local()),
        (None, Origin::Tls { .. } | Origin::Roster) => {
            return Err(unauthenticated("the request has no header `Authorization: Bearer TOKEN`"));
        }
    };
    let cluster = api.node.cluster().filter(|_| api.node.store.eviction_reason().is_none());
    let cluster = cluster.ok_or_else(|| unauthenticated("this director belongs to no cluster"))?;
    let identity = verify(&cluster.access, token, unix_ms() / 1_000)?;
    if let Origin::Tls { authenticated, .. } = origin {
        authenticated.store(true, Ordering::Relaxed);
    }
    Ok(identity)
}

fn verify(
    grants: &BTreeMap<String, Grant>,
    token: &AccessToken,
    now_s: u64,
) -> Result<Identity, ApiError> {
    let name = &token.name;
    // The comparison need not take constant time, because it compares hashes and not the secrets.
    match grants.get(name).filter(|grant| grant.secret_hash == token.secret_hash()) {
        None => Err(unauthenticated(format!("token {name} is unknown, or was removed"))),
        Some(grant) if grant.expires_at_s.is_some_and(|at_s| at_s <= now_s) => {
            Err(unauthenticated(format!("token {name} has expired")))
        }
        Some(grant) => Ok(Identity::of_token(name, grant, now_s)),
    }
}

async fn serve(
    api: &Api,
    route: Option<Route>,
    caller: Caller,
    record: &mut Record,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    if let Some(route) = route {
        let parameters = request.extract_parts::<RawPathParams>().await.map_err(bad_request)?;
        caller.permit(route, parameters.iter())?;
    }
    let _permit = api
        .requests
        .permit(caller.identity.token.as_deref())
        .map_err(|message| ApiError::new(ErrorCode::Unavailable, message, "try again"))?;
    let reads_secrets = match caller.identity.token {
        Some(_) => {
            !limit_if_stale(api, route, &caller).await? && caller.identity.role.reads_secrets()
        }
        None => true,
    };
    let token = caller.identity.token.clone();
    // The memory stays reserved until the response has been redacted.
    let mut memory = None;
    let run = async {
        let Some(route) = route else { return Ok(next.run(request).await) };
        let (parts, body) = request.into_parts();
        let body = transfer::receive(api, route, token.as_deref(), body).await?;
        let bytes = in_place(|| transfer::estimate(api, route, &body))?;
        memory = api.requests.memory.reserve(bytes).await;
        let request = Request::from_parts(parts, body);
        let mut run = pin!(run(route, caller, record, request, next));
        if memory.is_none() {
            return run.await;
        }
        // Keep large requests off the threads of health checks and announcements. Unlike a blocking task, the work
        // cannot outlive its reservation if the client disconnects.
        poll_fn(|context| in_place(|| run.as_mut().poll(context))).await
    };
    let late = |_| {
        let message = format!("the request did not finish within {} s", DEADLINE.as_secs());
        ApiError::new(ErrorCode::Unavailable, message, "see `holdfast status`")
    };
    let mut response = tokio::time::timeout(DEADLINE, run).await.map_err(late).into_response();
    if !reads_secrets && route != Some(Route::OpenApi) {
        response = edit_json(response, redact::json_text).await.into_response();
    }
    if route.is_some_and(|route| route.dry_run() == DryRun::ReadOnly || route == Route::Backup) {
        response = transfer::hold(api, token.as_deref(), response).await.into_response();
    }
    drop(memory);
    response.extensions_mut().insert(Executed);
    Ok(response)
}

fn bad_request(cause: impl ToString) -> ApiError {
    ApiError::new(ErrorCode::BadRequest, cause.to_string(), "nothing was changed")
}

fn internal(cause: impl ToString) -> ApiError {
    ApiError::new(ErrorCode::Internal, cause.to_string(), "")
}

/// Checks the request's input, runs the handler, and reports a dry run and the ignored fields in the response.
async fn run(
    route: Route,
    caller: Caller,
    record: &mut Record,
    request: Request<Bytes>,
    next: Next,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let query = parts.uri.query().unwrap_or_default();
    let Input { query, body, dry_run, warnings, omits_check } =
        in_place(|| Input::read(route, query, body))?;
    (record.dry_run, record.ignored_fields) = (dry_run.then(|| route.dry_run()), warnings.len());
    if record.dry_run == Some(DryRun::Refused) {
        let (method, path) = (route.method(), route.path());
        return Err(bad_request(format!("{method} {path} does not support `dry_run`")));
    }
    parts.uri = format!("{}?{query}", parts.uri.path()).parse().map_err(bad_request)?;
    let changes_nothing = dry_run || route.dry_run() == DryRun::ReadOnly;
    parts.extensions.insert(Caller { dry_run: changes_nothing, ..caller });
    parts.extensions.insert(omits_check);
    let mut response = next.run(Request::from_parts(parts, body.into())).await;
    if let Some(first) = warnings.first() {
        let value = format!("299 - {first:?}").into_bytes().try_into().map_err(internal)?;
        response.headers_mut().insert(WARNING, value);
    }
    let mut added = Vec::new();
    added.extend((!warnings.is_empty()).then(|| ("request_warnings".to_owned(), warnings.into())));
    if record.dry_run == Some(DryRun::Honoured) && response.status().is_success() {
        added.push(("dry_run".to_owned(), Value::Bool(true)));
    }
    if added.is_empty() || route == Route::OpenApi {
        return Ok(response);
    }
    edit_json(response, |text| {
        let mut json = serde_json::from_str(text)?;
        if let Value::Object(fields) = &mut json {
            fields.extend(added);
        }
        serde_json::to_string(&json)
    })
    .await
}

/// Limits a token to the rights of a viewer while this director has no contact with the cluster. The token may have
/// been revoked without this director's knowledge. Returns whether this limit applies.
async fn limit_if_stale(
    api: &Api,
    route: Option<Route>,
    caller: &Caller,
) -> Result<bool, ApiError> {
    let Some(route) = route else { return Ok(false) };
    let is_privileged = route.role() > Role::Viewer;
    let returns_settings = [
        Route::Config,
        Route::Revision,
        Route::Listeners,
        Route::Groups,
        Route::Backends,
        Route::Listener,
        Route::Group,
        Route::Backend,
        Route::Owner,
    ];
    let waits =
        is_privileged || caller.identity.role.reads_secrets() && returns_settings.contains(&route);
    let is_current = || quorum::is_current(&api.node);
    if is_current() || waits && api.node.wait_until(CONTACT_TIMEOUT, is_current).await {
        return Ok(false);
    }
    if !is_privileged {
        Ok(true)
    } else {
        Err(ApiError::new(
            ErrorCode::Unavailable,
            format!(
                "nothing was changed: director {} has no contact with a leader, so it cannot verify that the \
             token is still valid",
                api.node.spec.id
            ),
            "see `holdfast status`; to recover the cluster, run `holdfast` on a director, where it needs no token",
        ))
    }
}

async fn edit_json(
    response: Response,
    edit: impl FnOnce(&str) -> serde_json::Result<String>,
) -> Result<Response, ApiError> {
    let (mut parts, body) = response.into_parts();
    // Leave a response unchanged if it is not JSON. This applies only to the metrics, which contain just names and
    // addresses and so need no redaction.
    if parts.headers.get(CONTENT_TYPE).is_none_or(|kind| kind != "application/json") {
        return Ok(Response::from_parts(parts, body));
    }
    let bytes = axum::body::to_bytes(body, usize::MAX).await.map_err(internal)?;
    let edited = in_place(|| edit(&String::from_utf8_lossy(&bytes)));
    parts.headers.remove(CONTENT_LENGTH);
    Ok(Response::from_parts(parts, Body::from(edited.map_err(internal)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_needs_its_secret_and_must_not_be_expired() {
        let token = AccessToken {
            name: "ci".to_owned(),
            secret: [1; 32],
            authority: [0; 32],
            addresses: vec![],
        };
        let grant = Grant {
            secret_hash: token.secret_hash(),
            role: Role::Editor,
            groups: [].into(),
            expires_at_s: Some(100),
            owner: None,
        };
        let grants = [("ci".to_owned(), grant)].into();
        let identity = verify(&grants, &token, 99).unwrap();
        assert_eq!((identity.role, identity.expires_in_s), (Role::Editor, Some(1)));
        let refusal =
            |token: &AccessToken, now_s| verify(&grants, token, now_s).unwrap_err().0.message;
        assert_eq!(refusal(&token, 100), "token ci has expired");
        // A token that was removed and added again has a new secret, so its previous secret must be refused.
        let previous = AccessToken { secret: [2; 32], ..token };
        assert_eq!(refusal(&previous, 100), "token ci is unknown, or was removed");
    }
}
