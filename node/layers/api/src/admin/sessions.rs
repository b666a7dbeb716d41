//! Handles the admin API requests that list and count the sessions of the whole cluster.

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use holdfast_admin::{
    ErrorCode, ProxyCondition, ProxyStatus, Route, SESSION_STATES, SessionCount, SessionList,
    SessionQuery,
};
use holdfast_node_http::proxies;
use holdfast_node_traffic::sessions::gather;
use holdfast_node_traffic::sessions::query::backends;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::list_existing;
use holdfast_state_store::StoreError;

use super::caller::Caller;
use super::error::ApiError;
use crate::features::Api;

/// The maximum number of backend names that an error message lists.
const MAX_NAMES: usize = 20;

fn validate_query(
    api: &Api,
    query: Result<Query<SessionQuery>, QueryRejection>,
) -> Result<SessionQuery, ApiError> {
    let Query(query) =
        query.map_err(|e| ApiError::new(ErrorCode::BadRequest, e.body_text(), ""))?;
    if let Some(state) = &query.state
        && !SESSION_STATES.contains(&state.as_str())
    {
        let message = format!("`{state}` is not a session state");
        let hint = format!("valid states are {}", SESSION_STATES.join(", "));
        return Err(ApiError::new(ErrorCode::BadRequest, message, hint));
    }
    if let Some(backend) = &query.backend {
        require_backend(&*api.node.cluster().ok_or(StoreError::NotMember)?, backend)?;
    }
    Ok(query)
}

/// Fails if the backend does not exist. Without this check, a mistyped name would look like a backend that has no
/// sessions.
fn require_backend(cluster: &ClusterState, requested: &str) -> Result<(), ApiError> {
    let all: Vec<(&str, String)> = backends(cluster).map(|(g, name, _)| (g, name)).collect();
    if all.iter().any(|(_, name)| name == requested) {
        return Ok(());
    }
    let group = requested.split_once('/').map_or(requested, |(group, _)| group);
    let in_group = all.iter().any(|(g, _)| *g == group);
    let mut names = all.iter().filter(|(g, _)| !in_group || *g == group).map(|(_, n)| n.as_str());
    let shown: Vec<&str> = names.by_ref().take(MAX_NAMES).collect();
    let hint = match (shown.is_empty(), names.count()) {
        (true, _) => "no backends are configured".to_owned(),
        (_, 0) => list_existing(&shown),
        (_, more) => format!("there are {} and {more} more", shown.join(", ")),
    };
    Err(ApiError::new(ErrorCode::NotFound, format!("there is no backend `{requested}`"), hint))
}

/// `GET /v1/sessions`
pub async fn list(
    State(api): State<Api>,
    query: Result<Query<SessionQuery>, QueryRejection>,
) -> Result<Json<SessionList>, ApiError> {
    Ok(Json(gather::list(&api.sessions, validate_query(&api, query)?).await))
}

/// `GET /v1/sessions/count`
pub async fn count(
    State(api): State<Api>,
    caller: Caller,
    query: Result<Query<SessionQuery>, QueryRejection>,
) -> Result<Json<SessionCount>, ApiError> {
    let query = validate_query(&api, query)?;
    if query.client.is_some() {
        caller.require(Route::Sessions.role(), "counting the sessions of a client")?;
    }
    let is_filtered = query.client.is_some() || query.vip.is_some() || query.state.is_some();
    let backend = query.backend.clone().filter(|_| !is_filtered);
    let mut count = gather::count(&api.sessions, query).await;
    if let (Some(backend), Some(cluster)) = (backend, api.node.cluster()) {
        add_proxied(&mut count, &cluster, &backend, &proxies::status::all(&api.proxies, &cluster));
    }
    Ok(Json(count))
}

/// Adds the requests that proxies have in flight to `backend`. Their sessions end at the proxies, so a busy backend
/// would otherwise have a count of 0.
fn add_proxied(
    count: &mut SessionCount,
    cluster: &ClusterState,
    backend: &str,
    all: &[ProxyStatus],
) {
    let group = backend.split_once('/').map_or(backend, |(group, _)| group);
    let is_used =
        cluster.spec.listeners_of(group).iter().any(|listener| listener.protocol.is_proxied());
    let mut proxied: u64 = 0;
    for proxy in all {
        let name = format!("proxy {}", proxy.name);
        let may_serve =
            matches!(proxy.state, ProxyCondition::Disconnected | ProxyCondition::Draining);
        if let Some(requests) = proxy.requests.get(backend).filter(|requests| **requests > 0) {
            proxied = proxied.saturating_add(*requests);
            count.by_director.push((name, *requests));
        } else if is_used && may_serve && proxy.connections.is_none() {
            count.missing.push(name);
        }
    }
    if proxied > 0 {
        count.total = count.total.saturating_add(proxied);
        count.by_state.push(("proxied".to_owned(), proxied));
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;
    use holdfast_schema::cluster::{Backend, BackendId, Group, GroupId};
    use holdfast_schema::config::{BackendSpec, GroupSpec};

    use super::*;

    fn with_backends(groups: &[(&str, u16)]) -> ClusterState {
        let mut cluster = cluster();
        for (name, count) in groups {
            let group = GroupSpec {
                name: (*name).to_owned(),
                health: Default::default(),
                backends: Default::default(),
                ..Default::default()
            };
            let backends = (0..*count).map(|n| {
                let spec = BackendSpec {
                    name: format!("b{n}"),
                    address: ([10, 0, 0, 1], n).into(),
                    weight: 100,
                    draining: false,
                    ..Default::default()
                };
                (spec.name.clone(), Backend { id: BackendId(u32::from(n)), spec: spec.into() })
            });
            let backends = backends.collect();
            cluster
                .groups
                .insert((*name).to_owned(), Group { id: GroupId(1), spec: group, backends });
        }
        cluster
    }

    fn error_hint(cluster: &ClusterState, name: &str) -> String {
        let body = require_backend(cluster, name).unwrap_err().0;
        assert_eq!(body.code, ErrorCode::NotFound);
        assert!(body.message.contains(name), "{}", body.message);
        body.hint
    }

    #[test]
    fn count_of_a_backend_includes_requests_at_proxies() {
        let cluster = holdfast_node_fixture::with_proxies();
        let proxy =
            |name: &str, state| ProxyStatus { name: name.to_owned(), state, ..Default::default() };
        let mut busy = proxy("p1", ProxyCondition::Serving);
        busy.requests.insert("web/a".to_owned(), 9);
        let all = [busy, proxy("p2", ProxyCondition::Disconnected)];
        let count = |backend: &str| {
            let mut count =
                SessionCount { total: 0, by_director: vec![], by_state: vec![], missing: vec![] };
            add_proxied(&mut count, &cluster, backend, &all);
            count
        };
        let web = count("web/a");
        assert_eq!((web.total, web.by_state), (9, vec![("proxied".to_owned(), 9)]));
        assert_eq!(web.by_director, [("proxy p1".to_owned(), 9)]);
        assert_eq!(web.missing, ["proxy p2"]);
        let sql = count("sql/a");
        assert_eq!((sql.total, sql.missing.len()), (0, 0));
    }

    #[test]
    fn unknown_backend_is_an_error_with_suggestions() {
        let cluster = with_backends(&[("api", 1), ("web", 2)]);
        assert!(require_backend(&cluster, "web/b1").is_ok());
        assert_eq!(error_hint(&cluster, "web/b2"), "there are web/b0, web/b1");
        assert_eq!(error_hint(&cluster, "wbe/b0"), "there are api/b0, web/b0, web/b1");
        assert_eq!(error_hint(&cluster, "web"), "there are web/b0, web/b1");
        assert_eq!(error_hint(&with_backends(&[]), "web/b0"), "no backends are configured");
        let count = error_hint(&with_backends(&[("web", 30)]), "web/c");
        assert!(count.ends_with(" and 10 more"), "{count}");
    }
}
