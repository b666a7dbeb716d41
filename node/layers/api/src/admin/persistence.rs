//! Handles the admin API requests that list and clear the bindings of session persistence.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use futures_util::future::join_all;
use holdfast_admin::{
    BindingEntry, BindingFilter, BindingList, BindingsCleared, DEFAULT_SESSION_LIMIT, ErrorCode,
    MAX_SESSION_LIMIT,
};
use holdfast_node_os::clock::mono_ms;
use holdfast_node_traffic::persistence::messages::{Request, Response};
use holdfast_node_traffic::persistence::saved;
use holdfast_node_traffic::persistence::selection::Selection;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::list_existing;
use holdfast_schema::persistence::{Binding, TableId};
use holdfast_state_store::StoreError;

use super::error::ApiError;
use crate::features::Api;

/// The time limit for another director to clear its bindings.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(5);

fn resolve(cluster: &ClusterState, filter: &BindingFilter) -> Result<Selection, ApiError> {
    let not_found = |kind: &str, name: &str, hint: String| {
        ApiError::new(
            ErrorCode::NotFound,
            format!("there is no {kind} `{}`", name.escape_debug()),
            hint,
        )
    };
    let table = |name: &str| {
        let tables: BTreeSet<&str> =
            cluster.listeners.values().filter_map(|l| l.spec.persistence_table()).collect();
        let found = tables
            .get(name)
            .copied()
            .or_else(|| cluster.listeners.get(name)?.spec.persistence_table());
        found.map(TableId::of).ok_or_else(|| {
            let hint = match Vec::from_iter(tables.iter().copied().take(20)) {
                none if none.is_empty() => "no listener has `persistence`".to_owned(),
                names => list_existing(&names),
            };
            not_found("persistence table", name, hint)
        })
    };
    let backend = |name: &str| {
        let found = name
            .split_once('/')
            .and_then(|(group, name)| cluster.groups.get(group)?.backends.get(name));
        found
            .map(|b| b.id)
            .ok_or_else(|| not_found("backend", name, "`holdfast backend list` lists them".into()))
    };
    Ok(Selection {
        table: filter.table.as_deref().map(table).transpose()?,
        client: filter.client,
        backend: filter.backend.as_deref().map(backend).transpose()?,
    })
}

type Filter = Result<Query<BindingFilter>, QueryRejection>;

fn read(
    api: &Api,
    filter: Filter,
) -> Result<(Arc<ClusterState>, Selection, Option<u32>), ApiError> {
    let Query(filter) =
        filter.map_err(|e| ApiError::new(ErrorCode::BadRequest, e.body_text(), ""))?;
    let cluster = api.node.cluster().ok_or(StoreError::NotMember)?;
    let selection = resolve(&cluster, &filter)?;
    Ok((cluster, selection, filter.limit))
}

/// `GET /v1/persistence`. Every director has all bindings, so no other director is queried.
pub async fn list(State(api): State<Api>, filter: Filter) -> Result<Json<BindingList>, ApiError> {
    let (cluster, selection, limit) = read(&api, filter)?;
    let limit = limit.map_or(DEFAULT_SESSION_LIMIT, |limit| limit as usize).min(MAX_SESSION_LIMIT);
    let scan = tokio::task::spawn_blocking(move || {
        let names =
            cluster.listeners.values().filter_map(|listener| listener.spec.persistence_table());
        let tables: HashMap<TableId, &str> = names.map(|name| (TableId::of(name), name)).collect();
        let members = cluster
            .groups
            .iter()
            .flat_map(|(name, g)| g.backends.values().map(move |b| (b.id, (name, &b.spec))));
        let backends: HashMap<_, _> = members.collect();
        let mut list = BindingList { entries: Vec::new(), total: 0 };
        // A binding whose table or backend was removed has no effect any more.
        let visit = |binding: Binding| {
            let known = tables.get(&binding.key.table).zip(backends.get(&binding.backend));
            if let Some((table, (group, backend))) = known.filter(|_| selection.matches(&binding)) {
                list.total += 1;
                list.entries.extend((list.entries.len() < limit).then(|| BindingEntry {
                    table: (*table).to_owned(),
                    client: binding.key.client,
                    backend: format!("{group}/{}", backend.name),
                    address: backend.address.ip(),
                    expires_in_ms: binding.ttl_ms,
                }));
            }
            true
        };
        api.persistence.bindings().and_then(|table| table.scan(0, mono_ms(), visit));
        list.entries.sort_by(|a, b| (&a.table, a.client).cmp(&(&b.table, b.client)));
        list
    });
    scan.await.map(Json).map_err(|error| ApiError::new(ErrorCode::Internal, error.to_string(), ""))
}

/// `DELETE /v1/persistence`
pub async fn clear(
    State(api): State<Api>,
    filter: Filter,
) -> Result<Json<BindingsCleared>, ApiError> {
    let (cluster, selection, _) = read(&api, filter)?;
    let request = Request::ClearBindings(selection);
    let requests =
        cluster.members.keys().map(|director| api.node.request(*director, &request, CLEAR_TIMEOUT));
    let mut result = BindingsCleared { cleared: 0, missing: Vec::new() };
    for (member, response) in cluster.members.values().zip(join_all(requests).await) {
        match response {
            Ok(Response::BindingsCleared(count)) => result.cleared = result.cleared.max(count),
            _ => result.missing.push(member.name.clone()),
        }
    }
    saved::save(&api.persistence).await;
    Ok(Json(result))
}
